"""Follows the names, labels and health of Docker's containers, which Docker does not pass to a driver.

Docker 29 passes the container's name to the IPAM driver (ipam.py), but neither aliases nor later renames.

Access to Docker's socket is equivalent to root, so the network-facing daemon does not have it. A separate
program reads the names (namesender.py). When the first Docker network appears, the daemon connects to that
program's socket, and systemd starts it. If the setting [docker] names is on, the daemon reads the names
itself. A driver call waits for the names only on a network with a policy, and only briefly (joining.py).

The same program sets up the containers' DNS proxies (dnsproxies.py), whatever that setting says.
"""

import contextlib
import math
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable
from pathlib import Path

import msgspec
import structlog
import trio

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.config import API_READ_BYTES
from meshd.core.plan.source_routing import Way
from meshd.core.state import compose
from meshd.errors import MeshdError
from meshd.features.dns.server import Resolver
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.propagation import PropagationAckTracker
from meshd.features.networks import networks
from meshd.features.policy.model.records import PoliciesByNetwork
from meshd.features.reroute.outdated import RouteChanges
from meshd.features.services.balancing.replyroutes import ReplyRoutes
from meshd.features.services.model.table import ServiceTable
from meshd.model import EndpointId, Kind
from meshd.runtimes.docker.containers import containerlabels
from meshd.runtimes.docker.containers.crashwatch import CrashWatcher
from meshd.runtimes.docker.containers.describe import EndpointMetadataWriter
from meshd.runtimes.docker.containers.labelstore import LabelStore
from meshd.runtimes.docker.containers.requesters import RequesterIdentifier
from meshd.runtimes.docker.dns.dnsproxies import SANDBOX_PREFIX, DnsProxies
from meshd.runtimes.docker.helper import engine, helperlink
from meshd.runtimes.docker.helper.engine import ContainerFacts
from meshd.runtimes.docker.helper.helperlink import HelperLink
from meshd.runtimes.docker.ownership import OWNER, may_be_dockers
from meshd.system.agent import wakeups
from meshd.system.agent.cluster import Cluster

log = structlog.get_logger("meshd.docker")

SOCKET = "docker-names.sock"
RETRY_S = 5.0
LINE_MAX_BYTES = 1 << 20
ALARM = AlarmKind("docker-names", check="names")
PATIENCE_S = 15.0  # a restart of Docker or of the helper raises no alarm
HUNG = AlarmKind("docker-hung", check="containers")
HUNG_S = 60.0  # an overloaded Docker may take many seconds to answer
SILENT = "Docker does not answer, so meshd "
UNREAD = "cannot read container names"
RESTART = "systemctl restart meshd"


