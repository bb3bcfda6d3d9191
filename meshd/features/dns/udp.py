"""Receives DNS queries over UDP, with a socket (a "queue") for each client.

A client's first query arrives on the listening socket. meshd then binds another socket to the same port and
connects it to the client's address with port 0, which matches every port of that client. A flood now
overflows only the flooder's own socket, and the sockets are read in turn.

meshd reads a whole batch of queries, then looks them all up, and then sends all replies. That is faster,
because each send runs the network stack and often the receiver, which evicts Python from the CPU's caches.
"""

import contextlib
import functools
import select
import socket
import struct
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any

import trio

from meshd.features.dns import message
from meshd.features.dns.directory import NameDirectory
from meshd.features.dns.pacing import QueryFloodThrottle
from meshd.features.dns.relay import Relay, Router
from meshd.features.dns.watch import LookupWatcher

QUERY_MAX_BYTES = 4096
QUEUES_MAX = 64  # limit on per-client sockets; to open another, meshd closes the least recently used
QUEUE_BYTES = 1 << 20  # receive buffer of a client's socket: about 1,200 queries
BATCH = 128  # queries read before yielding to the event loop; split among the readable sockets
BATCH_MIN = 4
LOG_AGAIN_S = 2.0  # how often a cached reply is logged at most
HELD_MAX = 256  # limit on the replies to one client that wait for a watch (watch.py)

_SO_RCVBUFFORCE, _SO_MEMINFO = 33, 55  # asm-generic/socket.h
_MEMINFO = struct.Struct("=32xI")  # extracts SK_MEMINFO_DROPS from the result of SO_MEMINFO


