"""Reads the size limit (gc_thresh3) of the kernel's neighbour table for each address family.

The tables are global, so the limits are the same in every namespace. Layout: linux/neighbour.h (ndtmsg,
NDTA_*, ndt_stats).
"""

import itertools
import socket
import struct
from typing import NamedTuple

from meshd.kernel.netlink import frames, netlink

RTM_NEWNEIGHTBL, RTM_GETNEIGHTBL = 64, 66
_NDTMSG = struct.Struct("=Bxxx")
_NDTA_THRESH3, _NDTA_STATS = 4, 7
_U32 = struct.Struct("=I")
_STATS = struct.Struct("=11Q")  # struct ndt_stats; its last field is table_fulls (since Linux 4.2)


class NeighLimit(NamedTuple):
    """The limit of one neighbour table."""

    # The maximum number of learned entries. Permanent entries do not count.
    most: int
    # How often the table has been full since boot, or 0 if the kernel does not report it.
    refused: int


def read() -> dict[int, NeighLimit]:
    """Return the limits by address family. Raises KernelError."""
    found: dict[int, NeighLimit] = {}
    for family in (socket.AF_INET, socket.AF_INET6):
        # Read only the first buffer, which has the table. The per-device settings that follow would take 40
        # ms with 3,000 devices.
        found |= parse(netlink.first_of_dump(frames.request(RTM_GETNEIGHTBL, 0, _NDTMSG.pack(family))))
    return found


def parse(chunk: bytes) -> dict[int, NeighLimit]:
    """Parse the limit from the first message in a buffer."""
    for kind, _, start, end in itertools.islice(frames.split(chunk), 1):
        told = frames.attributes(chunk, start + frames.HEADER_BYTES + _NDTMSG.size, end)
        if kind == RTM_NEWNEIGHTBL and _NDTA_THRESH3 in told:
            (family,) = _NDTMSG.unpack_from(chunk, start + frames.HEADER_BYTES)
            stats = told.get(_NDTA_STATS, b"")
            refused = _STATS.unpack_from(stats)[-1] if len(stats) >= _STATS.size else 0
            return {family: NeighLimit(_U32.unpack(told[_NDTA_THRESH3])[0], refused)}
    return {}
