"""Finds networks that conflict because they share a VNI or addresses.

A host can use only one of two networks with the same VNI. Conflicts arise if --subnet or --vni is used on
both sides of a partition, or if --subnet overlaps another host's bridge network.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.networks.lan import LAN_DRIVERS, parent_of, parse_vlan_name
from meshd.core.state.networks.prefixes import parse_used_prefix
from meshd.model import Network, NetworkId


class NetworkConflict(NamedTuple):
    """Two networks that conflict."""

    one: NetworkId
    other: NetworkId
    shared: str  # the resource that both use, such as ``vni 7`` or ``10.1.0.0/25``


def find_conflicts(networks: Mapping[NetworkId, Network]) -> list[NetworkConflict]:
    """List conflicting networks, with at most one entry per pair and kind of conflict.

    macvlan and ipvlan networks are ignored, because hosts have no routes to them.
    """
    routed = {id_: network for id_, network in sorted(networks.items()) if network.driver not in LAN_DRIVERS}
    subnets = [(id_, subnet.cidr) for id_, network in routed.items() for subnet in network.subnets]
    return [*_vni_conflicts(routed), *_subnet_conflicts(subnets)]


def lan_conflicts(networks: Mapping[NetworkId, Network]) -> list[NetworkConflict]:
    """List the macvlan and ipvlan networks that allocate the same addresses on one LAN.

    Different parents count as different LANs. A network without a configured parent may be on any LAN that is
    not a VLAN.
    """
    anywhere: list[tuple[NetworkId, str]] = []
    lans: dict[str, list[tuple[NetworkId, str]]] = {}
    for id_, network in sorted(networks.items()):
        if network.driver in LAN_DRIVERS:
            parent = parent_of(network)
            given = anywhere if parent is None else lans.setdefault(parent, [])
            given.extend((id_, text) for text in _auto_allocation_prefixes(id_, network))
    together = [given if parse_vlan_name(parent) else [*anywhere, *given] for parent, given in lans.items()]
    found = [each for given in (anywhere, *together) for each in _subnet_conflicts(given)]
    return list({frozenset(each[:2]): each for each in found}.values())


def _auto_allocation_prefixes(id_: NetworkId, network: Network) -> Iterator[str]:
    for space in AddressLayout.build(id_, network).spaces:
        start, end = space.auto
        for subnet in space.subnets if start < end else ():
            yield f"{subnet.address(start)}/{subnet.prefix.max_prefixlen - (end - start - 1).bit_length()}"


def _vni_conflicts(networks: Mapping[NetworkId, Network]) -> Iterator[NetworkConflict]:
    first: dict[int, NetworkId] = {}
    for id_, network in networks.items():
        if network.driver == "overlay" and first.setdefault(network.vni, id_) != id_:
            yield NetworkConflict(first[network.vni], id_, f"vni {network.vni}")


def _subnet_conflicts(prefixes: Iterable[tuple[NetworkId, str]]) -> Iterator[NetworkConflict]:
    """Yield networks with overlapping prefixes. Sorting puts a prefix after any that contains it."""
    found = [(id_, taken.prefix) for id_, text in prefixes if (taken := parse_used_prefix(text, ""))]
    found.sort(key=lambda one: (one[1].version, int(one[1].network_address), one[1].prefixlen, one[0]))
    told: set[tuple[NetworkId, NetworkId]] = set()
    around = None
    for id_, prefix in found:
        if around is None or not prefix.overlaps(around[1]):
            around = id_, prefix
        elif around[0] != id_ and (around[0], id_) not in told:
            told.add((around[0], id_))
            yield NetworkConflict(around[0], id_, str(prefix))
