"""Captures a device's configuration as values that can be applied to another device or stored on disk.

The configuration consists of addresses, routes in all tables, nexthop objects and permanent neighbours. Local
routes and IPv6 multicast are omitted, because the kernel adds them for each address. Prefix routes are
included, because their metric may have been changed.

Attributes are kept as the kernel's own bytes. pyroute2 cannot replace this code: decoding and encoding a
route with it drops the metrics that it does not know and corrupts IP encapsulation, and it has no nexthop
objects.

Layouts: linux/rtnetlink.h, if_addr.h, nexthop.h, neighbour.h.
"""

import ipaddress
import socket
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from meshd.errors import KernelError
from meshd.kernel.netlink import frames, netlink
from meshd.kernel.rows import hostroutes
from meshd.kernel.rows.hostroutes import HOP, RTMSG

NEWADDR, DELADDR, GETADDR = 20, 21, 22
NEWROUTE, DELROUTE, GETROUTE = 24, 25, 26
NEWNEIGH, DELNEIGH, GETNEIGH = 28, 29, 30
NEWNEXTHOP, GETNEXTHOP = 104, 106

IFA_ADDRESS, IFA_LOCAL, IFA_LABEL, IFA_BROADCAST, IFA_CACHEINFO, IFA_FLAGS = 1, 2, 3, 4, 6, 8
IFA_RT_PRIORITY, IFA_PROTO = 9, 11
IFA_F_NODAD, IFA_F_OPTIMISTIC, IFA_F_TENTATIVE, IFA_F_MANAGETEMPADDR = 0x02, 0x04, 0x40, 0x100
# The flags that user space may set: HOMEADDRESS, MANAGETEMPADDR, NOPREFIXROUTE, MCAUTOJOIN.
IFA_F_KEPT = 0x10 | IFA_F_MANAGETEMPADDR | 0x200 | 0x400
FOREVER = 0xFFFFFFFF
LABEL_MAX_CHARS = 15

RTA_DST, RTA_SRC, RTA_OIF, RTA_GATEWAY, RTA_PRIORITY, RTA_PREFSRC = 1, 2, 4, 5, 6, 7
RTA_METRICS, RTA_MULTIPATH = 8, 9
RTA_FLOW, RTA_CACHEINFO, RTA_TABLE, RTA_VIA, RTA_PREF, RTA_ENCAP_TYPE, RTA_ENCAP = 11, 12, 15, 18, 20, 21, 22
RTA_EXPIRES, RTA_TTL_PROPAGATE, RTA_NH_ID = 23, 26, 30
RT_TABLE_LOCAL, RTPROT_KERNEL, RTM_F_CLONED, RTNH_F_ONLINK = 255, 2, 0x200, 4
RTN_LOCAL, RTPROT_RA = 2, 9
CLOCK_TICKS_A_S = 100  # USER_HZ, the unit of rta_expires

NDA_DST, NDA_LLADDR, NDA_IFINDEX, NDA_PROTOCOL, NUD_PERMANENT = 1, 2, 8, 12, 0x80
NUD_STALE, NUD_LEARNT = 0x04, 0x02 | 0x04 | 0x08 | 0x10  # NUD_LEARNT: REACHABLE|STALE|DELAY|PROBE
NTF_ROUTER, NTF_KEPT = 0x80, 0x10 | 0x80  # NTF_KEPT, the flags that are copied: EXT_LEARNED, ROUTER
NHA_ID, NHA_OIF, NHA_GATEWAY, NHA_ENCAP_TYPE, NHA_ENCAP, NHA_FDB = 1, 5, 6, 7, 8, 11

_ADDR = struct.Struct("=BBBBi")  # family, prefix length, flags, scope, ifindex
_NEIGH = struct.Struct("=BxxxiHBB")  # family, ifindex, state, flags, type
_NEXTHOP = struct.Struct("=BBBBI")  # family, scope, protocol, reserved, flags
_U32 = struct.Struct("=I")
_LIFETIMES = struct.Struct("=IIII")  # preferred, valid, and two timestamps
_ROUTE_CACHE = struct.Struct("=IIi")  # references, last use, expires

