"""The IP versions of addresses and networks."""

from meshd.model import Network


def ip_version_of(ip: bytes) -> int:
    """Return the IP version of a packed address."""
    return 4 if len(ip) == 4 else 6


def has_ipv6(network: Network) -> bool:
    """Return whether a network has an IPv6 subnet."""
    return any(":" in subnet.cidr for subnet in network.subnets)
