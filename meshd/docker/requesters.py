"""Works out which container a request for an address is for, so that the container gets its former address.

Docker 29 names the container. For earlier versions, the helper unit lists the containers that are starting
(starts.py), and lets those with a former address proceed one at a time (turns.py). If there are still
several, the request is taken to be for the one that has waited longest, which may be wrong. Only the address
and its MAC depend on that: names, labels and services come from Docker's description of the running
container, which also corrects the record of who has the address.

Every wait for the helper is bounded, because dockerd is blocked until the request is answered.
"""

import contextlib
import ipaddress
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import msgspec
import structlog
import trio

from meshd.addresses.per_family import endpoints_with_address
from meshd.docker import binding, engine, joining, starts
from meshd.docker.datadir import Installation
from meshd.docker.dnsproxies import JOIN_S, DnsProxies
from meshd.docker.engine import ContainerFacts
from meshd.docker.helperlink import HelperError, Verb
from meshd.docker.starts import Question, Starting, Survey
from meshd.endpoints import amend
from meshd.endpoints.context import EndpointContext
from meshd.endpoints.detach import release_vanished
from meshd.endpoints.reclaim import with_dead_container
from meshd.endpoints.request import Requester
from meshd.errors import MeshdError, StateError
from meshd.model import ContainerRef, EndpointId, FormerAddress, NetworkId, text_ip
from meshd.networks import networks
from meshd.runtime.cluster import Cluster
from meshd.state.labels import DOCKER_IFNAME
from meshd.storage import files

log = structlog.get_logger("meshd.docker")

RUNTIME = binding.OWNER
FILE = "docker-installation.json"  # in state_dir; at boot, dockerd cannot be asked where its files are
HOLD_S = 10.0  # how long dockerd waits while a helper that is just starting takes its leases
ASKED_MAX = 300  # the most containers that a survey asks about, so that it fits into one message
ANONYMOUS = ContainerRef(RUNTIME, automatic=True)


