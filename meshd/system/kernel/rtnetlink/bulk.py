"""Packs many similar FDB or neighbour entries at once.

One message is packed normally (neighbours.py) and repeated. Each field that differs is then overwritten in
all copies by slice assignment. This needs no object per entry, and takes a third of the time.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from meshd.core.plan.objects import BROADCAST, FdbKey, FdbTarget, NeighKey
from meshd.system.kernel.rtnetlink import neighbours


class RequestBatch(NamedTuple):
    """A buffer of netlink requests that write many similar FDB or neighbour entries."""

    data: bytearray  # the concatenated messages
    macs: Sequence[bytes]  # each entry's MAC
    vteps: Sequence[bytes] = ()  # each FDB entry's remote VTEP; empty if all entries have the same target


def pack_put_fdb(
    keys: Sequence[FdbKey], targets: Sequence[FdbTarget], index: Mapping[str, int], *, replace: bool = False
) -> RequestBatch | None:
    """Like neighbours.pack_put_fdb, but into one buffer. Return None if the entries differ too much.

    ``index`` maps device names to ifindexes.
    """
    macs = [key.mac for key in keys]
    alike = len({key.dev for key in keys}) == 1 == len({key.where for key in keys})
    if not alike or BROADCAST in macs:
        return None
    columns, leads = [(neighbours.FDB_MAC_AT, b"".join(macs))], list[bytes]()
    # Test whether the entries point to different VTEPs. Comparing the first and the last entry is a shortcut,
    # because ``list.count`` is slow when the values differ.
    if targets[-1] != targets[0] or targets.count(targets[0]) < len(targets):
        leads = [target.dst for target in targets if target.dst is not None]
        if len(leads) < len(keys) or keys[0].where != "self" or len(set(map(len, leads))) > 1:
            return None
        columns.append((neighbours.FDB_DST_AT, b"".join(leads)))
    (first,) = neighbours.pack_put_fdb([(keys[0], targets[0])], index, replace=replace)
    return RequestBatch(_repeat_with_fields(first, len(keys), columns), macs, leads)


def pack_put_neigh(
    keys: Sequence[NeighKey], macs: Sequence[bytes], index: Mapping[str, int]
) -> RequestBatch | None:
    """Like neighbours.pack_put_neigh, but into one buffer. Return None if the entries differ too much."""
    ips = [key.ip for key in keys]
    if not len({key.dev for key in keys}) == 1 == len(set(map(len, ips))):
        return None
    (first,) = neighbours.pack_put_neigh([(keys[0], macs[0])], index)
    columns = [
        (neighbours.NEIGH_IP_AT, b"".join(ips)),
        (neighbours.NEIGH_IP_AT + len(ips[0]) + neighbours.ATTRIBUTE_BYTES, b"".join(macs)),
    ]
    return RequestBatch(_repeat_with_fields(first, len(keys), columns), macs)


def _repeat_with_fields(first: bytes, count: int, columns: Sequence[tuple[int, bytes]]) -> bytearray:
    """Repeat a message ``count`` times, and overwrite the fields that differ.

    ``columns`` has a pair for each such field: the field's offset in the message, and the field's values for
    all messages, concatenated.
    """
    data, size = bytearray(first * count), len(first)
    for at, values in columns:
        width = len(values) // count
        for byte in range(width):
            data[at + byte :: size] = values[byte::width]
    return data
