"""Defines which addresses count as the internet. No I/O."""

import functools
import ipaddress
from collections.abc import Collection, Iterable

from meshd.model import HostFacts
from meshd.model.fields import ADDRESSES_KEPT

HOST_ADDRESSES_MAX = 64  # the most addresses that a host lists in its record (HostFacts.addresses)

_NOT_PUBLIC = (
    "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7",  # private
    "100.64.0.0/10",  # carrier-grade NAT, and VPNs such as Tailscale
    "169.254.0.0/16", "fe80::/9",  # link-local, as most clouds' metadata services are, and site-local
    "0.0.0.0/8", "127.0.0.0/8", "::/96", "::ffff:0:0/96",  # unspecified, loopback, IPv4 in IPv6 notation
    "192.0.0.0/24", "64:ff9b:1::/48",  # reserved for protocols and translators within a site
    "224.0.0.0/3", "ff00::/8",  # multicast, reserved and broadcast
)  # fmt: skip
NOT_PUBLIC = tuple(map(ipaddress.ip_network, _NOT_PUBLIC))
"""Listed here because ``ipaddress.is_global`` differs between versions of Python, and hosts must agree."""

_FOR_LABS = (
    "192.0.2.0/24",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "198.18.0.0/15",
    "2001:db8::/32",
    "3fff::/20",
)
_LAB_PREFIXES = tuple(map(ipaddress.ip_network, _FOR_LABS))
_CARRIER_NAT = ipaddress.ip_network("100.64.0.0/10")
OFF_INTERNET = (*NOT_PUBLIC, *_LAB_PREFIXES)


@functools.lru_cache(4096)
def is_public(ip: bytes) -> bool:
    """Return whether a packed address can belong to a machine on the internet."""
    address = ipaddress.ip_address(ip)
    return not any(address in prefix for prefix in NOT_PUBLIC)


@functools.lru_cache(ADDRESSES_KEPT)
def is_on_internet(ip: bytes) -> bool:
    """Return whether an address is public, and not reserved for documentation or benchmarks."""
    address = ipaddress.ip_address(ip)
    return not any(address in prefix for prefix in OFF_INTERNET)


def is_public_interface(ips: Collection[bytes]) -> bool:
    """Return whether strangers may be the neighbours of an interface with these addresses of global scope.

    Ordinary LANs have public IPv6 addresses too, so those count only if the site has not assigned IPv4.
    """
    ipv4 = [ip for ip in ips if len(ip) == 4 and ipaddress.ip_address(ip) not in _CARRIER_NAT]
    return any(map(is_public, ipv4 or ips))


def public_host_addresses(hosts: Iterable[HostFacts]) -> frozenset[bytes]:
    """Return the hosts' own public addresses, which the policy selector ``internet`` leaves out."""
    listed = (ip for host in hosts for ip in (host.vtep, *host.addresses))
    return frozenset(ip for ip in listed if len(ip) in (4, 16) and is_public(ip))
