"""Relays UDP queries unchanged, and passes the replies back unchanged.

There is no cache and no retry: the container's own resolver does both. Each query is sent from a new random
UDP port, so a reply is as hard to forge as behind NAT. The exception is concurrent queries that a client
sends from one socket: meshd relays these from one socket too.

For speed, the sockets come from the C module ``_socket`` and share one epoll set. A trio task for each query
would cost several times as much as the query itself.
"""

import _socket
import select
import socket
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec
import trio

from meshd.features.dns import message
from meshd.features.dns.shares import FairSlotPool
from meshd.features.dns.watch import ReplyLog
from meshd.system.kernel.firewall.redirected import RedirectedDnsFlow, send_unreachable

PORT = 53
FAILOVER_S = 2.5  # wait before also asking the next upstream server; glibc waits 5 s in all
# How long a relayed query waits for its reply. This is below conntrack's 30 s timeout, after which the
# client's UDP port may be in use for another flow.
EXPIRY_S = 25.0
SWEEP_S = 0.25
SHARING_MAX = 32  # limit on unanswered queries per upstream socket, whose buffer must hold their replies
BATCH = 64  # replies handled before other tasks get their turn

_DATAGRAM = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK  # computed once, because enum operators are slow
_RECVERR = {socket.AF_INET: (socket.IPPROTO_IP, 11), socket.AF_INET6: (socket.IPPROTO_IPV6, 25)}
"""IP_RECVERR and IPV6_RECVERR. Without them a socket does not report "host unreachable"."""


class Route(msgspec.Struct, frozen=True):
    """Where a query is relayed to."""

    servers: list[str]  # tried in this order
    # The client's conntrack flow. It is set only if the query is meant for the server that the client
    # addressed, and not for servers that meshd chose.
    flow: RedirectedDnsFlow | None = None


Router = Callable[[int, Any, Any], Route]
"""Chooses a query's upstream servers, given the IP protocol and the local and client socket addresses."""


class _PendingQuery:
    __slots__ = ("due", "failure", "flow", "ids", "packet", "peer", "respond", "servers", "sockets")

    def __init__(self, peer: Any, packet: bytes, route: Route, respond: Callable[[bytes], None]) -> None:
        self.peer = peer
        self.packet = packet
        self.respond = respond
        self.flow = route.flow
        self.ids = [packet[:2]]  # DNS ids of the unanswered queries that share this query's socket
        self.servers = route.servers[::-1]  # servers not asked yet, in reverse order
        self.sockets: list[_socket.socket] = []
        self.failure = b""  # an error reply, held back while another server may still answer
        self.due = 0.0


