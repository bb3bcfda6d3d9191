"""Retired subnets, which give out no more addresses, and the endpoints and services that still use them.

A retired subnet is *vacated* once nothing has an address in it. No record says so: each host derives it, and
omits the subnet from ``subnets`` in its lookup table of networks. If a host returns with an endpoint that it
attached before it heard of the retirement, the subnet therefore works again.
"""

import functools
from collections.abc import Iterable, Set
from ipaddress import ip_address, ip_network

import msgspec

from meshd.model import Network, Service, Subnet

_prefix = functools.lru_cache(256)(ip_network)


def all_subnets(network: Network) -> tuple[Subnet, ...]:
    """Return a network's subnets, including the vacated ones, whose indices stay assigned."""
    return (*(each for each in network.retired if each not in network.subnets), *network.subnets)


def active_subnets(network: Network) -> tuple[Subnet, ...]:
    """Return the subnets that give out addresses."""
    return tuple(each for each in network.subnets if each not in network.retired)


def retired_subnet_of(network: Network, ip: bytes | str) -> Subnet | None:
    """Return the retired subnet that contains an address, or None."""
    return next((each for each in network.retired if ip_address(ip) in _prefix(each.cidr)), None)


def is_retired(network: Network, ip: bytes | str) -> bool:
    """Return whether an address is in a retired subnet."""
    return retired_subnet_of(network, ip) is not None


def outside_retired(network: Network, texts: Iterable[str]) -> tuple[str, ...]:
    """Return those of the valid addresses or ranges that are not in a retired subnet."""
    return tuple(text for text in texts if not is_retired(network, text.partition("/")[0]))


def serving_ips(network: Network, service: Service) -> tuple[bytes, ...]:
    """Return the addresses at which a service answers.

    Its former ones are among them until their subnet is vacated, because the containers that have not
    restarted may have resolved the service's name only once.
    """
    for ip in service.former_ips[:1]:
        if any(ip_address(ip) in _prefix(subnet.cidr) for subnet in network.subnets):
            return service.ips + service.former_ips
    return service.ips


class RetiredSubnetUsers:
    """The endpoints and services that have an address in one of a network's retired subnets."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._users: dict[Subnet, set[bytes]] = {each: set() for each in network.retired}

    def ids(self) -> Set[bytes]:
        """Return the ids of the endpoints and services."""
        return set().union(*self._users.values())

    def put(self, id_: bytes, ips: Iterable[bytes]) -> bool:
        """Note an endpoint's or a service's addresses. Return whether that vacates or reoccupies a subnet."""
        homes = {retired_subnet_of(self._network, ip) for ip in ips}
        changed = False
        for subnet, users in self._users.items():
            was_used = bool(users)
            if subnet in homes:
                users.add(id_)
            else:
                users.discard(id_)
            changed |= was_used != bool(users)
        return changed

    def without_vacated(self) -> Network:
        """Return the network without its vacated subnets."""
        network = self._network
        if not active_subnets(network):
            return network  # the grant that adds the new subnet has not arrived yet
        subnets = tuple(each for each in network.subnets if self._users.get(each, True))
        return msgspec.structs.replace(network, subnets=subnets)
