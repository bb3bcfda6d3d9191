"""Reads containers' names, labels and health from the Docker engine, and follows changes to them.

This module makes only GET requests. Docker's description of a container also contains the container's
secrets, so only the fields of ``ContainerFacts`` are passed on. For the same reason, labels that are meant
for other programs are dropped.
"""

import contextlib
import itertools
import re
import signal
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, NamedTuple, NoReturn, TypeVar
from urllib.parse import quote

import h11
import msgspec
import structlog
import trio

from meshd.config import API_READ_BYTES
from meshd.core.state import compose
from meshd.core.state.readiness import Health
from meshd.runtimes.docker.helper.exits import ContainerExit, ExitTracker
from meshd.system.agent import units, wakeups

log = structlog.get_logger("meshd.docker")

ANSWER_S = 10.0  # request timeout; the engine normally answers in milliseconds, a busy one in seconds
PROBE_S = 30.0  # how often the engine is tested for a hang
PROBE = b"GET /containers/json?limit=1 HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n"
BODY_MAX_BYTES = 8 << 20  # a list of 1,000 containers has 2 MB
ALIASES_MAX = 64  # the most aliases that an endpoint's record (model.Endpoint) can hold

T = TypeVar("T")
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
FILTERS = (
    '{"type":["network","container"],"event":["create","destroy","connect","disconnect",'
    '"start","rename","health_status","pause","unpause","kill","oom","die"]}'
)

# The keys of labels that are meant for meshd, including misspelt ones, which the daemon reports.
FOR_MESHD = re.compile(r"\W*meshd(\.|[\W_]?(service|label))", re.IGNORECASE)
RUNNING = ("running", "paused")  # the states of a container that has processes
COMPOSE_LABELS = (compose.SERVICE, compose.PROJECT)
COMPOSE_HASH = "com.docker.compose.config-hash"  # Compose 1.29 omits it for `compose run`
COMPOSE_MARKS = {COMPOSE_HASH, compose.ONE_OFF}  # the labels that Compose sets on containers, but not images
# Limits on the labels passed on for one container. The daemon later applies stricter ones.
LABELS_MAX, LABEL_MAX_CHARS = 64, 1024
HEALTH = (Health.STARTING, Health.HEALTHY, Health.UNHEALTHY)
SIGRTMIN = 34  # Docker's number for SIGRTMIN, which may differ from that of this host's libc


class ContainerFacts(msgspec.Struct, frozen=True, omit_defaults=True):
    """The description of an endpoint's container, or news about containers that have no endpoint."""

    endpoint: str  # Docker's id for the endpoint; "" if the container has none
    name: str = ""  # the endpoint's new name, or "" to keep its current name
    aliases: tuple[str, ...] = ()
    sandbox: tuple[str, str] | None = None  # the container's id, and the path of its network namespace
    # The labels for meshd that were set on the container rather than inherited from its image. None if the
    # image's labels could not be read.
    labels: dict[str, str] | None = {}
    health: str = ""  # the container's health, as a value of readiness.Health
    mac: str = ""  # the interface's MAC; identifies the endpoint if meshd has lost Docker's id for it
    paused: str = ""  # the container's name in Docker, if the container is paused
    unhealthy: str = ""  # the container's name in Docker, if the container fails its health check
    container: str = ""  # the container's id, if it has labels that must be compared with its image's
    removed: bool = False  # whether that container has been removed
    existing: tuple[str, ...] | None = None  # the ids of all such containers, sent once per connection
    mounts: dict[str, str] = {}  # the type of each writable named volume and bind mount, by its path
    running: str = ""  # the container's name in Docker, if the container runs
    inherited: dict[str, str] = {}  # the labels for meshd that are ignored, because the image has them
    exit: ContainerExit | None = None  # set if the container has just ended


class NetworkAttachment(msgspec.Struct, frozen=True):
    """One of a container's networks, as Docker shows it."""

    EndpointID: str = ""
    Aliases: list[str] | None = None
    # The container's DNS names on this network. Docker 25 and later list the container's hostname and short
    # id here; earlier versions list them in Aliases.
    DNSNames: list[str] | None = None
    DriverOpts: dict[str, str] | None = None
    MacAddress: str = ""
    NetworkID: str = ""
    IPAddress: str = ""
    GlobalIPv6Address: str = ""
    Gateway: str = ""
    Links: list[str] | None = None  # from --link, as "NAME:ALIAS"


