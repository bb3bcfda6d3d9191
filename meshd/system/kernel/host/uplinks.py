"""Reads the addresses at which clients can reach this host, and finds second uplinks among them."""

import socket
from pathlib import Path
from typing import NamedTuple

from meshd.core.plan import names
from meshd.errors import KernelError
from meshd.system.kernel import interfaces
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import addresses, hostroutes

STRICT = 1  # the value of rp_filter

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


def _egress_ifindex(link: netlink.Netlink, destination: bytes, source: bytes = b"") -> int:
    """Return the ifindex through which the host routes a packet, or 0 if it has no route."""
    (answer,) = link.get([hostroutes.pack_route_lookup(destination, source)])
    if isinstance(answer, KernelError):
        return 0
    attrs = frames.parse_attributes(answer, frames.HEADER_BYTES + hostroutes.RTMSG.size)
    return frames.parse_uint(attrs.get(hostroutes.RTA_OIF))


def _rp_filter(device: str) -> int:
    return int(Path("/proc/sys/net/ipv4/conf", device, "rp_filter").read_text())
