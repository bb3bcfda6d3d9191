"""Decides when a host believes that it was forgotten.

Any member can write a ``forget``, also one whose expulsion this host has missed. A forgotten host tears down its
containers' networks and stops, which cannot be undone. So it first asks every other member, under the key that only
the two share. A member confirms by refusing it the ring key. One that knows of the expulsion does not."""

import math
from collections.abc import Iterable, Set

from meshd.model import HostId, Item

ASK_EVERY_S = 0.5
ASKED_AT_ONCE = 128
STALE_S = 15.0  # a report that no living member has repeated for this long was withdrawn


class Dismissal:
    """A ``forget`` of this host that waits for confirmation. It stays out of the store meanwhile."""

    def __init__(self, forgotten_before: Iterable[HostId]) -> None:
        # Hosts that are forgotten later are still asked: the same author may have forgotten them too.
        self.excused = frozenset(forgotten_before)
        self.record: Item | None = None
        self.deadline = math.inf
        self.heard_at = -math.inf
        self._confirmed: set[HostId] = set()
        self._asked = False

    def hear(self, record: Item, now: float) -> None:
        """Take a record that says that this host was forgotten."""
        self.heard_at = now
        if self.record is None:
            self.deadline = now
        if self.record is None or record.version > self.record.version:
            self.record = record

    def confirm(self, host: HostId, now: float) -> None:
        """Note that a member holds this host for forgotten."""
        if self.record is not None:
            self._confirmed.add(host)
            self.heard_at = now

    def cancel(self) -> None:
        """Disbelieve the record. If it still counts, it will be heard again."""
        self.record, self.deadline, self._asked = None, math.inf, False
        self._confirmed.clear()

    def tick(self, witnesses: Set[HostId], now: float) -> list[HostId] | None:
        """Return the witnesses that have yet to confirm, or None once all have. The first round never suffices,
        so that this host has time to learn of members that joined while it was off."""
        self.deadline = now + ASK_EVERY_S
        missing = sorted(witnesses - self._confirmed)
        asked, self._asked = self._asked, True
        return None if asked and not missing else missing