class ContainerNetworkSettings(msgspec.Struct, frozen=True):
    """A container's networks by name, and the path of its network namespace."""

    Networks: dict[str, NetworkAttachment] | None = None
    SandboxKey: str = ""


class ContainerHostConfig(msgspec.Struct, frozen=True):
    """The options of `docker run` that concern the host."""

    Dns: list[str] | None = None
    DnsSearch: list[str] | None = None
    VolumesFrom: list[str] | None = None


class ContainerConfig(msgspec.Struct, frozen=True):
    """The configuration of a container or image. A container's labels include those of its image."""

    Labels: dict[str, str] | None = None
    StopSignal: str = ""


class HealthResult(msgspec.Struct, frozen=True):
    """The result of a container's health check."""

    Status: str = ""


class Status(msgspec.Struct, frozen=True):
    """A container's state."""

    Health: HealthResult | None = None
    Paused: bool = False
    Status: str = ""


class Image(msgspec.Struct, frozen=True):
    """GET /images/ID/json."""

    Config: ContainerConfig | None = None


class Mount(msgspec.Struct, frozen=True):
    """A volume, bind mount or tmpfs."""

    Type: str = ""
    Name: str = ""  # 64 random hex digits for an anonymous volume
    Destination: str = ""
    RW: bool = False
    Source: str = ""  # the path on the host


class Container(msgspec.Struct, frozen=True):
    """GET /containers/ID/json; ``Name`` begins with a slash."""

    Name: str = ""
    NetworkSettings: ContainerNetworkSettings = ContainerNetworkSettings()
    Image: str = ""
    Config: ContainerConfig = ContainerConfig()
    State: Status = Status()
    HostConfig: ContainerHostConfig = ContainerHostConfig()
    ResolvConfPath: str = ""
    Mounts: list[Mount] | None = None


class ContainerSummary(msgspec.Struct, frozen=True):
    """One element of GET /containers/json."""

    Id: str
    ImageID: str = ""
    State: str = ""
    Labels: dict[str, str] | None = None


class EventActor(msgspec.Struct, frozen=True):
    """The object that an event concerns."""

    ID: str = ""
    Attributes: dict[str, str] = {}  # includes a container's labels


class Event(msgspec.Struct, frozen=True):
    """A line of GET /events."""

    Type: str = ""
    Action: str = ""
    Actor: EventActor = EventActor()
    time_ns: int = msgspec.field(default=0, name="timeNano")

    @property
    def container(self) -> str:
        """The container's id."""
        return self.Actor.ID if self.Type == "container" else self.Actor.Attributes.get("container", "")


class EngineResponseError(Exception):
    """The engine sent an error or an unexpected response."""


UNANSWERED = (
    OSError,
    EngineResponseError,
    h11.RemoteProtocolError,
    trio.BrokenResourceError,
    msgspec.DecodeError,
)


class _InspectedContainer(NamedTuple):
    """A container, as it was last inspected."""

    endpoints: list[ContainerFacts]
    stop_signal: int = signal.SIGTERM
    health: str = ""  # the result of Docker's health check, which a pause hides in ``endpoints``

    def unpaused(self) -> "_InspectedContainer":
        """Return this container without its pause."""
        endpoints = [msgspec.structs.replace(each, health=self.health, paused="") for each in self.endpoints]
        return self._replace(endpoints=endpoints)

    def facts_after_signal(self, number: str | None) -> list[ContainerFacts]:
        """If this signal stops the container, return its endpoints marked STOPPING. Otherwise return []."""
        if number not in (f"{self.stop_signal:d}", f"{signal.SIGKILL:d}"):
            return []
        return [msgspec.structs.replace(each, health=Health.STOPPING) for each in self.endpoints]


