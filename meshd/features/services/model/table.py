"""The services that this host knows, and their backends. No I/O.

No record lists a service's backends: every host derives them from the endpoint records. The cost of a change
depends only on the services and endpoints that it concerns.
"""

import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Set
from typing import TypeVar

import msgspec

from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state import compose, labels, readiness
from meshd.core.state.endpoints import EndpointIndex
from meshd.core.state.names import name_and_aliases
from meshd.core.state.networks.retired import serving_ips
from meshd.core.state.readiness import Backend as Backend
from meshd.core.state.readiness import ProbeSilenceLevel, RemoteReachability
from meshd.core.state.readiness import State as State
from meshd.features.services.model.labelspec import UNUSABLE
from meshd.model import ID_BYTES, Endpoint, EndpointId, HostId, Network, NetworkId, Service

K = TypeVar("K")

ServiceId = bytes

_Index = dict[NetworkId, dict[str, set[bytes]]]
"""Maps a network, and then a label ("key=value") or a name, to the ids of services or endpoints."""


def service_id(network: NetworkId, name: str) -> ServiceId:
    """Return a service's id, a hash of its network and name, so that every host computes the same one."""
    return hashlib.blake2b(network + name.encode(), digest_size=ID_BYTES, person=b"meshd service").digest()


def is_backend_of(service: Service, endpoint: Endpoint) -> bool:
    """Return whether an endpoint is one of the service's backends. A --host-access endpoint never is."""
    if endpoint.network != service.network or kind_of(endpoint) is EndpointKind.HOST:
        return False
    if compose.identity_from_labels(
        endpoint.labels
    ).one_off:  # it has its service's labels, but runs another command
        return False
    if service.selector:
        return labels.matches_selector(endpoint.labels, service.selector)
    if service.name not in name_and_aliases(
        endpoint
    ):  # a container has the service that it declares as an alias
        return False
    return not service.label or declared_name(endpoint) == service.name or may_have_unrecorded_label(endpoint)


def declared_name(endpoint: Endpoint) -> str:
    """Return the name of the service that the endpoint's container declares, or ""."""
    return "" if endpoint.declares in (None, UNUSABLE) else str(endpoint.declares).partition(" ")[0]


def may_have_unrecorded_label(endpoint: Endpoint) -> bool:
    """Return whether an earlier version of meshd read the container's label, and so did not record it."""
    is_dockers = kind_of(endpoint) is EndpointKind.DOCKER
    return is_dockers and endpoint.declares is None and not endpoint.labels_pending


def stop_key(service: Service) -> str:
    """Return the name under which hosts record that a service's containers were stopped on purpose."""
    return service.owner or service_id(service.network, service.name).hex()


