"""An HTTP/1.1 server for Unix sockets, with connection limits.

Each accepted connection runs in its own task (http/connection.py).
"""

import errno
import socket
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import h11
import structlog
import trio

from meshd import config
from meshd.errors import MeshdError, Unavailable
from meshd.system.agent.watchdog import Heartbeat
from meshd.system.http.connection import Connection
from meshd.system.http.credentials import PeerCredentials, read_peer_credentials
from meshd.system.http.errors import error_response
from meshd.system.http.exchange import Handler, Response
from meshd.system.http.listen import Listeners

API_STOP_S = 5.0  # how long a stopping server waits for requests in progress

CONNECTIONS = 64
CONNECTIONS_PER_UID = 16
CONNECTIONS_FOR_ROOT = 16  # how many of the server's connection slots are reserved for root
LONG_BYTES = 1 << 20  # responses of at least this size count against the memory limit SENDING_BYTES
# The limit on the total size of large responses that are being sent. A listing of 100,000 endpoints takes
# 32 MiB.
SENDING_BYTES = 48 << 20
ACCEPT_PAUSE_S = 0.1  # pause after running out of descriptors or memory
IDLE_S = 30.0  # a connection is closed after being idle for this long


def _serialize_response(response: Response) -> bytes:
    """Serialise a complete response without h11, for connections that are turned away."""
    body = response.body
    form = response.content_type
    head = (
        f"HTTP/1.1 {response.status} \r\nContent-Type: {form}\r\nContent-Length: {len(body)}\r\n"
        "Connection: close\r\n\r\n"
    )
    return head.encode() + body


_BUSY = Unavailable(
    "meshd is busy: too many connections to this socket",
    "close idle connections, or try again in a moment",
    code="busy",
)
_SLOW_READERS = Unavailable(
    "meshd is busy: other clients are still reading long responses",
    "try again in a moment, or request less, such as the endpoints of one network or host",
    code="busy",
)
_SHORTAGE = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})


