"""Works out which container a request for an address is for, so that the container gets its former address.

Docker 29 names the container. For earlier versions, the helper unit lets containers that start together
proceed one at a time (start_queue.py), and lists those that the request may be for (starts.py). If there are
several, the request gets a fresh address, because a former address must never lead to another container.

Every wait for the helper is bounded, because dockerd is blocked until the request is answered.
"""

import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
import structlog
import trio

from meshd.core.state.labels import DOCKER_IFNAME
from meshd.errors import Conflict, MeshdError, StateError
from meshd.features.endpoints import amend
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach_vanished_endpoints
from meshd.features.endpoints.reclaim import endpoints_of_dead_containers
from meshd.features.endpoints.request import RequestingContainer
from meshd.model import ContainerRef, EndpointId, FormerAddress, NetworkId
from meshd.runtimes.docker import binding
from meshd.runtimes.docker.dns.dnsproxies import JOIN_S, START_S, DnsProxies
from meshd.runtimes.docker.helper import engine, joining, starts
from meshd.runtimes.docker.helper.datadir import DockerdInfo, SavedContainerConfig
from meshd.runtimes.docker.helper.engine import ContainerFacts
from meshd.runtimes.docker.helper.helperlink import HelperError, HelperLink, Verb
from meshd.runtimes.docker.helper.runs import SavedRuns
from meshd.runtimes.docker.helper.starts import ContainerStartQuery, Survey
from meshd.runtimes.docker.ownership import OWNER
from meshd.system.agent.cluster import Cluster
from meshd.system.storage import files

log = structlog.get_logger("meshd.docker")

RUNTIME = OWNER
FILE = "docker-installation.json"  # in state_dir; at boot, dockerd cannot be asked where its files are
SAVED_AT_ONCE = 64  # containers per request, so that the reply fits into a message
ANONYMOUS = ContainerRef(RUNTIME, automatic=True)