_HEADS = {NEWADDR: _ADDR, NEWROUTE: RTMSG, NEWNEIGH: _NEIGH, NEWNEXTHOP: _NEXTHOP}
_KEPT = {
    NEWADDR: (
        IFA_ADDRESS, IFA_LOCAL, IFA_LABEL, IFA_BROADCAST, IFA_CACHEINFO, IFA_FLAGS, IFA_RT_PRIORITY,
        IFA_PROTO,
    ),
    NEWROUTE: (
        RTA_DST, RTA_SRC, RTA_OIF, RTA_GATEWAY, RTA_PRIORITY, RTA_PREFSRC, RTA_METRICS, RTA_MULTIPATH,
        RTA_FLOW, RTA_TABLE, RTA_VIA, RTA_PREF, RTA_ENCAP_TYPE, RTA_ENCAP, RTA_EXPIRES, RTA_TTL_PROPAGATE,
    ),
    NEWNEIGH: (NDA_DST, NDA_LLADDR, NDA_PROTOCOL),
    NEWNEXTHOP: (NHA_ID, NHA_OIF, NHA_GATEWAY, NHA_ENCAP_TYPE, NHA_ENCAP),
}  # fmt: skip


class Device(NamedTuple):
    """A device's ifindex (``number``) and name."""

    number: int
    name: str


class ConfigItem(NamedTuple):
    """One configuration item: an address, route, nexthop object or neighbour."""

    # The type of the netlink message that creates the item, such as NEWADDR.
    kind: int
    # The fields of the netlink message's fixed header, such as struct ifaddrmsg.
    head: tuple[int, ...]
    # The attributes that define the item.
    attrs: tuple[tuple[int, bytes], ...]

    def get(self, attribute: int) -> bytes:
        """Return an attribute's value, or b"" if it is absent."""
        return dict(self.attrs).get(attribute, b"")


Key = tuple[object, ...]
_Said = tuple[int, tuple[int, ...], dict[int, bytes]]


def _dump(link: netlink.Netlink, request: bytes) -> Iterator[_Said]:
    """Send a dump request, and yield each message's type, header and attributes. Raises KernelError."""
    for chunk in link.dump(request):
        yield from _messages(chunk)


def _messages(chunk: bytes) -> Iterator[_Said]:
    for kind, _, start, end in frames.split(chunk):
        if kind in _HEADS:
            head, body = _HEADS[kind], start + frames.HEADER_BYTES
            yield kind, head.unpack_from(chunk, body), frames.attributes(chunk, body + head.size, end)


def read(link: netlink.Netlink, index: int) -> list[ConfigItem]:
    """Read a device's configuration, addresses first. Raises KernelError."""
    u32 = _U32.pack(index)
    requests = [frames.request(GETADDR, 0, _ADDR.pack(0, 0, 0, 0, index))]
    requests += [_routes_request(family, index) for family in (socket.AF_INET, socket.AF_INET6)]
    requests.append(frames.request(GETNEXTHOP, 0, _NEXTHOP.pack(*[0] * 5) + frames.attribute(NHA_OIF, u32)))
    requests.append(frames.request(GETNEIGH, 0, _NEIGH.pack(*[0] * 5) + frames.attribute(NDA_IFINDEX, u32)))
    found: list[ConfigItem] = []
    for request in requests:
        try:
            found += [
                thing
                for kind, head, said in _dump(link, request)
                for thing in _READERS[kind](head, said, index)
            ]
        except KernelError:
            if frames.HEADER.unpack_from(request)[1] != GETNEXTHOP:  # nexthop objects need Linux 5.3
                raise
    return found


def _routes_request(family: int, index: int) -> bytes:
    return frames.request(
        GETROUTE, 0, RTMSG.pack(family, *[0] * 8) + frames.attribute(RTA_OIF, _U32.pack(index))
    )


