"""Finds the containers that declare a service, and those whose label has been deleted. No I/O."""

from collections import defaultdict

from meshd.core.state import compose
from meshd.core.state.readiness import Health
from meshd.core.state.store import Change
from meshd.errors import Conflict
from meshd.features.services.model.table import (
    ServiceId,
    ServiceTable,
    declared_name,
    may_have_unrecorded_label,
    service_id,
)
from meshd.model import Endpoint, EndpointId, NetworkId, text_first
from meshd.system.agent.tables import Tables


def compose_service_of(endpoint: Endpoint) -> str:
    """Return PROJECT/SERVICE for a long-running Compose container, and "" for any other endpoint."""
    project, service, one_off = compose.identity_from_labels(endpoint.labels)
    return f"{project}/{service}" if project and not one_off else ""


def is_running(endpoint: Endpoint) -> bool:
    """Return whether a container's label counts. That of a container which is being stopped does not."""
    return endpoint.health != Health.STOPPING


class ServiceDeclarationIndex:
    """The declarations in the endpoint records of all hosts, by the id that the service has or would have."""

    def __init__(self, table: ServiceTable) -> None:
        self._table = table
        self._declarers: dict[ServiceId, dict[EndpointId, Endpoint]] = {}
        self._changed: set[ServiceId] = set()
        # The Compose services of which a container without a declaration has changed.
        self._changed_owners: defaultdict[NetworkId, set[str]] = defaultdict(set)
        table.listeners.append(self._service_changed)

    def index(self, change: Change) -> None:
        """Update the lookup tables for a changed endpoint record."""
        for endpoint, present in ((change.former, False), (change.body, True)):
            if not isinstance(endpoint, Endpoint) or endpoint.declares is None:
                continue
            if name := declared_name(endpoint):
                self._changed.add(id_ := service_id(endpoint.network, name))
                declarers = self._declarers.setdefault(id_, {})
                declarers[change.key.id] = endpoint
                if not present:
                    del declarers[change.key.id]
                if not declarers:
                    del self._declarers[id_]
            elif owner := compose_service_of(endpoint):
                self._changed_owners[endpoint.network].add(owner)

    def _service_changed(self, id_: ServiceId) -> None:
        if id_ in self._declarers or id_ not in self._table or self._table[id_].label:
            self._changed.add(id_)

    def take_changed(self) -> set[ServiceId]:
        """Return the services whose record or containers have changed since the last call."""
        changed = self._changed
        self._changed = set()
        while self._changed_owners:
            network, owners = self._changed_owners.popitem()
            changed.update(id_ for id_, service in self._table.on(network).items() if service.owner in owners)
        return changed

    def declaring_endpoints(self, id_: ServiceId) -> list[Endpoint]:
        """Return the endpoints of the running containers that declare a service, oldest first."""
        found = filter(is_running, self._declarers.get(id_, {}).values())
        return sorted(found, key=lambda each: (each.created_ms, each.host, each.name))

    def check_removable(self, tables: Tables, id_: ServiceId) -> None:
        """Raise Conflict if a container declares a service, because its host would create that again."""
        if declarers := self.declaring_endpoints(id_):
            where = text_first([f"{each.name} on {tables.host_name(each.host)}" for each in declarers])
            raise Conflict(
                f"service {declared_name(declarers[0])} stays while containers declare it: {where}",
                "stop them, or delete their label meshd.service; to close only the published ports, use "
                "meshctl service update --no-publish",
                unchanged=True,
            )

    def unread(self, id_: ServiceId) -> list[Endpoint]:
        """Return a service's running backends whose label an earlier version of meshd did not record."""
        backends = (each.endpoint for each in self._table.backends(id_)) if id_ in self._table else ()
        return [each for each in backends if may_have_unrecorded_label(each) and is_running(each)]

    def unlabelled_endpoints(self, id_: ServiceId) -> list[Endpoint]:
        """Return the running containers that declare nothing, of the Compose service that owns a service."""
        service = self._table.get(id_)
        if service is None or not service.owner:
            return []
        label = f"{compose.SERVICE}={service.owner.partition('/')[2]}"
        found = filter(is_running, self._table.endpoints_with_label(service.network, label))
        return [each for each in found if each.declares == "" and compose_service_of(each) == service.owner]

    def is_declared(self, id_: ServiceId) -> bool:
        """Return whether a container declares an existing service, or may do so on a host that cannot say."""
        service = self._table[id_]
        return id_ in self._declarers or (not (service.manual or service.selector) and bool(self.unread(id_)))
