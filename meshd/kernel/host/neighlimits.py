"""Reads how many neighbours the kernel learns, per family: gc_thresh3 of its tables, which are the machine's and
the same in every namespace. Layout: linux/neighbour.h (ndtmsg, NDTA_*, ndt_stats)."""

import itertools
import socket
import struct
from typing import NamedTuple

from meshd.kernel.netlink import frames, netlink

RTM_NEWNEIGHTBL, RTM_GETNEIGHTBL = 64, 66
_NDTMSG = struct.Struct("=Bxxx")
_NDTA_THRESH3, _NDTA_STATS = 4, 7
_U32 = struct.Struct("=I")
_STATS = struct.Struct("=11Q")  # the last is table_fulls (since 4.2)


class NeighLimit(NamedTuple):
    """``most``: learned neighbours kept at most, permanent ones not counted. ``refused``: how often the table was
    full since boot, 0 where the kernel does not say."""

    most: int
    refused: int


def read() -> dict[int, NeighLimit]:
    """Return the limits by address family. Raises KernelError."""
    found: dict[int, NeighLimit] = {}
    for family in (socket.AF_INET, socket.AF_INET6):
        # The table comes first. Each device's settings follow, which take 40 ms with 3,000 devices.
        found |= parse(netlink.first_of_dump(frames.request(RTM_GETNEIGHTBL, 0, _NDTMSG.pack(family))))
    return found


def parse(chunk: bytes) -> dict[int, NeighLimit]:
    """Return the limits that a received buffer begins with."""
    for kind, _, start, end in itertools.islice(frames.split(chunk), 1):
        told = frames.attributes(chunk, start + frames.HEADER_BYTES + _NDTMSG.size, end)
        if kind == RTM_NEWNEIGHTBL and _NDTA_THRESH3 in told:
            (family,) = _NDTMSG.unpack_from(chunk, start + frames.HEADER_BYTES)
            stats = told.get(_NDTA_STATS, b"")
            refused = _STATS.unpack_from(stats)[-1] if len(stats) >= _STATS.size else 0
            return {family: NeighLimit(_U32.unpack(told[_NDTA_THRESH3])[0], refused)}
    return {}
