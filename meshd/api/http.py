"""HTTP/1.1 over unix sockets: which connections are taken. Each is a task of its own (api/connection.py)."""

import errno
import socket
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import h11
import structlog
import trio

from meshd import config
from meshd.api.connection import Connection
from meshd.api.credentials import Peer, credentials
from meshd.api.errors import error_response
from meshd.api.exchange import Handler, Response
from meshd.errors import MeshdError, Unavailable
from meshd.runtime.watchdog import Loop

API_STOP_S = 5.0  # a stopping server lets requests under way finish for this long

CONNECTIONS = 64
CONNECTIONS_PER_UID = 16
CONNECTIONS_FOR_ROOT = 16  # of all, kept for uid 0
LONG_BYTES = 1 << 20  # a shorter answer is always sent
SENDING_BYTES = (
    48 << 20
)  # while long answers under way take more, no other begins; 100,000 endpoints are 32 MiB
ACCEPT_PAUSE_S = 0.1  # where descriptors or memory have run out
IDLE_S = 30.0  # a connection without a request is closed after this


def _canned(response: Response) -> bytes:
    """Make a whole answer that needs no parser state, for a connection that is not taken."""
    body, form = response.body, response.content_type
    head = f"HTTP/1.1 {response.status} \r\nContent-Type: {form}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    return head.encode() + body


_BUSY = Unavailable(
    "meshd is busy: too many connections to this socket",
    "close idle ones, or try again in a moment",
    code="busy",
)
_SLOW_READERS = Unavailable(
    "meshd is busy: other clients are still reading long answers",
    "try again in a moment, or ask for less: the endpoints of one network or host",
    code="busy",
)
_SHORTAGE = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})


class Server:
    """Serves listening unix sockets with one handler.

    ``handle``: answers requests. What it raises becomes the answer that ``refuse`` makes of it; what is no MeshdError is a
    fault of meshd's, and logged. ``admits``: whether a peer may talk at all. ``loop``: is told that connections are taken.
    """

    def __init__(
        self,
        handle: Handler,
        admits: Callable[[Peer], bool],
        *,
        peer_of: Callable[[socket.socket], Peer] = credentials,
        log: Any = None,
        loop: Loop | None = None,
        refuse: Callable[[MeshdError], Response] = error_response,
        body_max_bytes: int = config.API_BODY_MAX_BYTES,
        connections: int = CONNECTIONS,
    ) -> None:
        self.handle = handle
        self._loop = loop or Loop()
        self.admits = admits
        self.log = log if log is not None else structlog.get_logger("meshd.api")
        self.refuse = refuse
        self._busy = _canned(refuse(_BUSY))
        self.body_max_bytes = body_max_bytes
        self.stopping = False
        self._connections = connections
        self._peer_of = peer_of
        self._taken: Counter[int] = Counter()  # connections by uid
        self._sending: dict[object, bytes] = {}  # long answers under way, one entry for each client
        self._waiting: set[trio.CancelScope] = set()
        self._silent: dict[trio.CancelScope, tuple[int, float]] = {}  # the oldest first: whose, since when

    async def serve(
        self,
        listeners: Sequence[socket.socket],
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until ``stop``, and let requests under way finish within API_STOP_S. The listening sockets stay open."""
        async with trio.open_nursery() as clients:
            async with trio.open_nursery() as accepting:
                for listener in listeners:
                    accepting.start_soon(self._accept, listener, clients)
                task_status.started()
            clients.cancel_scope.deadline = trio.current_time() + API_STOP_S

    def stop(self) -> None:
        """Take no more connections, close idle ones and end streams."""
        self.stopping = True
        for scope in tuple(self._waiting):
            scope.cancel()

    @contextmanager
    def sending(self, response: Response) -> Iterator[Response]:
        """Yield the answer to a reader, or a refusal where slow clients keep too many long ones in memory. An answer that
        several share counts once."""
        if len(response.body) < LONG_BYTES:
            yield response
            return
        sizes, client = {id(body): len(body) for body in self._sending.values()}, object()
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
        """Bound a wait that ``stop`` may cut short at once."""
        with trio.CancelScope(deadline=trio.current_time() + seconds) as scope:
            self._waiting.add(scope)
            if self.stopping:
                scope.cancel()
            try:
                yield scope
            finally:
                self._waiting.discard(scope)

    @contextmanager
    def silent(self, peer: Peer) -> Iterator[trio.CancelScope]:
        """Bound a wait for a peer's next request. It also ends where another client needs the place."""
        with self.waiting(IDLE_S) as scope:
            self._silent[scope] = (peer.uid, trio.current_time())
            try:
                yield scope
            finally:
                self._silent.pop(scope, None)

    async def _accept(self, listener: socket.socket, clients: trio.Nursery) -> None:
        """Take connections; nothing here waits for a client (Calico Typha CVE-2023-41378)."""
        while not self.stopping:
            self._loop.goes_round()
            with self.waiting(self._loop.every_s) as scope:
                await trio.lowlevel.wait_readable(listener)
            if scope.cancelled_caught:  # stopping, or nobody came
                continue
            try:
                sock, _ = listener.accept()
            except (BlockingIOError, ConnectionAbortedError):
                continue
            except OSError as error:
                if error.errno not in _SHORTAGE:
                    raise
                self.log.warning("api cannot accept", error=error.strerror, seldom=True)
                await trio.sleep(ACCEPT_PAUSE_S)
                continue
            sock.setblocking(False)
            try:
                peer = self._peer_of(sock)
            except OSError:
                sock.close()
                continue
            if self._take(peer.uid):
                clients.start_soon(self._client, sock, peer)
            else:
                _turn_away(sock, self._busy)
                self.log.warning(
                    "audit", uid=peer.uid, pid=peer.pid, verb="connect", object="", result="busy", ms=0
                )

    def _take(self, uid: int) -> bool:
        """Count a connection in, or return False where there is no place for it. Only the total bounds root."""
        total = self._taken.total()
        free = total < self._connections
        if uid != 0:
            free &= total - self._taken[0] < self._connections - CONNECTIONS_FOR_ROOT
            free &= self._taken[uid] < CONNECTIONS_PER_UID
        taken = free or self._shed(uid)
        if taken:
            self._taken[uid] += 1
        return taken

    def _shed(self, uid: int) -> bool:
        """Make a place by ending the connection that has been silent for longest: one of the same user, or anybody's for root.
        One that has just come may be about to speak, and stays. False where there is none to end."""
        since_at_most = trio.current_time() - config.API_HEADER_S
        for scope, (owner, since) in self._silent.items():
            if since > since_at_most:
                break
            if uid in (0, owner):
                del self._silent[scope]
                scope.cancel()
                return True
        return False

    async def _client(self, sock: socket.socket, peer: Peer) -> None:
        """Serve one connection to its end; whatever happens here stays here."""
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(sock))
        try:
            await Connection(self, stream, sock, peer).run()
        except* (
            trio.BrokenResourceError,
            trio.ClosedResourceError,
            trio.TooSlowError,
            h11.LocalProtocolError,
        ):
            pass  # it hung up, or takes its answer too slowly
        except* Exception as group:
            self.log.error("api connection failed", uid=peer.uid, pid=peer.pid, exc_info=group)
        finally:
            self._taken -= Counter((peer.uid,))  # which drops those that have none
            await trio.aclose_forcefully(stream)


def _turn_away(sock: socket.socket, answer: bytes) -> None:
    """Say no without a task and without waiting."""
    with sock:
        try:
            sock.send(answer)
        except OSError:
            return
