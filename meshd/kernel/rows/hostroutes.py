"""Packs and parses routes. Layout: struct rtmsg of linux/rtnetlink.h.

Our routes have the protocol ROUTE_PROTOCOL and by default the metric ROUTE_METRIC. No other program uses
these, so replacing one of our routes never replaces a foreign one.
"""

import errno
import socket
import struct
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from meshd.config import ROUTE_PROTOCOL
from meshd.errors import KernelError
from meshd.kernel.netlink import frames, netlink
from meshd.plan.objects import Route

ROUTE_METRIC = 7947  # the default metric of our routes; unusual, so we never replace a foreign route

RTM_NEWROUTE, RTM_DELROUTE, RTM_GETROUTE = 24, 25, 26
RTA_DST, RTA_OIF, RTA_GATEWAY, RTA_PRIORITY, RTA_PREFSRC, RTA_MULTIPATH, RTA_TABLE = 1, 4, 5, 6, 7, 9, 15
RT_TABLE_MAIN, RTN_UNICAST, RT_SCOPE_UNIVERSE, RT_SCOPE_LINK = 254, 1, 0, 253

RTMSG = struct.Struct("=BBBBBBBBI")  # family, dst and src length, tos, table, protocol, scope, type, flags
HOP = struct.Struct("=HBBi")  # struct rtnexthop: length, flags, weight - 1, ifindex


def _message(kind: int, flags: int, route: Route, index: Mapping[str, int]) -> bytes:
    family = socket.AF_INET if len(route.ip) == 4 else socket.AF_INET6
    body = RTMSG.pack(
        family,
        route.prefix or 8 * len(route.ip),
        0,
        0,
        RT_TABLE_MAIN,
        ROUTE_PROTOCOL,
        RT_SCOPE_UNIVERSE if route.via else RT_SCOPE_LINK,
        RTN_UNICAST,
        0,
    )
    body += frames.attribute(RTA_DST, route.ip) + frames.u32(RTA_OIF, index[route.dev])
    body += frames.u32(RTA_PRIORITY, route.metric or ROUTE_METRIC)
    if route.table:
        body += frames.u32(RTA_TABLE, route.table)
    body += (
        frames.attribute(RTA_GATEWAY, route.via) if route.via else frames.attribute(RTA_PREFSRC, route.source)
    )
    return frames.request(kind, flags, body)


def put(routes: Iterable[Route], index: Mapping[str, int]) -> list[bytes]:
    """Pack create-or-replace requests."""
    return [_message(RTM_NEWROUTE, frames.CREATE | frames.REPLACE, route, index) for route in routes]


def delete(routes: Iterable[Route], index: Mapping[str, int]) -> list[bytes]:
    """Pack delete requests."""
    return [_message(RTM_DELROUTE, 0, route, index) for route in routes]


def dump_request(family: int, table: int, protocol: int = 0) -> bytes:
    """Pack a dump request. ``protocol`` 0 selects routes of any protocol."""
    body = RTMSG.pack(family, 0, 0, 0, 0, protocol, 0, 0, 0)
    return frames.request(RTM_GETROUTE, 0, body + frames.u32(RTA_TABLE, table))


def parse_event(chunk: bytes, start: int, end: int) -> int:
    """Return the ifindex of the device in a route event, or 0 if the route lacks our protocol number."""
    at = start + frames.HEADER_BYTES
    if RTMSG.unpack_from(chunk, at)[5] != ROUTE_PROTOCOL:
        return 0
    return int.from_bytes(frames.attributes(chunk, at + RTMSG.size, end).get(RTA_OIF, b""), sys.byteorder)


class RouteInfo(NamedTuple):
    """A unicast route as the kernel reports it."""

    # The destination; the unspecified address for a default route.
    ip: bytes
    prefix: int
    # The ifindex of each outgoing device.
    devices: tuple[int, ...]
    metric: int
    # The gateway, or b"" if there is none.
    via: bytes
    # The preferred source address, or b"" if there is none.
    source: bytes
    protocol: int


def read(
    link: netlink.Netlink, family: int, table: int = RT_TABLE_MAIN, protocol: int = 0
) -> list[RouteInfo]:
    """Read an address family's routes. A ``table`` or ``protocol`` of 0 selects all. Raises KernelError."""
    try:
        return parse(link.dump(dump_request(family, table, protocol)), table)
    except KernelError as error:
        if error.errno != errno.ENOENT:  # a table exists only once it has had a route
            raise
        return []


def parse(chunks: Iterable[bytes], only: int = RT_TABLE_MAIN) -> list[RouteInfo]:
    """Parse the unicast routes in a dump, from the table ``only`` or, if that is 0, from all tables."""
    found: list[RouteInfo] = []
    for (family, prefix, _, _, table, protocol, _, kind, _), said in frames.parse(
        chunks, RTM_NEWROUTE, RTMSG
    ):
        if only in (0, _number(said, RTA_TABLE, table)) and kind == RTN_UNICAST:
            ip = said.get(RTA_DST) or bytes(4 if family == socket.AF_INET else 16)
            via, source = said.get(RTA_GATEWAY, b""), said.get(RTA_PREFSRC, b"")
            metric = _number(said, RTA_PRIORITY, 0)
            found.append(RouteInfo(ip, prefix, tuple(_devices(said)), metric, via, source, protocol))
    return found


def _number(said: Mapping[int, bytes], which: int, default: int) -> int:
    return int.from_bytes(said[which], sys.byteorder) if which in said else default


def _devices(said: Mapping[int, bytes]) -> Iterator[int]:
    if RTA_OIF in said:
        yield _number(said, RTA_OIF, 0)
    yield from (index for _, _, index, _ in hops(said.get(RTA_MULTIPATH, b"")))


def hops(multipath: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield each hop of an RTA_MULTIPATH attribute as (flags, weight - 1, ifindex, attributes)."""
    while len(multipath) >= HOP.size:
        length, flags, weight, index = HOP.unpack_from(multipath)
        yield flags, weight, index, multipath[HOP.size : length]
        multipath = multipath[max((length + 3) & ~3, HOP.size) :]
