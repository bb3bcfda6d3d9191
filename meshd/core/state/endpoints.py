"""Indexes endpoints by network and host, so that those of one network or host are found without a scan."""

from collections import Counter
from collections.abc import Iterator, Set

from meshd.core.state import readiness
from meshd.core.state.indexed import IndexedDict, pop_nested
from meshd.model import Endpoint, EndpointId, HostId, NetworkId


class EndpointIndex(IndexedDict[EndpointId, Endpoint]):
    """All live endpoints."""

    def __init__(self) -> None:
        super().__init__()
        self._hosts: dict[NetworkId, dict[HostId, None]] = {}
        self._networks: dict[HostId, dict[NetworkId, None]] = {}
        self.unhealthy: dict[EndpointId, Endpoint] = {}  # those that fail a health check

    def count_by_host(self, network: NetworkId) -> Counter[HostId]:
        """Count a network's endpoints by host."""
        return Counter({host: len(self.at(network, host)) for host in self._hosts.get(network, ())})

    def hosts_on_network(self, network: NetworkId) -> Set[HostId]:
        """Return the hosts that have endpoints on a network. The caller must not modify the result."""
        return self._hosts.get(network, {}).keys()

    def on(self, network: NetworkId) -> Iterator[EndpointId]:
        """Yield a network's endpoints, host by host."""
        for host in self._hosts.get(network, ()):
            yield from self.at(network, host)

    def at(self, network: NetworkId, host: HostId) -> Set[EndpointId]:
        """Return a host's endpoints on a network. The caller must not modify the result."""
        return self._lookup_by_secondary_key((network, host))

    def of(self, host: HostId) -> Iterator[EndpointId]:
        """Yield a host's endpoints, network by network."""
        for network in self._networks.get(host, ()):
            yield from self.at(network, host)

    def networks_of(self, host: HostId) -> set[NetworkId]:
        """Return the networks that a host has endpoints on."""
        return set(self._networks.get(host, ()))

    def hosts(self) -> set[HostId]:
        """Return the hosts that have endpoints."""
        return set(self._networks)

    def _index_keys(self, value: Endpoint) -> list[tuple[NetworkId, HostId]]:
        return [(value.network, value.host)]

    def _add_to_index(self, key: EndpointId, value: Endpoint) -> None:
        super()._add_to_index(key, value)
        self._hosts.setdefault(value.network, {})[value.host] = None
        self._networks.setdefault(value.host, {})[value.network] = None
        if readiness.fails_checks(value):
            self.unhealthy[key] = value

    def _remove_from_index(self, key: EndpointId, value: Endpoint) -> None:
        super()._remove_from_index(key, value)
        self.unhealthy.pop(key, None)
        if not self.at(value.network, value.host):
            pop_nested(self._hosts, value.network, value.host)
            pop_nested(self._networks, value.host, value.network)
