"""Docker: follows container names and syncs Docker's networks. daemon.py runs the plugin's server."""

from collections.abc import Callable, Iterator

from meshd.docker import advice
from meshd.docker.containernames import ContainerNames
from meshd.docker.describe import may_be_dockers
from meshd.docker.networksync import NetworkSync
from meshd.docker.routes import ROUTES
from meshd.feature import Feature
from meshd.model import Attachment, EndpointId, Kind
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks, Job
from meshd.state.store import Change


class DockerFeature(Feature):
    """Follows Docker's containers and networks."""

    routes = ROUTES

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.container_names = ContainerNames(cluster)
        self.network_sync = NetworkSync(cluster)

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
            parts=[names, names.proxies, names.requesters, sync],
            on_record=on_record,
            tasks=[names.run],
            jobs=jobs,
            queries=[
                advice.UNPAUSE_QUERY.answered_by(unpause),
                advice.HEALTH_LOG_QUERY.answered_by(health_log),
            ],
        )