class ContainerNameSync:
    """Keeps endpoints' names up to date with Docker's, and keeps the helper unit connected.

    ``run`` waits for the event ``wanted``, which is set once this host has a Docker network or endpoint.
    """

    def __init__(
        self,
        cluster: Cluster,
        endpoint_ctx: EndpointContext,
        resolver: Resolver,
        propagation: PropagationAckTracker,
        service_table: ServiceTable,
        policies: PoliciesByNetwork,
    ) -> None:
        self._policies = policies
        self._projects = resolver.directory.projects
        self._propagation = propagation
        self._cluster = cluster
        self._socket = Path(cluster.settings.host.run_dir, SOCKET)
        self.wanted = trio.Event()
        # By Docker's id: the name and the place in its project of each running Compose container.
        self.running: dict[str, tuple[str, compose.ComposeIdentity]] = {}
        self.describer = EndpointMetadataWriter(cluster)
        self.proxies = DnsProxies(cluster, resolver, service_table)
        self.requesters = RequesterIdentifier(cluster, endpoint_ctx, self.proxies, self.wanted.set)
        self.crashes = CrashWatcher(
            cluster, endpoint_ctx.former_addresses, service_table, self.requesters.saved_runs
        )
        self._labels = LabelStore(cluster.settings.host.state_dir)
        self._reply_routes = ReplyRoutes(cluster, service_table, self._add_routes_via_helper)
        self._failure: Exception | None = None  # why the names cannot be read
        self._failing_since = math.inf
        self._silent_s = 0.0  # for how long Docker has left this daemon's own request unanswered

    async def run(self) -> None:
        """Follow the container names for ever, reconnecting if the engine or the helper is down."""
        if self.crashes.is_watching() or any(map(may_be_dockers, self._cluster.attachments.values())):
            self.wanted.set()
        self.proxies.expected = True
        await self.wanted.wait()
        direct = self._cluster.settings.docker.names
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.proxies.run)
            nursery.start_soon(self._reply_routes.run)
            nursery.start_soon(self.crashes.run)
            if direct:
                nursery.start_soon(self._keep_following_source, self._follow_engine, True)
                nursery.start_soon(
                    engine.watch_for_hang, self._cluster.settings.docker.socket, self._note_silence
                )
            await self._keep_following_source(self._follow_helper, not direct)

    async def _keep_following_source(self, follow: Callable[[], Awaitable[None]], is_source: bool) -> None:
        """Call ``follow`` again whenever it ends. ``is_source`` says whether the names depend on it."""
        while True:
            began = trio.current_time()
            failure = Exception("the connection was closed")
            try:
                await follow()
            except* (*engine.UNANSWERED, trio.TooSlowError) as errors:
                failure = _first_exception(errors)
            except* Exception as errors:  # a bug here must not stop the daemon
                log.error("reading container names failed", exc_info=_first_exception(errors))
            if is_source:
                log.info(
                    "cannot read container names for now", error=engine.describe_error(failure), seldom=True
                )
                self._failure = failure
                self.review()
            # Starting containers need the helper, so replace one that had worked at once.
            with trio.CancelScope() as backoff:
                if follow == self._follow_helper and not isinstance(failure, trio.TooSlowError):
                    self.proxies.backoff = backoff
                await trio.sleep_until(
                    wakeups.aligned_deadline_after(RETRY_S) if trio.current_time() < began + RETRY_S else 0
                )

    async def _note_silence(self, seconds: float) -> None:
        self._silent_s = seconds

    @property
    def docker_silent_s(self) -> float:
        """For how long Docker has accepted a request without answering it, or 0."""
        return max(self._silent_s, self.proxies.docker_silent_s)

    def review(self) -> None:
        """Raise an alarm if Docker hangs, or if its containers have been without names for a while."""
        cluster = self._cluster
        now = trio.current_time()
        if any(cluster.store.live(Kind.DOCKER_NETWORK)) and self._socket.exists():
            self.wanted.set()  # containers that were meant to join the network may have labels to report
        # Endpoints that were rebuilt from the kernel do not count: the host may have no Docker at all.
        has_docker = any(each.owner.startswith(f"{OWNER}/") for each in cluster.attachments.values())
        has_docker |= self.crashes.expects_containers() and not self.is_docker_down()  # else see docker-down
        cluster.alarms.update(HUNG, _hang_alarm() if self.docker_silent_s >= HUNG_S else None)
        alarm = self._alarm() if has_docker and not self.docker_silent_s else None
        self._failing_since = min(self._failing_since, now) if alarm else math.inf
        is_denied = cluster.settings.docker.names and isinstance(self._failure, PermissionError)
        cluster.alarms.update(ALARM, alarm if is_denied or now - self._failing_since >= PATIENCE_S else None)

    def is_docker_down(self) -> bool:
        """Return whether the latest attempt to reach Docker has failed."""
        if self._cluster.settings.docker.names:
            return self._failure is not None and not isinstance(self._failure, PermissionError)
        return bool(self.proxies.trouble)

    def _alarm(self) -> Alarm | None:
        settings = self._cluster.settings.docker
        failure = self._failure
        start_docker = f"start Docker, or correct [docker] socket in {self._cluster.source} and run"
        if self.proxies.trouble and not settings.names:
            return ALARM(f"{SILENT}{UNREAD}: {self.proxies.trouble}", start_docker, remedy=RESTART)
        if failure is None:
            return None
        if not settings.names:
            return ALARM(
                f"{UNREAD}, and containers may not resolve the cluster's names: the unit meshd-docker-names "
                f"does not answer ({engine.describe_error(failure)})",
                "see journalctl -u 'meshd-docker-names*', and run",
                remedy="systemctl restart meshd-docker-names.socket",
            )
        summary = f"{UNREAD}: {settings.socket}: {engine.describe_error(failure)}"
        if not isinstance(failure, PermissionError):
            return ALARM(SILENT + summary, start_docker, remedy=RESTART)
        turn_off = shell.quote_command(
            "sed", "-i", r"s/\bnames *= *true/names = false/", self._cluster.source
        )
        return ALARM(
            summary,
            "add the daemon's user to the socket's group, which amounts to root, and restart meshd; "
            "under systemd, turn off [docker] names instead",
            remedy=f"{turn_off} && {RESTART}",
        )

    async def _follow_engine(self) -> None:
        async with contextlib.aclosing(
            engine.watch_containers(self._cluster.settings.docker.socket)
        ) as source:
            async for endpoints in source:
                await self._describe(endpoints)

    async def _follow_helper(self) -> None:
        """Use the helper program namesender.py until it exits or hangs."""

        async def serve(channel: trio.socket.SocketType) -> None:
            await self.proxies.serve(HelperLink(channel))
            nursery.cancel_scope.cancel()

        settings = self._cluster.settings
        self.proxies.end_backoff()
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            with trio.socket.from_stdlib_socket(ours) as channel, theirs:
                async with await trio.open_unix_socket(str(self._socket)) as stream:
                    await helperlink.send(stream.socket, b"\n", [theirs])
                    theirs.close()
                    async with (
                        trio.open_nursery() as nursery,
                        contextlib.aclosing(_helper_descriptions(stream)) as source,
                    ):
                        nursery.start_soon(serve, channel)
                        async for endpoints in source:
                            if not settings.docker.names:
                                await self._describe(endpoints)
                        nursery.cancel_scope.cancel()
        finally:
            self.proxies.note_helper_unreachable()

    async def change_routes(self, netns_path: str, changes: RouteChanges) -> bool:
        """Change the on-link routes of a container if it is Docker's. Return whether that worked."""
        key = netns_path.removeprefix(SANDBOX_PREFIX)
        request = (key, changes.ip, changes.add, changes.delete)
        return key != netns_path and not await self._ask_helper("on-link", request)

    async def _add_routes_via_helper(self, key: str, ways: list[Way]) -> str:
        return await self._ask_helper("route", (key, ways))

    async def _ask_helper(self, verb: helperlink.Verb, request: object) -> str:
        """Have the helper carry out a request. Return an error message, or "" on success."""
        if self.proxies.link is None:
            return "the unit meshd-docker-names does not answer"
        try:
            with trio.fail_after(engine.ANSWER_S):
                await self.proxies.link.ask(verb, msgspec.json.encode(request).decode())
        except (helperlink.HelperError, trio.TooSlowError) as error:
            return engine.describe_error(error)
        return ""

    async def label_starting_endpoint(self, id_: EndpointId, network: str, endpoint: str) -> None:
        """Give a starting container's endpoint its names and labels, if the network's policy needs them.

        Until it has those, every isolation selects it. ``network`` and ``endpoint`` are Docker's ids.
        """
        cluster = self._cluster

        def is_pending() -> bool:
            found = cluster.endpoints.get(id_)
            return bool(found and found.labels_pending and self._policies.of(found.network).isolations)

        if not is_pending() or (facts := await self.requesters.joining(network, endpoint)) is None:
            return
        facts = await self._labels.complete(facts)
        if facts.labels is None or not is_pending():
            return
        on = networks.settings_from_record(networks.get_live_network(cluster, cluster.endpoints[id_].network))
        if await self.describer.apply([containerlabels.demote_service_to_alias(facts, on)], starting=True):
            await cluster.reconciler.settled()
            with contextlib.suppress(MeshdError):
                await self._propagation.wait(id_)

    async def _describe(self, container: list[ContainerFacts]) -> None:
        """Copy a container's names, labels and health to its endpoints."""
        if self._failure is not None:
            self._failure = None
            self.review()
        self.crashes.containers_changed()
        if container and container[0].exit:
            self.crashes.note_exit(container[0].exit)
        described = [await self._labels.complete(each) for each in container]
        if described:
            self._track_compose_project(described[0])
        endpoints = await self.describer.apply(described)
        if endpoints and described[0].sandbox:
            self._reply_routes.container_changed(endpoints, described[0].sandbox[1], len(described))
            self.proxies.reported(endpoints, described[0].sandbox)
        await self.requesters.on_container_described(container, endpoints)
        await self._labels.update(container)

    def _track_compose_project(self, facts: ContainerFacts) -> None:
        self.running.pop(facts.container, None)
        if facts.running and facts.labels and compose.PROJECT in facts.labels:
            self.running[facts.container] = facts.running, compose.identity_from_mapping(facts.labels)
        if (existing := facts.existing) is not None:
            self.running = {id_: each for id_, each in self.running.items() if id_ in existing}
            self._projects.containers_removed(lambda id_: id_ not in existing)
        elif facts.removed:
            self._projects.containers_removed(lambda id_: id_ == facts.container)
        else:
            self._projects.container_changed(facts.container, facts.labels or {}, running=bool(facts.running))


def _hang_alarm() -> Alarm:
    return HUNG(
        f"Docker hangs: it accepts connections, but has not answered for {HUNG_S:g} seconds or more",
        "see why with `journalctl -u docker`, then restart it, which stops its containers unless "
        "live-restore is on",
        remedy="systemctl restart docker",
    )


def _first_exception(error: Exception) -> Exception:
    return _first_exception(error.exceptions[0]) if isinstance(error, ExceptionGroup) else error


async def _helper_descriptions(stream: trio.SocketStream) -> AsyncGenerator[list[ContainerFacts], None]:
    """Yield the container descriptions from the helper program, until it disconnects.

    Raises trio.BrokenResourceError, msgspec.DecodeError.
    """
    rest = b""
    while len(rest) <= LINE_MAX_BYTES and (some := await stream.receive_some(API_READ_BYTES)):
        *lines, rest = (rest + bytes(some)).split(b"\n")
        for line in lines:
            yield msgspec.json.decode(line, type=list[ContainerFacts])
