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
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from meshd.errors import KernelError
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import addresses, hostroutes, neighbours
from meshd.system.kernel.rtnetlink.addresses import (
    IFA_ADDRESS,
    IFA_CACHEINFO,
    IFA_FLAGS,
    IFA_LOCAL,
    IFADDRMSG,
)
from meshd.system.kernel.rtnetlink.hostroutes import (
    HOP,
    RTA_DST,
    RTA_GATEWAY,
    RTA_MULTIPATH,
    RTA_OIF,
    RTA_TABLE,
    RTMSG,
)
from meshd.system.kernel.rtnetlink.neighbours import NDA_DST, NDA_LLADDR, NDMSG, NUD_PERMANENT

NEWADDR, NEWROUTE = addresses.RTM_NEWADDR, hostroutes.RTM_NEWROUTE
NEWNEIGH, NEWNEXTHOP = neighbours.RTM_NEWNEIGH, 104

IFA_LABEL, IFA_BROADCAST, IFA_RT_PRIORITY, IFA_F_MANAGETEMPADDR = 3, 4, 9, 0x100
# The address flags that user space may set, and that are therefore copied with an address: HOMEADDRESS,
# MANAGETEMPADDR, NOPREFIXROUTE, MCAUTOJOIN.
IFA_F_KEPT = 0x10 | IFA_F_MANAGETEMPADDR | 0x200 | 0x400
FOREVER = 0xFFFFFFFF
LABEL_MAX_CHARS = 15

RTA_SRC, RTA_METRICS, RTA_FLOW, RTA_CACHEINFO, RTA_VIA, RTA_PREF = 2, 8, 11, 12, 18, 20
RTA_ENCAP_TYPE, RTA_ENCAP, RTA_EXPIRES, RTA_TTL_PROPAGATE, RTA_NH_ID = 21, 22, 23, 26, 30
RT_TABLE_LOCAL, RTN_LOCAL, RTM_F_CLONED, RTNH_F_ONLINK = 255, 2, 0x200, 4
CLOCK_TICKS_A_S = 100  # USER_HZ, the unit of rta_expires

NDA_IFINDEX, NDA_PROTOCOL = 8, 12
NHMSG = struct.Struct("=BBBBI")  # family, scope, protocol, reserved, flags
NHA_ID, NHA_FDB = 1, 11
NTF_ROUTER, NTF_KEPT = 0x80, 0x10 | 0x80  # NTF_KEPT: the neighbour flags to copy (EXT_LEARNED, ROUTER)
NHA_OIF, NHA_GATEWAY, NHA_ENCAP_TYPE, NHA_ENCAP = 5, 6, 7, 8

_U32 = struct.Struct("=I")
_LIFETIMES = struct.Struct("=IIII")  # struct ifa_cacheinfo: preferred and valid lifetime, two timestamps
_ROUTE_CACHE = struct.Struct("=IIi")  # struct rta_cacheinfo: reference count, last use, time to expiry

