"""Which objects another program changes again and again, and for how long they are left alone.

A repair counts if it concerns the object itself, not if only its device went. After FIGHT_REPAIRS_PER_MIN repairs the
object is left alone for a while.

Our nftables tables are reported but always put back: without them containers are unguarded and reach nobody outside."""

from collections.abc import Sequence

import msgspec

from meshd.plan.changes.kinds import Named
from meshd.plan.changes.ops import DelElement, Op, PutElement, PutLink, RemakeLink, SetFirewall
from meshd.plan.objects import Kernel

FIGHT_REPAIRS_PER_MIN = 5  # of one object: more is another program that wants it otherwise
FIGHT_OBJECTS_MAX = 1024  # objects counted in one comparison, since somebody may flush 100,000 rows
FIGHT_WINDOW_S = 60.0  # for that count; a fight ends after as long without a repair
FIGHT_BACKOFF_S = 60.0  # a fought-over object is left alone for this long, doubling to FIGHT_BACKOFF_MAX_S
FIGHT_BACKOFF_MAX_S = 900.0  # a program that loops costs us one write in a quarter of an hour

_DOUBLINGS_MAX = 32  # a float overflows at 1,024, and a fight may have more rounds
_GUARDS = (SetFirewall, PutElement, DelElement)


class Fight(msgspec.Struct):
    """``until``: left alone until then (monotonic seconds). ``rounds``: how often it was left alone, 0 where it
    never is."""

    until: float
    rounds: int


class Fights:
    """The objects of one host. ``going``: those fought over now."""

    def __init__(self) -> None:
        self._times: dict[Named, tuple[float, ...]] = {}
        self.going: dict[Named, Fight] = {}

    def note(self, repairs: Sequence[Op], found: Kernel, now: float) -> None:
        """Count repairs that are about to be made at ``now``; ``found``: the kernel before them."""
        self._forget(now)
        objects = dict.fromkeys(op.named for op in _in_themselves(repairs, found))  # some take two ops
        guards = {op.named for op in repairs if isinstance(op, _GUARDS)}
        for named in [*objects][:FIGHT_OBJECTS_MAX]:
            times = (*self._times.get(named, ()), now)[-FIGHT_REPAIRS_PER_MIN:]
            self._times[named] = times
            fight = self.going.get(named)
            if fight is not None or len(times) == FIGHT_REPAIRS_PER_MIN:
                rounds = 0 if named in guards else 1 if fight is None else fight.rounds + 1
                self._give_in(named, rounds, now)

    def held(self, todo: Sequence[Op], found: Kernel, now: float) -> dict[Op, float]:
        """Return those of ``todo`` that have to wait, and for how many seconds: ops on objects fought over, and on
        devices that are missing for that."""
        left = {named: fight.until - now for named, fight in self.going.items() if fight.until > now}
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
            wait = absent.get(_bearer(op)) or absent.get(master or "")
            if wait is not None:
                held.setdefault(op, wait)
                if isinstance(op, PutLink) and op.link.name not in found.links:
                    absent.setdefault(op.link.name, wait)
        return held

    def _give_in(self, named: Named, rounds: int, now: float) -> None:
        doubled = FIGHT_BACKOFF_S * 2.0 ** min(rounds - 1, _DOUBLINGS_MAX)
        wait = min(doubled, FIGHT_BACKOFF_MAX_S) if rounds else 0.0
        self.going[named] = Fight(now + wait, rounds)

    def _forget(self, now: float) -> None:
        """Drop what is past. A window without a repair ends a fight."""
        self.going = {
            named: fight for named, fight in self.going.items() if now - fight.until < FIGHT_WINDOW_S
        }
        kept = {}
        for named, times in self._times.items():
            recent = tuple(time for time in times if now - time <= FIGHT_WINDOW_S)
            if recent:
                kept[named] = recent
        self._times = kept


def _in_themselves(repairs: Sequence[Op], found: Kernel) -> list[Op]:
    """Leave out repairs that are needed only because the device was."""
    again = {
        op.link.name
        for op in repairs
        if isinstance(op, PutLink) and (isinstance(op, RemakeLink) or op.link.name not in found.links)
    }
    touched = {op.link.name for op in repairs if isinstance(op, PutLink)}
    counted: list[Op] = []
    for op in repairs:
        if isinstance(op, PutLink):
            if op.link.master not in again or isinstance(op, RemakeLink):
                counted.append(op)
        elif _bearer(op) not in touched:
            counted.append(op)
    return counted


def _bearer(op: Op) -> str:
    """Return the device that an op's object goes with, or "". The firewall's elements only name theirs."""
    return "" if isinstance(op, (PutElement, DelElement)) else op.device
