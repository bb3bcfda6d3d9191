"""Defines the *internal* addresses, which a ``domain:`` rule does not open. No I/O."""

import functools
import ipaddress
from collections.abc import Collection, Set
from typing import NamedTuple

from meshd.core.state.internet import is_public, public_host_addresses
from meshd.core.state.networks.prefixes import parse_used_prefix
from meshd.model import HostFacts

_Prefix = ipaddress.IPv4Network | ipaddress.IPv6Network

_NAT64 = ipaddress.IPv6Network("64:ff9b::/96").network_address.packed[:12]
_AZURE_PLATFORM = ipaddress.IPv4Address("168.63.129.16").packed  # serves a virtual machine's configuration
# By IP version. A wider route is no LAN: a VPN, for example, replaces the default route with two /1 routes.
_LAN_PREFIX_MIN = {4: 16, 6: 48}


class InternalAddresses(NamedTuple):
    """The addresses that are not public, and the public ones of the cluster's hosts and their LANs."""

    hosts: Set[bytes] = frozenset()
    lans: Set[_Prefix] = frozenset()

    @classmethod
    def of(cls, hosts: Collection[HostFacts]) -> "InternalAddresses":
        """Derive the addresses from the hosts' records, so that all hosts agree on them."""
        lans = (_public_lans(host.routes, public_host_addresses([host])) for host in hosts)
        return cls(public_host_addresses(hosts), frozenset[_Prefix]().union(*lans))

    def include(self, ip: bytes) -> bool:
        """Return whether a packed address is internal. A NAT64 address counts as its IPv4 address."""
        ip = ip.removeprefix(_NAT64)
        if not is_public(ip) or ip in self.hosts or ip == _AZURE_PLATFORM:
            return True
        address = ipaddress.ip_address(ip)
        return any(address in lan for lan in self.lans)


@functools.lru_cache(4096)
def _public_lans(routes: tuple[str, ...], own: frozenset[bytes]) -> tuple[_Prefix, ...]:
    """Return those of a host's routes that contain one of its ``own`` public addresses."""
    addresses = [*map(ipaddress.ip_address, own)]
    parsed = (parse_used_prefix(text, "") for text in routes if own)
    return tuple(
        route
        for route, *_ in filter(None, parsed)
        if route.prefixlen >= _LAN_PREFIX_MIN[route.version] and any(each in route for each in addresses)
    )