_HEADS = {NEWADDR: IFADDRMSG, NEWROUTE: RTMSG, NEWNEIGH: NDMSG, NEWNEXTHOP: NHMSG}
_KEPT = {
    NEWADDR: (
        IFA_ADDRESS, IFA_LOCAL, IFA_LABEL, IFA_BROADCAST, IFA_CACHEINFO, IFA_FLAGS, IFA_RT_PRIORITY,
        addresses.IFA_PROTO,
    ),
    NEWROUTE: (
        RTA_DST, RTA_SRC, RTA_OIF, RTA_GATEWAY, hostroutes.RTA_PRIORITY, hostroutes.RTA_PREFSRC, RTA_METRICS,
        RTA_MULTIPATH, RTA_FLOW, RTA_TABLE, RTA_VIA, RTA_PREF, RTA_ENCAP_TYPE, RTA_ENCAP, RTA_EXPIRES,
        RTA_TTL_PROPAGATE,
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

    kind: int  # the type of the netlink message that creates the item, such as NEWADDR
    head: tuple[int, ...]  # the fields of the message's fixed header, such as struct ifaddrmsg
    # the netlink attributes of the address, route, nexthop or neighbour, as (type, value)
    attrs: tuple[tuple[int, bytes], ...]

    def get(self, attribute: int) -> bytes:
        """Return an attribute's value, or b"" if it is absent."""
        return dict(self.attrs).get(attribute, b"")


def _dump_netlink_objects(link: netlink.Netlink, kind: int, selection: bytes) -> Iterator[frames.Parsed]:
    """Dump all addresses, routes, nexthops or neighbours.

    ``kind`` is their RTM_NEW* message type. The matching RTM_GET* type is always 2 higher.
    """
    return frames.parse(link.dump(frames.pack_request(kind + 2, 0, selection)), kind, _HEADS[kind])


def _dump_device_routes(link: netlink.Netlink, family: int, index: int) -> Iterator[frames.Parsed]:
    return _dump_netlink_objects(
        link, NEWROUTE, hostroutes.pack_rtmsg(family) + frames.pack_u32(RTA_OIF, index)
    )


def _dump_device_neighbours(link: netlink.Netlink, index: int, states: int) -> Iterator[frames.Parsed]:
    for head, said in _dump_netlink_objects(
        link, NEWNEIGH, bytes(NDMSG.size) + frames.pack_u32(NDA_IFINDEX, index)
    ):
        family, ifindex, state, _, _ = head
        if ifindex == index and state & states and family in (socket.AF_INET, socket.AF_INET6):
            yield head, said


def read(link: netlink.Netlink, index: int) -> list[ConfigItem]:
    """Read a device's configuration, addresses first. Raises KernelError."""
    held = _dump_netlink_objects(link, NEWADDR, IFADDRMSG.pack(0, 0, 0, 0, index))
    found = [_to_config_item(NEWADDR, head, said) for head, said in held if head[4] == index]
    for version in (socket.AF_INET, socket.AF_INET6):
        for head, said in _dump_device_routes(link, version, index):
            found += _route_config_items(head, said, index)
    with suppress(KernelError):  # nexthop objects need Linux 5.3
        selection = bytes(NHMSG.size) + frames.pack_u32(NHA_OIF, index)
        for (family, _, protocol, _, flags), said in _dump_netlink_objects(link, NEWNEXTHOP, selection):
            if said.get(NHA_OIF) == _U32.pack(index) and NHA_FDB not in said:
                found.append(
                    _to_config_item(NEWNEXTHOP, (family, 0, protocol, 0, flags & RTNH_F_ONLINK), said)
                )
    for (family, _, _, flags, kind), said in _dump_device_neighbours(link, index, NUD_PERMANENT):
        dst = said.get(NDA_DST, b"")
        if len(dst) in (4, 16) and not ipaddress.ip_address(dst).is_multicast:
            found.append(_to_config_item(NEWNEIGH, (family, 0, NUD_PERMANENT, flags & NTF_KEPT, kind), said))
    return found


def _route_config_items(head: tuple[int, ...], said: dict[int, bytes], index: int) -> Iterator[ConfigItem]:
    family, _, _, _, table, protocol, _, _, flags = head
    table = frames.parse_uint(said.get(RTA_TABLE)) or table
    automatic = table == RT_TABLE_LOCAL and protocol == hostroutes.RTPROT_KERNEL
    if flags & RTM_F_CLONED or automatic or RTA_NH_ID in said:
        # Skip cached routes and the kernel's local routes. Also skip a route that uses a nexthop object,
        # because moving the nexthop object moves the route too.
        return
    head = (*head[:8], flags & RTNH_F_ONLINK)
    if len(said.get(RTA_CACHEINFO, b"")) >= _ROUTE_CACHE.size:
        _, _, expires = _ROUTE_CACHE.unpack_from(said[RTA_CACHEINFO])
        if expires > 0:
            said = {**said, RTA_EXPIRES: _U32.pack(max(1, expires // CLOCK_TICKS_A_S))}
    if RTA_MULTIPATH not in said:
        if said.get(RTA_OIF) == _U32.pack(index):
            yield _to_config_item(NEWROUTE, head, said)
        return
    hops = list(_parse_multipath_hops(said[RTA_MULTIPATH]))
    ours = [hop for hop in hops if hop[2] == index]
    # A multipath route is a single route in IPv4, but a separate route per next hop in IPv6.
    for some in [hops] if ours and family == socket.AF_INET else [[hop] for hop in ours]:
        yield _to_config_item(NEWROUTE, head, {**said, RTA_MULTIPATH: _pack_multipath_hops(some)})


def _to_config_item(kind: int, head: tuple[int, ...], said: dict[int, bytes]) -> ConfigItem:
    return ConfigItem(kind, head, tuple((at, said[at]) for at in _KEPT[kind] if at in said))


def _parse_multipath_hops(paths: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield each hop of a multipath attribute as (user-settable flags, weight - 1, ifindex, attributes)."""
    return (
        (flags & RTNH_F_ONLINK, weight, at, rest)
        for flags, weight, at, rest in hostroutes.parse_multipath_hops(paths)
    )


def _pack_multipath_hops(hops: Iterable[tuple[int, int, int, bytes]]) -> bytes:
    packed = b""
    for flags, weight, index, attrs in hops:
        packed += HOP.pack(HOP.size + len(attrs), flags, weight, index) + attrs + bytes(-len(attrs) % 4)
    return packed


def _retarget_multipath_hops(paths: bytes, source: Device, target: Device) -> bytes:
    number = {source.number: target.number}
    return _pack_multipath_hops(
        (flags, weight, number.get(index, index), rest)
        for flags, weight, index, rest in _parse_multipath_hops(paths)
    )


def key(thing: ConfigItem) -> tuple[object, ...]:
    """Return a value by which two addresses, routes, nexthops or neighbours can be compared.

    The value ignores the device, and fields that change over time, such as lifetimes.
    """
    if thing.kind == NEWADDR:
        return NEWADDR, thing.head[1], address_of(thing)
    if thing.kind == NEWNEIGH:
        return NEWNEIGH, thing.get(NDA_DST)
    if thing.kind == NEWNEXTHOP:
        return NEWNEXTHOP, thing.get(NHA_ID)
    ways = tuple(attrs for _, _, _, attrs in _parse_multipath_hops(thing.get(RTA_MULTIPATH)))
    what = tuple(map(thing.get, (RTA_DST, RTA_SRC, RTA_TABLE, hostroutes.RTA_PRIORITY, RTA_GATEWAY, RTA_VIA)))
    return NEWROUTE, thing.head[:4], thing.head[7], what, ways


def is_link_local(thing: ConfigItem) -> bool:
    """Return whether ``thing`` is an IPv6 link-local address or route. Every device has its own."""
    if thing.kind not in (NEWADDR, NEWROUTE) or thing.head[0] != socket.AF_INET6:
        return False
    ip = thing.get(IFA_ADDRESS) if thing.kind == NEWADDR else thing.get(RTA_DST)
    return len(ip) == 16 and ip[0] == 0xFE and ip[1] & 0xC0 == 0x80


def comparison_keys(things: Iterable[ConfigItem]) -> set[tuple[object, ...]]:
    """Return a comparison key for each address, route, nexthop or neighbour, ignoring its device."""
    return set(map(key, things))


def subtract_items(things: Iterable[ConfigItem], others: Iterable[ConfigItem]) -> list[ConfigItem]:
    """Return the ``things`` that are not among ``others``, regardless of device and remaining lifetime."""
    known = comparison_keys(others)
    return [thing for thing in things if key(thing) not in known]


def in_dependency_order(things: Iterable[ConfigItem]) -> list[ConfigItem]:
    """Sort a device's configuration into the order in which it must be added, starting with addresses."""
    return sorted(things, key=_dependency_rank)


def is_v6_address(thing: ConfigItem) -> bool:
    """Return whether an item is an IPv6 address."""
    return thing.kind == NEWADDR and thing.head[0] == socket.AF_INET6


def address_of(thing: ConfigItem) -> bytes:
    """Return the packed IP address of ``thing``, which must be an address and not, say, a route."""
    return thing.get(IFA_LOCAL) or thing.get(IFA_ADDRESS)


def usable_ipv6_addresses(link: netlink.Netlink, index: int) -> set[bytes]:
    """Return those IPv6 addresses of a device that can already receive packets, in packed form.

    An address can receive packets once the kernel has added its local route.
    """
    return {
        said.get(RTA_DST, b"")
        for head, said in _dump_device_routes(link, socket.AF_INET6, index)
        if head[7] == RTN_LOCAL and said.get(RTA_OIF) == _U32.pack(index)
    }


def learned_neighbours(link: netlink.Netlink, index: int) -> list[ConfigItem]:
    """Read the neighbours that the kernel has learned on a device. Raises KernelError.

    The returned entries have the state STALE. If they are copied to another device, that state makes the
    kernel use them at once and verify them afterwards.
    """
    found = []
    for (family, _, _, flags, kind), said in _dump_device_neighbours(link, index, neighbours.NUD_ANSWERED):
        attrs = tuple((at, said[at]) for at in (NDA_DST, NDA_LLADDR) if at in said)
        found.append(ConfigItem(NEWNEIGH, (family, 0, neighbours.NUD_STALE, flags & NTF_ROUTER, kind), attrs))
    return found


def copy_requests(things: Iterable[ConfigItem], source: Device, target: Device) -> list[bytes]:
    """Pack requests that copy ``things`` from the device ``source`` to ``target``, in dependency order."""
    return [_copy_request(thing, source, target) for thing in in_dependency_order(things)]


def pack_delete_requests(things: Iterable[ConfigItem], device: Device) -> list[bytes]:
    """Pack requests that remove addresses, routes and neighbours from a device, dependent ones first.

    Nexthop objects are skipped: adding a nexthop object to the new device has already removed it from the old
    device.
    """
    return [
        _pack_delete_request(thing, device)
        for thing in reversed(in_dependency_order(things))
        if thing.kind != NEWNEXTHOP
    ]


def _dependency_rank(thing: ConfigItem) -> int:
    if thing.kind != NEWROUTE:
        return {NEWADDR: 0, NEWNEXTHOP: 1, NEWNEIGH: 4}[thing.kind]
    return 3 if thing.get(RTA_GATEWAY) or thing.get(RTA_VIA) or thing.get(RTA_MULTIPATH) else 2


def _copy_request(thing: ConfigItem, source: Device, target: Device) -> bytes:
    if thing.kind == NEWADDR:
        return _pack_add_address(thing, source, target)
    flags = frames.CREATE | (frames.APPEND if thing.kind == NEWROUTE else frames.REPLACE)
    return _pack_moved_item(thing, thing.kind, flags, source, target)


def _pack_add_address(thing: ConfigItem, source: Device, target: Device) -> bytes:
    """Pack a request that adds an address to ``target``.

    An IPv6 address skips duplicate address detection, which would take a second. The exception is an address
    whose detection had not finished on ``source``.
    """
    attrs = dict(thing.attrs)
    family, prefix, low_flags, scope, _ = thing.head
    said = frames.parse_uint(attrs[IFA_FLAGS]) if IFA_FLAGS in attrs else low_flags
    flags = said & IFA_F_KEPT
    if family == socket.AF_INET6 and (
        not said & addresses.IFA_F_TENTATIVE or said & addresses.IFA_F_OPTIMISTIC
    ):
        flags |= addresses.IFA_F_NODAD
    attrs[IFA_FLAGS] = _U32.pack(flags)
    if IFA_LABEL in attrs:
        label = frames.parse_string(attrs[IFA_LABEL])
        if label == source.name or label.startswith(f"{source.name}:"):
            moved = target.name + label[len(source.name) :]
            label = moved if len(moved) <= LABEL_MAX_CHARS else target.name
        attrs[IFA_LABEL] = label.encode() + b"\0"
    body = IFADDRMSG.pack(family, prefix, 0, scope, target.number)
    return frames.pack_request(NEWADDR, frames.CREATE | frames.REPLACE, body + _pack_attributes(attrs))


def _pack_delete_request(thing: ConfigItem, device: Device) -> bytes:
    if thing.kind == NEWADDR:
        family, prefix, _, scope, _ = thing.head
        attrs = {at: value for at, value in thing.attrs if at in (IFA_ADDRESS, IFA_LOCAL)}
        body = IFADDRMSG.pack(family, prefix, 0, scope, device.number) + _pack_attributes(attrs)
        return frames.pack_request(addresses.RTM_DELADDR, 0, body)
    if thing.kind == NEWNEIGH:
        return neighbours.neigh_request(neighbours.RTM_DELNEIGH, device.number, thing.get(NDA_DST))
    return _pack_moved_item(thing, hostroutes.RTM_DELROUTE, 0, device, device)


def _pack_moved_item(thing: ConfigItem, kind: int, flags: int, source: Device, target: Device) -> bytes:
    """Encode a route, nexthop object or neighbour, moved from the device ``source`` to ``target``."""
    attrs = dict(thing.attrs)
    head = thing.head
    if thing.kind == NEWNEIGH:
        head = (head[0], target.number, *head[2:])
    elif thing.kind == NEWNEXTHOP:
        attrs[NHA_OIF] = _U32.pack(target.number)
        if NHA_ENCAP in attrs:  # the kernel accepts this attribute only with NLA_F_NESTED
            attrs[NHA_ENCAP | frames.NESTED] = attrs.pop(NHA_ENCAP)
    else:
        if RTA_OIF in attrs:
            attrs[RTA_OIF] = _U32.pack(target.number)
        if RTA_MULTIPATH in attrs:
            attrs[RTA_MULTIPATH] = _retarget_multipath_hops(attrs[RTA_MULTIPATH], source, target)
        if kind == hostroutes.RTM_DELROUTE:
            attrs.pop(RTA_EXPIRES, None)
    return frames.pack_request(kind, flags, _HEADS[thing.kind].pack(*head) + _pack_attributes(attrs))


def _pack_attributes(attrs: dict[int, bytes]) -> bytes:
    return b"".join(frames.pack_attribute(at, value) for at, value in attrs.items())


def with_elapsed_lifetime(things: Iterable[ConfigItem], seconds: int) -> list[ConfigItem]:
    """Return ``things`` as they would be ``seconds`` later, with shorter lifetimes or expired."""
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


def leased_addresses(things: Iterable[ConfigItem]) -> list[str]:
    """Return, as text, the IPv4 addresses with a finite lifetime, which a DHCP client must renew."""
    v4 = [thing for thing in things if thing.kind == NEWADDR and thing.head[0] == socket.AF_INET]
    return [
        str(ipaddress.ip_address(thing.get(IFA_LOCAL)))
        for thing in v4
        if thing.get(IFA_CACHEINFO) and _LIFETIMES.unpack_from(thing.get(IFA_CACHEINFO))[1] != FOREVER
    ]


def needs_router_advertisements(things: Iterable[ConfigItem]) -> bool:
    """Return whether any route or address depends on continuing to receive router advertisements."""
    return any(
        thing.head[5] == hostroutes.RTPROT_RA if thing.kind == NEWROUTE else _is_slaac_address(thing)
        for thing in things
    )


def _is_slaac_address(address: ConfigItem) -> bool:
    """Return whether the kernel generated an address from an advertised prefix (SLAAC)."""
    return is_v6_address(address) and bool(frames.parse_uint(address.get(IFA_FLAGS)) & IFA_F_MANAGETEMPADDR)


def with_moved_next_hops(thing: ConfigItem, source: Device, target: Device) -> ConfigItem:
    """Return ``thing`` with its multipath next hops changed from the device ``source`` to ``target``.

    Anything other than a multipath route is returned unchanged.
    """
    if not thing.get(RTA_MULTIPATH) or thing.kind != NEWROUTE or source.number == target.number:
        return thing
    attrs = dict(thing.attrs) | {
        RTA_MULTIPATH: _retarget_multipath_hops(thing.get(RTA_MULTIPATH), source, target)
    }
    return ConfigItem(thing.kind, thing.head, tuple(attrs.items()))


def pack_for_storage(things: Iterable[ConfigItem]) -> bytes:
    """Encode a device's configuration for storage on disk, as concatenated netlink messages."""
    return b"".join(
        frames.pack_request(
            thing.kind, 0, _HEADS[thing.kind].pack(*thing.head) + _pack_attributes(dict(thing.attrs))
        )
        for thing in things
    )


def unpack_from_storage(data: bytes) -> list[ConfigItem]:
    """Decode the output of ``pack``."""
    return [
        _to_config_item(kind, head, said)
        for kind, _, start, end in frames.split_messages(data)
        if kind in _HEADS
        for head, said in frames.parse([data[start:end]], kind, _HEADS[kind])
    ]


def text(thing: ConfigItem) -> str:
    """Describe an address, route, nexthop or neighbour in the terms of ip(8)."""
    if thing.kind == NEWADDR:
        return f"address {ipaddress.ip_address(address_of(thing))}/{thing.head[1]}"
    if thing.kind == NEWNEIGH:
        return f"neighbour {ipaddress.ip_address(thing.get(NDA_DST))}"
    if thing.kind == NEWNEXTHOP:
        return f"nexthop id {frames.parse_uint(thing.get(NHA_ID))}"
    dst = f"{ipaddress.ip_address(thing.get(RTA_DST))}/{thing.head[1]}" if thing.get(RTA_DST) else "default"
    return f"route {dst} table {frames.parse_uint(thing.get(RTA_TABLE)) or thing.head[4]}"