class UdpServer:
    """Serves DNS over UDP. It counts queries in ``queries`` and refusals in ``refused``, for the metrics."""

    def __init__(
        self,
        directory: NameDirectory,
        router: Router,
        slots: int,
        queries: Counter[str],
        refused: Counter[str],
    ) -> None:
        self._directory = directory
        self._router = router
        self._queries = queries
        self._refused = refused
        self.relay = Relay(slots, refused, directory.log_of)
        self._epoll = select.epoll()
        self._pacer = QueryFloodThrottle(self._epoll)
        # By file descriptor: the socket, its local address, and its client ("" for a listening socket).
        self._sockets: dict[int, tuple[socket.socket, Any, str]] = {}
        self._queues: dict[str, socket.socket] = {}  # each client's socket, least recently used first
        self._stopping = False
        self._pending_replies = Counter[str]()  # the number of replies that wait for a watch, by client
        self._nursery: trio.Nursery | None = None

    def stop(self) -> None:
        """Close the per-client sockets before the daemon exits.

        New queries then wait for the next daemon in the listening sockets, which systemd keeps open.
        """
        self._stopping = True
        while self._queues and not self._epoll.closed:
            self._close_client_socket(next(iter(self._queues)))

    def dropped_query_count(self) -> int:
        """Return how many queries the kernel has dropped from the sockets that are open now."""
        return sum(_socket_drop_count(sock) for sock, _, _ in self._sockets.values())

    async def run(self, listeners: Sequence[socket.socket]) -> None:
        """Serve until cancelled, then close the sockets."""
        try:
            for listener in listeners:
                self._watch(listener, "")
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self.relay.run)
                nursery.start_soon(self._pacer.run)
                while True:
                    await trio.lowlevel.wait_readable(self._epoll)
                    ready = self._epoll.poll(0, BATCH // BATCH_MIN)
                    for fd, _ in ready:
                        if fd in self._sockets:
                            self._read(*self._sockets[fd], BATCH // len(ready))
        finally:
            self._nursery = None
            while self._sockets:
                self._sockets.popitem()[1][0].close()
            self._epoll.close()

    def _read(self, sock: socket.socket, local: Any, client: str, most: int) -> None:
        if client in self._queues:
            self._queues[client] = self._queues.pop(client)
        listening = not client
        replies = self._directory.replies
        now = time.monotonic()
        answers = []
        unknown = []
        while most > 0:
            most -= 1
            try:
                packet, peer = sock.recvfrom(QUERY_MAX_BYTES + 1)
            except BlockingIOError:
                self._pacer.forget(sock)
                client = ""  # the socket is empty, so the client is not flooding and needs no pause
                break
            except OSError:
                continue  # an ICMP error for an earlier reply: the client is gone
            reply = replies.get((peer[0], packet[2:]))
            if reply is not None:
                answers.append((reply.pack(packet), peer))
                if reply.log_due < now:
                    reply.log_due = now + LOG_AGAIN_S
                    self._directory.log_of(peer[0]).add(answers[-1][0], now)
            else:
                most -= 3  # an uncached query is slower, so it counts as four against the batch limit
                unknown.append((packet, peer))
        self._queries["answered"] += len(answers)
        relayed = [each for each in unknown if not self._answer_locally(local, *each, answers)]
        for answer in answers:
            try:
                sock.sendto(*answer)
            except OSError:
                continue
        if listening and not self._stopping:
            for source in {peer[0] for _, peer in (*answers, *relayed)}:
                if source not in self._queues and self._directory.client(source):
                    self._open_client_socket(sock, local, source)
        if relayed:
            self._queries["relayed"] += len(relayed)
            self._relay_queries_upstream(local, relayed)
            if client:
                self._pacer.relayed(sock, len(relayed), _socket_drop_count(sock))

    def _answer_locally(self, local: Any, packet: bytes, peer: Any, answers: list[tuple[bytes, Any]]) -> bool:
        """Handle a DNS packet locally if possible. Return False if it must be relayed upstream instead.

        meshd's reply, if any, is appended to ``answers``. Non-queries and unknown clients' packets are
        dropped.
        """
        if not message.is_request(packet):
            return True
        if self._directory.client(peer[0]) is None:
            self._refused["unknown-client"] += 1
        elif len(packet) > QUERY_MAX_BYTES:
            self._refused["too-large"] += 1
            answers.append((message.error(packet, message.REFUSED), peer))
        elif (reply := self._directory.reply(peer[0], packet, tcp=False)) is not None:
            self._queries["answered"] += 1
            self._directory.log_of(peer[0]).add(reply, time.monotonic())
            if (watch := self._directory.watch_of(peer[0])) and watch.wants(packet):
                self._reply_when_admitted(watch, local, peer, reply)
            else:
                answers.append((reply, peer))
        else:
            return False
        return True

    def _relay_queries_upstream(self, local: Any, queries: Sequence[tuple[bytes, Any]]) -> None:
        relay = self.relay
        now = trio.current_time()
        relay.asked = True
        peers = {peer for _, peer in queries if not relay.is_open(peer)}
        routes = {peer: self._router(socket.IPPROTO_UDP, local, peer) for peer in peers}
        watches = {source: self._directory.watch_of(source) for source in {peer[0] for _, peer in queries}}
        for packet, peer in queries:
            # A watched client's queries share no socket, so that no reply can pass for that to another query.
            watch = watches[peer[0]]
            if watch or not relay.join(peer, packet, now):
                route = routes.get(peer) or self._router(socket.IPPROTO_UDP, local, peer)
                held = watch and watch.wants(packet)
                respond = (
                    functools.partial(self._reply_when_admitted, watch)
                    if watch and held
                    else self._send_upstream_reply
                )
                relay.start(peer, packet, route, functools.partial(respond, local, peer), now)
        relay.flush()

    def _reply_when_admitted(self, watch: LookupWatcher, local: Any, peer: Any, reply: bytes) -> None:
        """Send a reply once the watch has admitted it."""

        async def release() -> None:
            await watch.admit(reply)
            self._pending_replies -= Counter([peer[0]])
            self._send_upstream_reply(local, peer, reply)

        if self._nursery is None or self._pending_replies[peer[0]] >= HELD_MAX:
            self._refused["open-queries"] += 1
        else:
            self._pending_replies[peer[0]] += 1
            self._nursery.start_soon(release)

    def _send_upstream_reply(self, local: Any, peer: Any, reply: bytes) -> None:
        """Send an upstream server's reply to the client, even if its per-client socket has been closed."""
        sock = self._queues.get(peer[0]) or next(s for s, at, _ in self._sockets.values() if at == local)
        self._pacer.replied(sock)
        try:
            sock.sendto(reply, peer)
        except OSError:
            return  # the client is gone

    def _open_client_socket(self, listener: socket.socket, local: Any, client: str) -> None:
        """Give a client a socket of its own. If that fails, the client stays on the listening socket."""
        if len(self._queues) >= QUEUES_MAX:
            self._close_client_socket(next(iter(self._queues)))
        with contextlib.suppress(OSError), contextlib.ExitStack() as on_error:
            sock = on_error.enter_context(socket.socket(listener.family, socket.SOCK_DGRAM))
            sock.setblocking(False)
            for each in (sock, listener):
                each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                sock.bind(local)
            finally:  # with SO_REUSEADDR left on, any local process could bind the port too
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
            sock.connect((client, 0))
            self._watch(sock, client)
            self._queues[client] = sock
            on_error.pop_all()

    def _close_client_socket(self, client: str) -> None:
        fd = self._queues[client].fileno()
        with contextlib.suppress(OSError):
            # Connect the socket to a UDP port that the client does not use. New queries then no longer match
            # this socket, and arrive on the listening socket.
            self._queues[client].connect((client, 1))
        self._read(*self._sockets[fd], BATCH)
        del self._sockets[fd]
        with self._queues.pop(client) as sock:
            self._pacer.forget(sock)
            self._refused["queue-full"] += _socket_drop_count(sock)

    def _watch(self, sock: socket.socket, client: str) -> None:
        with contextlib.suppress(PermissionError):  # needs CAP_NET_ADMIN; the kernel doubles the given size
            sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, QUEUE_BYTES // 2 if client else QUEUE_BYTES)
        self._epoll.register(sock, select.EPOLLIN)
        self._sockets[sock.fileno()] = sock, sock.getsockname(), client


def _socket_drop_count(sock: socket.socket) -> int:
    return int(_MEMINFO.unpack(sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size))[0])
