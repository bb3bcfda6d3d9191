"""Slows failure detection down while the cluster is short of CPU time.

Every host processes every suspicion, failure and refutation. Where many hosts share their cores, that work
delays other probes, and so causes the next false suspicion. The health score (health.py) does not end this
cycle: it recovers with each answered probe, and the host with the best score declares a suspect failed.

So each sign of overload lengthens this host's timeouts for a while, whatever its probes find meanwhile.
Silence is no such sign, so failures, packet loss and partitions do not slow detection down.
"""

import math
from collections.abc import Sized

from meshd.config import PROBE_PERIOD_S
from meshd.model import HostId

LATE_S = 0.1  # a timer or an ack that is later than this has waited for CPU time
STEP_S = 10.0  # the slowdown falls by one step in this time
# A false suspicion costs little in a small cluster, so each step of slowdown needs this many peers.
PEERS_PER_STEP = 4
STEPS_MAX = 8
REFUTED_STEPS = 3  # the steps that a false suspicion adds; a delay adds one


class OverloadDetector:
    """Turns signs of overload into ``slowdown``, the least factor for this host's periods and timeouts."""

    def __init__(self, peers: Sized) -> None:
        self.slowdown = 1
        self._peers = peers
        self._until = -math.inf  # when the slowdown ends, unless there is another sign
        self._delayed_at = -math.inf
        self._slow_peer: HostId | None = None  # the sender of the previous ack, if that was late

    def delayed(self, now: float) -> None:
        """Note that a timer or an ack was late. One stall counts once, however much it has delayed."""
        if now - self._delayed_at >= PROBE_PERIOD_S:
            self._delayed_at = now
            self._add(1, now)

    def acked(self, peer: HostId, late_s: float, now: float) -> None:
        """Note how much longer than usual an ack took. A single slow peer says nothing about the cluster."""
        before = self._slow_peer
        self._slow_peer = peer if late_s > LATE_S else None
        if self._slow_peer is not None and before not in (None, peer):
            self.delayed(now)

    def record_false_suspicion(self, now: float) -> None:
        """Note a false suspicion. Unless this host has seen delays too, the cause may be packet loss."""
        if now - self._delayed_at < REFUTED_STEPS * STEP_S:
            self._add(REFUTED_STEPS, now)

    def tick(self, now: float) -> None:
        """Update ``slowdown``."""
        self.slowdown = 1 + round((self._until - now) / STEP_S) if now < self._until else 1

    def _add(self, steps: int, now: float) -> None:
        most = min(STEPS_MAX, len(self._peers) // PEERS_PER_STEP)
        self._until = min(max(self._until, now) + steps * STEP_S, now + most * STEP_S)
        self.tick(now)
