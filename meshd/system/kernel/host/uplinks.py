"""Reads the addresses at which clients can reach this host, and finds public and second uplinks."""

import socket
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from meshd.core.plan import guard, names
from meshd.core.plan.objects import CONTAINER_DEVICE_KINDS
from meshd.core.state.internet import is_public_interface
from meshd.errors import KernelError
from meshd.system.kernel import interfaces
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import addresses, hostroutes

STRICT = 1  # the value of rp_filter
_LOOPBACK_AND_VPN = (772, 0xFFFE)  # ARPHRD_LOOPBACK, and ARPHRD_NONE, which WireGuard and TUN devices have

# Addresses that only a default route covers. They are looked up, and nothing is sent to them.
_FAR = {4: socket.inet_aton("192.88.99.1"), 16: socket.inet_pton(socket.AF_INET6, "3fff::1")}


class UplinkAddress(NamedTuple):
    """An address on an interface that is not meshd's."""

    device: str
    ip: bytes
    # The default route uses another interface, but a routing rule sends packets from ``ip`` through this one.
    is_second: bool = False
    is_strict: bool = False  # this is a second uplink, and the kernel's reverse-path filter is strict on it


def read() -> list[UplinkAddress]:
    """Return the host's global addresses, except those of loopback and meshd. Raises KernelError."""
    found = []
    with netlink.connect("reading the host's uplinks") as link:
        devices = interfaces.names_by_ifindex()
        usual = {size: _egress_ifindex(link, far) for size, far in _FAR.items()}
        for each in addresses.read(link):
            device = devices.get(each.ifindex, "lo")
            size = len(each.ip)
            if (
                each.scope != addresses.SCOPE_GLOBAL
                or device == "lo"
                or names.looks_like_meshd_device(device)
            ):
                continue
            is_second = (
                usual[size] not in (0, each.ifindex)
                and _egress_ifindex(link, _FAR[size], each.ip) == each.ifindex
            )
            is_strict = is_second and size == 4 and max(map(_rp_filter, ("all", device))) == STRICT
            found.append(UplinkAddress(device, each.ip, is_second, is_strict))
    return found


def default_devices() -> set[str]:
    """Return the names of the interfaces of the default routes. Raises KernelError."""
    with netlink.connect("reading the host's uplinks") as link:
        indexes = {_egress_ifindex(link, far) for far in _FAR.values()}
    return {name for index, name in interfaces.names_by_ifindex().items() if index in indexes}


def public_interfaces(link: netlink.Netlink) -> frozenset[str]:
    """Return the names of the interfaces that face the internet, without VPNs. Raises KernelError."""
    ips = defaultdict[int, list[bytes]](list)
    for each in addresses.read(link):
        if each.scope == addresses.SCOPE_GLOBAL:
            ips[each.ifindex].append(each.ip)
    public = {index for index in ips if is_public_interface(ips[index])}
    found = set()
    for device in filter(None, (linkdump.read_device(link, "", index) for index in ips)):
        shares_wire = device.kind in CONTAINER_DEVICE_KINDS and device.peer in public
        is_inward = device.hardware in _LOOPBACK_AND_VPN or guard.is_guarded(device.name)
        if (device.ifindex in public or shares_wire) and not is_inward:
            found.add(device.name)
    return frozenset(found)


def _egress_ifindex(link: netlink.Netlink, destination: bytes, source: bytes = b"") -> int:
    """Return the ifindex through which the host routes a packet, or 0 if it has no route."""
    (answer,) = link.get([hostroutes.pack_route_lookup(destination, source)])
    if isinstance(answer, KernelError):
        return 0
    attrs = frames.parse_attributes(answer, frames.HEADER_BYTES + hostroutes.RTMSG.size)
    return frames.parse_uint(attrs.get(hostroutes.RTA_OIF))


def _rp_filter(device: str) -> int:
    return int(Path("/proc/sys/net/ipv4/conf", device, "rp_filter").read_text())