class Server:
    """Serves listening Unix sockets with one handler.

    ``handle`` answers requests, and ``refuse`` turns the errors that ``handle`` raises into responses. An
    exception that is not a MeshdError is a bug in meshd, and is logged. ``admits`` decides whether a client
    may send requests at all. ``loop`` is the watchdog heartbeat of the accept loop. ``larger_body`` returns
    the size limit for one client's request to one path, or 0 if ``body_max_bytes`` applies.
    """

    def __init__(
        self,
        handle: Handler,
        admits: Callable[[PeerCredentials], bool],
        *,
        peer_of: Callable[[socket.socket], PeerCredentials] = read_peer_credentials,
        log: Any = None,
        loop: Heartbeat | None = None,
        refuse: Callable[[MeshdError], Response] = error_response,
        body_max_bytes: int = config.API_BODY_MAX_BYTES,
        larger_body: Callable[[PeerCredentials, str], int] = lambda _peer, _path: 0,
        connections: int = CONNECTIONS,
    ) -> None:
        self.handle = handle
        self._loop = loop or Heartbeat()
        self.admits = admits
        self.log = log if log is not None else structlog.get_logger("meshd.api")
        self.refuse = refuse
        self._busy = _serialize_response(refuse(_BUSY))
        self.body_max_bytes = body_max_bytes
        self.larger_body = larger_body
        self.stopping = False
        self._connections = connections
        self._peer_of = peer_of
        self._connections_by_uid: Counter[int] = Counter()  # the number of open connections of each uid
        # The bodies of the large responses that are being sent, one per client.
        self._sending: dict[object, bytes] = {}
        self._waiting: set[trio.CancelScope] = set()
        # Idle connections, oldest first: cancel scope -> (client's uid, time at which it became idle).
        self._idle: dict[trio.CancelScope, tuple[int, float]] = {}

    async def serve(
        self,
        listeners: Sequence[socket.socket],
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until ``stop``, then give requests API_STOP_S to finish. The listeners stay open."""
        async with trio.open_nursery() as clients:
            async with trio.open_nursery() as accepting:
                for listener in listeners:
                    accepting.start_soon(self._accept, listener, clients)
                task_status.started()
            clients.cancel_scope.deadline = trio.current_time() + API_STOP_S

    def stop(self) -> None:
        """Stop accepting connections, close idle ones and end streamed responses."""
        self.stopping = True
        for scope in tuple(self._waiting):
            scope.cancel()

    @contextmanager
    def sending(self, response: Response) -> Iterator[Response]:
        """Yield the response, or a "busy" error if slow clients hold too many long responses in memory.

        A body shared by several clients is counted once.
        """
        if len(response.body) < LONG_BYTES:
            yield response
            return
        sizes = {id(body): len(body) for body in self._sending.values()}
        client = object()
        if id(response.body) not in sizes and sum(sizes.values()) > SENDING_BYTES:
            yield self.refuse(_SLOW_READERS)
            return
        self._sending[client] = response.body
        try:
            yield response
        finally:
            del self._sending[client]

    @contextmanager
    def waiting(self, seconds: float) -> Iterator[trio.CancelScope]:
        """Limit a wait to ``seconds``, and let ``stop`` cancel it."""
        with trio.CancelScope(deadline=trio.current_time() + seconds) as scope:
            self._waiting.add(scope)
            if self.stopping:
                scope.cancel()
            try:
                yield scope
            finally:
                self._waiting.discard(scope)

    @contextmanager
    def silent(self, peer: PeerCredentials) -> Iterator[trio.CancelScope]:
        """Time out an idle connection after IDLE_S, or earlier if another client needs its slot."""
        with self.waiting(IDLE_S) as scope:
            self._idle[scope] = (peer.uid, trio.current_time())
            try:
                yield scope
            finally:
                self._idle.pop(scope, None)

    async def _accept(self, listener: socket.socket, clients: trio.Nursery) -> None:
        """Accept connections. This loop never reads from a client, so a silent one cannot block the others.

        Calico's Typha had that flaw (CVE-2023-41378).
        """
        while not self.stopping:
            self._loop.beat()
            with self.waiting(self._loop.idle_sleep_s()) as scope:
                await trio.lowlevel.wait_readable(listener)
            if scope.cancelled_caught:  # the server is stopping, or the wait for a connection timed out
                continue
            try:
                sock, _ = listener.accept()
            except (BlockingIOError, ConnectionAbortedError):
                continue
            except OSError as error:
                if error.errno not in _SHORTAGE:
                    raise
                self.log.warning("api cannot accept connections", error=error.strerror, seldom=True)
                await trio.sleep(ACCEPT_PAUSE_S)
                continue
            sock.setblocking(False)
            try:
                peer = self._peer_of(sock)
            except OSError:
                sock.close()
                continue
            if self._claim_connection_slot(peer.uid):
                clients.start_soon(self._client, sock, peer)
            else:
                _send_rejection_and_close(sock, self._busy)
                self.log.warning(
                    "audit", uid=peer.uid, pid=peer.pid, verb="connect", object="", result="busy", ms=0
                )

    def _claim_connection_slot(self, uid: int) -> bool:
        """Claim a connection slot for a user, or return False if none is free. Root has no per-user limit."""
        total = self._connections_by_uid.total()
        free = total < self._connections
        if uid != 0:
            free &= total - self._connections_by_uid[0] < self._connections - CONNECTIONS_FOR_ROOT
            free &= self._connections_by_uid[uid] < CONNECTIONS_PER_UID
        taken = free or self._close_longest_idle(uid)
        if taken:
            self._connections_by_uid[uid] += 1
        return taken

    def _close_longest_idle(self, uid: int) -> bool:
        """Free a slot by closing the longest-idle connection. Return False if none can be closed.

        Root may displace any user's connection, and other users only their own. A connection that has only
        just become idle is kept, since its request may be about to arrive.
        """
        since_at_most = trio.current_time() - config.API_HEADER_S
        for scope, (owner, since) in self._idle.items():
            if since > since_at_most:
                break
            if uid in (0, owner):
                del self._idle[scope]
                scope.cancel()
                return True
        return False

    async def _client(self, sock: socket.socket, peer: PeerCredentials) -> None:
        """Serve one connection until it ends. No error propagates to the server."""
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(sock))
        try:
            await Connection(self, stream, sock, peer).run()
        except* (
            trio.BrokenResourceError,
            trio.ClosedResourceError,
            trio.TooSlowError,
            h11.LocalProtocolError,
        ):
            pass  # the client hung up, or reads too slowly
        except* Exception as group:
            self.log.error("api connection failed", uid=peer.uid, pid=peer.pid, exc_info=group)
        finally:
            # Subtraction drops uids whose count reaches zero.
            self._connections_by_uid -= Counter((peer.uid,))
            await trio.aclose_forcefully(stream)


def _send_rejection_and_close(sock: socket.socket, answer: bytes) -> None:
    with sock, suppress(OSError):
        sock.send(answer)


class ApiServer:
    """An HTTP server and its listening sockets. Run ``serve`` in a task, and call ``stop`` to end it."""

    def __init__(self, standing: Listeners, server: Server) -> None:
        self._standing = standing
        self._server = server
        self._ended = trio.Event()

    async def serve(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until ``stop``. The task counts as started once connections are accepted."""
        try:
            await self._server.serve(self._standing.sockets, task_status)
        finally:
            self._standing.close()
            self._ended.set()

    async def stop(self) -> None:
        """Stop accepting requests, end streams, and wait up to API_STOP_S for requests in progress.

        A socket that the daemon created is removed. One passed by systemd stays in place.
        """
        self._server.stop()
        await self._ended.wait()
