"""Answers the queries that one container sends to Docker's resolver, or passes them on to that resolver.

All sockets are in the container's network namespace, so the sender of a query is never in doubt. The helper
unit opens them (docker/helper/intercept.py), because the daemon may not enter the namespace.
"""

import contextlib
import os
from collections.abc import Awaitable, Callable
from typing import Any, Literal, NoReturn, Protocol

import trio

from meshd.core.plan.names import DOCKER_RESOLVER
from meshd.features.dns import framing, message
from meshd.features.dns.shares import FairSlotPool
from meshd.features.dns.zone import DOMAIN
from meshd.system.agent import wakeups

DOCKER = (DOCKER_RESOLVER, 53)
OPEN_QUERIES_MAX = 1024  # per container; Docker's resolver has the same limit
PROBE_S = 3.0
LINGER_S = 1.0  # how long a cancelled proxy waits for the replies to its open UDP queries
BEAT_S = 1.0  # the interception survives two missed heartbeats (intercept.ALIVE_S)

# A query for the SOA record of the cluster's domain, without its id. Only meshd can answer it.
_PROBE = b"\1\0\0\1" + bytes(6) + message.pack_name(DOMAIN) + b"\0\6\0\1"

Socket = trio.socket.SocketType
SocketKind = Literal["udp", "tcp", "probe"]


class ContainerProtocol(Protocol):
    """What a proxy needs from its container."""

    key: str  # identifies the container

    async def reply(self, request: bytes, *, tcp: bool) -> bytes | None:
        """Return meshd's reply to a request, or None if Docker's resolver must answer."""

    async def socket(self, kind: SocketKind) -> Socket:
        """Open a "udp" or "tcp" socket to Docker's resolver, or a "probe" socket. Raises OSError."""


class DeferredReplyHandler(Protocol):
    """Answers the queries whose replies must wait: for another feature (watch.py), or for the daemon."""

    def wants(self, request: bytes) -> bool:
        """Return whether a request must go through ``resolve``."""

    async def resolve(self, request: bytes, ours: bytes | None, *, tcp: bool) -> bytes | None:
        """Return the admitted reply, or None if Docker must answer. ``ours`` is meshd's own reply, if any."""


