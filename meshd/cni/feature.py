"""The daemon's side of the CNI plugin. daemon.py runs its server."""

from meshd.cni.context import CniContext
from meshd.dns.server import Resolver
from meshd.endpoints.context import EndpointContext
from meshd.feature import Feature
from meshd.kubernetes.enforcer import PodEnforcer
from meshd.runtime.cluster import Cluster


class CniFeature(Feature):
    """Attaches containers for podman, Kubernetes and other CNI runtimes."""

    def __init__(
        self, cluster: Cluster, endpoint_ctx: EndpointContext, resolver: Resolver, enforcer: PodEnforcer
    ) -> None:
        self.ctx = CniContext(cluster, endpoint_ctx, resolver, enforcer)