async def watch_containers(path: str) -> AsyncGenerator[list[ContainerFacts], None]:
    """Yield the description of each container's endpoints, until the engine's event stream ends.

    Yields [] once the engine answers, and for a new network. Yields a list per running container, and when a
    container is started, (dis)connected, renamed, paused, unpaused or signalled, when it ends, or its health
    changes. A container with labels for meshd is also reported while it is stopped, and when it is created or
    removed, because its image may be gone by the time it starts. Raises UNANSWERED, trio.TooSlowError.
    """
    running: dict[str, _InspectedContainer] = {}
    exits = ExitTracker()
    async with await connect(path) as stream:
        events = EngineRequest(stream)
        await events.ask(f"/events?filters={quote(FILTERS)}")
        yield []
        for listed in await get(path, "/containers/json", list[ContainerSummary]):
            running[listed.Id] = await _inspect(path, listed.Id)
            yield running[listed.Id].endpoints
        for facts in await _list_labelled_containers(path):
            yield [facts]
        async with contextlib.aclosing(events.lines()) as lines:
            async for line in lines:
                event = msgspec.json.decode(line, type=Event)
                stop_signal = running.get(event.container, _InspectedContainer([])).stop_signal
                ended = exits.note(
                    event.container, event.Action, event.Actor.Attributes, event.time_ns / 10**9, stop_signal
                )
                if (event.Type, event.Action) == ("network", "create"):
                    yield []
                if event.Action in ("create", "destroy") and not _is_tracked(event.Actor.Attributes):
                    continue
                if event.Action == "destroy":
                    yield [ContainerFacts("", container=event.container, removed=True)]
                elif event.Action == "die":
                    running.pop(event.container, None)
                    labelled = event.container if _is_tracked(event.Actor.Attributes) else ""
                    if labelled or ended:
                        yield [ContainerFacts("", labels=None, container=labelled, exit=ended)]
                # If the signal stops the container, mark its endpoints as stopping at once, without the delay
                # of inspecting it. Until then, services keep sending requests to the container, and those are
                # lost.
                elif event.Action == "kill":
                    if event.container in running:
                        stopping = running[event.container].facts_after_signal(
                            event.Actor.Attributes.get("signal")
                        )
                        if stopping:  # inspecting it at its `disconnect` would hold up later events
                            del running[event.container]
                        yield stopping
                elif event.container and (
                    event.Action not in ("disconnect", "oom") or event.container in running
                ):
                    found = await _inspect(path, event.container)
                    # No later event may follow, so a failed inspection must not leave the container paused.
                    if event.Action == "unpause" and not found.endpoints:
                        found = running.get(event.container, found).unpaused()
                    if any(each.endpoint for each in found.endpoints):
                        running[event.container] = found
                    yield found.endpoints


async def watch_for_hang(path: str, tell: Callable[[float], Awaitable[None]]) -> NoReturn:
    """Send the engine a request at intervals, because a hung engine's event stream looks like an idle one's.

    While a request is unanswered, ``tell`` gets the seconds so far every ANSWER_S, and 0 when the wait ends.
    An engine that is stopped, still starting under systemd, or answers with an error does not hang.
    """
    while True:
        silent_s = 0.0
        with contextlib.suppress(*UNANSWERED, trio.TooSlowError):
            async with await connect(path) as stream:
                await stream.send_all(PROBE)
                while True:
                    with trio.move_on_after(ANSWER_S):
                        while await stream.receive_some():
                            pass
                        break
                    silent_s += ANSWER_S
                    await tell(silent_s)
        if silent_s:
            await tell(0.0)
        await trio.sleep_until(wakeups.aligned_deadline_after(PROBE_S))


async def _list_labelled_containers(path: str) -> list[ContainerFacts]:
    """Return the labels of the stopped containers, and then the ids of all containers with labels.

    Returns [] if Docker cannot list them, for example because there are thousands.
    """
    try:
        listed = await get(path, "/containers/json?all=true", list[ContainerSummary])
    except (EngineResponseError, trio.TooSlowError):
        return []
    labelled = [each for each in listed if _is_tracked(each.Labels)]
    images = {id_: await _image_labels(path, id_) for id_ in {each.ImageID for each in labelled}}
    found = [
        ContainerFacts(
            "", labels=_labels_not_from_image(each.Labels or {}, images[each.ImageID]), container=each.Id
        )
        for each in labelled
        if each.State not in RUNNING
    ]
    return [*found, ContainerFacts("", existing=tuple(each.Id for each in labelled))]


