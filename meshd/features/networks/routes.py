"""The API's routes for networks."""

import msgspec

from meshd.core.state.networks.matching import differences
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest
from meshd.features.networks import defaults, networks, update, views
from meshd.features.networks.ensure import ensure_network
from meshd.features.networks.grant_requests import GrantRequests
from meshd.features.networks.views import NetworkDetail, NetworkShape
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.clusterlock import ClusterLock
from meshd.system.agent.rollout import Rollout
from meshd.system.http.route import OFFLINE, CreateResult, RequestContext, Route, offline_hosts


class NetworkComparison(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request, and the names of the settings to compare, such as ``host-access`` or ``option vip``."""

    request: NetworkRequest
    only: list[str]


async def _list_networks(cluster: Cluster, call: RequestContext) -> list[NetworkShape]:
    """List the networks."""
    return views.all_networks(cluster)


async def _create_network(
    cluster: Cluster, cluster_lock: ClusterLock, call: RequestContext, body: NetworkRequest
) -> CreateResult[NetworkDetail]:
    """Create a network.

    If it already exists with these settings, the status is 200. If it exists with others, it is 409."""
    item, new = await ensure_network(cluster, cluster_lock, body)
    detail = views.network_detail(cluster, item)
    network = networks.settings_from_record(item)
    if new and (warnings := await defaults.creation_warnings(cluster, network, body)):
        detail = msgspec.structs.replace(detail, warnings=warnings)
    return CreateResult(detail, new)


async def _get_network(cluster: Cluster, call: RequestContext) -> NetworkDetail:
    """Get a network by name or id."""
    return views.network_detail_by_name(cluster, call.path_value)


async def _compare_network(cluster: Cluster, call: RequestContext, body: NetworkComparison) -> list[str]:
    """List the settings in which a network differs from a request. Nothing is changed."""
    item = networks.find_by_name_or_id(cluster, call.path_value)
    network = msgspec.structs.replace(networks.settings_from_record(item), mtu=networks.mtu(cluster, item))
    return [*differences(network, body.request, body.only).values()]


async def _update_network(
    cluster: Cluster,
    grant_requests: GrantRequests,
    encrypter: update.Encrypter,
    call: RequestContext,
    body: update.NetworkUpdate,
) -> NetworkDetail:
    """Encrypt a network, add or retire subnets, or change its labels."""
    rollout = Rollout(cluster, offline_hosts(cluster, call))
    if rollout.offline and not body.encrypted:
        raise BadRequest("--offline applies only to --encrypted", "omit it", unchanged=True)
    if body.encrypted is not None:
        await update.update_encryption(cluster, encrypter, rollout, call.path_value, body)
        warnings = rollout.finish(f"network {call.path_value} is encrypted")
    else:
        warnings = await update.update_network(cluster, grant_requests, call.path_value, body)
    detail = views.network_detail_by_name(cluster, call.path_value)
    return msgspec.structs.replace(detail, warnings=warnings or msgspec.UNSET)


ROUTES = (
    Route("GET", "/v1/networks", _list_networks),
    Route("POST", "/v1/networks", _create_network, "network-create"),
    Route("GET", "/v1/networks/{network}", _get_network),
    Route("POST", "/v1/networks/compare/{network}", _compare_network),
    Route("PATCH", "/v1/networks/{network}", _update_network, "network-update", (OFFLINE,)),
)
