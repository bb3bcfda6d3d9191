"""The daemon's side of the CNI plugin. daemon.py runs its server."""

import msgspec

from meshd.errors import NotFound
from meshd.features.base import Feature
from meshd.features.dns.server import Resolver
from meshd.features.endpoints.amend import update_attachment
from meshd.features.endpoints.context import EndpointContext
from meshd.runtimes.cni.context import CniContext
from meshd.runtimes.cni.owners import RuntimeEndpointKey, find_endpoint
from meshd.runtimes.kubernetes.enforcer import PodEnforcer
from meshd.system.agent.cluster import Cluster
from meshd.system.http.route import NOTHING, EmptyShape, RequestContext, Route


class CniEndpointRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Identifies an endpoint as its runtime does. ``network`` is the runtime's name for the network."""

    network: str
    container: str
    ifname: str


async def _confirm_search_list(ctx: CniContext, call: RequestContext, body: CniEndpointRequest) -> EmptyShape:
    """Report that mesh.internal is first in a container's DNS search list. The netavark plugin calls this."""
    id_ = find_endpoint(ctx.cluster, RuntimeEndpointKey(body.network, body.container, body.ifname))
    if id_ is None:
        raise NotFound("the container has no such endpoint on this host", "meshctl endpoint ls lists them")
    await update_attachment(ctx.cluster, id_, cluster_search=True)
    return NOTHING


class CniFeature(Feature):
    """Attaches containers for podman, Kubernetes and other CNI runtimes."""

    routes = (Route("POST", "/v1/cluster-search", _confirm_search_list, "cluster-search"),)

    def __init__(
        self, cluster: Cluster, endpoint_ctx: EndpointContext, resolver: Resolver, enforcer: PodEnforcer
    ) -> None:
        self.ctx = CniContext(cluster, endpoint_ctx, resolver, enforcer)
