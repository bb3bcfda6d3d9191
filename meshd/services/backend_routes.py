"""The API's routes that drain an endpoint, and that list its connections and services."""

from meshd.endpoints.detach import find
from meshd.http.route import Call, Route
from meshd.services import drain
from meshd.services.table import ServiceTable


async def _drain_endpoint(call: Call) -> drain.Drained:
    """Stop sending new connections to an endpoint of any host."""
    return await drain.set_draining(call.cluster, find(call.cluster, call.part), draining=True)


async def _undrain_endpoint(call: Call) -> drain.Drained:
    """Let a drained endpoint receive new connections again."""
    return await drain.set_draining(call.cluster, find(call.cluster, call.part), draining=False)


async def _count_connections(call: Call) -> drain.Connections:
    """Count the open TCP connections that reach an endpoint through a service or a published port."""
    return await drain.connections(call.cluster, find(call.cluster, call.part))


async def _list_services_of_endpoint(call: Call) -> list[str]:
    """List the names of the services that have this endpoint as a backend."""
    table = call.cluster.part(ServiceTable)
    return sorted(table[id_].name for id_ in table.selecting(find(call.cluster, call.part)))


ROUTES = (
    Route("POST", "/v1/endpoints/drain/{endpoint}", _drain_endpoint, "endpoint-drain"),
    Route("POST", "/v1/endpoints/undrain/{endpoint}", _undrain_endpoint, "endpoint-undrain"),
    Route("GET", "/v1/endpoints/connections/{endpoint}", _count_connections),
    Route("GET", "/v1/endpoints/services/{endpoint}", _list_services_of_endpoint),
)
