"""Detects from the clocks that this machine may be a VM that was restored from a memory snapshot.

A restored daemon would reuse encryption nonces, so it needs a new session. After a restore the wall clock is
corrected, and so jumps relative to the time since boot. meshd starts a new session at every such jump. Most
jumps come from a time server instead, but a needless new session only costs a few datagrams. If the clock is
not corrected, node/swim_output.py notices that peers reject this host's datagrams. The hypervisor's own
signal (vmgenid) cannot be used, because the kernel does not expose it.
"""

import math
import time
from collections.abc import Callable

from meshd.system.agent.cluster import Cluster

STEP_S = 1.0  # the smallest change that counts as a jump; NTP's gradual slewing is only 0.5 ms per second
REST_S = 60.0  # minimum time between new sessions, if the clock is stepped repeatedly


class ClockJumpDetector:
    """Detects jumps of the wall clock by comparing it with the time since boot, which includes suspension."""

    def __init__(
        self,
        wall: Callable[[], float] = time.time,
        since_boot: Callable[[], float] = lambda: time.clock_gettime(time.CLOCK_BOOTTIME),
    ) -> None:
        self._wall = wall
        self._since_boot = since_boot
        self._apart = wall() - since_boot()

    def step(self) -> float:
        """Return the size of the wall clock's step since the last call, or 0.0 if there was none."""
        before = self._apart
        self._apart = self._wall() - self._since_boot()
        step = self._apart - before
        return step if abs(step) >= STEP_S else 0.0


class ClockJumpWatch:
    """Starts a new session, and so new encryption keys, after the wall clock has jumped."""

    def __init__(self, cluster: Cluster, clocks: ClockJumpDetector) -> None:
        self._cluster = cluster
        self._clocks = clocks
        self._rests_until = -math.inf

    def check(self) -> None:
        """Start a new session if the wall clock has jumped. Call every second, before a probe is encrypted.

        After a new session, checks pause for REST_S. A jump during that pause is detected when it ends.
        """
        now = self._cluster.clock.now()
        if now >= self._rests_until and (step := self._clocks.step()):
            self._cluster.node.renew(f"the wall clock jumped by {step:+.1f} s", now)
            self._cluster.gossip.pump()
            self._rests_until = now + REST_S
