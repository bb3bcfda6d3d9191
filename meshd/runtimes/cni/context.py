"""The objects that the CNI operations use."""

from dataclasses import dataclass

from meshd.features.dns.server import Resolver
from meshd.features.endpoints.context import EndpointContext
from meshd.runtimes.kubernetes.enforcer import PodEnforcer
from meshd.system.agent.cluster import Cluster


@dataclass(frozen=True)
class CniContext:
    """Passed to each CNI operation."""

    cluster: Cluster
    endpoint_ctx: EndpointContext
    resolver: Resolver
    enforcer: PodEnforcer  # admits a pod once its NetworkPolicy is in force
