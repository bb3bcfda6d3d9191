"""Reads container names from the Docker engine, and follows changes to them.

It makes only GET requests, and passes on only names, endpoint ids and the engine's version, because a
container's description also contains its secrets.
"""

import contextlib
import re
from collections.abc import AsyncGenerator
from typing import Any, TypeVar
from urllib.parse import quote

import h11
import msgspec
import structlog
import trio

from meshd.config import API_READ_BYTES

log = structlog.get_logger("meshd.docker")

ANSWER_S = 10.0  # the engine answers in ms, a busy one in seconds
BODY_MAX_BYTES = 8 << 20  # a list of 1,000 containers has 2 MB
ALIASES_MAX = 64  # as in model.Endpoint

T = TypeVar("T")
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
SERVER = re.compile(rb"Docker/(\d{1,4})\.")  # the Server header of each response
FILTERS = '{"type":["network","container"],"event":["connect","start","rename"]}'


class Called(msgspec.Struct, frozen=True, omit_defaults=True):
    """The name and aliases of an endpoint's container."""

    endpoint: str  # Docker's id
    name: str = ""  # "" if the endpoint keeps its current name
    aliases: tuple[str, ...] = ()
    docker: int = 0  # the engine's major version, 0 if unknown


class Plugged(msgspec.Struct, frozen=True):
    """One of a container's networks, as Docker shows it."""

    EndpointID: str = ""
    Aliases: list[str] | None = None
    # From Docker 25 on. Later engines list the hostname and short id only here.
    DNSNames: list[str] | None = None
    DriverOpts: dict[str, str] | None = None


class Settings(msgspec.Struct, frozen=True):
    """A container's networks by name."""

    Networks: dict[str, Plugged] | None = None


class Container(msgspec.Struct, frozen=True):
    """GET /containers/ID/json; ``Name`` begins with a slash."""

    Name: str = ""
    NetworkSettings: Settings = Settings()


class Listed(msgspec.Struct, frozen=True):
    """One element of GET /containers/json."""

    Id: str


class Subject(msgspec.Struct, frozen=True):
    """The object that an event concerns."""

    ID: str = ""
    Attributes: dict[str, str] = {}


class Event(msgspec.Struct, frozen=True):
    """A line of GET /events."""

    Type: str = ""
    Actor: Subject = Subject()

    @property
    def container(self) -> str:
        """The container's id."""
        return self.Actor.ID if self.Type == "container" else self.Actor.Attributes.get("container", "")


class Refused(Exception):
    """The engine sent an error or an unexpected response."""


UNANSWERED = (OSError, Refused, h11.RemoteProtocolError, trio.BrokenResourceError, msgspec.DecodeError)


async def follow(path: str) -> AsyncGenerator[list[Called], None]:
    """Yield the names of each container's endpoints, until the engine's event stream ends.

    Yields [] once the engine answers, then a list for each running container, and then one whenever a
    container is started, connected or renamed. Raises UNANSWERED, trio.TooSlowError.
    """
    async with _Exchange(path) as events:
        version = await events.ask(f"/events?filters={quote(FILTERS)}")
        yield []
        for listed in await _get(path, "/containers/json", list[Listed]):
            yield await _look(path, listed.Id, version)
        async with contextlib.aclosing(events.lines()) as lines:
            async for line in lines:
                container = msgspec.json.decode(line, type=Event).container
                if container:
                    yield await _look(path, container, version)


async def _look(path: str, container: str, version: int) -> list[Called]:
    """Inspect a container. Return [] if it no longer exists or the engine does not answer."""
    try:
        found = await _get(path, f"/containers/{quote(container, safe='')}/json", Container)
    except Refused:
        return []
    except trio.TooSlowError:  # dockerd is in the middle of starting or stopping it, perhaps for ever
        log.info("container not named", container=container, error=f"no answer within {ANSWER_S:g} s")
        return []
    plugged = (found.NetworkSettings.Networks or {}).values()
    return [_called(found.Name.removeprefix("/"), each, version) for each in plugged if each.EndpointID]


def _called(name: str, plugged: Plugged, version: int) -> Called:
    """Name an endpoint after its container, unless --driver-opt named it. Invalid names are skipped."""
    options = plugged.DriverOpts or {}
    told = [*options.get("alias", "").split(","), *(plugged.Aliases or []), *(plugged.DNSNames or [])]
    aliases = [alias for alias in dict.fromkeys(told) if NAME.fullmatch(alias) and alias != name]
    own = "name" in options or not NAME.fullmatch(name)
    return Called(plugged.EndpointID, "" if own else name, tuple(aliases[:ALIASES_MAX]), version)


async def _get(path: str, what: str, form: type[T]) -> T:
    with trio.fail_after(ANSWER_S):
        async with _Exchange(path) as exchange:
            await exchange.ask(what)
            return msgspec.json.decode(await exchange.body(), type=form)


class _Exchange:
    """One request to the engine, on its own connection.

    Raises OSError, Refused, h11.RemoteProtocolError, trio.BrokenResourceError.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._http = h11.Connection(h11.CLIENT)

    async def __aenter__(self) -> "_Exchange":
        self._stream = await trio.open_unix_socket(self._path)
        return self

    async def __aexit__(self, *_: object) -> None:
        await trio.aclose_forcefully(self._stream)

    async def ask(self, path: str) -> int:
        """Send the request and read the headers. Return the engine's major version, or 0 if unknown."""
        headers = [("Host", "docker"), ("Connection", "close")]
        request = self._http.send(h11.Request(method="GET", target=path, headers=headers))
        with trio.fail_after(ANSWER_S):
            await self._stream.send_all((request or b"") + (self._http.send(h11.EndOfMessage()) or b""))
            head = await self._event()
        if not isinstance(head, h11.Response) or head.status_code != 200:
            raise Refused(f"{path} answered {getattr(head, 'status_code', 'nothing')}")
        version = SERVER.match(dict(head.headers).get(b"server", b""))
        return int(version[1]) if version else 0

    async def body(self) -> bytes:
        """Read the whole response body."""
        found = bytearray()
        while isinstance(event := await self._event(), h11.Data):
            found += event.data
            if len(found) > BODY_MAX_BYTES:
                raise Refused(f"an answer of more than {BODY_MAX_BYTES} bytes")
        return bytes(found)

    async def lines(self) -> AsyncGenerator[bytes, None]:
        """Yield the lines of the response body as they arrive."""
        rest = b""
        while isinstance(event := await self._event(), h11.Data):
            *whole, rest = (rest + bytes(event.data)).split(b"\n")
            if len(rest) > BODY_MAX_BYTES:
                raise Refused(f"an event of more than {BODY_MAX_BYTES} bytes")
            for line in whole:
                if line.strip():
                    yield line

    async def _event(self) -> Any:
        while True:
            event = self._http.next_event()
            if event is not h11.NEED_DATA:
                return event
            self._http.receive_data(await self._stream.receive_some(API_READ_BYTES))