class Requesters:
    """Identifies the containers behind dockerd's requests. ``wake`` starts the helper unit."""

    def __init__(
        self, cluster: Cluster, endpoint_ctx: EndpointContext, proxies: DnsProxies, wake: Callable[[], None]
    ) -> None:
        self._endpoint_ctx = endpoint_ctx
        self._cluster, self._proxies, self._wake = cluster, proxies, wake
        self._installation = self._load()
        self._turn = trio.StrictFIFOLock()
        # The networks on which a request was attributed to a container, by the container's id and start.
        self._attributed: dict[tuple[str, int], set[NetworkId]] = {}

    async def identify(self, network: NetworkId, name: str = "") -> Requester:
        """Return the container that is asking for an address, with the addresses to offer it.

        ``name`` is the container's name, if dockerd has sent it.
        """
        cluster, formers = self._cluster, self._endpoint_ctx.former_addresses
        async with self._turn:
            free = [each for each in formers.on(network, RUNTIME) if formers.is_free(each)]
            survey = await self._survey(free)
            starting = survey.starting if survey else ()
            container = (
                self._reference_by_name(name, starting)
                if name
                else await self._longest_waiting(network, starting)
            )
            if container is None and survey is not None:
                container = await self._locked(survey.unseen, network)
        if container is None:
            # Nothing tells containers apart. Docker's bridge would assign the lowest free address.
            automatic = (each for each in free if each.container.automatic)
            return Requester(ANONYMOUS, sorted(automatic, key=lambda each: each.index))
        # The container's last endpoint still exists if meshd was down when the container stopped.
        await release_vanished(
            self._endpoint_ctx,
            await with_dead_container(
                cluster,
                cluster.reconciler,
                cluster.kernel,
                cluster.locks,
                cluster.attachments.of_container(container),
            ),
        )
        own = formers.of(network, container, DOCKER_IFNAME)
        taken = own and not any(map(formers.is_free, own))
        return Requester(container, [*own, *(self._vacated_addresses(network) if taken else ())])

    def _reference_by_name(self, name: str, starting: Sequence[Starting]) -> ContainerRef:
        return _reference(next((each.id for each in starting if each.name == name), ""), name)

    async def _longest_waiting(self, network: NetworkId, starting: Sequence[Starting]) -> ContainerRef | None:
        """Choose the container that has waited longest for an address on a network."""

        def attributed(each: Starting) -> set[NetworkId]:
            return self._attributed.setdefault((each.id, each.saved_ns), set())

        def joined(each: Starting) -> set[NetworkId]:
            return {self._cluster.endpoints[id_].network for id_ in self._endpoints_of(each)}

        def lacking(each: Starting) -> set[NetworkId]:
            return {*filter(None, map(self._network, each.networks))} - attributed(each) - joined(each)

        def rank(each: Starting) -> tuple[bool, bool, int]:
            # A container asks for one network at a time, so one that is still joining another cannot be next.
            return each.is_held, bool(attributed(each) - joined(each)), each.traced_ns

        chosen = min((each for each in starting if network in lacking(each)), key=rank, default=None)
        if chosen is None:
            return None
        attributed(chosen).add(network)
        if not lacking(chosen):
            await self._ask("finish", chosen.id)
        return _reference(chosen.id, chosen.name)

    async def hold(self, containers: Iterable[ContainerRef | None] | None = None) -> None:
        """Make containers take turns at their next start. The default is all that are stopped."""
        if containers is None:
            formers = self._endpoint_ctx.former_addresses.values()
            containers = (each.container for each in formers if not self._is_on(each.container, each.network))
        ids = {each.id for each in containers if each and each.runtime == RUNTIME and each.restartable}
        if ids and self._installation is not None and not self._installation.is_at_least(29):
            with trio.move_on_after(HOLD_S):
                await self._ask("hold", msgspec.json.encode(Question(self._installation, (*ids,))).decode())

    def _network(self, docker_id: str) -> NetworkId | None:
        with contextlib.suppress(MeshdError):
            if (item := binding.network_of(self._cluster, docker_id)) is not None:
                return item.id
        return None

    def _endpoints_of(self, container: Starting) -> list[EndpointId]:
        """Return the endpoints that have the addresses that a starting container has got so far."""
        cluster, found = self._cluster, []
        for network in filter(None, map(self._network, container.networks)):
            for text in container.addresses:
                with contextlib.suppress(ValueError, MeshdError):  # the address is on another network
                    ip = ipaddress.ip_address(text).packed
                    found += endpoints_with_address(cluster, networks.by_id(cluster, network), ip)
        return [id_ for id_ in found if id_ in cluster.attachments]

    def _vacated_addresses(self, network: NetworkId) -> list[FormerAddress]:
        """Return the former addresses of running containers, which are free if those got other ones."""
        formers = self._endpoint_ctx.former_addresses.on(network, RUNTIME)
        return [each for each in formers if each.container.automatic and self._is_on(each.container, network)]

    async def _survey(self, free: Sequence[FormerAddress]) -> Survey | None:
        """Ask which containers are starting, and return None if the helper cannot read dockerd's files."""
        if self._installation is None:
            return None
        recent = free[-ASKED_MAX:]
        kept = {
            each.container.id: each for each in recent if each.container.id and each.container.restartable
        }
        names = tuple(each.container.name for each in recent)
        question = Question(self._installation, (*kept,), names)
        if not (words := await self._ask("survey", msgspec.json.encode(question).decode())):
            return None
        survey = msgspec.json.decode(words[0], type=Survey)
        if removed := self._endpoint_ctx.former_addresses.removed(kept[id_] for id_ in survey.removed):
            await self._cluster.writer.commit(removed)
        current = {(each.id, each.saved_ns) for each in survey.starting}
        self._attributed = {key: value for key, value in self._attributed.items() if key in current}
        for each in survey.starting:
            await self._record(self._endpoints_of(each), _reference(each.id, each.name))
        return survey

    async def _locked(self, unseen: Sequence[tuple[str, str]], network: NetworkId) -> ContainerRef | None:
        """Return the container that dockerd has locked, ANONYMOUS if it is a new one, or None if unknown."""
        names = {id_: name for id_, name in unseen if not self._is_on(_reference(id_, name), network)}
        found = await self._ask("locked", " ".join(names)) if names else []
        if found:
            return _reference(found[0], names[found[0]])
        has_traces = self._installation is not None and self._installation.leaves_traces
        return ANONYMOUS if found is not None or has_traces else None

    def _is_on(self, container: ContainerRef, network: NetworkId) -> bool:
        """Return whether a container has an endpoint on a network."""
        endpoints = map(self._cluster.endpoints.get, self._cluster.attachments.of_container(container))
        return any(each is not None and each.network == network for each in endpoints)

    async def joining(self, network: str, endpoint: str) -> ContainerFacts | None:
        """Describe the starting container that has an endpoint, given Docker's ids. None if unknown."""
        question = joining.Question(
            self._installation.DockerRootDir if self._installation else "", network, endpoint
        )
        words = await self._ask("joining", msgspec.json.encode(question).decode())
        return msgspec.json.decode(words[0], type=ContainerFacts) if words else None

    async def _ask(self, verb: Verb, subject: str = "") -> list[str] | None:
        """Ask the helper unit, or Docker itself if the daemon may. Return None if there is no answer."""
        proxies, settings = self._proxies, self._cluster.settings.docker
        self._wake()
        await proxies.until(lambda: proxies.link is not None or not proxies.expected, JOIN_S)
        try:
            with trio.fail_after(engine.ANSWER_S):
                if proxies.link is not None:
                    return await proxies.link.ask(verb, subject)
                if settings.names and verb == "joining":
                    return await joining.answer(settings.socket, subject, is_up=False)
                if settings.names and verb != "hold":
                    return await starts.Starts(settings.socket).answer(verb, subject, is_up=True)
        except (*engine.UNANSWERED, trio.TooSlowError, HelperError) as error:
            say = log.warning if verb == "survey" and proxies.link is not None else log.info
            say("cannot tell which container is starting", error=engine.describe_error(error), seldom=True)
        return None

    async def described(self, container: Sequence[ContainerFacts], endpoints: Sequence[EndpointId]) -> None:
        """Take note of Docker's description of a container. An empty one means that dockerd has answered."""
        if not container:
            self._cluster.tasks.background(self._find_installation)
        elif container[0].sandbox:
            name = next((each.name for each in container if each.name), "")
            await self._record(endpoints, _reference(container[0].sandbox[0], name))

    async def _record(self, endpoints: Sequence[EndpointId], container: ContainerRef) -> None:
        """Record which container has these endpoints, replacing what ``identify`` had assumed."""
        cluster = self._cluster
        for id_ in endpoints:
            endpoint, attachment = cluster.endpoints.get(id_), cluster.attachments.get(id_)
            if endpoint is None or attachment is None:
                continue
            assumed = attachment.container or ContainerRef(RUNTIME)
            if assumed.id not in ("", container.id):
                log.warning(
                    "containers that started together were mistaken for each other",
                    container=container.name, mistaken_for=assumed.name, address=text_ip(endpoint.ips[0]),
                )  # fmt: skip
                for (other, _), attributed in self._attributed.items():
                    if other == assumed.id:
                        attributed.discard(endpoint.network)
            with contextlib.suppress(MeshdError):  # a full disk has its own alarm
                actual = msgspec.structs.replace(container, automatic=assumed.automatic)
                await amend.attachment(cluster, cluster.writer, cluster.locks, id_, container=actual)

    async def _find_installation(self) -> None:
        words = await self._ask("installation")
        if words and (found := msgspec.json.decode(words[0], type=Installation)) != self._installation:
            self._installation = found
            await trio.to_thread.run_sync(files.write, self._file, words[0])
        await self.hold()

    @property
    def _file(self) -> Path:
        return Path(self._cluster.settings.host.state_dir, FILE)

    def _load(self) -> Installation | None:
        try:
            saved = files.read(self._file)
            return None if saved is None else msgspec.json.decode(saved, type=Installation)
        except (StateError, ValueError, RecursionError) as error:
            log.warning("ignored an unreadable file", file=str(self._file), error=str(error), seldom=True)
            return None


def _reference(id_: str, name: str) -> ContainerRef:
    return ContainerRef(RUNTIME, id_, name[:255], restartable=True, automatic=True)
