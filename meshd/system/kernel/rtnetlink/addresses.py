"""Packs and parses the IP addresses of devices. Layout: struct ifaddrmsg of linux/if_addr.h.

Our addresses carry IFA_PROTO = ROUTE_PROTOCOL (Linux 5.18). If the kernel does not report protocols, every
address on our bridges counts as ours.
"""

import socket
import struct
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from meshd.core.plan.objects import Addr
from meshd.core.plan.reserved_numbers import LAN_ADDRESS_PROTOCOL, ROUTE_PROTOCOL
from meshd.system.kernel.netlink import frames, netlink

RTM_NEWADDR, RTM_DELADDR, RTM_GETADDR = 20, 21, 22
IFA_ADDRESS, IFA_LOCAL, IFA_CACHEINFO, IFA_FLAGS, IFA_TARGET_NETNSID, IFA_PROTO = 1, 2, 6, 8, 10, 11
IFA_F_TEMPORARY, IFA_F_NODAD, IFA_F_DEPRECATED, IFA_F_TENTATIVE = 0x01, 0x02, 0x20, 0x40
IFA_F_OPTIMISTIC, IFA_F_DADFAILED, IFA_F_PERMANENT = 0x04, 0x08, 0x80
IFA_F_UNSURE = IFA_F_TENTATIVE | IFA_F_OPTIMISTIC  # duplicate address detection is still running
SCOPE_GLOBAL, SCOPE_LINK = 0, 253

IFADDRMSG = struct.Struct("=BBBBi")  # family, prefix length, flags, scope, ifindex
_PROTO = frames.pack_attribute(IFA_PROTO, bytes((ROUTE_PROTOCOL,)))
NODAD = frames.pack_u32(IFA_FLAGS, IFA_F_NODAD)


def pack_request(kind: int, flags: int, addr: Addr, ifindex: int, more: bytes = b"") -> bytes:
    """Pack a request about an address on the device ``ifindex``. ``more`` holds further attributes."""
    body = IFADDRMSG.pack(frames.address_family(addr.ip), addr.prefix, 0, SCOPE_GLOBAL, ifindex)
    body += frames.pack_attribute(IFA_LOCAL, addr.ip) + frames.pack_attribute(IFA_ADDRESS, addr.ip)
    return frames.pack_request(kind, flags, body + more)


def pack_put(addrs: Iterable[Addr], index: Mapping[str, int]) -> list[bytes]:
    """Pack create-or-replace requests.

    IPv6 addresses skip duplicate address detection, because all hosts deliberately have the same gateway
    address on their bridges.
    """
    how = frames.CREATE | frames.REPLACE
    return [
        pack_request(RTM_NEWADDR, how, addr, index[addr.dev], _PROTO + (NODAD if len(addr.ip) == 16 else b""))
        for addr in addrs
    ]


def pack_put_expiring(addr: Addr, ifindex: int, seconds: int) -> bytes:
    """Pack a request that adds an IPv6 address which expires after ``seconds``.

    The address does not get meshd's protocol number (IFA_PROTO), which marks the addresses that the
    reconciler manages.
    """
    lifetimes = frames.pack_attribute(IFA_CACHEINFO, struct.pack("=4I", seconds, seconds, 0, 0))
    return pack_request(RTM_NEWADDR, frames.CREATE | frames.REPLACE, addr, ifindex, NODAD + lifetimes)


def pack_delete(addrs: Iterable[Addr], index: Mapping[str, int]) -> list[bytes]:
    """Pack delete requests."""
    return [pack_request(RTM_DELADDR, 0, addr, index[addr.dev]) for addr in addrs]


def dump_request(family: int = socket.AF_UNSPEC, *, nsid: int | None = None, ifindex: int = 0) -> bytes:
    """Pack a dump request, for the namespace with the id ``nsid`` and the device ``ifindex`` if given."""
    there = b"" if nsid is None else frames.pack_s32(IFA_TARGET_NETNSID, nsid)
    return frames.pack_request(RTM_GETADDR, 0, IFADDRMSG.pack(family, 0, 0, 0, ifindex) + there)


class AddressInfo(NamedTuple):
    """An address as the kernel reports it."""

    ifindex: int
    ip: bytes
    prefix: int
    scope: int
    flags: int
    protocol: int | None  # who added the address (IFA_PROTO), or None if the kernel does not report it

    @property
    def lasting(self) -> bool:
        """Whether the address is stable: IPv4, or IPv6 and not temporary, deprecated or tentative.

        A service's LAN address is not, because it moves between hosts.
        """
        if self.protocol == LAN_ADDRESS_PROTOCOL:
            return False
        return len(self.ip) == 4 or not self.flags & (IFA_F_TEMPORARY | IFA_F_DEPRECATED | IFA_F_TENTATIVE)


def read(link: netlink.Netlink, family: int = socket.AF_UNSPEC) -> list[AddressInfo]:
    """Read the addresses of all devices. Raises KernelError.

    The result may include an address that has just been deleted.
    """
    return [*dict.fromkeys(parse(link.dump(dump_request(family), settled=False)))]


def read_local_ips(link: netlink.Netlink) -> set[bytes]:
    """Return every address of the namespace, packed. Raises KernelError."""
    return {seen.ip for seen in read(link)}


def added_by_other_programs(
    link: netlink.Netlink, addrs: Iterable[Addr], index: Mapping[str, int]
) -> list[Addr]:
    """Return those IPv4 ``addrs`` that another program has already added. Raises KernelError.

    The caller must delete such an address before adding it as ours. Before Linux 6.4, replacing an IPv4
    address does not update its protocol number, by which we recognise our addresses.
    """
    found = []
    for addr in addrs:
        if len(addr.ip) == 4:
            there = parse(link.dump(dump_request(socket.AF_INET, ifindex=index[addr.dev]), settled=False))
            wanted = (index[addr.dev], addr.ip, addr.prefix)
            if any(seen[:3] == wanted and seen.protocol != ROUTE_PROTOCOL for seen in there):
                found.append(addr)
    return found if found and kernel_reports_ifa_proto(read(link)) else []


def kernel_reports_ifa_proto(everything: Iterable[AddressInfo]) -> bool:
    """Return whether this kernel reports who added an address (IFA_PROTO).

    ``everything`` holds all addresses of the namespace. The answer is yes if any of them has that attribute.
    """
    return any(seen.protocol is not None for seen in everything)


def parse(chunks: Iterable[bytes]) -> list[AddressInfo]:
    """Parse the buffers of an address dump."""
    return [*map(parse_one, frames.payloads_of_type(chunks, RTM_NEWADDR))]


def parse_one(message: bytes) -> AddressInfo:
    """Parse one address message, without its netlink header."""
    _, prefix, flags, scope, index = IFADDRMSG.unpack_from(message)
    found = frames.parse_attributes(message, IFADDRMSG.size)
    ip = found.get(IFA_LOCAL) or found.get(IFA_ADDRESS) or b""
    protocol = found[IFA_PROTO][0] if IFA_PROTO in found else None
    return AddressInfo(index, ip, prefix, scope, frames.parse_uint(found.get(IFA_FLAGS)) or flags, protocol)
