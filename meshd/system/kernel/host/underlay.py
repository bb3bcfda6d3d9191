"""Reads the underlay: this host's address, its device and MTU, and the prefixes that the host routes.

plan/host/ownaddress.py chooses the address.
"""

import ipaddress
import itertools
import socket
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from meshd.config import MTU_DEFAULT
from meshd.core.plan import names
from meshd.core.plan.host import ownaddress
from meshd.core.plan.host.ownaddress import AddressCriteria, LocalAddress
from meshd.core.plan.reserved_numbers import LAN_ADDRESS_PROTOCOL, ROUTE_PROTOCOL
from meshd.core.state.addresses.layout import Ip, Prefix
from meshd.errors import KernelError
from meshd.model import text_ip
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.devices.linkdump import LinkInfo
from meshd.system.kernel.host import offload
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import addresses, hostroutes
from meshd.system.kernel.rtnetlink.hostroutes import RTA_OIF, RTA_PREFSRC, RTMSG, RTN_UNICAST

INWARD = ("dummy", "vxlan")
"""Kinds of device whose addresses other hosts cannot reach directly.

Examples are kube-proxy's dummy device and another overlay's VXLAN device.
"""


class Underlay(msgspec.Struct, frozen=True):
    """The address and interfaces that carry this host's overlay traffic."""

    address: str
    device: str
    # The MTU of the device that has the host's address. If that device is lo, this is the smallest MTU among
    # the devices of the default routes.
    mtu: int
    routes: tuple[str, ...]  # the destination prefixes in the host's main routing table, sorted
    # The names of the devices through which overlay packets leave, and of the devices below those (bond
    # ports, VLAN parents).
    nics: tuple[str, ...] = ()
    up: bool = True  # the device that has the host's address is up and has a carrier
    held: tuple[LocalAddress, ...] = ()  # all addresses of this host
    lost: bytes = b""  # if ``address`` is a fallback, the address that it replaced


class HostRoute(NamedTuple):
    """A route in the main routing table that does not belong to this cluster's networks."""

    prefix: Prefix
    device: str  # the first one, if the route has several next hops
    via: str = ""  # the gateway, if there is one
    connected: bool = False  # the kernel added the route for an address of the device


class DefaultRoute(NamedTuple):
    """One next hop of a default route."""

    version: int  # the IP version
    device: int  # the ifindex
    router: Ip | None  # None if the route has no gateway, as on a point-to-point link


def read_default_routes(link: netlink.Netlink) -> list[DefaultRoute]:
    """Read the default routes of all tables, the main table's first and by metric. Raises KernelError."""
    found = []
    for table, family in itertools.product((hostroutes.RT_TABLE_MAIN, 0), (socket.AF_INET, socket.AF_INET6)):
        routes = hostroutes.read(link, family, table)
        defaults = [route for route in routes if not route.prefix and route.protocol != ROUTE_PROTOCOL]
        for route in sorted(defaults, key=lambda route: route.metric):
            for device, via in zip(route.devices, route.hops or (route.via,), strict=False):
                router = ipaddress.ip_address(via) if via else None
                found.append(DefaultRoute(ipaddress.ip_address(route.ip).version, device, router))
    return [*dict.fromkeys(found)]


def read_routes(link: netlink.Netlink, mark: str) -> list[HostRoute]:
    """Read the routes whose prefixes ``Underlay.routes`` lists. Raises KernelError."""
    devices = {seen.ifindex: seen for seen in linkdump.read(link)}
    routes = [*hostroutes.read(link, socket.AF_INET), *hostroutes.read(link, socket.AF_INET6)]
    return [*_host_routes(routes, devices, mark)]


def read_underlay(link: netlink.Netlink, wanted: AddressCriteria, mark: str) -> Underlay:
    """Find the underlay. Raises KernelError, or ConfigError if this host has no usable address.

    ``mark`` is the string that identifies this cluster in device aliases. The devices and routes of another
    meshd cluster are treated like any other devices and routes of the host.
    """
    devices = {seen.ifindex: seen for seen in linkdump.read(link)}
    held = addresses.read(link)
    ours = _own_ifindexes(devices, mark)
    numbers = {seen.name: index for index, seen in devices.items()}

    def source(destination: bytes, nic: str) -> bytes | None:
        return source_towards(link, destination, numbers[nic] if nic else 0)

    here = _ifindexes_with_masters(wanted.nic if wanted.bind is None else wanted.bind, devices)
    told = _candidate_addresses(held, devices, ours, here)
    moving = {each.ip for each in held if each.protocol == LAN_ADDRESS_PROTOCOL}
    usable = [each for each in told if each.ip not in moving]
    ip, lost = ownaddress.leave_fallback(ownaddress.choose(wanted, usable, source), wanted, usable)
    holder = next(devices[a.ifindex] for a in held if a.ip == ip and a.ifindex in devices)
    routes = {family: hostroutes.read(link, family) for family in (socket.AF_INET, socket.AF_INET6)}
    prefixes = _prefixes(_host_routes([*routes[socket.AF_INET], *routes[socket.AF_INET6]], devices, mark))
    mtu = holder.mtu
    leave_by = [holder.ifindex]
    # If the host's address is on lo, assume that a routing daemon announces the address. Packets then leave
    # through the devices of the default routes.
    if holder.name == "lo":
        out = [r for r in routes[frames.address_family(ip)] if r.prefix == 0]
        leave_by = [i for r in out for i in r.devices if i in devices]
        mtu = min((devices[i].mtu for i in leave_by), default=MTU_DEFAULT)
    nics = offload.with_lower_devices(devices.values(), leave_by)
    return Underlay(text_ip(ip), holder.name, mtu, prefixes, tuple(nics), holder.running, tuple(told), lost)


