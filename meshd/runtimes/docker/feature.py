"""Docker: follows container names and syncs Docker's networks. daemon.py runs the plugin's server."""

from collections.abc import Callable, Iterator
from functools import partial

import trio

from meshd.core.state.compose import ComposeIdentity
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.core.state.store import Change
from meshd.features.base import Feature, LazyPart, Metric
from meshd.features.diagnose import dockeradvice
from meshd.features.diagnose.stopped import LAST_RUNS, ContainerLastRun, StoppedContainersQuery
from meshd.features.dns.server import Resolver
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.propagation import PropagationAckTracker
from meshd.features.hosts.health import crashed_containers
from meshd.features.networks.obstacles import OBSTACLES
from meshd.features.policy.model.records import PoliciesByNetwork
from meshd.features.reroute.outdated import RouteChanges
from meshd.features.services.context import ServiceContext
from meshd.model import Attachment, Crashes, EndpointId, Kind, Network
from meshd.runtimes.docker.binding import remember_encryption
from meshd.runtimes.docker.compose import datalocations, projectsurvey, splitprojects, subnetadvice
from meshd.runtimes.docker.compose.projectsurvey import SURVEY, describe_local_project
from meshd.runtimes.docker.compose.secondcopies import SecondCopyGuard
from meshd.runtimes.docker.containers import crashalarms
from meshd.runtimes.docker.containers.containernames import ContainerNameSync
from meshd.runtimes.docker.containers.defaultaddress import DefaultBindAddress
from meshd.runtimes.docker.context import DockerContext
from meshd.runtimes.docker.helper.helperlink import HelperLink
from meshd.runtimes.docker.kept import KeptNetworks
from meshd.runtimes.docker.lastruns import list_last_runs
from meshd.runtimes.docker.moves import list_obstacles
from meshd.runtimes.docker.networksync import NetworkSync
from meshd.runtimes.docker.ownership import may_be_dockers
from meshd.runtimes.docker.routes import ROUTES
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.clusterlock import ClusterLock
from meshd.system.agent.hooks import Hooks, PeriodicJob


def _crash_series(docker: "DockerFeature") -> dict[tuple[str, ...], float]:
    return {
        (host, crash.name, "restarting" if crash.is_loop else "exited", crash.reason): 1
        for host, crash in crashed_containers(docker.cluster)
    }


