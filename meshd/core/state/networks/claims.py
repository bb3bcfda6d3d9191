"""Lookup tables of the names, VNIs, parent interfaces and subnets that networks use, to avoid scans."""

from collections.abc import Hashable, Iterable, Iterator

from meshd.core.state.indexed import IndexedDict
from meshd.core.state.networks.lan import parent_of, subnet_scope_parent
from meshd.core.state.networks.prefixes import UsedPrefix, UsedPrefixSet, parse_used_prefix
from meshd.model import Network, NetworkId


class NetworkResourceIndex(IndexedDict[NetworkId, Network]):
    """All live networks, including those that this host cannot use.

    Subnets of macvlan and ipvlan networks with a ``--parent`` are indexed per parent interface, because LANs
    behind different parents may use the same subnet.
    """

    def __init__(self, networks: Iterable[tuple[NetworkId, Network]] = ()) -> None:
        super().__init__()
        self._routed = UsedPrefixSet()
        self._on_lans = UsedPrefixSet()
        self._on_lan: dict[str, UsedPrefixSet] = {}
        for id_, network in networks:
            self[id_] = network

    def named(self, name: str) -> Iterator[tuple[NetworkId, Network]]:
        """Yield the networks with this name."""
        return self._networks("name", name)

    def networks_with_vni(self, vni: int) -> Iterator[tuple[NetworkId, Network]]:
        """Yield the networks with this VNI."""
        return self._networks("vni", vni)

    def on_parent(self, parent: str) -> Iterator[tuple[NetworkId, Network]]:
        """Yield the macvlan and ipvlan networks that were created with this parent interface."""
        return self._networks("parent", parent)

    def prefixes(self, lan: str | None = None) -> list[UsedPrefixSet]:
        """Return the subnets that a new subnet must not overlap.

        Normally these are the subnets of all networks. If ``lan`` names a parent interface
        (lan.subnet_scope_parent), subnets behind other parents are left out.
        """
        return [self._routed, self._on_lans if lan is None else self._on_lan.get(lan, UsedPrefixSet())]

    def _networks(self, *label: Hashable) -> Iterator[tuple[NetworkId, Network]]:
        return ((id_, self[id_]) for id_ in self._lookup_by_secondary_key(label))

    def _add_to_index(self, key: NetworkId, value: Network) -> None:
        super()._add_to_index(key, value)
        for prefixes, taken in self._prefix_entries(value):
            prefixes.add(taken)

    def _remove_from_index(self, key: NetworkId, value: Network) -> None:
        super()._remove_from_index(key, value)
        for prefixes, taken in self._prefix_entries(value):
            prefixes.remove(taken)

    def _index_keys(self, value: Network) -> list[Hashable]:
        return [("name", value.name), ("vni", value.vni), ("parent", parent_of(value))]

    def _prefix_entries(self, network: Network) -> Iterator[tuple[UsedPrefixSet, UsedPrefix]]:
        """Yield (collection, subnet) for each subnet of ``network`` and each collection that must list it."""
        lan = subnet_scope_parent(network.driver, parent_of(network), host_access=network.host_access)
        sets = (
            [self._routed] if lan is None else [self._on_lans, self._on_lan.setdefault(lan, UsedPrefixSet())]
        )
        for subnet in network.subnets:
            if taken := parse_used_prefix(subnet.cidr, f"network {network.name} ({subnet.cidr})"):
                yield from ((prefixes, taken) for prefixes in sets)
