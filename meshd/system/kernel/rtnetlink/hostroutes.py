"""Packs and parses routes. Layout: struct rtmsg of linux/rtnetlink.h.

Our routes have the protocol ROUTE_PROTOCOL and by default the metric ROUTE_METRIC. No other program uses
these, so replacing one of our routes never replaces a foreign one. The exceptions are the routes for narrow
paths and encrypted networks' unreachable routes, which only their metrics identify.
"""

import errno
import socket
import struct
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from meshd.core.plan.objects import Route
from meshd.core.plan.reserved_numbers import ROUTE_METRIC, ROUTE_PROTOCOL
from meshd.system.kernel.netlink import frames, netlink

RTM_NEWROUTE, RTM_DELROUTE, RTM_GETROUTE = 24, 25, 26
RTA_DST, RTA_OIF, RTA_GATEWAY, RTA_PRIORITY, RTA_PREFSRC, RTA_MULTIPATH, RTA_TABLE = 1, 4, 5, 6, 7, 9, 15
RTA_SRC, RTA_IP_PROTO, RTA_DPORT = 2, 27, 29
RTA_METRICS, RTAX_LOCK, RTAX_MTU = 8, 1, 2
RT_TABLE_MAIN, RTN_UNICAST, RTN_UNREACHABLE, RT_SCOPE_UNIVERSE, RT_SCOPE_LINK = 254, 1, 7, 0, 253
RTPROT_KERNEL, RTPROT_STATIC, RTPROT_RA = 2, 4, 9
RTM_F_FIB_MATCH = 0x2000  # makes a lookup return the table's entry, without what the kernel has learned
RTM_F_LOOKUP_TABLE = 0x1000  # without this flag, an IPv4 lookup always names the main table; IPv6 refuses it

RTMSG = struct.Struct("=BBBBBBBBI")  # family, dst and src length, tos, table, protocol, scope, type, flags
HOP = struct.Struct("=HBBi")  # struct rtnexthop: length, flags, weight - 1, ifindex


def pack_rtmsg(
    family: int, bits: int = 0, *, source_bits: int = 0, table: int = 0, protocol: int = 0, scope: int = 0,
    kind: int = 0, flags: int = 0,
) -> bytes:  # fmt: skip
    """Pack struct rtmsg. ``bits`` is the destination's prefix length."""
    return RTMSG.pack(family, bits, source_bits, 0, table, protocol, scope, kind, flags)


def unicast_header(ip: bytes, bits: int, protocol: int, *, on_link: bool) -> bytes:
    """Pack the header of a unicast route to ``ip``.

    The route is in the main routing table, unless the caller appends an RTA_TABLE attribute.
    """
    scope = RT_SCOPE_LINK if on_link else RT_SCOPE_UNIVERSE
    return pack_rtmsg(
        frames.address_family(ip), bits, table=RT_TABLE_MAIN, protocol=protocol, scope=scope, kind=RTN_UNICAST
    )


def _pack_route_request(kind: int, flags: int, route: Route, index: Mapping[str, int]) -> bytes:
    body = unicast_header(route.ip, route.prefix or 8 * len(route.ip), ROUTE_PROTOCOL, on_link=not route.via)
    body += frames.pack_attribute(RTA_DST, route.ip) + frames.pack_u32(RTA_OIF, index[route.dev])
    body += frames.pack_u32(RTA_PRIORITY, route.metric or ROUTE_METRIC)
    if route.table:
        body += frames.pack_u32(RTA_TABLE, route.table)
    if route.via or route.source:
        body += frames.pack_attribute(RTA_GATEWAY if route.via else RTA_PREFSRC, route.via or route.source)
    return frames.pack_request(kind, flags, body + (pack_locked_mtu() if route.locked else b""))


def pack_locked_mtu(mtu: int = 0) -> bytes:
    """Pack the attribute for ``mtu lock MTU``. With 0, the route has its device's MTU."""
    return frames.pack_attribute(
        RTA_METRICS, frames.pack_u32(RTAX_LOCK, 1 << RTAX_MTU) + frames.pack_u32(RTAX_MTU, mtu)
    )


def pack_put(routes: Iterable[Route], index: Mapping[str, int]) -> list[bytes]:
    """Pack create-or-replace requests. Locked routes get their device's MTU."""
    return [
        _pack_route_request(RTM_NEWROUTE, frames.CREATE | frames.REPLACE, route, index) for route in routes
    ]


def pack_delete(routes: Iterable[Route], index: Mapping[str, int]) -> list[bytes]:
    """Pack delete requests."""
    return [_pack_route_request(RTM_DELROUTE, 0, route, index) for route in routes]


