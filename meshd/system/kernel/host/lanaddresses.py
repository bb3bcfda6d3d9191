"""Adds and deletes the LAN addresses of services, and finds the NICs on their LANs.

The host must not use such an address as its own. So the address has a full-length prefix, which makes it the
source of no route, and in IPv6 it is deprecated. It carries the protocol number LAN_ADDRESS_PROTOCOL, by
which meshd recognises it after a restart and tells it from the same address of another program.
"""

import errno
import socket
import struct
from collections.abc import Collection, Iterable, Mapping, Sequence
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from meshd.core.plan.objects import Addr
from meshd.core.plan.reserved_numbers import LAN_ADDRESS_PROTOCOL
from meshd.errors import KernelError
from meshd.model import text_ip
from meshd.system.kernel import failures
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.host import conflict, underlay
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import addresses, hostroutes
from meshd.system.kernel.rtnetlink.addresses import AddressInfo

ARPHRD_ETHER, IFF_NOARP, IFA_F_NOPREFIXROUTE = 1, 0x80, 0x200

_MARK = frames.pack_attribute(addresses.IFA_PROTO, bytes((LAN_ADDRESS_PROTOCOL,)))
# The election has already probed the address, so it skips duplicate address detection.
_IPV6 = frames.pack_u32(
    addresses.IFA_FLAGS, addresses.IFA_F_NODAD | IFA_F_NOPREFIXROUTE
) + frames.pack_attribute(
    addresses.IFA_CACHEINFO,
    struct.pack("=4I", 0, 0xFFFFFFFF, 0, 0),  # never preferred, valid for ever
)


class Nic(NamedTuple):
    """The interface through which this host is on an address's LAN."""

    ifindex: int
    name: str
    mac: bytes
    source: bytes  # this host's own address on the interface
    # An operator's route for this one address leads to the interface. The other hosts need not be on its LAN.
    routed: bool = False
    gateway: bytes = b""  # the gateway of a default route through the interface, if there is one


class Survey(NamedTuple):
    """What the kernel has for some addresses."""

    nics: dict[bytes, Nic]  # the addresses that this host can hold
    held: dict[bytes, int]  # the addresses that this host holds, with the ifindexes of their interfaces
    unusable: dict[bytes, str]  # the addresses that no host may hold, and what they are


class LanAddresses:
    """Manages the LAN addresses in the kernel. Methods block, and raise KernelError."""

    def __init__(self, link: netlink.Netlink) -> None:
        self._link = link

    def survey(self, ips: Collection[bytes], cluster_mark: str) -> Survey:
        """Find out which of ``ips`` this host holds or could hold. Others may be another cluster's."""
        found = Survey({}, {}, {})
        if not ips:
            return found
        everything = addresses.read(self._link)
        own = [each for each in everything if each.protocol != LAN_ADDRESS_PROTOCOL]
        marked = (each for each in everything if each.protocol == LAN_ADDRESS_PROTOCOL)
        found.held.update((each.ip, each.ifindex) for each in marked if each.ip in ips)
        devices = {each.name: each for each in linkdump.read(self._link)}
        routes = underlay.read_routes(self._link, cluster_mark)
        gateways = self._default_gateways()
        for ip in ips:
            if what := _why_unusable(ip, own):
                found.unusable[ip] = what
            elif nic := _nic_for(ip, routes, devices, own):
                found.nics[ip] = nic._replace(gateway=gateways.get(nic.ifindex, b""))
        return found

    def _default_gateways(self) -> dict[int, bytes]:
        """Map ifindexes to the gateways of their default routes, preferring IPv4."""
        routes = (
            each
            for family in (socket.AF_INET6, socket.AF_INET)
            for each in hostroutes.read(self._link, family)
        )
        return {each.devices[0]: each.via for each in routes if each.via and each.devices and not each.prefix}

    def add(self, ip: bytes, ifindex: int) -> None:
        """Add an address to an interface."""
        more = _MARK + (_IPV6 if len(ip) == 16 else b"")
        request = addresses.pack_request(
            addresses.RTM_NEWADDR, frames.CREATE, _full_length_addr(ip), ifindex, more
        )
        failures.raise_first_error(f"adding the address {text_ip(ip)}", self._link.transact([request]))
        if not addresses.kernel_reports_ifa_proto(
            each for each in addresses.read(self._link) if each.ip == ip
        ):
            self.delete(ip, ifindex)
            words = "this kernel does not record who added an address; Linux 5.18 or later does"
            raise KernelError(f"adding the address {text_ip(ip)}", errno=errno.EOPNOTSUPP, words=words)

    def delete(self, ip: bytes, ifindex: int) -> None:
        """Delete an address from an interface, if it is still there."""
        request = addresses.pack_request(addresses.RTM_DELADDR, 0, _full_length_addr(ip), ifindex)
        gone = {errno.EADDRNOTAVAIL, errno.ENODEV, errno.ENXIO}
        failures.raise_first_error(
            f"deleting the address {text_ip(ip)}", self._link.transact([request]), gone
        )

    def solicit(self, ip: bytes, ifindex: int) -> None:
        """Send an ARP request or a neighbour solicitation. Without an answer, the kernel repeats it twice."""
        conflict.send_address_probes(self._link, ifindex, [ip])

    def answer(self, ip: bytes, ifindex: int) -> bytes:
        """Return the MAC that has answered since the last ``solicit``, or b""."""
        return conflict.probe_answers(self._link, ifindex, [ip]).get(ip, b"")


def _full_length_addr(ip: bytes) -> Addr:
    return Addr("", ip, 8 * len(ip))


def _why_unusable(ip: bytes, own: Iterable[AddressInfo]) -> str:
    for each in own:
        if each.ip == ip:
            return "an address"
        if len(each.ip) == len(ip) and each.prefix < 8 * len(ip) - 1:
            subnet = ip_network((each.ip, each.prefix), strict=False)
            if ip == subnet.network_address.packed:
                return f"the network address of {subnet}"
            if len(ip) == 4 and ip == subnet.broadcast_address.packed:
                return f"the broadcast address of {subnet}"
    return ""


def _nic_for(
    ip: bytes,
    routes: Iterable[underlay.HostRoute],
    devices: Mapping[str, linkdump.LinkInfo],
    own: Sequence[AddressInfo],
) -> Nic | None:
    """Return the working Ethernet interface of the best route to ``ip``, unless that has a gateway."""
    address = ip_address(ip)
    covering = [route for route in routes if address in route.prefix]
    longest = max((route.prefix.prefixlen for route in covering), default=0)
    for route in covering:
        device = devices.get(route.device)
        if route.prefix.prefixlen < longest or route.via or device is None or not device.running:
            continue
        sources = [each.ip for each in own if each.ifindex == device.ifindex and len(each.ip) == len(ip)]
        if sources and device.hardware == ARPHRD_ETHER and not device.flags & IFF_NOARP:
            source = next((each for each in sources if ip_address(each) in route.prefix), sources[0])
            # A DHCP client may add a route for one address too, so a route for the subnet takes precedence.
            direct = (each for each in covering if each.device == route.device and not each.via)
            routed = all(each.prefix.num_addresses == 1 for each in direct)
            return Nic(device.ifindex, device.name, device.mac, source, routed)
    return None