class ServiceTable(Mapping[ServiceId, Service]):
    """The services of all live networks, by id.

    ``networks`` and ``endpoints`` are the daemon's lookup tables, not copies. Call the ``*_changed`` methods
    after each change to them. A service's ``ips`` include its former addresses for as long as those work.
    """

    def __init__(self, networks: Mapping[NetworkId, Network], endpoints: EndpointIndex) -> None:
        self._networks = networks
        self._endpoints = endpoints
        # All service records, even those whose network is unknown here.
        self._records: dict[NetworkId, dict[ServiceId, Service]] = {}
        self._services: dict[ServiceId, Service] = {}
        # Finds the services that may select an endpoint. Each service is filed under one label of its
        # selector (the label with the fewest services), or under its name if it has no selector.
        self._by_term: _Index = {}
        self._term: dict[ServiceId, str] = {}
        # Finds endpoints by label or name. It covers only the networks that have services.
        self._endpoints_by_term: _Index = {}
        self._backends: dict[ServiceId, dict[EndpointId, Endpoint]] = {}
        self._on_host: dict[HostId, set[EndpointId]] = {}  # the backends on each host
        self._selected_by: dict[EndpointId, set[ServiceId]] = {}
        self._reach = RemoteReachability()
        self._decided: dict[ServiceId, list[Backend]] = {}  # caches ``evaluate_backends``
        self.listeners: list[Callable[[ServiceId], None]] = []
        """Called when a service was created, updated or removed, or its backends may have changed."""

    def __getitem__(self, id_: ServiceId) -> Service:
        return self._services[id_]

    def __iter__(self) -> Iterator[ServiceId]:
        return iter(self._services)

    def __len__(self) -> int:
        return len(self._services)

    def named(self, network: NetworkId, name: str) -> Service | None:
        """Return a network's service with this name, which must be in lower case."""
        return self._services.get(service_id(network, name)) if network in self._by_term else None

    def on(self, network: NetworkId) -> Mapping[ServiceId, Service]:
        """Return a network's services. The caller must not modify the result."""
        return self._records.get(network, {}) if network in self._by_term else {}

    def services_with_backend(self, endpoint: EndpointId) -> Set[ServiceId]:
        """Return the services that have this endpoint as a backend."""
        return self._selected_by.get(endpoint, frozenset())

    def backend_ids(self) -> dict[ServiceId, set[EndpointId]]:
        """Return a copy of every service's backends."""
        return {id_: {*self._backends[id_]} for id_ in self._services}

    def endpoints_with_label(self, network: NetworkId, label: str) -> list[Endpoint]:
        """Return the endpoints that have a label ("key=value"), on a network that has services."""
        return [self._endpoints[id_] for id_ in sorted(self._endpoints_by_term[network].get(label, ()))]

    def is_foreign(self, id_: ServiceId, project: str) -> bool:
        """Return whether a service comes from another Compose project, and has no backend in ``project``."""
        owner = self._services[id_].owner.partition("/")[0]
        if not project or owner in ("", project):
            return False
        return all(
            compose.identity_from_labels(each.labels).project != project
            for each in self._backends[id_].values()
        )

    def backends(self, id_: ServiceId) -> list[Backend]:
        """Return a service's backends with their states (state/readiness.py), sorted by id."""
        service = self._services[id_]
        if id_ not in self._decided and (network := self._networks.get(service.network)) is not None:
            endpoints = sorted(self._backends[id_].items())
            self._decided[id_] = readiness.evaluate_backends(service, network, endpoints, self._reach)
        return [*self._decided.get(id_, ())]

    def backends_needing_probe(self) -> dict[EndpointId, Endpoint]:
        """Return the backends that are on a failed or stopped host, or behind a broken path."""
        reach = self._reach
        found = {}
        away = reach.failed | reach.stopped
        for host in away | {host for host, _ in reach.broken}:
            for id_ in self._on_host.get(host, ()):
                endpoint = self._endpoints[id_]
                if host in away or reach.is_path_broken(host, self._networks[endpoint.network]):
                    found[id_] = endpoint
        return found

    def service_changed(self, network: NetworkId, id_: ServiceId, service: Service | None) -> None:
        """Add or update a service, or remove it if ``service`` is None."""
        records = self._records.setdefault(network, {})
        if service is not None:
            records[id_] = service
        else:
            records.pop(id_, None)
        if not records:
            del self._records[network]
        self._put(id_, service if network in self._networks else None)

    def network_changed(self, network: NetworkId) -> None:
        """Add a network's services when the network appears, and drop them when it is removed."""
        for id_, service in self._records.get(network, {}).items():
            self._put(id_, service if network in self._networks else None)

    def endpoint_changed(self, id_: EndpointId, before: Endpoint | None, after: Endpoint | None) -> None:
        """Update the services' backends after an endpoint was added, changed or removed."""
        if not self._services:
            return
        affected = set(self.services_with_backend(id_))
        for service in affected:
            self._remove_backend(service, id_)
        if before is not None and before.network in self._by_term:
            for term in _names_and_labels(before):
                _discard_from_index(self._endpoints_by_term[before.network], term, id_)
        if after is not None and after.network in self._by_term:
            self._index_endpoint(id_, after)
            for term in _names_and_labels(after):
                for service in self._by_term[after.network].get(term, ()):
                    if is_backend_of(self._services[service], after):
                        self._add_backend(service, id_, after)
        self._notify(affected | self.services_with_backend(id_))

    def use_data_locations(self, locations: compose.DataLocations) -> None:
        """Send no calls to second copies. Call ``evaluate_again`` for the endpoints that a change affects."""
        self._reach = self._reach._replace(data_locations=locations)

    def evaluate_again(self, id_: EndpointId) -> None:
        """Note that a backend's readiness may have changed, although its record has not."""
        self._notify([*self.services_with_backend(id_)])

    def set_failed_hosts(self, hosts: Set[HostId]) -> None:
        """Set the hosts that are considered failed."""
        changed = self._reach.failed ^ hosts
        self._reach = self._reach._replace(failed=frozenset(hosts))
        self._notify_services_on_hosts(changed)

    def set_stopped_hosts(self, hosts: Set[HostId]) -> None:
        """Set the hosts whose daemon has stopped, but which are not considered failed yet."""
        changed = self._reach.stopped ^ hosts
        self._reach = self._reach._replace(stopped=frozenset(hosts))
        self._notify_services_on_hosts(changed)

    def set_broken(self, paths: Set[tuple[HostId, bool]]) -> None:
        """Set the broken data paths, as (host, whether the path is encrypted)."""
        changed = self._reach.broken ^ paths
        self._reach = self._reach._replace(broken=frozenset(paths))
        self._notify_services_on_hosts({host for host, _ in changed})

    def set_silent_backends(self, silent: Mapping[EndpointId, ProbeSilenceLevel]) -> None:
        """Set the doubted backends that do not answer this host's probes."""
        changed = self._reach.silent.items() ^ silent.items()
        self._reach = self._reach._replace(silent=silent)
        self._notify({service for id_, _ in changed for service in self.services_with_backend(id_)})

    def _notify_services_on_hosts(self, hosts: Iterable[HostId]) -> None:
        endpoints = (id_ for host in hosts for id_ in self._on_host.get(host, ()))
        self._notify({service for id_ in endpoints for service in self._selected_by[id_]})

    def close(self) -> None:
        """Drop all services and accept no more, because this host has left the cluster."""
        self._networks = {}
        for network in self._records:
            self.network_changed(network)

    def _put(self, id_: ServiceId, service: Service | None) -> None:
        before = self._services.get(id_)
        if service is not None and service.former_ips:
            service = msgspec.structs.replace(
                service, ips=serving_ips(self._networks[service.network], service)
            )
        if before == service:
            return
        if before is not None:
            for endpoint_id in list(self._backends[id_]):
                self._remove_backend(id_, endpoint_id)
            del self._services[id_], self._backends[id_]
            _discard_from_index(self._by_term[before.network], self._term.pop(id_), id_)
            if service is None and not self._by_term[before.network]:
                del self._by_term[before.network], self._endpoints_by_term[before.network]
        if service is not None:
            self._add(id_, service)
        self._notify([id_])

    def _add(self, id_: ServiceId, service: Service) -> None:
        network = service.network
        if network not in self._by_term:
            self._by_term[network], self._endpoints_by_term[network] = {}, {}
            for endpoint_id in self._endpoints.on(network):
                self._index_endpoint(endpoint_id, self._endpoints[endpoint_id])
        self._services[id_], self._backends[id_] = service, {}
        terms = service.selector or (service.name,)
        services = self._by_term[network]
        endpoints = self._endpoints_by_term[network]
        self._term[id_] = min(terms, key=lambda term: len(services.get(term, ())))
        services.setdefault(self._term[id_], set()).add(id_)
        for endpoint_id in min((endpoints.get(term, set()) for term in terms), key=len):
            if is_backend_of(service, endpoint := self._endpoints[endpoint_id]):
                self._add_backend(id_, endpoint_id, endpoint)

    def _index_endpoint(self, id_: EndpointId, endpoint: Endpoint) -> None:
        for term in _names_and_labels(endpoint):
            self._endpoints_by_term[endpoint.network].setdefault(term, set()).add(id_)

    def _add_backend(self, service: ServiceId, id_: EndpointId, endpoint: Endpoint) -> None:
        self._backends[service][id_] = endpoint
        self._selected_by.setdefault(id_, set()).add(service)
        self._on_host.setdefault(endpoint.host, set()).add(id_)

    def _remove_backend(self, service: ServiceId, id_: EndpointId) -> None:
        endpoint = self._backends[service].pop(id_)
        _discard_from_index(self._selected_by, id_, service)
        if id_ not in self._selected_by:
            _discard_from_index(self._on_host, endpoint.host, id_)

    def _notify(self, services: Collection[ServiceId]) -> None:
        for id_ in services:
            self._decided.pop(id_, None)
        for id_ in services:
            for listener in self.listeners:
                listener(id_)


def _names_and_labels(endpoint: Endpoint) -> tuple[str, ...]:
    return (*endpoint.labels, *name_and_aliases(endpoint))


def _discard_from_index(index: dict[K, set[bytes]], key: K, id_: bytes) -> None:
    if key in index:
        index[key].discard(id_)
        if not index[key]:
            del index[key]
