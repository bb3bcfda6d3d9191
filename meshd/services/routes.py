"""The API's routes for services."""

from collections.abc import Sequence

import msgspec
import trio

from meshd.errors import NotFound
from meshd.http.route import Call, Made, Query, Route
from meshd.model import text_id, text_ip
from meshd.networks import networks
from meshd.runtime.cluster import Cluster
from meshd.runtime.clusterlock import ClusterLock
from meshd.services import labelspec, manage
from meshd.services.declarations import Declarations
from meshd.services.spec import ServiceRequest, ServiceUpdate
from meshd.services.table import ServiceId, ServiceTable, State

SHOWN_AT_ONCE = 200  # services described before yielding to the event loop
NETWORK = Query("network", "List only the services of this network.")


class BackendShape(msgspec.Struct, frozen=True):
    """An endpoint that a service selects. `active` is true if it gets new connections."""

    endpoint: str
    id: str
    host: str
    ips: list[str]
    state: State
    reason: str
    active: bool


class ServiceShape(msgspec.Struct, frozen=True):
    """A service and its backends.

    If a container's label created the service, `label` is the label that was last applied. `follows_label` is
    true unless the service was changed by hand since.
    """

    name: str
    id: str
    network: str
    ips: list[str]
    ports: list[str]
    published: list[str]
    selector: list[str]
    check: str
    affinity: bool
    spread: bool
    https: list[str]
    label: str
    follows_label: bool
    created: float
    backends: list[BackendShape]
    warnings: list[str]


class ServiceRemoved(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of removing a service."""

    removed: bool
    warnings: list[str] = []


def show(cluster: Cluster, id_: ServiceId, warnings: Sequence[str] = ()) -> ServiceShape:
    """Describe a service. Raises NotFound."""
    table = cluster.part(ServiceTable)
    if id_ not in table:
        raise NotFound("the service has been removed", manage.LIST_THEM)
    service = table[id_]
    backends = [
        BackendShape(
            endpoint=backend.endpoint.name,
            id=text_id(backend.id),
            host=cluster.host_name(backend.endpoint.host),
            ips=[*map(text_ip, backend.endpoint.ips)],
            state=backend.state,
            reason=backend.reason,
            active=backend.active,
        )
        for backend in table.backends(id_)
    ]
    return ServiceShape(
        name=service.name,
        id=text_id(id_),
        network=cluster.networks[service.network].name,
        ips=[*map(text_ip, service.ips)],
        ports=[*service.ports],
        published=[*service.published],
        selector=[*service.selector],
        check=service.check,
        affinity=service.affinity,
        spread=service.spread,
        https=[*service.https],
        label=service.label,
        follows_label=labelspec.follows_label(service),
        created=service.created_ms / 1000,
        backends=sorted(backends, key=lambda backend: (backend.endpoint, backend.host)),
        warnings=[*warnings],
    )


async def _list_services(call: Call) -> list[ServiceShape]:
    """List the services."""
    table, name = call.cluster.part(ServiceTable), call.request.query.get("network")
    ids = list(table if name is None else table.on(networks.of_endpoints(call.cluster, name)))
    found = []
    for number, id_ in enumerate(ids, 1):
        if id_ in table:
            found.append(show(call.cluster, id_))
        if number % SHOWN_AT_ONCE == 0:
            await trio.lowlevel.checkpoint()
    return sorted(found, key=lambda service: (service.network, service.name))


async def _create_service(call: Call, body: ServiceRequest) -> Made[ServiceShape]:
    """Create a service.

    If it already exists with these settings, the status is 200. If it exists with others, it is 409."""
    async with call.cluster.part(ClusterLock).held(f"service {body.name.lower()}"):
        outcome = await manage.create(call.cluster, body)
    return Made(show(call.cluster, outcome.id, outcome.warnings), outcome.changed)


async def _get_service(call: Call) -> ServiceShape:
    """Get a service by NAME, NETWORK/NAME or id."""
    return show(call.cluster, manage.find(call.cluster, call.part))


async def _update_service(call: Call, body: ServiceUpdate) -> ServiceShape:
    """Change a service's settings."""
    outcome = await manage.update(call.cluster, call.part, body)
    return show(call.cluster, outcome.id, outcome.warnings)


async def _remove_service(call: Call) -> ServiceRemoved:
    """Remove a service. If running containers declare it in a label, their hosts create it again."""
    declarers = call.cluster.part(Declarations).declarers(manage.find(call.cluster, call.part))
    await manage.remove(call.cluster, call.part)
    if not declarers:
        return ServiceRemoved(removed=True)
    warning = f"service {call.part} will be created again: container {declarers[0].name} declares it"
    return ServiceRemoved(removed=True, warnings=[warning])


ROUTES = (
    Route("GET", "/v1/services", _list_services, query=(NETWORK,)),
    Route("POST", "/v1/services", _create_service, "service-create"),
    Route("GET", "/v1/services/{service}", _get_service),
    Route("PATCH", "/v1/services/{service}", _update_service, "service-update"),
    Route("DELETE", "/v1/services/{service}", _remove_service, "service-remove"),
)
