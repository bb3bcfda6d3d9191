"""Detects objects that another program keeps changing, and backs off from repairing them.

After FIGHT_REPAIRS_PER_MIN repairs, an object is left alone for a while. A repair does not count if it was
needed only because the object's device changed or disappeared.

meshd never backs off from repairing its own nftables tables; it only reports the conflict. Without the
tables, containers are unfiltered and have no external access.
"""

import itertools
from collections.abc import Collection, Sequence, Set

import msgspec

from meshd.core.plan.changes.kinds import Named
from meshd.core.plan.changes.ops import (
    DelElement,
    Op,
    PutAddr,
    PutElement,
    PutFdb,
    PutLink,
    PutNeigh,
    RemakeLink,
    SetFirewall,
)
from meshd.core.plan.objects import KernelObjects

FIGHT_REPAIRS_PER_MIN = 5  # this many repairs of one object suggest that another program is undoing them
# Repairs are counted for at most this many objects at once; a flushed FDB can need 100,000 repairs.
FIGHT_OBJECTS_MAX = 1024
# Repairs are counted over this period. An object's back-off is forgotten after this long without a repair.
FIGHT_WINDOW_S = 60.0
FIGHT_BACKOFF_S = 60.0  # the first pause in repairing a contested object; it doubles each time
FIGHT_BACKOFF_MAX_S = 900.0  # the longest pause, so an endless conflict costs one repair every 15 minutes

_DOUBLINGS_MAX = 32  # limits the exponent, because 2.0 ** 1024 overflows
_GUARDS = (SetFirewall, PutElement, DelElement)


class Backoff(msgspec.Struct):
    """The back-off state of an object that another program keeps changing."""

    until: float  # the object is not repaired before this time, in monotonic seconds
    rounds: int  # how many times meshd has backed off; 0 for nftables objects, which it always repairs


class FlapDetector:
    """Counts the repairs of each kernel object on this host."""

    def __init__(self) -> None:
        self._times: dict[Named, tuple[float, ...]] = {}
        self._entry_devices: dict[Named, str] = {}  # the device of each FDB or neighbour entry in _times
        self.contested: dict[Named, Backoff] = {}  # the objects that another program currently keeps changing

    def note(self, repairs: Sequence[Op], found: KernelObjects, now: float) -> None:
        """Count repairs that are about to be applied. ``found`` is the kernel's state before them."""
        self._forget_entry_repairs({op.device for op in repairs if isinstance(op, (PutLink, PutAddr))})
        # An object counts once, even if its repair takes several ops.
        objects = {op.named: op for op in _without_dependent_repairs(repairs, found)}
        self._count_repairs(objects, {op.named for op in repairs if isinstance(op, _GUARDS)}, now)
        for named, op in itertools.islice(objects.items(), FIGHT_OBJECTS_MAX):
            if isinstance(op, (PutFdb, PutNeigh)):
                self._entry_devices[named] = op.device

    def _forget_entry_repairs(self, devices: Set[str]) -> None:
        """Forget the repairs of the FDB and neighbour entries on these changed devices.

        The kernel flushes a device's entries if, for example, its MAC changes or it loses its last address.
        meshd repairs and counts those entries at once, before a comparison finds the cause.
        """
        for named, device in self._entry_devices.items():
            if device in devices:
                self._times.pop(named, None)

    def count_rule_repairs(self, objects: Collection[Named], now: float) -> None:
        """Count repairs of firewall rules and route sets, which have no ops. meshd never backs off there."""
        self._count_repairs(objects, objects, now)

    def _count_repairs(self, objects: Collection[Named], guards: Collection[Named], now: float) -> None:
        self._expire_old_repairs(now)
        for named in [*objects][:FIGHT_OBJECTS_MAX]:
            times = (*self._times.get(named, ()), now)[-FIGHT_REPAIRS_PER_MIN:]
            self._times[named] = times
            fight = self.contested.get(named)
            if fight is not None or len(times) == FIGHT_REPAIRS_PER_MIN:
                rounds = 0 if named in guards else 1 if fight is None else fight.rounds + 1
                doubled = FIGHT_BACKOFF_S * 2.0 ** min(rounds - 1, _DOUBLINGS_MAX)
                wait = min(doubled, FIGHT_BACKOFF_MAX_S) if rounds else 0.0
                self.contested[named] = Backoff(now + wait, rounds)

    def postponed_ops(self, todo: Sequence[Op], found: KernelObjects, now: float) -> dict[Op, float]:
        """Return the ops in ``todo`` whose objects meshd has paused repairing, with the seconds left to wait.

        If recreating a missing device is postponed, the ops that need that device are postponed too.
        """
        left = {named: fight.until - now for named, fight in self.contested.items() if fight.until > now}
        if not left:
            return {}
        held = {op: left[named] for op in todo if (named := op.named) in left}
        absent = {
            op.link.name: wait
            for op, wait in held.items()
            if isinstance(op, PutLink) and op.link.name not in found.links
        }
        for op in todo:
            master = op.link.master if isinstance(op, PutLink) else None
            wait = absent.get(_owning_device(op)) or absent.get(master or "")
            if wait is not None:
                held.setdefault(op, wait)
                if isinstance(op, PutLink) and op.link.name not in found.links:
                    absent.setdefault(op.link.name, wait)
        return held

    def _expire_old_repairs(self, now: float) -> None:
        self.contested = {
            named: fight for named, fight in self.contested.items() if now - fight.until < FIGHT_WINDOW_S
        }
        self._times = {
            named: recent
            for named, times in self._times.items()
            if (recent := tuple(time for time in times if now - time <= FIGHT_WINDOW_S))
        }
        self._entry_devices = {
            named: device for named, device in self._entry_devices.items() if named in self._times
        }


def _without_dependent_repairs(repairs: Sequence[Op], found: KernelObjects) -> list[Op]:
    """Return ``repairs`` without the ops that are needed only because a device was changed or deleted."""
    links = [op for op in repairs if isinstance(op, PutLink)]
    touched = {op.key for op in links}
    again = {op.key for op in links if isinstance(op, RemakeLink) or op.key not in found.links}

    def follows(op: Op) -> bool:
        if isinstance(op, PutLink):
            return op.link.master in again and not isinstance(op, RemakeLink)
        return _owning_device(op) in touched

    return [op for op in repairs if not follows(op)]


def _owning_device(op: Op) -> str:
    """Return the device whose deletion would also delete the op's object, or "".

    An nftables set element outlives its device, because it refers to the device only by name.
    """
    return "" if isinstance(op, (PutElement, DelElement)) else op.device