class DockerFeature(Feature):
    """Follows Docker's containers and networks."""

    routes = (
        *ROUTES,
        *projectsurvey.ROUTES,
        *datalocations.ROUTES,
        *subnetadvice.ROUTES,
        *crashalarms.ROUTES,
    )
    metrics = (
        Metric(
            "container_crashed",
            "1 for each crashed container in the cluster. `state` is `exited`, or `restarting` in a loop.",
            _crash_series,
            ("host", "container", "state", "reason"),
        ),
    )

    def __init__(
        self,
        cluster: Cluster,
        endpoint_ctx: EndpointContext,
        cluster_lock: ClusterLock,
        resolver: Resolver,
        propagation: PropagationAckTracker,
        service_ctx: ServiceContext,
        policies: PoliciesByNetwork,
    ) -> None:
        self.cluster = cluster
        self.resolver = resolver
        self.network_sync = NetworkSync(cluster, self._has_outage_alarm)
        self.ctx: DockerContext | None = None  # None until Docker uses meshd on this host
        self._endpoint_ctx = endpoint_ctx
        self._cluster_lock = cluster_lock
        self._propagation = propagation
        self._service_ctx = service_ctx
        self._service_table = service_ctx.service_table
        self._policies = policies
        self._in_use = trio.Event()
        self.second_copies = LazyPart(cluster, self._build_second_copy_guard, {Kind.DATA_LOCATION: bool})
        self._crash_alarms = LazyPart(
            cluster,
            partial(crashalarms.CrashAlarms, cluster),
            {Kind.CRASHES: lambda crashes: crashes.containers},
        )

    def _build_second_copy_guard(self) -> SecondCopyGuard:
        def running() -> dict[str, ComposeIdentity]:
            if self.ctx is None or self._is_docker_down():  # the containers may have ended unnoticed
                return {}
            return dict(self.ctx.container_names.running.values())

        return SecondCopyGuard(self.cluster, self.resolver, self._service_table, running)

    async def change_routes(self, netns_path: str, changes: RouteChanges) -> bool:
        """Change the routes of a container if it is Docker's. Return whether that worked."""
        return self.ctx is not None and await self.ctx.container_names.change_routes(netns_path, changes)

    def _is_docker_down(self) -> bool:
        return self.ctx is not None and self.ctx.container_names.is_docker_down()

    def _has_outage_alarm(self) -> bool:
        """Return whether Docker hangs, or is down and had containers, so that it has an alarm of its own."""
        if self.ctx is None:
            return False
        names = self.ctx.container_names
        return bool(names.docker_silent_s) or (names.is_docker_down() and names.crashes.expects_containers())

    def load(self) -> DockerContext:
        """Return the drivers' context. The first call creates it."""
        if self.ctx is None:
            cluster = self.cluster
            endpoint_ctx = self._endpoint_ctx
            resolver = self.resolver
            names = ContainerNameSync(
                cluster, endpoint_ctx, resolver, self._propagation, self._service_table, self._policies
            )
            # dockerd's first requests arrive before the task that starts the helper. They must wait for it.
            names.proxies.expected = True
            kept = KeptNetworks(self._service_ctx, names.requesters)
            names.requesters.on_docker_answer.append(kept.match_all)
            self.ctx = DockerContext(
                cluster, endpoint_ctx, self._cluster_lock, resolver, names, names.proxies, names.requesters,
                DefaultBindAddress(names.requesters), kept,
            )  # fmt: skip
            self._in_use.set()
        return self.ctx

    def hooks(self) -> Iterator[Hooks]:
        """Follow Docker's containers and networks, and answer queries about them."""
        yield from self.second_copies.hooks()
        yield from self._crash_alarms.hooks()
        sync = self.network_sync
        on_record: dict[int, Callable[[Change], None]] = {
            Kind.ATTACHMENT: self._attachment_changed,
            Kind.NETWORK: self._network_changed,
            Kind.LOCAL_NETWORK: sync.network_changed,
            Kind.DOCKER_NETWORK: sync.docker_changed,
        }
        yield Hooks(
            index=dict.fromkeys(
                (Kind.ATTACHMENT, Kind.DOCKER_NETWORK, Kind.CRASHES), self._detect_docker_use
            ),
            on_record=on_record,
            tasks=[self._follow_containers],
            jobs=[
                PeriodicJob(sync.start_if_due, polls=lambda: self.cluster.settings.docker.sync_networks),
                PeriodicJob(self._review_names_and_alarms, polls=lambda: self.ctx),
            ],
            queries=[
                dockeradvice.UNPAUSE_QUERY.make_handler(self._unpause_advice),
                dockeradvice.HEALTH_LOG_QUERY.make_handler(self._health_log_advice),
                dockeradvice.LISTENING_QUERY.make_handler(self._listening_addresses),
                SURVEY.make_handler(partial(describe_local_project, self.cluster, self._start_helper)),
                LAST_RUNS.make_handler(self._list_last_runs),
                crashalarms.DISMISS.make_handler(lambda _: self.load().container_names.crashes.dismiss()),
                OBSTACLES.make_handler(partial(list_obstacles, self.cluster)),
            ],
        )

    async def _list_last_runs(self, question: StoppedContainersQuery) -> list[ContainerLastRun]:
        return await list_last_runs(self.cluster, self._endpoint_ctx.former_addresses, self.ctx, question)

    async def _start_helper(self) -> HelperLink | None:
        return await self.load().requesters.helper()

    def _detect_docker_use(self, change: Change) -> None:
        # A crashed container can outlive its network.
        has_crashes = change.key.id == self.cluster.me and change.body not in (None, Crashes(()))
        if has_crashes or change.key.kind == Kind.DOCKER_NETWORK or _is_dockers_attachment(change):
            self._in_use.set()

    async def _follow_containers(self) -> None:
        await self._in_use.wait()
        await self.load().container_names.run()

    def _network_changed(self, change: Change) -> None:
        self.network_sync.network_changed(change)
        if self._in_use.is_set() and isinstance(change.body, Network) and is_encrypted(change.body):
            self.cluster.tasks.background(remember_encryption, self.cluster, change.key.id)

    def _attachment_changed(self, change: Change) -> None:
        if self.ctx is not None:
            if _is_dockers_attachment(change):
                self.ctx.container_names.wanted.set()
            self.ctx.dns_proxies.changed()

    async def _review_names_and_alarms(self) -> None:
        if self.ctx is not None:
            names = self.ctx.container_names
            names.describer.review(is_docker_down=names.is_docker_down())
            names.review()
            has_exited = names.is_docker_down() and not names.docker_silent_s  # a hang ends no container
            await names.crashes.review_outage(is_docker_down=has_exited)
            self.cluster.alarms.update(splitprojects.ALARM, splitprojects.split_project_alarm(self.cluster))

    async def _unpause_advice(self, endpoint: EndpointId) -> str:
        container = self.ctx.container_names.describer.paused.get(endpoint) if self.ctx else None
        return dockeradvice.unpause_command(self.cluster.settings.docker, container) if container else ""

    async def _listening_addresses(self, request: tuple[EndpointId, int]) -> list[tuple[str, int]]:
        return await self.load().dns_proxies.listening_addresses(*request)

    async def _health_log_advice(self, endpoint: EndpointId) -> str:
        container = self.ctx.container_names.describer.unhealthy.get(endpoint) if self.ctx else None
        return dockeradvice.health_log_command(self.cluster.settings.docker, container) if container else ""


def _is_dockers_attachment(change: Change) -> bool:
    return isinstance(change.body, Attachment) and may_be_dockers(change.body)
