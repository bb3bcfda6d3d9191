"""Reads the size limit (gc_thresh3) of the kernel's neighbour table for each address family.

The tables are global, so the limits are the same in every namespace. Layout: linux/neighbour.h (ndtmsg,
NDTA_*, ndt_stats).
"""

import itertools
import socket
import struct
from typing import NamedTuple

from meshd.system.kernel.netlink import frames, netlink

RTM_NEWNEIGHTBL, RTM_GETNEIGHTBL = 64, 66
_NDTMSG = struct.Struct("=Bxxx")
_NDTA_THRESH3, _NDTA_STATS = 4, 7
_STATS = struct.Struct("=11Q")  # struct ndt_stats; its last field is table_fulls (since Linux 4.2)


class NeighLimit(NamedTuple):
    """The limit of one neighbour table."""

    maximum: int  # the maximum number of learned entries; permanent entries do not count
    refused: int  # how often the table has been full since boot, or 0 if the kernel does not report it


def read() -> dict[int, NeighLimit]:
    """Return the limits by address family. Raises KernelError."""
    found: dict[int, NeighLimit] = {}
    for family in (socket.AF_INET, socket.AF_INET6):
        # Read only the dump's first buffer, which describes the neighbour table itself. Reading the
        # per-device settings that follow would take 40 ms with 3,000 devices.
        found |= parse(netlink.first_of_dump(frames.pack_request(RTM_GETNEIGHTBL, 0, _NDTMSG.pack(family))))
    return found


def parse(chunk: bytes) -> dict[int, NeighLimit]:
    """Parse the limit from the first message in a buffer."""
    for (family,), told in itertools.islice(frames.parse([chunk], RTM_NEWNEIGHTBL, _NDTMSG), 1):
        if _NDTA_THRESH3 in told:
            stats = told.get(_NDTA_STATS, b"")
            refused = _STATS.unpack_from(stats)[-1] if len(stats) >= _STATS.size else 0
            return {family: NeighLimit(frames.parse_uint(told[_NDTA_THRESH3]), refused)}
    return {}
