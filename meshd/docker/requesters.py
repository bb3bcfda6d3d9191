"""Works out which container a request for an address is for, so that the container gets its former address.

Docker 29 names the container. For earlier versions, the helper unit lists the containers that are starting
(starts.py). dockerd serves a network's containers one at a time, in the order of their arrival, so the
request is for the one that has waited longest. Containers that arrive together may be mistaken for each
other. Only the address and its MAC depend on that: names, labels and services come from Docker's description
of the running container, which also corrects the record of who has the address.

Every wait for the helper is bounded, because dockerd is blocked until the request is answered.
"""

import contextlib
import ipaddress
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
import structlog
import trio

from meshd.addresses.former import FormerAddresses
from meshd.addresses.per_family import who_has
from meshd.docker import binding, engine, joining, starts
from meshd.docker.dnsproxies import JOIN_S, DnsProxies
from meshd.docker.engine import ContainerFacts
from meshd.docker.helperlink import HelperError, Verb
from meshd.docker.starts import Installation, Question, Starting, Survey
from meshd.endpoints import amend
from meshd.endpoints.detach import release_vanished
from meshd.endpoints.reclaim import gone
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
PROBED_MAX = 256  # the most stopped containers that one request checks for dockerd's lock
ANONYMOUS = ContainerRef(RUNTIME, automatic=True)


class Requesters:
    """Identifies the containers behind dockerd's requests. ``wake`` starts the helper unit."""

    def __init__(self, cluster: Cluster, proxies: DnsProxies, wake: Callable[[], None]) -> None:
        self._cluster, self._proxies, self._wake = cluster, proxies, wake
        self._file = Path(cluster.settings.host.state_dir, FILE)
        self._installation: Installation | None = None
        self._turn = trio.StrictFIFOLock()
        # The networks on which a request was attributed to a container, by the container's id and start.
        self._attributed: dict[tuple[str, int], set[NetworkId]] = {}

    async def identify(self, network: NetworkId, name: str = "") -> Requester:
        """Return the container that is asking for an address, with the addresses to offer it.

        ``name`` is the container's name, if dockerd has sent it.
        """
        cluster, formers = self._cluster, self._cluster.part(FormerAddresses)
        async with self._turn:
            starting = await self._starting(network)
            container = self._named(name, starting or ()) if name else self._next(network, starting or ())
            if container is None:
                free = [each for each in formers.on(network, RUNTIME) if formers.is_free(each)]
                locked = await self._locked([each for each in free if each.container.restartable])
                if locked is None and starting is None:
                    # Nothing tells containers apart. Docker's bridge would assign the lowest free address.
                    automatic = (each for each in free if each.container.automatic)
                    return Requester(ANONYMOUS, sorted(automatic, key=lambda each: each.index))
                container = (
                    msgspec.structs.replace(locked[0].container, automatic=True) if locked else ANONYMOUS
                )
        # The container's last endpoint still exists if meshd was down when the container stopped.
        await release_vanished(cluster, await gone(cluster, cluster.attachments.of_container(container)))
        own = formers.of(network, container, DOCKER_IFNAME)
        taken = own and not any(map(formers.is_free, own))
        return Requester(container, [*own, *(self._vacated(network) if taken else ())])

    def _named(self, name: str, starting: Sequence[Starting]) -> ContainerRef:
        return _reference(next((each.id for each in starting if each.name == name), ""), name)

    def _next(self, network: NetworkId, starting: Sequence[Starting]) -> ContainerRef | None:
        """Choose the container that has waited longest for an address on a network."""
        waiting = []
        for each in starting:
            attributed = self._attributed.setdefault((each.id, each.saved_ns), set())
            joined = {self._cluster.endpoints[id_].network for id_ in self._endpoints_of(each)}
            if network in {*map(self._network, each.networks)} - attributed - joined:
                # A container asks for one network at a time, so one that is joining another comes last.
                waiting.append((bool(attributed - joined), each.traced_ns, each.saved_ns, each.id, each.name))
        if not waiting:
            return None
        _, _, saved_ns, id_, name = min(waiting)
        self._attributed[id_, saved_ns].add(network)
        return _reference(id_, name)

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
                    found += who_has(cluster, networks.by_id(cluster, network), ip)
        return [id_ for id_ in found if id_ in cluster.attachments]

    def _vacated(self, network: NetworkId) -> list[FormerAddress]:
        """Return the former addresses of running containers, which are free if those got other ones."""
        cluster = self._cluster
        return [
            each
            for each in cluster.part(FormerAddresses).on(network, RUNTIME)
            if each.container.automatic
            and any(
                id_ in cluster.endpoints and cluster.endpoints[id_].network == network
                for id_ in cluster.attachments.of_container(each.container)
            )
        ]

    async def _starting(self, network: NetworkId) -> Sequence[Starting] | None:
        """List the containers that are starting, or return None if dockerd's files cannot tell."""
        cluster, formers = self._cluster, self._cluster.part(FormerAddresses)
        remembered = formers.on(network, RUNTIME)
        if remembered and self._installation is None:
            self._installation = await trio.to_thread.run_sync(self._load)
        if self._installation is None:
            return None
        stopped = {each.container.id: each for each in remembered if each.container.restartable}
        question = Question(self._installation, tuple(filter(None, stopped)))
        words = await self._ask("survey", msgspec.json.encode(question).decode())
        if not words:
            return None
        survey = msgspec.json.decode(words[0], type=Survey)
        if removed := formers.removed(stopped[id_] for id_ in survey.removed):
            await cluster.commit(removed)
        current = {(each.id, each.saved_ns) for each in survey.starting}
        self._attributed = {key: value for key, value in self._attributed.items() if key in current}
        for each in survey.starting:
            await self._record(self._endpoints_of(each), _reference(each.id, each.name))
        return survey.starting if self._installation.leaves_traces else None

    async def _locked(self, formers: Sequence[FormerAddress]) -> list[FormerAddress] | None:
        """Return those of ``formers`` whose containers dockerd has locked, or None if it does not answer."""
        if self._installation is None:
            return None
        probed = {each.container.id: each for each in formers[-PROBED_MAX:] if each.container.id}
        found = await self._ask("locked", " ".join(probed)) if probed else []
        if found is None or (not found and len(formers) > PROBED_MAX):
            return None
        return [probed[id_] for id_ in found]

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
                if settings.names:
                    return await starts.answer(settings.socket, verb, subject, is_up=True)
        except (*engine.UNANSWERED, trio.TooSlowError, HelperError) as error:
            log.info("cannot tell which container is starting", error=engine.why(error), seldom=True)
        return None

    async def described(self, container: Sequence[ContainerFacts], endpoints: Sequence[EndpointId]) -> None:
        """Take note of Docker's description of a container. An empty one means that dockerd has answered."""
        if not container:
            self._cluster.background(self._find_installation)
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
                await amend.attachment(cluster, id_, container=actual)

    async def _find_installation(self) -> None:
        words = await self._ask("installation")
        if words and (found := msgspec.json.decode(words[0], type=Installation)) != self._installation:
            self._installation = found
            await trio.to_thread.run_sync(files.write, self._file, words[0])

    def _load(self) -> Installation | None:
        try:
            saved = files.read(self._file)
            return None if saved is None else msgspec.json.decode(saved, type=Installation)
        except (StateError, ValueError, RecursionError) as error:
            log.warning("ignored an unreadable file", file=str(self._file), error=str(error), seldom=True)
            return None


def _reference(id_: str, name: str) -> ContainerRef:
    return ContainerRef(RUNTIME, id_, name[:255], restartable=True, automatic=True)
