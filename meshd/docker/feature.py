"""Docker: follows container names and syncs Docker's networks. daemon.py runs the plugin's server."""

from collections.abc import Callable, Iterator

from meshd.dns.server import Resolver
from meshd.docker import advice
from meshd.docker.containernames import ContainerNames
from meshd.docker.context import DockerContext
from meshd.docker.describe import may_be_dockers
from meshd.docker.networksync import NetworkSync
from meshd.docker.routes import ROUTES
from meshd.endpoints.context import EndpointContext
from meshd.endpoints.propagation import Propagation
from meshd.feature import Feature
from meshd.model import Attachment, EndpointId, Kind
from meshd.policy.records import Policies
from meshd.runtime.cluster import Cluster
from meshd.runtime.clusterlock import ClusterLock
from meshd.runtime.hooks import Hooks, Job
from meshd.services.table import ServiceTable
from meshd.state.store import Change


class DockerFeature(Feature):
    """Follows Docker's containers and networks."""

    routes = ROUTES

    def __init__(
        self,
        cluster: Cluster,
        endpoint_ctx: EndpointContext,
        cluster_lock: ClusterLock,
        resolver: Resolver,
        propagation: Propagation,
        service_table: ServiceTable,
        policies: Policies,
    ) -> None:
        self.cluster = cluster
        self.resolver = resolver
        self.container_names = names = ContainerNames(
            cluster, endpoint_ctx, resolver, propagation, service_table, policies
        )
        self.network_sync = NetworkSync(cluster)
        self.ctx = DockerContext(
            cluster, endpoint_ctx, cluster_lock, resolver, names, names.proxies, names.requesters
        )

    def hooks(self) -> Iterator[Hooks]:
        """Follow Docker's containers and networks, and answer queries about paused containers."""
        cluster, names, sync = self.cluster, self.container_names, self.network_sync

        def attachment_changed(change: Change) -> None:
            if isinstance(change.body, Attachment) and may_be_dockers(change.body):
                names.wanted.set()
            names.proxies.changed()

        async def unpause(endpoint: EndpointId) -> str:
            container = names.describer.paused.get(endpoint)
            return advice.unpause(cluster.settings.docker, container) if container else ""

        async def health_log(endpoint: EndpointId) -> str:
            container = names.describer.unhealthy.get(endpoint)
            return advice.health_log(cluster.settings.docker, container) if container else ""

        on_record: dict[int, Callable[[Change], None]] = {
            Kind.ATTACHMENT: attachment_changed,
            Kind.NETWORK: sync.network_changed,
            Kind.LOCAL_NETWORK: sync.network_changed,
            Kind.DOCKER_NETWORK: sync.docker_changed,
        }
        jobs = [Job(sync.start_if_due), Job(names.describer.review), Job(names.review)]
        yield Hooks(
            on_record=on_record,
            tasks=[names.run],
            jobs=jobs,
            queries=[
                advice.UNPAUSE_QUERY.answered_by(unpause),
                advice.HEALTH_LOG_QUERY.answered_by(health_log),
            ],
        )
