"""Notices by the clocks that this machine may be a virtual one that was put back to an earlier state of its memory.

Its wall clock is set right afterwards, and so jumps against the time since boot. Most such steps are a time server's;
then the new session has cost a few datagrams. Where no clock is set, peers refuse this host's datagrams, which
node/core.py notices. The kernel does not pass on the hypervisor's own sign (vmgenid)."""

import math
import time
from collections.abc import Callable

from meshd.runtime.cluster import Cluster

STEP_S = 1.0  # a clock that is slewed gains half a millisecond in a second
REST_S = 60.0  # between two new sessions, where a clock is set again and again


class Clocks:
    """Compares the wall clock with the time since boot, which goes on while the machine sleeps."""

    def __init__(
        self,
        wall: Callable[[], float] = time.time,
        since_boot: Callable[[], float] = lambda: time.clock_gettime(time.CLOCK_BOOTTIME),
    ) -> None:
        self._wall, self._since_boot = wall, since_boot
        self._apart = wall() - since_boot()

    def step(self) -> float:
        """Return by how much the wall clock was set since the last call, 0.0 where it was not."""
        before, self._apart = self._apart, self._wall() - self._since_boot()
        step = self._apart - before
        return step if abs(step) >= STEP_S else 0.0


class Watch:
    """Renews the session after a step of the wall clock."""

    def __init__(self, cluster: Cluster, clocks: Clocks) -> None:
        self._cluster, self._clocks = cluster, clocks
        self._rests_until = -math.inf

    def look(self) -> None:
        """Call every second, before a probe is sealed. A step during the rest is found after it."""
        now = self._cluster.now()
        if now >= self._rests_until and (step := self._clocks.step()):
            self._cluster.node.renew(f"the wall clock was set by {step:+.1f} s", now)
            self._cluster.gossip.pump()
            self._rests_until = now + REST_S
