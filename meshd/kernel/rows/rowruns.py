"""Packs many similar rows at once. One message is packed as usual (rows.py) and repeated, then the differing bytes
are written over it column by column. Without an object for each row it takes a third of the time."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from meshd.kernel.rows import rows
from meshd.plan.objects import BROADCAST, FdbKey, FdbTarget, NeighKey


class Run(NamedTuple):
    """``data``: the messages; ``macs`` of the rows. ``leads``: the hosts' addresses where they lead to several."""

    data: bytearray
    macs: Sequence[bytes]
    leads: Sequence[bytes] = ()


def put_fdb(
    keys: Sequence[FdbKey], targets: Sequence[FdbTarget], index: Mapping[str, int], *, replace: bool = False
) -> Run | None:
    """Pack what rows.put_fdb does, end to end; None where the rows are not alike. ``index``: ifindex by device name."""
    macs = [key.mac for key in keys]
    alike = len({key.dev for key in keys}) == 1 == len({key.where for key in keys})
    if not alike or BROADCAST in macs:
        return None
    columns, leads = [(rows.FDB_MAC_AT, b"".join(macs))], list[bytes]()
    # Do they lead to several hosts? Mostly the first and the last tell, and counting unequal ones is slow.
    if targets[-1] != targets[0] or targets.count(targets[0]) < len(targets):
        leads = [target.dst for target in targets if target.dst is not None]
        if len(leads) < len(keys) or keys[0].where != "self" or len(set(map(len, leads))) > 1:
            return None
        columns.append((rows.FDB_DST_AT, b"".join(leads)))
    (first,) = rows.put_fdb([(keys[0], targets[0])], index, replace=replace)
    return Run(_written(first, len(keys), columns), macs, leads)


def put_neigh(keys: Sequence[NeighKey], macs: Sequence[bytes], index: Mapping[str, int]) -> Run | None:
    """Pack what rows.put_neigh does, end to end; None where the rows are not alike."""
    ips = [key.ip for key in keys]
    if not len({key.dev for key in keys}) == 1 == len(set(map(len, ips))):
        return None
    (first,) = rows.put_neigh([(keys[0], macs[0])], index)
    columns = [
        (rows.NEIGH_IP_AT, b"".join(ips)),
        (rows.NEIGH_IP_AT + len(ips[0]) + rows.ATTRIBUTE_BYTES, b"".join(macs)),
    ]
    return Run(_written(first, len(keys), columns), macs)


def _written(first: bytes, count: int, columns: Sequence[tuple[int, bytes]]) -> bytearray:
    """Repeat a message and write over it. ``columns``: an offset in each message, and the values of all end to
    end."""
    data, size = bytearray(first * count), len(first)
    for at, values in columns:
        width = len(values) // count
        for byte in range(width):
            data[at + byte :: size] = values[byte::width]
    return data
