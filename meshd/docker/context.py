"""The objects that Docker's network and IPAM drivers use."""

from dataclasses import dataclass

from meshd.dns.server import Resolver
from meshd.docker.containernames import ContainerNames
from meshd.docker.dnsproxies import DnsProxies
from meshd.docker.requesters import Requesters
from meshd.endpoints.context import EndpointContext
from meshd.runtime.cluster import Cluster
from meshd.runtime.clusterlock import ClusterLock


@dataclass(frozen=True)
class DockerContext:
    """Passed to each method of the plugin protocol."""

    cluster: Cluster
    endpoint_ctx: EndpointContext
    cluster_lock: ClusterLock
    resolver: Resolver
    container_names: ContainerNames
    dns_proxies: DnsProxies
    requesters: Requesters