class Relay:
    """Relays up to ``slots`` UDP queries at a time. ``refused`` counts those dropped at that limit."""

    def __init__(self, slots: int, refused: Counter[str], log_of: Callable[[str], ReplyLog]) -> None:
        self._log_of = log_of
        self._refused = refused
        self._shares = FairSlotPool(slots, self._evict)
        self._epoll = select.epoll()
        # The upstream sockets that await a reply, each with its query, by file descriptor.
        self._waiting: dict[int, tuple[_socket.socket, _PendingQuery]] = {}
        # Unanswered queries, by the client's address and port. Later queries from there share the same
        # socket.
        self._joinable: dict[Any, _PendingQuery] = {}
        # Set by a new query to wake the task that handles timeouts, so that task needs no timer while idle.
        self._busy = trio.Event()
        self._unsent: list[tuple[_socket.socket, bytes]] = []  # queries that ``flush`` will send
        self._replies: list[tuple[_PendingQuery, bytes]] = []  # replies that ``flush`` will send
        # Whether a query was relayed, and whether one was answered, since outage.py last reset these flags.
        self.asked = self.answered = False

    def is_open(self, peer: Any) -> bool:
        """Return whether the client socket address ``peer`` has an unanswered query that others can join.

        ``join`` relays further queries from that address on the same upstream socket.
        """
        return peer in self._joinable

    def join(self, peer: Any, packet: bytes, now: float) -> bool:
        """Relay a query on the upstream socket of an unanswered query from the same client address and port.

        Returns False, without relaying, if there is no such socket or it already has too many queries.
        """
        query = self._joinable.get(peer)
        if query is None or len(query.ids) >= SHARING_MAX:
            return False
        self._unsent.append((query.sockets[0], packet))
        query.ids.append(packet[:2])
        query.due = now + EXPIRY_S
        return True

    def start(
        self, peer: Any, packet: bytes, route: Route, respond: Callable[[bytes], None], now: float
    ) -> None:
        """Relay a query from a new upstream socket. ``respond`` is called to send the reply to the client."""
        query = _PendingQuery(peer, packet, route, respond)
        if self._shares.admit(peer[0], query, now):
            if route.flow is not None:
                self._joinable[peer] = query
            self._try_next_server(query, now)
        else:
            self._refused["open-queries"] += 1
            respond(message.error(packet, message.SERVFAIL))

    def flush(self) -> None:
        """Send the queued queries and replies. Call this after a batch of calls to ``join`` and ``start``."""
        for sock, packet in self._unsent:  # a failed send may append a retry to this list
            try:
                sock.send(packet)
            except OSError:
                # The socket is already closed if its query was dropped to make room for a newer query.
                if sock.fileno() in self._waiting:
                    self._handle_server_failure(*self._waiting[sock.fileno()])
        now = time.monotonic()
        for query, reply in self._replies:  # a loop of its own is faster, because sending empties CPU caches
            self._log_of(query.peer[0]).add(reply, now)
        for query, reply in self._replies:
            query.respond(reply)
        self._unsent = []
        self._replies = []
        if self._waiting:
            self._busy.set()

    async def run(self) -> None:
        """Pass the upstream servers' replies back to the clients, until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._expire_queries)
                while True:
                    await trio.lowlevel.wait_readable(self._epoll)
                    ready = self._epoll.poll(0, BATCH)
                    for fd, _ in ready:
                        for _ in range(BATCH // len(ready)):
                            if fd not in self._waiting or not self._receive(*self._waiting[fd]):
                                break
                    self.flush()
        finally:
            for sock, _ in self._waiting.values():
                sock.close()
            self._epoll.close()

    async def _expire_queries(self) -> None:
        while True:
            await self._busy.wait()
            await trio.sleep(SWEEP_S)
            now = trio.current_time()
            for query in {query for _, query in self._waiting.values() if query.due <= now}:
                if query.servers:
                    self._try_next_server(query, now)
                else:
                    self._finish(query, query.failure)
            self.flush()
            if not self._waiting:
                self._busy = trio.Event()

    def _try_next_server(self, query: _PendingQuery, now: float) -> None:
        """Send the query to the next upstream server. If all servers have failed, tell the client."""
        while query.servers:
            try:
                sock = _open_upstream_socket(query.servers.pop(), self._epoll)
            except OSError:
                continue
            self._unsent.append((sock, query.packet))
            query.sockets.append(sock)
            query.due = now + (FAILOVER_S if query.servers else EXPIRY_S)
            self._waiting[sock.fileno()] = sock, query
            return
        if not query.sockets:
            told = query.flow is not None and send_unreachable(query.flow)
            reply = query.failure or message.error(query.packet, message.SERVFAIL)
            self._log_of(query.peer[0]).add(reply, time.monotonic())
            self._finish(query, b"" if told else reply)

    def _receive(self, sock: _socket.socket, query: _PendingQuery) -> bool:
        """Read one reply or ICMP error from an upstream socket. Return whether to read the socket again."""
        try:
            reply = sock.recv(message.MESSAGE_MAX_BYTES)
        except BlockingIOError:
            return False
        except OSError:  # an ICMP error
            pass
        else:
            if len(reply) < 4 or reply[:2] not in query.ids:
                return True
            if usable := reply[3] & message.RCODE not in message.FAILED:
                self.answered = True
            if usable or query.flow:
                self._replies.append((query, reply))
                query.ids.remove(reply[:2])
                if not query.ids:
                    self._finish(query, b"")
                return bool(query.ids)
            query.failure = reply if len(reply) <= message.EDNS_MAX_BYTES else query.failure
        self._handle_server_failure(sock, query)
        return False

    def _handle_server_failure(self, sock: _socket.socket, query: _PendingQuery) -> None:
        query.sockets.remove(sock)
        self._close_upstream_socket(sock)
        self._try_next_server(query, trio.current_time())

    def _evict(self, query: _PendingQuery) -> None:
        self._refused["open-queries"] += len(query.ids)
        self._finish(query, b"")

    def _finish(self, query: _PendingQuery, reply: bytes) -> None:
        if reply:
            query.respond(reply)
        self._shares.release(query.peer[0], query)
        if self._joinable.get(query.peer) is query:
            del self._joinable[query.peer]
        for sock in query.sockets:
            self._close_upstream_socket(sock)

    def _close_upstream_socket(self, sock: _socket.socket) -> None:
        del self._waiting[sock.fileno()]
        sock.close()


def _open_upstream_socket(server: str, epoll: select.epoll) -> _socket.socket:
    """Open a UDP socket that is connected to a DNS server, and register it with ``epoll``. Raises OSError."""
    family = socket.AF_INET6 if ":" in server else socket.AF_INET
    sock = _socket.socket(family, _DATAGRAM)
    try:
        sock.setsockopt(*_RECVERR[family], 1)
        sock.connect(socket_address(server))
        epoll.register(sock, select.EPOLLIN)
    except OSError:
        sock.close()
        raise
    return sock


def socket_address(server: str) -> tuple[str, int] | tuple[str, int, int, int]:
    """Return a DNS server's socket address, with the ifindex if the address is link-local. Raises OSError."""
    address, _, scope = server.partition("%")
    if not scope:
        return address, PORT
    return address, PORT, 0, int(scope) if scope.isdecimal() else socket.if_nametoindex(scope)
