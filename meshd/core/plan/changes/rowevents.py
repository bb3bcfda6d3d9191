"""Interprets a netlink event about one FDB or neighbour entry, and chooses the ops that repair it."""

from collections.abc import Iterable

import msgspec

from meshd.core.plan.changes.ops import DelFdb, DelNeigh, PutFdb, PutNeigh
from meshd.core.plan.network_state import DesiredNetworkState
from meshd.core.plan.objects import FdbKey, FdbTarget, KernelObjects, NeighKey

RowKey = FdbKey | NeighKey


class FdbNeighEvent(msgspec.Struct, frozen=True):
    """The kernel's report about an FDB or neighbour entry."""

    # A neighbour's MAC or an FDB entry's destination; None if the entry does not look like one of meshd's.
    value: FdbTarget | bytes | None = None
    gone: bool = False  # the entry was deleted
    bridge: str = ""  # the bridge whose FDB has the entry; "" if it is not a bridge's FDB entry


def put_op_for_entry(kernel: KernelObjects, key: RowKey) -> PutFdb | PutNeigh | None:
    """Return the operation that writes an FDB or neighbour entry as ``kernel`` has it, or None if absent."""
    if isinstance(key, FdbKey):
        return PutFdb(key, kernel.fdb[key]) if key in kernel.fdb else None
    return PutNeigh(key, kernel.neigh[key]) if key in kernel.neigh else None


def desired_put_op(parts: Iterable[DesiredNetworkState], key: RowKey) -> PutFdb | PutNeigh | None:
    """Return the operation that writes a desired FDB or neighbour entry, or None if it is not desired."""
    return next((op for part in parts if (op := put_op_for_entry(part.kernel, key)) is not None), None)


def displaced_fdb_entry(parts: Iterable[DesiredNetworkState], key: RowKey, bridge: str) -> FdbKey | None:
    """Return meshd's FDB entry that was displaced when its MAC moved to another bridge port, if any.

    ``key`` names the new port. A bridge has one entry per MAC, and the kernel's event does not name the
    previous port.
    """
    if not isinstance(key, FdbKey) or key.where != "master":
        return None
    for part in (each for each in parts if each.bridge == bridge):
        id_ = part.claims.get(key.mac)
        rows = (
            part.local_objects[id_].fdb
            if id_ in part.local_objects
            else (FdbKey(part.device, key.mac, "master"),)
        )
        for row in rows:
            if row != key and row in part.kernel.fdb:
                return row
    return None


def repair_ops(op: PutFdb | PutNeigh, told: FdbNeighEvent) -> list[PutFdb | DelFdb | PutNeigh]:
    """Return the operations that repair an FDB or neighbour entry.

    ``told`` is the entry's current state, and ``op`` writes its desired state.
    """
    if isinstance(op, PutFdb) and op.key.where == "master" and not (op.value.local or told.gone):
        return fdb_recreation_ops(op)
    return [op]


def fdb_recreation_ops(op: PutFdb) -> list[PutFdb | DelFdb | PutNeigh]:
    """Return the ops that recreate a bridge's FDB entry from scratch.

    The first op writes a static entry, which moves the MAC to this port so that the second op can delete it.
    The third op writes the desired entry. Simply overwriting a static entry would leave it without the flag
    extern_learn, by which meshd recognises its entries, on kernels from before September 2024.
    """
    return [PutFdb(op.key, FdbTarget(local=True)), DelFdb(op.key), op]


def delete_op_for_entry(key: RowKey) -> DelFdb | DelNeigh:
    """Return the operation that deletes an FDB or neighbour entry."""
    return DelFdb(key) if isinstance(key, FdbKey) else DelNeigh(key)