async def _inspect(path: str, container: str) -> _InspectedContainer:
    """Inspect a container. The result lists no endpoints if the container is gone or Docker times out."""
    try:
        found = await get(path, f"/containers/{quote(container, safe='')}/json", Container)
    except EngineResponseError:
        return _InspectedContainer([])
    except trio.TooSlowError as error:  # dockerd is stuck starting or stopping it, perhaps for ever
        log.info("could not name the container's endpoint", container=container, error=describe_error(error))
        return _InspectedContainer([])
    status = found.State.Health.Status if found.State.Health else ""
    checked = status if status in HEALTH else ""
    labelled = container if _is_tracked(found.Config.Labels) else ""
    labels = await labels_of(path, found)
    given = (found.Config.Labels or {}) if labels is not None and len(labels) < LABELS_MAX else {}
    inherited = _truncate_labels(
        {k: v for k, v in given.items() if FOR_MESHD.match(k) and k not in (labels or ())}
    )
    name = found.Name.removeprefix("/")
    key = found.NetworkSettings.SandboxKey
    paused = name if found.State.Paused else ""
    running = name if found.State.Status in RUNNING else ""
    unhealthy = name if checked == Health.UNHEALTHY else ""
    health = Health.PAUSED if paused else checked
    kept = (each for each in found.Mounts or () if each.RW and not re.fullmatch("[0-9a-f]{64}", each.Name))
    mounts = {each.Destination: each.Type for each in kept if each.Type in ("bind", "volume")}
    endpoints = [
        ContainerFacts(
            each.EndpointID, *endpoint_name_and_aliases(found, each), (container, key) if key else None,
            labels, health,
            each.MacAddress, paused, unhealthy, labelled, mounts=mounts, running=running, inherited=inherited,
        )
        for each in (found.NetworkSettings.Networks or {}).values()
        if each.EndpointID
    ]  # fmt: skip
    bare = ContainerFacts("", labels=labels, container=labelled, running=running, inherited=inherited)
    endpoints = endpoints or ([bare] if labelled else [])
    return _InspectedContainer(endpoints, _signal_number(found.Config.StopSignal), checked)


async def labels_of(path: str, container: Container) -> dict[str, str] | None:
    """Return a container's own labels for meshd, or None if Docker does not report those of its image."""
    given = container.Config.Labels or {}
    if served := await _container_of_hook(path, container):
        found = await labels_of(path, served)
        return None if found is None else {**found, compose.ONE_OFF: "True"}
    return (
        _labels_not_from_image(given, await _image_labels(path, container.Image))
        if _has_relevant_labels(given)
        else {}
    )


async def _container_of_hook(path: str, hook: Container) -> Container | None:
    """If a container runs one of Compose's pre_start hooks, return the container that it prepares.

    A hook lacks its service's labels, and its own could come from an image. But unlike an image, Compose also
    gives it the service's alias, and the volumes of the service's container.
    """
    labels = hook.Config.Labels or {}
    networks = (hook.NetworkSettings.Networks or {}).values()
    has_alias = any(labels.get(compose.SERVICE) in (each.Aliases or ()) for each in networks)
    sources = hook.HostConfig.VolumesFrom or []
    if compose.ONE_OFF in labels or not has_alias or len(sources) != 1:
        return None
    try:
        found = await get(path, f"/containers/{quote(sources[0], safe='')}/json", Container)
    except (EngineResponseError, trio.TooSlowError):
        return None
    own = found.Config.Labels or {}
    is_same_service = all(labels.get(key) == own.get(key) for key in COMPOSE_LABELS)
    return found if is_same_service and compose.ONE_OFF in own else None


def _has_relevant_labels(labels: dict[str, str] | None) -> bool:
    """Return whether a container's labels, including those from its image, may concern meshd."""
    return any(key in COMPOSE_MARKS or FOR_MESHD.match(key) for key in labels or {})


def _is_tracked(labels: dict[str, str] | None) -> bool:
    """Return whether a container may have labels for meshd, also as the hook of another."""
    return _has_relevant_labels(labels) or compose.SERVICE in (labels or {})


async def _image_labels(path: str, image_id: str) -> dict[str, str] | None:
    """Return an image's labels, or None if Docker does not report them."""
    try:
        image = await get(path, f"/images/{quote(image_id, safe=':')}/json", Image)
    except (EngineResponseError, trio.TooSlowError):
        return None
    return (image.Config.Labels if image.Config else None) or {}


def _labels_not_from_image(labels: dict[str, str], inherited: dict[str, str] | None) -> dict[str, str] | None:
    """Return a container's meshd labels, except those from its image. None if ``inherited`` is unknown.

    The image's labels are excluded, because the image's author could use them to join a service or to get
    past a network policy.
    """
    if inherited is None:
        return None
    own = {key: value for key, value in labels.items() if inherited.get(key) != value}
    # If Compose created the container, accept Compose's labels even if the image has the same ones, as images
    # built by Compose do. Only a container that Compose created has COMPOSE_MARKS of its own.
    found = {key: labels[key] for key in (*COMPOSE_LABELS, compose.ONE_OFF) if key in labels}
    found = found if COMPOSE_MARKS & own.keys() else {}
    return _truncate_labels(found | {key: value for key, value in own.items() if FOR_MESHD.match(key)})