class Proxy:
    """Serves one container on its listening sockets. All containers share the slots in ``connections``."""

    def __init__(
        self,
        container: ContainerProtocol,
        listeners: list[Socket],
        connections: FairSlotPool[trio.CancelScope],
        answered: Callable[[], None],
        watched: DeferredReplyHandler | None = None,
        log_reply: Callable[[bytes], None] = lambda _: None,
    ) -> None:
        self._log_reply = log_reply
        self._watched = watched
        self._container = container
        self._connections = connections
        self._answered = answered
        self._udp, self._tcp = listeners
        self._docker: _DockerUdpForwarder | None = None
        self._opening = trio.Lock()  # held while ``_docker`` is being replaced
        self._prober: Any = None
        self._stopping = False
        # Admits one TCP query per turn of the event loop, so that many connections get no larger share.
        self._tcp_turn = trio.Lock()

    async def run(self) -> None:
        """Serve until cancelled. Then finish the open UDP queries, and leave new ones in the socket."""
        framing.limit_buffers(self._tcp)
        lingering = trio.CancelScope(shield=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                trio.serve_listeners, self._admit_and_serve_tcp, [trio.SocketListener(self._tcp)]
            )
            nursery.start_soon(self._serve_udp, lingering)
            try:
                await self._send_heartbeats()
            finally:
                self._stopping, lingering.deadline = True, trio.current_time() + LINGER_S
                trio.lowlevel.notify_closing(self._udp)  # interrupts only the wait for a query

    async def _serve_udp(self, scope: trio.CancelScope) -> None:
        with scope:
            async with trio.open_nursery() as nursery:
                with contextlib.suppress(OSError):  # now, because the helper may be away at the first query
                    await self._exchange(nursery)
                with contextlib.suppress(trio.ClosedResourceError):
                    await self._read_queries(nursery)
                while self._docker is not None and self._docker.is_waiting():  # noqa: ASYNC110
                    await trio.sleep(0.01)
                scope.cancel()

    async def _send_heartbeats(self) -> NoReturn:
        while True:
            await self.beat()
            await trio.sleep_until(wakeups.aligned_deadline_after(BEAT_S))

    @property
    def docker_resolver_refused(self) -> bool:
        """Whether the last UDP query that was passed on found nothing listening at Docker's resolver."""
        return self._docker is not None and self._docker.is_closed()

    async def beat(self) -> None:
        """Send the heartbeat that keeps the container's queries coming here."""
        with contextlib.suppress(OSError):  # the table drops the datagram, which sendto reports as EPERM
            await self._udp.sendto(b"", DOCKER)

    async def probe(self) -> bool:
        """Look up a cluster name as a program in the container would, and return whether it resolves."""
        with trio.move_on_after(PROBE_S), contextlib.suppress(OSError):
            sock = await self._container.socket("probe")
            with sock:
                await sock.connect(DOCKER)
                self._prober = sock.getsockname()
                await sock.send(query := os.urandom(2) + _PROBE)
                reply = await sock.recv(message.PLAIN_MAX_BYTES)
                return reply[:2] == query[:2] and reply[6:8] == b"\0\1"  # one record in the answer section
        return False

    async def _read_queries(self, nursery: trio.Nursery) -> None:
        while not self._stopping:
            request, peer = await self._udp.recvfrom(message.MESSAGE_MAX_BYTES)
            if not message.is_request(request):
                continue
            reply = await self._container.reply(request, tcp=False)
            if self._watched and self._watched.wants(request):
                nursery.start_soon(self._answer_watched, self._watched, request, reply, peer, nursery)
                continue
            if reply is None:
                await self._forward_to_docker(request, peer, nursery)
                continue
            if peer != self._prober:
                self._answered()
            await self._respond(reply, peer)

    async def _answer_watched(
        self,
        watched: DeferredReplyHandler,
        request: bytes,
        ours: bytes | None,
        peer: Any,
        nursery: trio.Nursery,
    ) -> None:
        """Answer a watched UDP query. It holds a socket on the host, so it takes a connection's slot."""
        key = self._container.key
        found: bytes | None = message.error(request, message.SERVFAIL)
        with trio.CancelScope() as scope:
            if self._connections.admit(key, scope, trio.current_time()):
                try:
                    found = await watched.resolve(request, ours, tcp=False)
                finally:
                    self._connections.release(key, scope)
        await (
            self._forward_to_docker(request, peer, nursery) if found is None else self._respond(found, peer)
        )

    async def _exchange(self, nursery: trio.Nursery) -> "_DockerUdpForwarder":
        if self._docker is None or self._docker.is_closed():
            async with self._opening:
                if self._docker is None or self._docker.is_closed():
                    exchange = _DockerUdpForwarder(await self._container.socket("udp"), self._respond)
                    await nursery.start(exchange.run)
                    self._docker = exchange
        return self._docker

    async def _forward_to_docker(self, request: bytes, peer: Any, nursery: trio.Nursery) -> None:
        try:
            await (await self._exchange(nursery)).send(request, peer)
        except OSError:
            await self._respond(message.error(request, message.SERVFAIL), peer)

    async def _respond(self, reply: bytes, peer: Any) -> None:
        self._log_reply(reply)
        with contextlib.suppress(OSError):  # the container's firewall drops the reply
            await self._udp.sendto(reply, peer)

    async def _admit_and_serve_tcp(self, client: trio.SocketStream) -> None:
        key = self._container.key
        with (
            trio.move_on_after(framing.IDLE_S) as scope,
            contextlib.suppress(OSError, trio.BrokenResourceError),
        ):
            if self._connections.admit(key, scope, trio.current_time()):
                try:
                    await self._serve_connection(client, scope)
                finally:
                    self._connections.release(key, scope)

    async def _serve_connection(self, client: trio.SocketStream, scope: trio.CancelScope) -> None:
        """Answer a connection's queries one at a time, as Docker's resolver does."""
        while (request := await framing.receive_message(client)) is not None and message.is_request(request):
            async with self._tcp_turn:
                self._connections.touch(self._container.key, scope, trio.current_time())
                scope.deadline = trio.current_time() + framing.IDLE_S
            if (reply := await self._container.reply(request, tcp=True)) is not None:
                self._answered()
            if self._watched and self._watched.wants(request):
                reply = await self._watched.resolve(request, reply, tcp=True)
            if reply is None and (reply := await self._query_docker_over_tcp(request)) is None:
                return
            await client.send_all(framing.with_length_prefix(reply))

    async def _query_docker_over_tcp(self, request: bytes) -> bytes | None:
        with await self._container.socket("tcp") as sock:
            await sock.connect(DOCKER)
            docker = trio.SocketStream(sock)
            await docker.send_all(framing.with_length_prefix(request))
            return await framing.receive_message(docker)


class _DockerUdpForwarder:
    """Passes UDP queries to Docker's resolver on one socket, and its replies to ``respond``.

    The socket is closed at the first error. A restarted Docker listens on another port, and conntrack would
    keep sending this socket's queries to the old one.
    """

    def __init__(self, sock: Socket, respond: Callable[[bytes, Any], Awaitable[None]]) -> None:
        self._sock = sock
        self._respond = respond
        # The unanswered queries, oldest first, by the DNS id under which they were passed on. Each has its
        # sender and the start of the original query.
        self._open: dict[bytes, tuple[Any, bytes]] = {}

    def is_closed(self) -> bool:
        """Return whether an error has ended the exchange."""
        return self._sock.fileno() < 0

    def is_waiting(self) -> bool:
        """Return whether a reply may still arrive."""
        return bool(self._open) and not self.is_closed()

    async def send(self, request: bytes, peer: Any) -> None:
        """Pass a query on. It keeps its id, unless another open query has the same. Raises OSError."""
        if self.is_closed():
            raise ConnectionRefusedError
        id_ = request[:2]
        query = (peer, request[: message.PLAIN_MAX_BYTES])
        while self._open.get(id_, query) != query:
            id_ = os.urandom(2)
        if len(self._open) >= OPEN_QUERIES_MAX:
            del self._open[next(iter(self._open))]
        self._open[id_] = query
        try:
            await self._sock.send(id_ + request[2:])
        except (OSError, trio.ClosedResourceError):
            self._sock.close()

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Pass replies back until an error occurs, and then answer the open queries with SERVFAIL."""
        with self._sock, contextlib.suppress(OSError, trio.ClosedResourceError):
            try:
                await self._sock.connect(DOCKER)
            finally:
                task_status.started()
            while True:
                reply = await self._sock.recv(message.MESSAGE_MAX_BYTES)
                if (query := self._open.pop(reply[:2], None)) is not None:
                    await self._respond(query[1][:2] + reply[2:], query[0])
        for peer, request in self._open.values():
            await self._respond(message.error(request, message.SERVFAIL), peer)