def dump_request(family: int, table: int, protocol: int = 0, kind: int = 0) -> bytes:
    """Pack a dump request. A ``protocol`` or ``kind`` of 0 selects all."""
    body = pack_rtmsg(family, protocol=protocol, kind=kind) + frames.pack_u32(RTA_TABLE, table)
    return frames.pack_request(RTM_GETROUTE, 0, body)


def pack_route_lookup(destination: bytes, source: bytes = b"", *, more: bytes = b"", flags: int = 0) -> bytes:
    """Pack a route lookup, like ``ip route get``. ``more`` holds further attributes."""
    body = pack_rtmsg(
        frames.address_family(destination), 8 * len(destination), source_bits=8 * len(source), flags=flags
    )
    body += frames.pack_attribute(RTA_DST, destination) + (
        frames.pack_attribute(RTA_SRC, source) if source else b""
    )
    return frames.pack_request(RTM_GETROUTE, 0, body + more)


def parse_event(chunk: bytes, start: int, end: int) -> tuple[int, int]:
    """Return the protocol of the route in an event, and the ifindex of its first device or 0."""
    at = start + frames.HEADER_BYTES
    devices = _next_hop_ifindexes(frames.parse_attributes(chunk, at + RTMSG.size, end))
    return RTMSG.unpack_from(chunk, at)[5], next(devices, 0)


class RouteInfo(NamedTuple):
    """A unicast route as the kernel reports it."""

    ip: bytes  # the destination; the unspecified address for a default route
    prefix: int
    devices: tuple[int, ...]  # the ifindex of each outgoing device
    metric: int
    via: bytes  # the gateway, or b"" if there is none
    source: bytes  # the preferred source address, or b"" if there is none
    protocol: int
    locked: bool = False  # the route's MTU is locked
    mtu: int = 0  # 0 if the route sets none
    hops: tuple[bytes, ...] = ()  # for a multipath route, the gateway on each of ``devices``, or b""


def read(
    link: netlink.Netlink, family: int, table: int = RT_TABLE_MAIN, protocol: int = 0
) -> list[RouteInfo]:
    """Read an address family's routes. A ``table`` or ``protocol`` of 0 selects all. Raises KernelError."""
    absent = {errno.ENOENT}  # the kernel creates a routing table only when its first route is added
    return parse(netlink.dump_or_empty(link, dump_request(family, table, protocol), absent), table)


def parse(chunks: Iterable[bytes], only: int = RT_TABLE_MAIN) -> list[RouteInfo]:
    """Parse the unicast routes in a dump. ``only`` selects one routing table, or all tables if it is 0."""
    found: list[RouteInfo] = []
    for head, attrs in frames.parse(chunks, RTM_NEWROUTE, RTMSG):
        family, prefix, _, _, table, protocol, _, kind, _ = head
        if only in (0, frames.parse_uint(attrs.get(RTA_TABLE)) or table) and kind == RTN_UNICAST:
            ip = attrs.get(RTA_DST) or bytes(4 if family == socket.AF_INET else 16)
            via, source = attrs.get(RTA_GATEWAY, b""), attrs.get(RTA_PREFSRC, b"")
            metric = frames.parse_uint(attrs.get(RTA_PRIORITY))
            metrics, devices = frames.nested_attributes(attrs, RTA_METRICS), tuple(_next_hop_ifindexes(attrs))
            locked = bool(frames.parse_uint(metrics.get(RTAX_LOCK)) & 1 << RTAX_MTU)
            mtu = frames.parse_uint(metrics.get(RTAX_MTU))
            multipath = parse_multipath_hops(attrs.get(RTA_MULTIPATH, b""))
            hops = tuple(frames.parse_attributes(hop, 0).get(RTA_GATEWAY, b"") for *_, hop in multipath)
            found.append(RouteInfo(ip, prefix, devices, metric, via, source, protocol, locked, mtu, hops))
    return found


def _next_hop_ifindexes(attrs: Mapping[int, bytes]) -> Iterator[int]:
    if RTA_OIF in attrs:
        yield frames.parse_uint(attrs[RTA_OIF])
    yield from (index for _, _, index, _ in parse_multipath_hops(attrs.get(RTA_MULTIPATH, b"")))


def parse_multipath_hops(multipath: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield each hop of an RTA_MULTIPATH attribute as (flags, weight - 1, ifindex, attributes)."""
    while len(multipath) >= HOP.size:
        length, flags, weight, index = HOP.unpack_from(multipath)
        yield flags, weight, index, multipath[HOP.size : length]
        multipath = multipath[max((length + 3) & ~3, HOP.size) :]