def source_towards(link: netlink.Netlink, destination: bytes, device: int = 0) -> bytes | None:
    """Return the source address that the kernel would use for ``destination``.

    ``device`` restricts the lookup to one ifindex. Return None if there is no route, or if the destination is
    one of this host's own addresses.
    """
    through = frames.pack_u32(RTA_OIF, device) if device else b""
    (answer,) = link.get([hostroutes.pack_route_lookup(destination, more=through)])
    if isinstance(answer, KernelError) or RTMSG.unpack_from(answer, frames.HEADER_BYTES)[7] != RTN_UNICAST:
        return None
    return frames.parse_attributes(answer, frames.HEADER_BYTES + RTMSG.size).get(RTA_PREFSRC)


def _ifindexes_with_masters(name: str, devices: Mapping[int, LinkInfo]) -> set[int]:
    """Return the ifindexes of a device and of any bridge or bond that the device is a port of.

    The bridge or bond is included because it normally holds the address. ``name`` may be an alternative name.
    """
    named = linkdump.find_by_name(devices.values(), name)
    index = named.ifindex if named else 0
    found: set[int] = set()
    while index in devices and index not in found:
        found.add(index)
        index = devices[index].master
    return found


def _candidate_addresses(
    held: Iterable[addresses.AddressInfo], devices: Mapping[int, LinkInfo], ours: set[int], here: set[int]
) -> list[LocalAddress]:
    """Convert the host's addresses into the candidates from which ownaddress.choose picks one."""
    bridged = {seen.master for seen in devices.values() if seen.kind not in ("veth", "tun", "vxlan")}
    inward = {
        index
        for index, seen in devices.items()
        if seen.name == "lo" or seen.kind in INWARD or (seen.kind == "bridge" and index not in bridged)
    }
    return [
        LocalAddress(
            ip=each.ip,
            prefix=each.prefix,
            nic=devices[each.ifindex].name,
            here=each.ifindex in here,
            lasting=each.lasting,
            outward=each.ifindex not in ours | inward,
            leased=not each.flags & addresses.IFA_F_PERMANENT,
        )
        for each in held
        if each.scope != addresses.SCOPE_LINK and each.ifindex in devices
    ]


def _own_ifindexes(devices: Mapping[int, LinkInfo], mark: str) -> set[int]:
    """Return the ifindexes of the devices of this cluster's networks."""
    return {
        index
        for index, seen in devices.items()
        if names.network_id_from_alias(seen.alias, mark) is not None and not names.is_lan_bridge(seen.alias)
    }


def _host_routes(
    routes: Iterable[hostroutes.RouteInfo], devices: Mapping[int, LinkInfo], mark: str
) -> Iterator[HostRoute]:
    """Yield the host's routes, excluding default routes and those of meshd's networks."""
    excluded = _own_ifindexes(devices, mark) | {index for index, seen in devices.items() if seen.name == "lo"}
    for route in routes:
        if not route.prefix or (route.devices and set(route.devices) <= excluded):
            continue
        if route.via and route.protocol == ROUTE_PROTOCOL:
            continue  # our route to a remote ipvlan
        prefix = ipaddress.ip_network((route.ip, route.prefix), strict=False)
        if not (prefix.is_link_local or prefix.is_multicast or prefix.is_loopback):
            device = next((devices[index].name for index in route.devices if index in devices), "")
            via = text_ip(route.via) if route.via else ""
            yield HostRoute(prefix, device, via, route.protocol == hostroutes.RTPROT_KERNEL)


def _prefixes(routes: Iterable[HostRoute]) -> tuple[str, ...]:
    """Return the routes' destination prefixes, sorted."""
    found = {route.prefix for route in routes}
    return tuple(map(str, sorted(found, key=lambda n: (n.version, n.network_address.packed, n.prefixlen))))
