"""The API's routes for LAN bridges."""

from meshd.features.bridges import bridges, views
from meshd.features.bridges import ports as bridgeports
from meshd.features.bridges.views import BridgePortAdded, BridgeShape
from meshd.system.agent.cluster import Cluster
from meshd.system.http.route import (
    NOTHING,
    REMOVED,
    CreateResult,
    EmptyShape,
    QueryParameter,
    RemovedShape,
    RequestContext,
    Route,
)

BRIDGE = QueryParameter("bridge", "The bridge that the interface is a port of.", required=True)


async def _list_bridges(cluster: Cluster, call: RequestContext) -> list[BridgeShape]:
    """List this host's LAN bridges."""
    return [views.describe_bridge(found) for found in await bridges.list_all(cluster)]


async def _create_bridge(
    cluster: Cluster, call: RequestContext, body: bridges.BridgeRequest
) -> CreateResult[BridgeShape]:
    """Create a LAN bridge on this host."""
    found, new = await bridges.create(cluster, body)
    return CreateResult(views.describe_bridge(found), new)


async def _remove_bridge(cluster: Cluster, call: RequestContext) -> RemovedShape:
    """Remove a LAN bridge that has no ports."""
    await bridges.remove(cluster, call.path_value)
    return REMOVED


async def _add_bridge_port(
    cluster: Cluster, call: RequestContext, body: bridgeports.PortRequest
) -> CreateResult[BridgePortAdded]:
    """Move an interface, with its addresses and routes, into a LAN bridge.

    The change is rolled back unless it is confirmed in time."""
    added = await bridgeports.add(cluster, body)
    return CreateResult(views.describe_added_port(added), added.new)


async def _confirm_bridge_port(
    cluster: Cluster, call: RequestContext, body: EmptyShape = NOTHING
) -> BridgeShape:
    """Confirm the port that was added last."""
    return views.describe_bridge(await bridgeports.confirm(cluster))


async def _remove_bridge_port(cluster: Cluster, call: RequestContext) -> RemovedShape:
    """Take an interface out of a LAN bridge, and give it back its addresses and routes."""
    await bridgeports.remove(cluster, call.request.query["bridge"], call.path_value)
    return REMOVED


ROUTES = (
    Route("GET", "/v1/bridges", _list_bridges),
    Route("POST", "/v1/bridges", _create_bridge, "bridge-create"),
    Route("DELETE", "/v1/bridges/{bridge}", _remove_bridge, "bridge-remove"),
    Route("POST", "/v1/bridges/ports", _add_bridge_port, "bridge-port-add"),
    Route("POST", "/v1/bridges/confirm", _confirm_bridge_port, "bridge-confirm"),
    Route("DELETE", "/v1/bridges/ports/{interface}", _remove_bridge_port, "bridge-port-remove", (BRIDGE,)),
)
