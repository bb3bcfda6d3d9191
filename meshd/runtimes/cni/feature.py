"""The daemon's side of the CNI plugin. daemon.py runs its server."""

from meshd.features.base import Feature
from meshd.features.dns.server import Resolver
from meshd.features.endpoints.context import EndpointContext
from meshd.runtimes.cni.context import CniContext
from meshd.runtimes.kubernetes.enforcer import PodEnforcer
from meshd.system.agent.cluster import Cluster


class CniFeature(Feature):
    """Attaches containers for podman, Kubernetes and other CNI runtimes."""

    def __init__(
        self, cluster: Cluster, endpoint_ctx: EndpointContext, resolver: Resolver, enforcer: PodEnforcer
    ) -> None:
        self.ctx = CniContext(cluster, endpoint_ctx, resolver, enforcer)