class RequesterIdentifier:
    """Identifies the containers behind dockerd's requests. ``wake`` starts the helper unit."""

    def __init__(
        self, cluster: Cluster, endpoint_ctx: EndpointContext, proxies: DnsProxies, wake: Callable[[], None]
    ) -> None:
        self._endpoint_ctx = endpoint_ctx
        self._cluster = cluster
        self._proxies = proxies
        self._wake = wake
        self._installation = self._load_installation()
        self._turn = trio.StrictFIFOLock()
        self._starts = starts.StartingContainerFinder(cluster.settings.docker.socket)
        self.on_docker_answer = [self._refresh_installation_info]  # background tasks

    async def identify(self, network: NetworkId, name: str = "") -> RequestingContainer:
        """Return the container that is asking for an address, with the addresses to offer it.

        ``name`` is the container's name, if dockerd has sent it.
        """
        cluster = self._cluster
        formers = self._endpoint_ctx.former_addresses
        async with self._turn:
            free = [each for each in formers.on(network, RUNTIME) if formers.is_free(each)]
            survey = await self._find_starting_containers(network, free)
            found = survey.starting if survey else {}
            if name:
                found = {id_: name for id_ in found if found[id_] == name} or {"": name}
            elif free and not found:
                found = await self._find_locked_containers(network, survey, free)
        if len(found) != 1:
            if free:
                log.info("cannot identify the container that asks for an address", among=[*found.values()])
            # On a host that never learns containers' names, assign the lowest address, like Docker's bridge.
            unnamed = (each for each in free if survey is None and each.container == ANONYMOUS)
            return RequestingContainer(ANONYMOUS, sorted(unnamed, key=lambda each: each.index))
        container = _container_ref(*found.popitem())
        # The container's last endpoint still exists if meshd was down when the container stopped.
        await detach_vanished_endpoints(
            self._endpoint_ctx,
            await endpoints_of_dead_containers(
                cluster, cluster.attachments.endpoints_of_container(container)
            ),
        )
        return RequestingContainer(container, formers.of(network, container, DOCKER_IFNAME))

    async def hold(self, stopping: ContainerRef | None = None, *, booting: bool = False) -> None:
        """Make stopped and new containers take turns when they start."""
        networks = binding.networks_using_meshd_ipam(self._cluster)
        if networks and self._installation is not None and not self._installation.is_at_least(29):
            question = ContainerStartQuery(
                self._installation, networks, (stopping.id,) if stopping else (), booting=booting
            )
            await self._ask_helper_or_docker("hold", question, START_S if booting else engine.ANSWER_S)

    async def confirm(self, id_: EndpointId, network: str, endpoint: str) -> None:
        """Raise Conflict if a joining endpoint has another container's address. The other ids are Docker's.

        That can happen if `docker network connect`, which takes no turn, overtakes a starting container.
        """
        assumed = self._cluster.attachments[id_].container
        found = self._cluster.endpoints[id_]
        formers = self._endpoint_ctx.former_addresses.of(found.network, assumed or ANONYMOUS, DOCKER_IFNAME)
        if assumed and any(each.index == found.index for each in formers):
            names = await self._ask_helper_or_docker("member", joining.ContainerQuery("", network, endpoint))
            if names and names[0][:255] != assumed.name:
                what = f"meshd mistook {names[0]} for {assumed.name}, which was starting at the same moment"
                raise Conflict(f"{what}, and did not connect it", "run the command again")

    async def _find_starting_containers(
        self, network: NetworkId, free: Sequence[FormerAddress]
    ) -> Survey | None:
        """Ask which containers are starting, and return None if the helper cannot read dockerd's files."""
        if self._installation is None:
            return None
        cluster = self._cluster
        kept = _restartable_container_addresses(free)
        requested = binding.networks_using_meshd_ipam(cluster, network)
        question = ContainerStartQuery(
            self._installation, binding.networks_using_meshd_ipam(cluster), (*kept,), requested
        )
        if not (words := await self._ask_helper_or_docker("survey", question)):
            return None
        survey = msgspec.json.decode(words[0], type=Survey)
        if removed := self._endpoint_ctx.former_addresses.removed(kept[id_] for id_ in survey.removed):
            await cluster.writer.commit(removed)
        return survey

    async def _find_locked_containers(
        self, network: NetworkId, survey: Survey | None, free: Sequence[FormerAddress]
    ) -> dict[str, str]:
        """Return the containers that may be asking without a trace: those that dockerd has locked."""
        remembered = {
            id_: each.container.name for id_, each in _restartable_container_addresses(free).items()
        }
        names = survey.unseen if survey else remembered
        names = {
            id_: name
            for id_, name in names.items()
            if not self._is_on_network(_container_ref(id_, name), network)
        }
        found = await self._ask_helper_or_docker("locked", " ".join(names)) if names else []
        if found is None:  # dockerd is booting, so it may be any of them, and only a survey lists them all
            return names if survey else {}
        return {id_: names[id_] for id_ in found}

    def _is_on_network(self, container: ContainerRef, network: NetworkId) -> bool:
        """Return whether a container has an endpoint on a network."""
        endpoints = map(
            self._cluster.endpoints.get, self._cluster.attachments.endpoints_of_container(container)
        )
        return any(each is not None and each.network == network for each in endpoints)

    async def joining(self, network: str, endpoint: str) -> ContainerFacts | None:
        """Describe the starting container that has an endpoint, given Docker's ids. None if unknown."""
        question = joining.ContainerQuery(
            self._installation.DockerRootDir if self._installation else "", network, endpoint
        )
        words = await self._ask_helper_or_docker("joining", question)
        return msgspec.json.decode(words[0], type=ContainerFacts) if words else None

    async def network_name(self, network: str) -> str:
        """Return the name of the network with this id in Docker, or "" if it is unknown."""
        words = await self._ask_helper_or_docker("network", joining.ContainerQuery("", network, ""))
        return words[0] if words else ""

    async def saved(self, ids: Sequence[str]) -> dict[str, SavedContainerConfig] | None:
        """Return Docker's state of those containers that are stopped, by id. None if it cannot be read."""
        found: dict[str, SavedContainerConfig] = {}
        for start in range(0, len(ids), SAVED_AT_ONCE):
            if self._installation is None:
                return None
            batch = tuple(ids[start : start + SAVED_AT_ONCE])
            question = ContainerStartQuery(
                self._installation, binding.networks_using_meshd_ipam(self._cluster), batch
            )
            if not (words := await self._ask_helper_or_docker("stopped", question)):
                return None
            found |= msgspec.json.decode(words[0], type=dict[str, SavedContainerConfig])
        return found

    async def saved_runs(self, crashed: tuple[str, ...]) -> SavedRuns | None:
        """Return the state of the containers that may have crashed, or are known to. None if unreadable."""
        if self._installation is None:
            return None
        question = ContainerStartQuery(self._installation, binding.bound_networks(self._cluster), crashed)
        words = await self._ask_helper_or_docker("exits", question)
        return msgspec.json.decode(words[0], type=SavedRuns) if words else None

    async def helper(self) -> HelperLink | None:
        """Start the helper unit if necessary, and return the link to it. None if it cannot be reached."""
        proxies = self._proxies
        self._wake()
        proxies.end_backoff()
        await proxies.until(lambda: proxies.link is not None or not proxies.expected, engine.ANSWER_S)
        return proxies.link

    async def _ask_helper_or_docker(
        self, verb: Verb, asked: str | msgspec.Struct = "", patience_s: float = engine.ANSWER_S
    ) -> list[str] | None:
        """Ask the helper unit, or Docker itself if the daemon may. Return None if there is no answer."""
        proxies = self._proxies
        settings = self._cluster.settings.docker
        subject = asked if isinstance(asked, str) else msgspec.json.encode(asked).decode()
        self._wake()
        await proxies.until(lambda: proxies.link is not None or not proxies.expected, JOIN_S)
        try:
            with trio.fail_after(patience_s):
                if proxies.link is not None:
                    return await proxies.link.ask(verb, subject)
                if settings.names and verb in joining.VERBS:
                    return await joining.answer_container_query(
                        settings.socket, verb, subject, is_up=verb != "joining"
                    )
                if settings.names and verb != "hold":
                    return await self._starts.answer(verb, subject)
        except (*engine.UNANSWERED, trio.TooSlowError, HelperError) as error:
            say = log.warning if verb in ("survey", "hold") and proxies.link is not None else log.info
            state = "has ended" if verb in ("stopped", "exits") else "is starting"
            say(f"cannot tell which container {state}", error=engine.describe_error(error), seldom=True)
        return None

    async def on_container_described(
        self, container: Sequence[ContainerFacts], endpoints: Sequence[EndpointId]
    ) -> None:
        """Take note of Docker's description of a container. An empty one means that dockerd has answered."""
        if not container:
            for task in self.on_docker_answer:
                self._cluster.tasks.background(task)
        elif container[0].sandbox:
            name = next((each.name for each in container if each.name), "")
            await self._record_endpoint_container(endpoints, _container_ref(container[0].sandbox[0], name))

    async def _record_endpoint_container(
        self, endpoints: Sequence[EndpointId], container: ContainerRef
    ) -> None:
        """Record which container has these endpoints, which ``identify`` may not have known."""
        cluster = self._cluster
        for id_ in endpoints:
            if (attachment := cluster.attachments.get(id_)) is not None:
                automatic = attachment.container is not None and attachment.container.automatic
                actual = msgspec.structs.replace(container, automatic=automatic)
                with contextlib.suppress(MeshdError):  # a full disk has its own alarm
                    await amend.update_attachment(cluster, id_, container=actual)

    async def _refresh_installation_info(self) -> None:
        words = await self._ask_helper_or_docker("installation")
        if words and (found := msgspec.json.decode(words[0], type=DockerdInfo)) != self._installation:
            self._installation = found
            await trio.to_thread.run_sync(files.write, self._installation_file, words[0])
        await self.hold()

    @property
    def _installation_file(self) -> Path:
        return Path(self._cluster.settings.host.state_dir, FILE)

    def _load_installation(self) -> DockerdInfo | None:
        try:
            saved = files.read(self._installation_file)
            return None if saved is None else msgspec.json.decode(saved, type=DockerdInfo)
        except (StateError, ValueError, RecursionError) as error:
            log.warning(
                "ignored an unreadable file", file=str(self._installation_file), error=str(error), seldom=True
            )
            return None


def _restartable_container_addresses(free: Sequence[FormerAddress]) -> dict[str, FormerAddress]:
    """Return the newest former addresses of containers that are not known to be removed, by container id."""
    kept = [each for each in free if each.container.id and each.container.restartable]
    return {each.container.id: each for each in kept[-starts.LISTED_MAX :]}


def _container_ref(id_: str, name: str) -> ContainerRef:
    return ContainerRef(RUNTIME, id_, name[:255], restartable=True, automatic=True)
