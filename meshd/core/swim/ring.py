"""Decides which host probes which in each period.

All hosts sort the members into the same ring. In each period, every host probes the member that is the same
distance ahead of it. So if the hosts agree on the membership and the time, every member is probed exactly
once per period. Probing in random order (SWIM 4.3, memberlist) leaves a dead host unprobed for 4.7 s (p99,
1,000 hosts). If clocks differ, the choice is as good as a random one. Each host starts its periods at its own
phase, so that hosts do not all wake in the same millisecond.
"""

import math
from bisect import bisect_left
from hashlib import blake2b

from meshd.config import PROBE_PERIOD_S
from meshd.model import HostId

_HASH_BYTES = 8


def _hash(purpose: bytes, value: bytes) -> int:
    return int.from_bytes(blake2b(value, digest_size=_HASH_BYTES, person=purpose).digest())


def probe_target_offset(period: int, size: int) -> int:
    """Return the distance (1..size-1) from each host to its probe target in a ring of ``size`` >= 2 hosts."""
    return 1 + _hash(b"meshd offset", period.to_bytes(16, signed=True)) % (size - 1)


class ProbeRing:
    """The alive and suspect hosts, in an order that is the same on all hosts."""

    def __init__(self, me: HostId) -> None:
        self._own_position = (_hash(b"meshd probe", me), me)
        self._order: list[tuple[int, HostId]] = []
        self._ids: list[HostId] = []  # the hosts of ``_order``, which are read at every tick

    def __len__(self) -> int:
        return len(self._order)

    def ids(self) -> list[HostId]:
        """Return the alive and suspect hosts, in probe order."""
        return self._ids.copy()

    def add(self, host: HostId) -> None:
        """Add a host to the probe order."""
        entry = _hash(b"meshd probe", host), host
        place = bisect_left(self._order, entry)
        self._order.insert(place, entry)
        self._ids.insert(place, host)

    def remove(self, host: HostId) -> None:
        """Remove a host from the probe order."""
        place = bisect_left(self._order, (_hash(b"meshd probe", host), host))
        del self._order[place], self._ids[place]

    def target(self, period: int) -> HostId | None:
        """Return the host that this host probes in ``period``, or None if it is alone."""
        size = len(self._order)
        if size < 2:
            return None
        here = bisect_left(self._order, self._own_position)
        return self._order[(here + probe_target_offset(period, size)) % size][1]


class PeriodClock:
    """The number and start time of this host's next probe period.

    Period p starts at (p + phase) * PROBE_PERIOD_S on the wall clock. Later adjustments of the wall clock are
    ignored.
    """

    def __init__(self, me: HostId, wall_offset_s: float) -> None:
        self._wall_offset_s = wall_offset_s
        self._phase = _hash(b"meshd phase", me) / 2 ** (8 * _HASH_BYTES)
        self.number = 0
        self.starts = math.inf

    def stop(self) -> None:
        """Stop the clock, because there is no host to probe."""
        self.starts = math.inf

    def start(self, now: float) -> None:
        """Schedule the first period that begins after ``now``."""
        self.number = math.floor((now + self._wall_offset_s) / PROBE_PERIOD_S - self._phase) + 1
        self.starts = (self.number + self._phase) * PROBE_PERIOD_S - self._wall_offset_s
        # Floating-point rounding (0.25 us at a wall clock of 1e9 s) can leave the start at or before ``now``.
        while self.starts <= now:
            self.number += 1
            self.starts += PROBE_PERIOD_S

    def advance(self, periods: int, now: float) -> None:
        """Advance by ``periods``, or to the first period after ``now`` if that is later."""
        self.number += periods
        self.starts += periods * PROBE_PERIOD_S
        if self.starts <= now:
            self.start(now)
