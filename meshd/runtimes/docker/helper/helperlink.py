"""The messages between the daemon and the helper unit meshd-docker-names, and the daemon's end of the link.

The helper writes container names to its connection (namesender.py). For everything else, the daemon passes it
one end of a SOCK_SEQPACKET pair, on which each message is a JSON object that may carry sockets.
"""

import array
import contextlib
import itertools
import socket
from collections.abc import Callable, Sequence
from typing import Literal

import msgspec
import trio

from meshd.runtimes.docker.helper.sandboxes import ContainerDnsInfo

MESSAGE_MAX_BYTES = 1 << 17
PART_CHARS = MESSAGE_MAX_BYTES // 8  # JSON needs at most six bytes for a character
SOCKETS_MAX = 3  # per message

Verb = Literal[
    "ping", "intercept", "await", "listeners", "release", "udp", "tcp", "probe", "forwarders", "resolvers",
    "installation", "survey", "locked", "hold", "joining", "member", "route", "snapshot", "compose",
    "stopped", "exits", "ports", "bind-address", "on-link", "network",
]  # fmt: skip


class Request(msgspec.Struct, frozen=True):
    """A message from the daemon. dnshelper.py describes the verbs."""

    id: int
    verb: Verb
    subject: str = ""  # a sandbox's key, or for "forwarders" a container's id


class Reply(msgspec.Struct, frozen=True, tag=True, omit_defaults=True):
    """The helper's answer to a request."""

    id: int
    error: str = ""
    words: list[str] | None = None


class Part(msgspec.Struct, frozen=True, tag=True):
    """One word of an answer that may be too long for a message. A Reply without words follows the last."""

    id: int
    word: str


class Described(msgspec.Struct, frozen=True, tag=True):
    """A container has started, changed or stopped."""

    sandbox: ContainerDnsInfo


class EngineState(msgspec.Struct, frozen=True, tag=True):
    """The helper has reached Docker, or has lost it. Either way, all earlier descriptions are void."""

    error: str = ""


class EngineSilence(msgspec.Struct, frozen=True, tag=True):
    """Docker has left a request unanswered for this long. 0 means that the wait is over."""

    seconds: float


class HelperError(Exception):
    """The helper could not do what the daemon asked."""


async def send(to: trio.socket.SocketType, data: bytes, sockets: Sequence[socket.socket] = ()) -> None:
    """Send a message together with some sockets. Raises OSError."""
    descriptors = array.array("i", [each.fileno() for each in sockets]).tobytes()
    await to.sendmsg([data], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptors)] if sockets else [])


async def receive(source: trio.socket.SocketType) -> tuple[bytes, list[socket.socket]]:
    """Receive a message and its sockets. The message is empty if the peer has gone. Raises OSError."""
    descriptors = array.array("i")
    room = socket.CMSG_LEN(SOCKETS_MAX * descriptors.itemsize)
    data, extras, _, _ = await source.recvmsg(MESSAGE_MAX_BYTES, room, socket.MSG_CMSG_CLOEXEC)
    for _, _, packed in extras:
        descriptors.frombytes(packed)
    return data, [socket.socket(fileno=each) for each in descriptors]


class HelperLink:
    """Sends requests to the helper. ``run`` must be running to receive the replies."""

    def __init__(self, channel: trio.socket.SocketType) -> None:
        self._channel = channel
        self._sending = trio.StrictFIFOLock()
        self._ids = itertools.count()
        self._waiting: dict[int, trio.Event] = {}
        self._replies: dict[int, tuple[Reply, list[socket.socket]]] = {}
        self._parts: dict[int, list[str]] = {}

    async def run(self, on_news: Callable[[Described | EngineState | EngineSilence], None]) -> None:
        """Receive messages until the helper exits. Raises OSError, msgspec.DecodeError."""
        decoder = msgspec.json.Decoder(Reply | Part | Described | EngineState | EngineSilence)
        while True:
            data, sockets = await receive(self._channel)
            if not data:
                return
            message = decoder.decode(data)
            if isinstance(message, Part):
                self._parts.get(message.id, []).append(message.word)
            elif not isinstance(message, Reply):
                on_news(message)
            elif message.id in self._waiting:
                self._replies[message.id] = message, sockets
                self._waiting[message.id].set()
            else:
                _close_sockets(sockets)

    async def ask(self, verb: Verb, subject: str = "") -> list[str] | None:
        """Make a request, and return the words of the reply. Raises HelperError."""
        return (await self._exchange(verb, subject))[0].words

    async def sockets(self, verb: Verb, key: str) -> list[trio.socket.SocketType]:
        """Make a request, and return the sockets of the reply. Raises HelperError."""
        _, sockets = await self._exchange(verb, key)
        # The kernel drops those that we cannot hold.
        if len(sockets) < (SOCKETS_MAX if verb == "listeners" else 1):
            _close_sockets(sockets)
            raise HelperError("meshd has run out of file descriptors")
        return [*map(trio.socket.from_stdlib_socket, sockets)]

    async def _exchange(self, verb: Verb, subject: str) -> tuple[Reply, list[socket.socket]]:
        id_ = next(self._ids)
        self._waiting[id_] = trio.Event()
        parts = self._parts[id_] = []
        try:
            with contextlib.suppress(OSError):  # the helper has exited, so ``run`` is about to return
                async with self._sending:
                    await send(self._channel, msgspec.json.encode(Request(id_, verb, subject)))
            await self._waiting[id_].wait()
            reply, sockets = self._replies.pop(id_)
        finally:
            del self._waiting[id_], self._parts[id_]
            if id_ in self._replies:  # cancelled just as the reply arrived
                _close_sockets(self._replies.pop(id_)[1])
        if reply.error:
            raise HelperError(reply.error)
        return Reply(id_, words=parts) if parts else reply, sockets


def _close_sockets(sockets: Sequence[socket.socket]) -> None:
    for each in sockets:
        each.close()
