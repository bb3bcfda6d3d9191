"""The API's routes for networks."""

from meshd.http.route import Call, Made, Route
from meshd.networks import update, views
from meshd.networks.ensure import ensure_network
from meshd.networks.views import NetworkDetail, NetworkShape
from meshd.state.networks.request import NetworkRequest


async def _list_networks(call: Call) -> list[NetworkShape]:
    """List the networks."""
    return views.all_networks(call.cluster)


async def _create_network(call: Call, body: NetworkRequest) -> Made[NetworkDetail]:
    """Create a network.

    If it already exists with these settings, the status is 200. If it exists with others, it is 409."""
    item, new = await ensure_network(call.cluster, body)
    return Made(views.network(call.cluster, item), new)


async def _get_network(call: Call) -> NetworkDetail:
    """Get a network by name or id."""
    return views.named_network(call.cluster, call.part)


async def _update_network(call: Call, body: update.NetworkUpdate) -> NetworkDetail:
    """Add subnets to a network, or change its labels."""
    return views.network(call.cluster, await update.update_network(call.cluster, call.part, body))


ROUTES = (
    Route("GET", "/v1/networks", _list_networks),
    Route("POST", "/v1/networks", _create_network, "network-create"),
    Route("GET", "/v1/networks/{network}", _get_network),
    Route("PATCH", "/v1/networks/{network}", _update_network, "network-update"),
)