def _truncate_labels(labels: dict[str, str]) -> dict[str, str]:
    first = itertools.islice(labels.items(), LABELS_MAX)
    return {key[:LABEL_MAX_CHARS]: value[:LABEL_MAX_CHARS] for key, value in first}


def _signal_number(text: str) -> int:
    """Parse a stop signal such as "SIGQUIT", "QUIT", "3" or "SIGRTMIN+3". The default is SIGTERM."""
    name = text.upper().removeprefix("SIG")
    if found := re.fullmatch(r"(RTMIN\+)?([0-9]{1,2})", name):
        return int(found[2]) + (SIGRTMIN if found[1] else 0)
    return signal.Signals.__members__.get(f"SIG{name}", signal.SIGTERM)


def endpoint_name_and_aliases(
    container: Container, plugged: NetworkAttachment
) -> tuple[str, tuple[str, ...]]:
    """Return an endpoint's name ("" if --driver-opt named it) and aliases. Invalid names are skipped."""
    name = container.Name.removeprefix("/")
    options = plugged.DriverOpts or {}
    told = [*options.get("alias", "").split(","), *(plugged.Aliases or []), *(plugged.DNSNames or [])]
    aliases = [alias for alias in dict.fromkeys(told) if NAME.fullmatch(alias) and alias != name]
    return "" if "name" in options or not NAME.fullmatch(name) else name, tuple(aliases[:ALIASES_MAX])


def describe_error(error: BaseException) -> str:
    """Describe an error of a request, for the operator."""
    if isinstance(error, trio.TooSlowError):
        return "no answer in time"
    return getattr(error, "strerror", None) or str(error) or "the connection broke"


async def connect(path: str) -> trio.SocketStream:
    """Connect to the engine, but never start a stopped one. Raises OSError, trio.TooSlowError."""
    with trio.fail_after(ANSWER_S):
        return await units.connect("docker", path)


async def get(path: str, what: str, form: type[T]) -> T:
    """Fetch and decode a JSON document. Raises UNANSWERED, trio.TooSlowError."""
    return msgspec.json.decode(await get_bytes(path, what), type=form)


async def get_bytes(path: str, what: str) -> bytes:
    """Fetch ``what`` from the engine whose socket is at ``path``. Raises UNANSWERED, trio.TooSlowError."""
    with trio.fail_after(ANSWER_S):
        async with await connect(path) as stream:
            exchange = EngineRequest(stream)
            await exchange.ask(what)
            return await exchange.body()


class EngineRequest:
    """One request to the engine, on its own connection.

    Raises OSError, EngineResponseError, h11.RemoteProtocolError, trio.BrokenResourceError.
    """

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = stream
        self._http = h11.Connection(h11.CLIENT)

    async def ask(self, path: str) -> None:
        """Send the request and read the headers."""
        headers = [("Host", "docker"), ("Connection", "close")]
        request = self._http.send(h11.Request(method="GET", target=path, headers=headers))
        with trio.fail_after(ANSWER_S):
            await self._stream.send_all((request or b"") + (self._http.send(h11.EndOfMessage()) or b""))
            head = await self._next_http_event()
        if not isinstance(head, h11.Response) or head.status_code != 200:
            raise EngineResponseError(f"{path} answered {getattr(head, 'status_code', 'nothing')}")

    async def body(self) -> bytes:
        """Read the whole response body."""
        found = bytearray()
        while isinstance(event := await self._next_http_event(), h11.Data):
            found += event.data
            if len(found) > BODY_MAX_BYTES:
                raise EngineResponseError(f"an answer of more than {BODY_MAX_BYTES} bytes")
        return bytes(found)

    async def lines(self) -> AsyncGenerator[bytes, None]:
        """Yield the lines of the response body as they arrive."""
        rest = b""
        while isinstance(event := await self._next_http_event(), h11.Data):
            *whole, rest = (rest + bytes(event.data)).split(b"\n")
            if len(rest) > BODY_MAX_BYTES:
                raise EngineResponseError(f"an event of more than {BODY_MAX_BYTES} bytes")
            for line in whole:
                if line.strip():
                    yield line

    async def _next_http_event(self) -> Any:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            self._http.receive_data(await self._stream.receive_some(API_READ_BYTES))
        return event
