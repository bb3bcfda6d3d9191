"""Decides whether this host is in sync with its peers, and so may delete kernel objects without a record."""

from collections.abc import Callable

from meshd.alarms import Alarm, AlarmKind
from meshd.core.swim.core import Swim
from meshd.core.swim.members import State
from meshd.model import HostId

ROLLED_BACK = AlarmKind("rolled-back", check="state", fatal=True, stops_allocation=True, doubts_state=True)
RELEARNT = AlarmKind("relearnt", ends=ROLLED_BACK)

# After this long without a live peer, a host trusts its own state enough to delete unknown kernel objects.
ALONE_S = 60.0


class SyncStatus:
    """Tracks the peers whose records equal this host's. ``report`` raises or clears an alarm."""

    def __init__(self, swim: Swim, report: Callable[[Alarm], None], now: float) -> None:
        self._swim = swim
        self._report = report
        self._in_sync = False
        self._waiting_since = now
        self.matching: set[HostId] = set()  # the peers whose records were equal at the last comparison
        self.recovering = False  # true from ``distrust`` until this host is in sync again

    def in_sync(self, now: float) -> bool:
        """Return whether this host may delete kernel objects that it has no record of.

        It may once its digest has matched those of two peers (or of the only one), or it has had no live peer
        for ALONE_S. The result stays true until ``distrust`` is called. After ``distrust``, the ALONE_S rule
        applies only if this host knows of no other member, not even a failed one.
        """
        if not self._in_sync:
            swim = self._swim
            peers = [host for host in swim.alive_and_suspect_ids() if host != swim.me]
            alone = not peers and now - self._waiting_since >= ALONE_S
            if self.recovering:
                others = [m for m in swim.members.values() if m.id != swim.me and m.state != State.LEFT]
                alone = alone and not others
            self._in_sync = alone or (bool(peers) and len(self.matching & set(peers)) >= min(2, len(peers)))
        return self._in_sync

    def reset(self, now: float, *, in_sync: bool = False) -> None:
        """Set the result of ``in_sync``. After False, this host must compare digests with its peers again."""
        self._in_sync = in_sync
        self._waiting_since = now
        self.matching.clear()

    def distrust(self, why: str, now: float) -> None:
        """Raise the alarm ``rolled-back``, which stays until this host is in sync again."""
        self.recovering = True
        self.reset(now)
        self._report(ROLLED_BACK(why, "wait for it to sync with the other hosts, and start any that are off"))

    def clear_alarm_if_in_sync(self, now: float) -> None:
        """Clear the alarm ``rolled-back`` if this host is in sync again."""
        if self.recovering and self.in_sync(now):
            self.recovering = False
            what = "this host has recovered its lost or rolled-back state"
            self._report(RELEARNT(f"{what}, as far as its peers (if any) know it"))
