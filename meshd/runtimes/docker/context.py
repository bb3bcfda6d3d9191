"""The objects that Docker's network and IPAM drivers use."""

from dataclasses import dataclass, field

from meshd.features.dns.server import Resolver
from meshd.features.endpoints.context import EndpointContext
from meshd.runtimes.docker.containers.containernames import ContainerNameSync
from meshd.runtimes.docker.containers.defaultaddress import DefaultBindAddress
from meshd.runtimes.docker.containers.requesters import RequesterIdentifier
from meshd.runtimes.docker.dns.dnsproxies import DnsProxies
from meshd.runtimes.docker.kept import KeptNetworks
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.clusterlock import ClusterLock


@dataclass(frozen=True)
class DockerContext:
    """Passed to each method of the plugin protocol."""

    cluster: Cluster
    endpoint_ctx: EndpointContext
    cluster_lock: ClusterLock
    resolver: Resolver
    container_names: ContainerNameSync
    dns_proxies: DnsProxies
    requesters: RequesterIdentifier
    default_address: DefaultBindAddress
    kept_networks: KeptNetworks
    # Each subnet's --ip-range, from RequestPool until CreateNetwork, to which Docker does not pass it.
    requested_ranges: dict[str, str] = field(default_factory=dict)
