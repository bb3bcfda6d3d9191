"""Parses an FDB dump quickly.

A dump may have 200,000 entries, but those that point to the same host differ only in their MAC and age. One
entry of each such group is parsed, and the rest are recognised by their bytes. That takes a third of the
time.
"""

import struct
from collections.abc import Iterable, Iterator, Mapping

from meshd.core.plan.objects import BROADCAST, FdbKey, FdbTarget, Where
from meshd.system.kernel.netlink import frames
from meshd.system.kernel.rtnetlink import neighbours

_AGES_BYTES = 16  # struct nda_cacheinfo: the time since the entry was last used, and similar
_AGES = frames.ATTRIBUTE.pack(frames.ATTRIBUTE.size + _AGES_BYTES, 3)  # NDA_CACHEINFO
_LENGTH = struct.Struct("=I")

Found = tuple[FdbKey, FdbTarget | None, neighbours.NeighbourOrFdbEntry]
"""An FDB entry from a dump, as (key, target, all parsed fields). The target is None if it is not ours.

To save time, entries that differ only in their MAC share one object of parsed fields. So take the MAC from
the key.
"""


def parse_fdb_entries(chunks: Iterable[bytes], devices: Mapping[int, tuple[str, str]]) -> Iterator[Found]:
    """Yield the FDB entries on ``devices``, which maps each ifindex to the device's name and kind."""
    sorts: dict[bytes, tuple[str, Where, FdbTarget, neighbours.NeighbourOrFdbEntry]] = {}
    known, length_at = sorts.get, _LENGTH.unpack_from
    for chunk in chunks:
        start, size = 0, len(chunk)
        while start + neighbours.FDB_MAC_AT < size:
            end, at = start + length_at(chunk, start)[0], start + neighbours.FDB_MAC_AT
            if end <= at:
                break
            mac, sort = chunk[at : at + 6], chunk[start:at] + chunk[at + 6 : end - _AGES_BYTES]
            alike = known(sort)
            if alike is not None and mac != BROADCAST:
                device, where, target, first = alike
                yield FdbKey(device, mac, where), target, first
            else:
                for row in neighbours.parse(chunk[start:end], devices):
                    device, kind = devices[row.ifindex]
                    key, leads = neighbours.fdb_key(row, device), neighbours.fdb_target(row, kind)
                    yield key, leads, row
                    if leads is not None and mac == row.mac != BROADCAST and sort.endswith(_AGES):
                        sorts[sort] = device, key.where, leads, row
            start = end