def _address(head: tuple[int, ...], said: dict[int, bytes], index: int) -> Iterator[ConfigItem]:
    if head[4] == index:
        yield _thing(NEWADDR, head, said)


def _neighbour(head: tuple[int, ...], said: dict[int, bytes], index: int) -> Iterator[ConfigItem]:
    family, ifindex, state, flags, kind = head
    dst = said.get(NDA_DST, b"")
    if ifindex != index or not state & NUD_PERMANENT or family not in (socket.AF_INET, socket.AF_INET6):
        return
    if len(dst) in (4, 16) and not ipaddress.ip_address(dst).is_multicast:
        yield _thing(NEWNEIGH, (family, 0, NUD_PERMANENT, flags & NTF_KEPT, kind), said)


def _nexthop(head: tuple[int, ...], said: dict[int, bytes], index: int) -> Iterator[ConfigItem]:
    if said.get(NHA_OIF) == _U32.pack(index) and NHA_FDB not in said:
        family, _, protocol, _, flags = head
        yield _thing(NEWNEXTHOP, (family, 0, protocol, 0, flags & RTNH_F_ONLINK), said)


def _route(head: tuple[int, ...], said: dict[int, bytes], index: int) -> Iterator[ConfigItem]:
    family, *_, flags = head
    protocol = head[5]
    table = _U32.unpack(said[RTA_TABLE])[0] if RTA_TABLE in said else head[4]
    if flags & RTM_F_CLONED or RTA_NH_ID in said or (table == RT_TABLE_LOCAL and protocol == RTPROT_KERNEL):
        return  # a route that uses a nexthop object moves with that object
    head = (*head[:8], flags & RTNH_F_ONLINK)
    if RTA_CACHEINFO in said and len(said[RTA_CACHEINFO]) >= _ROUTE_CACHE.size:
        _, _, expires = _ROUTE_CACHE.unpack_from(said[RTA_CACHEINFO])
        if expires > 0:
            said = {**said, RTA_EXPIRES: _U32.pack(max(1, expires // CLOCK_TICKS_A_S))}
    if RTA_MULTIPATH not in said:
        if said.get(RTA_OIF) == _U32.pack(index):
            yield _thing(NEWROUTE, head, said)
        return
    hops = list(_hops(said[RTA_MULTIPATH]))
    ours = [hop for hop in hops if hop[2] == index]
    if not ours:
        return
    if family == socket.AF_INET:  # IPv4 has one route with all hops; IPv6 has one route per hop
        yield _thing(NEWROUTE, head, {**said, RTA_MULTIPATH: _pack_hops(hops)})
        return
    for hop in ours:
        yield _thing(NEWROUTE, head, {**said, RTA_MULTIPATH: _pack_hops([hop])})


_READERS: dict[int, Callable[[tuple[int, ...], dict[int, bytes], int], Iterator[ConfigItem]]] = {
    NEWADDR: _address,
    NEWROUTE: _route,
    NEWNEIGH: _neighbour,
    NEWNEXTHOP: _nexthop,
}


def _thing(kind: int, head: tuple[int, ...], said: dict[int, bytes]) -> ConfigItem:
    return ConfigItem(kind, head, tuple((at, said[at]) for at in _KEPT[kind] if at in said))


def _hops(paths: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield each hop of a multipath attribute as (user-settable flags, weight - 1, ifindex, attributes)."""
    return ((flags & RTNH_F_ONLINK, weight, at, rest) for flags, weight, at, rest in hostroutes.hops(paths))


def _pack_hops(hops: Iterable[tuple[int, int, int, bytes]]) -> bytes:
    packed = b""
    for flags, weight, index, attrs in hops:
        packed += HOP.pack(HOP.size + len(attrs), flags, weight, index) + attrs + bytes(-len(attrs) % 4)
    return packed


def _moved_hops(paths: bytes, source: Device, target: Device) -> bytes:
    number = {source.number: target.number}
    return _pack_hops(
        (flags, weight, number.get(index, index), rest) for flags, weight, index, rest in _hops(paths)
    )


def key(thing: ConfigItem) -> Key:
    """Return a key that identifies an item regardless of its device and of fields that change over time."""
    if thing.kind == NEWADDR:
        return NEWADDR, thing.head[1], address_of(thing)
    if thing.kind == NEWNEIGH:
        return NEWNEIGH, thing.get(NDA_DST)
    if thing.kind == NEWNEXTHOP:
        return NEWNEXTHOP, thing.get(NHA_ID)
    ways = tuple(attrs for _, _, _, attrs in _hops(thing.get(RTA_MULTIPATH)))
    what = tuple(map(thing.get, (RTA_DST, RTA_SRC, RTA_TABLE, RTA_PRIORITY, RTA_GATEWAY, RTA_VIA)))
    return NEWROUTE, thing.head[:4], thing.head[7], what, ways


def is_link_local(thing: ConfigItem) -> bool:
    """Return whether an item is an IPv6 link-local address or route, of which each device has its own."""
    if thing.kind not in (NEWADDR, NEWROUTE) or thing.head[0] != socket.AF_INET6:
        return False
    ip = thing.get(IFA_ADDRESS) if thing.kind == NEWADDR else thing.get(RTA_DST)
    return len(ip) == 16 and ip[0] == 0xFE and ip[1] & 0xC0 == 0x80


def ordered(things: Iterable[ConfigItem]) -> list[ConfigItem]:
    """Sort items so that each comes after those that it depends on."""
    return sorted(things, key=_rank)


def is_v6_address(thing: ConfigItem) -> bool:
    """Return whether an item is an IPv6 address."""
    return thing.kind == NEWADDR and thing.head[0] == socket.AF_INET6


def address_of(thing: ConfigItem) -> bytes:
    """Return an address's packed form."""
    return thing.get(IFA_LOCAL) or thing.get(IFA_ADDRESS)


def local_v6(link: netlink.Netlink, index: int) -> set[bytes]:
    """Return the packed IPv6 addresses of a device that have a local route, and so can receive packets."""
    return {
        said.get(RTA_DST, b"")
        for kind, head, said in _dump(link, _routes_request(socket.AF_INET6, index))
        if kind == NEWROUTE and head[7] == RTN_LOCAL and said.get(RTA_OIF) == _U32.pack(index)
    }


def neighbours(link: netlink.Netlink, index: int) -> list[ConfigItem]:
    """Read the neighbours that the kernel has learned on a device. Raises KernelError.

    They are returned in the state STALE, so that a device that gets a copy uses it at once and then
    verifies it.
    """
    found = []
    request = frames.request(
        GETNEIGH, 0, _NEIGH.pack(*[0] * 5) + frames.attribute(NDA_IFINDEX, _U32.pack(index))
    )
    for kind, (family, ifindex, state, flags, sort), said in _dump(link, request):
        if ifindex == index and state & NUD_LEARNT and family in (socket.AF_INET, socket.AF_INET6):
            attrs = tuple((at, said[at]) for at in (NDA_DST, NDA_LLADDR) if at in said)
            found.append(ConfigItem(kind, (family, 0, NUD_STALE, flags & NTF_ROUTER, sort), attrs))
    return found


def put(things: Iterable[ConfigItem], source: Device, target: Device) -> list[bytes]:
    """Pack requests that add the items of ``source`` to ``target``, in dependency order."""
    return [_put(thing, source, target) for thing in ordered(things)]


def drop(things: Iterable[ConfigItem], device: Device) -> list[bytes]:
    """Pack requests that remove items from a device, in reverse dependency order.

    Nexthop objects are skipped, because ``put`` moves them instead of copying them.
    """
    return [_drop(thing, device) for thing in reversed(ordered(things)) if thing.kind != NEWNEXTHOP]


def _rank(thing: ConfigItem) -> int:
    """Return the sort order: addresses, nexthop objects, direct routes, gateway routes, neighbours."""
    if thing.kind != NEWROUTE:
        return {NEWADDR: 0, NEWNEXTHOP: 1, NEWNEIGH: 4}[thing.kind]
    return 3 if thing.get(RTA_GATEWAY) or thing.get(RTA_VIA) or thing.get(RTA_MULTIPATH) else 2


def _put(thing: ConfigItem, source: Device, target: Device) -> bytes:
    if thing.kind == NEWADDR:
        return _put_address(thing, source, target)
    flags = frames.CREATE | (frames.APPEND if thing.kind == NEWROUTE else frames.REPLACE)
    return _message(thing, thing.kind, flags, source, target)


def _put_address(thing: ConfigItem, source: Device, target: Device) -> bytes:
    """Pack a request that adds an address to ``target``.

    IPv6 addresses skip duplicate address detection, which would take a second, unless it was still running on
    ``source``.
    """
    attrs = dict(thing.attrs)
    family, prefix, low_flags, scope, _ = thing.head
    said = _U32.unpack(attrs[IFA_FLAGS])[0] if IFA_FLAGS in attrs else low_flags
    flags = said & IFA_F_KEPT
    if family == socket.AF_INET6 and (not said & IFA_F_TENTATIVE or said & IFA_F_OPTIMISTIC):
        flags |= IFA_F_NODAD
    attrs[IFA_FLAGS] = _U32.pack(flags)
    if IFA_LABEL in attrs:
        label = attrs[IFA_LABEL].rstrip(b"\0").decode(errors="replace")
        if label == source.name or label.startswith(f"{source.name}:"):
            moved = target.name + label[len(source.name) :]
            label = moved if len(moved) <= LABEL_MAX_CHARS else target.name
        attrs[IFA_LABEL] = label.encode() + b"\0"
    body = _ADDR.pack(family, prefix, 0, scope, target.number)
    return frames.request(NEWADDR, frames.CREATE | frames.REPLACE, body + _join(attrs))


def _drop(thing: ConfigItem, device: Device) -> bytes:
    if thing.kind == NEWADDR:
        family, prefix, _, scope, _ = thing.head
        attrs = {at: value for at, value in thing.attrs if at in (IFA_ADDRESS, IFA_LOCAL)}
        return frames.request(DELADDR, 0, _ADDR.pack(family, prefix, 0, scope, device.number) + _join(attrs))
    if thing.kind == NEWNEIGH:
        family = thing.head[0]
        body = _NEIGH.pack(family, device.number, 0, 0, 0) + frames.attribute(NDA_DST, thing.get(NDA_DST))
        return frames.request(DELNEIGH, 0, body)
    return _message(thing, DELROUTE, 0, device, device)


def _message(thing: ConfigItem, kind: int, flags: int, source: Device, target: Device) -> bytes:
    """Encode a route, nexthop object or neighbour, moved from the device ``source`` to ``target``."""
    attrs = dict(thing.attrs)
    head = thing.head
    if thing.kind == NEWNEIGH:
        head = (head[0], target.number, *head[2:])
    elif thing.kind == NEWNEXTHOP:
        attrs[NHA_OIF] = _U32.pack(target.number)
        if NHA_ENCAP in attrs:  # the kernel requires the nested flag
            attrs[NHA_ENCAP | frames.NESTED] = attrs.pop(NHA_ENCAP)
    else:
        if RTA_OIF in attrs:
            attrs[RTA_OIF] = _U32.pack(target.number)
        if RTA_MULTIPATH in attrs:
            attrs[RTA_MULTIPATH] = _moved_hops(attrs[RTA_MULTIPATH], source, target)
        if kind == DELROUTE:
            attrs.pop(RTA_EXPIRES, None)
    return frames.request(kind, flags, _HEADS[thing.kind].pack(*head) + _join(attrs))


def _join(attrs: dict[int, bytes]) -> bytes:
    return b"".join(frames.attribute(at, value) for at, value in attrs.items())


def aged(things: Iterable[ConfigItem], seconds: int) -> list[ConfigItem]:
    """Return items as they would be after ``seconds``: with shorter lifetimes, and without expired ones."""
    kept = []
    for thing in things:
        attrs = dict(thing.attrs)
        if thing.kind == NEWADDR and IFA_CACHEINFO in attrs:
            preferred, valid, *stamps = _LIFETIMES.unpack_from(attrs[IFA_CACHEINFO])
            if valid != FOREVER:
                if valid <= seconds:
                    continue
                valid -= seconds
                preferred = preferred if preferred == FOREVER else max(0, preferred - seconds)
                attrs[IFA_CACHEINFO] = _LIFETIMES.pack(min(preferred, valid), valid, *stamps)
        elif thing.kind == NEWROUTE and RTA_EXPIRES in attrs:
            (left,) = _U32.unpack(attrs[RTA_EXPIRES])
            if left <= seconds:
                continue
            attrs[RTA_EXPIRES] = _U32.pack(left - seconds)
        kept.append(ConfigItem(thing.kind, thing.head, tuple(attrs.items())))
    return kept


def leased(things: Iterable[ConfigItem]) -> list[str]:
    """Return, as text, the IPv4 addresses with a finite lifetime, which a DHCP client must renew."""
    v4 = [thing for thing in things if thing.kind == NEWADDR and thing.head[0] == socket.AF_INET]
    return [
        str(ipaddress.ip_address(thing.get(IFA_LOCAL)))
        for thing in v4
        if thing.get(IFA_CACHEINFO) and _LIFETIMES.unpack_from(thing.get(IFA_CACHEINFO))[1] != FOREVER
    ]


def advertised(things: Iterable[ConfigItem]) -> bool:
    """Return whether any route or address depends on continuing to receive router advertisements."""
    return any(
        thing.head[5] == RTPROT_RA if thing.kind == NEWROUTE else is_v6_address(thing) and _is_autoconf(thing)
        for thing in things
    )


def _is_autoconf(address: ConfigItem) -> bool:
    """Return whether the kernel generated an address from an advertised prefix (SLAAC)."""
    flags = address.get(IFA_FLAGS)
    return bool(flags) and bool(_U32.unpack(flags)[0] & IFA_F_MANAGETEMPADDR)


def of(thing: ConfigItem, source: Device, target: Device) -> ConfigItem:
    """Return an item with the ifindex of ``source`` replaced by that of ``target`` in its multipath hops."""
    if not thing.get(RTA_MULTIPATH) or thing.kind != NEWROUTE or source.number == target.number:
        return thing
    attrs = dict(thing.attrs) | {RTA_MULTIPATH: _moved_hops(thing.get(RTA_MULTIPATH), source, target)}
    return ConfigItem(thing.kind, thing.head, tuple(attrs.items()))


def pack(things: Iterable[ConfigItem]) -> bytes:
    """Encode items for storage on disk, as concatenated netlink messages."""
    return b"".join(
        frames.request(thing.kind, 0, _HEADS[thing.kind].pack(*thing.head) + _join(dict(thing.attrs)))
        for thing in things
    )


def unpack(data: bytes) -> list[ConfigItem]:
    """Decode the output of ``pack``."""
    return [_thing(kind, head, said) for kind, head, said in _messages(data)]


def text(thing: ConfigItem) -> str:
    """Describe an item in the terms of ip(8)."""
    if thing.kind == NEWADDR:
        return f"address {ipaddress.ip_address(address_of(thing))}/{thing.head[1]}"
    if thing.kind == NEWNEIGH:
        return f"neighbour {ipaddress.ip_address(thing.get(NDA_DST))}"
    if thing.kind == NEWNEXTHOP:
        return f"nexthop id {_U32.unpack(thing.get(NHA_ID))[0]}"
    dst = f"{ipaddress.ip_address(thing.get(RTA_DST))}/{thing.head[1]}" if thing.get(RTA_DST) else "default"
    table = _U32.unpack(thing.get(RTA_TABLE))[0] if thing.get(RTA_TABLE) else thing.head[4]
    return f"route {dst} table {table}"
