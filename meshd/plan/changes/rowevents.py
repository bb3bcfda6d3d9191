"""What an event about one row means: whether the row is as wanted, and which ops repair it."""

from collections.abc import Iterable

import msgspec

from meshd.plan.changes.ops import DelFdb, DelNeigh, PutFdb, PutNeigh
from meshd.plan.objects import FdbKey, FdbTarget, Kernel, NeighKey
from meshd.plan.part import Part

RowKey = FdbKey | NeighKey


class Told(msgspec.Struct, frozen=True):
    """What the kernel said of a row. ``gone``, or ``says``: a neighbour's MAC or where an FDB row leads, None if
    it is not like ours. ``bridge``: whose row it is, "" for a device's own."""

    says: FdbTarget | bytes | None = None
    gone: bool = False
    bridge: str = ""


def put_of(kernel: Kernel, key: RowKey) -> PutFdb | PutNeigh | None:
    """Return what would write the row as ``kernel`` has it; None where it has none."""
    if isinstance(key, FdbKey):
        return PutFdb(key, kernel.fdb[key]) if key in kernel.fdb else None
    return PutNeigh(key, kernel.neigh[key]) if key in kernel.neigh else None


def wanted(parts: Iterable[Part], key: RowKey) -> PutFdb | PutNeigh | None:
    """Return what would write the row as a network's share has it."""
    return next((op for part in parts if (op := put_of(part.kernel, key)) is not None), None)


def moved_from(parts: Iterable[Part], key: RowKey, bridge: str) -> FdbKey | None:
    """Return which row of ours is gone because its MAC leads to another port now. A bridge has one row for each
    MAC and does not report the old port."""
    if not isinstance(key, FdbKey) or key.where != "master":
        return None
    for part in (each for each in parts if each.bridge == bridge):
        id_ = part.claims.get(key.mac)
        rows = part.ends[id_].fdb if id_ in part.ends else (FdbKey(part.device, key.mac, "master"),)
        for row in rows:
            if row != key and row in part.kernel.fdb:
                return row
    return None


def put_right(op: PutFdb | PutNeigh, told: Told) -> list[PutFdb | DelFdb | PutNeigh]:
    """Return what makes the row as ``op`` has it, from what it is now."""
    if isinstance(op, PutFdb) and op.key.where == "master" and not (op.value.local or told.gone):
        return made_anew(op)
    return [op]


def made_anew(op: PutFdb) -> list[PutFdb | DelFdb | PutNeigh]:
    """Return what writes a bridge's row as if there had been none. Written as a local row first it belongs to this
    port and can be deleted. Written over a static row it would lack our mark in Linux before September 2024."""
    return [PutFdb(op.key, FdbTarget(local=True)), DelFdb(op.key), op]


def delete_of(key: RowKey) -> DelFdb | DelNeigh:
    """Return what deletes the row."""
    return DelFdb(key) if isinstance(key, FdbKey) else DelNeigh(key)
