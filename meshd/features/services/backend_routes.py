"""The API's routes that drain an endpoint, and that list its connections and services."""

from meshd.features.endpoints.detach import find_endpoint_by_hex_id
from meshd.features.endpoints.propagation import PropagationAckTracker
from meshd.features.services import drain
from meshd.features.services.balancing.dataplane import DataPlane
from meshd.features.services.model.table import ServiceTable
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables
from meshd.system.http.route import RequestContext, Route


async def _drain_endpoint(
    cluster: Cluster, propagation: PropagationAckTracker, data_plane: DataPlane, call: RequestContext
) -> drain.Drained:
    """Stop sending new connections to an endpoint of any host."""
    return await drain.set_draining(
        cluster, propagation, data_plane, find_endpoint_by_hex_id(cluster, call.path_value), draining=True
    )


async def _undrain_endpoint(
    cluster: Cluster, propagation: PropagationAckTracker, data_plane: DataPlane, call: RequestContext
) -> drain.Drained:
    """Let a drained endpoint receive new connections again."""
    return await drain.set_draining(
        cluster, propagation, data_plane, find_endpoint_by_hex_id(cluster, call.path_value), draining=False
    )


async def _count_connections(
    cluster: Cluster, service_table: ServiceTable, call: RequestContext
) -> drain.Connections:
    """Count the connections and UDP flows that reach an endpoint through a service or a published port."""
    return await drain.count_connections(
        cluster, service_table, find_endpoint_by_hex_id(cluster, call.path_value)
    )


async def _list_services_of_endpoint(
    tables: Tables, service_table: ServiceTable, call: RequestContext
) -> list[str]:
    """List the names of the services that have this endpoint as a backend."""
    return sorted(
        service_table[id_].name
        for id_ in service_table.services_with_backend(find_endpoint_by_hex_id(tables, call.path_value))
    )


ROUTES = (
    Route("POST", "/v1/endpoints/drain/{endpoint}", _drain_endpoint, "endpoint-drain"),
    Route("POST", "/v1/endpoints/undrain/{endpoint}", _undrain_endpoint, "endpoint-undrain"),
    Route("GET", "/v1/endpoints/connections/{endpoint}", _count_connections),
    Route("GET", "/v1/endpoints/services/{endpoint}", _list_services_of_endpoint),
)
