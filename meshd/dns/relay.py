"""Relays UDP queries unchanged, and passes the replies back unchanged.

There is no cache and no retry: the container's own resolver does both. Each query leaves from a new random
port, so a reply is as hard to forge as without meshd. The sockets are in an epoll set of their own, because a
trio task for each query would cost several times as much as the query itself.
"""

import select
import socket
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import trio

from meshd.dns import message
from meshd.dns.shares import Shares
from meshd.kernel.firewall.redirected import Flow, send_unreachable

PORT = 53
FAILOVER_S = 2.5  # until the next of several upstream servers is asked too; glibc waits 5 s in all
EXPIRY_S = 30.0  # the longest timeout that resolv.conf can set
SWEEP_S = 0.25
BATCH = 64  # replies handled before other tasks get their turn

_RECVERR = {socket.AF_INET: (socket.IPPROTO_IP, 11), socket.AF_INET6: (socket.IPPROTO_IPV6, 25)}
"""IP_RECVERR and IPV6_RECVERR. Without them a socket does not report "host unreachable"."""


class Route(NamedTuple):
    """Where a query is relayed to."""

    servers: list[str]  # tried in this order
    flow: Flow | None = None  # set if the only server is the one that the client addressed


Router = Callable[[int, Any, Any], Route]
"""Finds a query's route from the IP protocol, meshd's socket address and the client's."""


class _Query:
    __slots__ = ("due", "failure", "flow", "packet", "respond", "servers", "sockets", "source")

    def __init__(self, source: str, packet: bytes, route: Route, respond: Callable[[bytes], None]) -> None:
        self.source, self.packet, self.respond, self.flow = source, packet, respond, route.flow
        self.servers = route.servers[::-1]  # not asked yet; the next one is last
        self.sockets: list[socket.socket] = []
        self.failure = b""  # an error reply, held back while another server may still answer
        self.due = 0.0


class Relay:
    """The UDP queries that wait for a reply. ``refused`` counts those that are given up for lack of room."""

    def __init__(self, slots: int, refused: Counter[str]) -> None:
        self._refused = refused
        self._shares = Shares(slots, self._evict)
        self._epoll = select.epoll()
        self._waiting: dict[int, tuple[socket.socket, _Query]] = {}  # by file descriptor
        self._busy = trio.Event()  # an idle relay does not wake the daemon

    def start(self, source: str, packet: bytes, route: Route, respond: Callable[[bytes], None]) -> None:
        """Relay a query. ``respond`` sends a datagram to its client."""
        query, now = _Query(source, packet, route, respond), trio.current_time()
        if self._shares.admit(source, query, now):
            self._ask_next(query, now)
        else:
            self._refused["open-queries"] += 1
            respond(message.error(packet, message.SERVFAIL))

    async def run(self) -> None:
        """Pass replies back until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._sweep)
                while True:
                    await trio.lowlevel.wait_readable(self._epoll)
                    for fd, _ in self._epoll.poll(0, BATCH):
                        if fd in self._waiting:
                            self._receive(*self._waiting[fd])
        finally:
            for sock, _ in self._waiting.values():
                sock.close()
            self._epoll.close()

    async def _sweep(self) -> None:
        while True:
            await self._busy.wait()
            await trio.sleep(SWEEP_S)
            now = trio.current_time()
            for query in {query for _, query in self._waiting.values() if query.due <= now}:
                if query.servers:
                    self._ask_next(query, now)
                else:
                    self._finish(query, query.failure)
            if not self._waiting:
                self._busy = trio.Event()

    def _ask_next(self, query: _Query, now: float) -> None:
        """Send the query to its next server. If no server is left to answer, tell the client."""
        while query.servers:
            try:
                sock = _send(query.packet, query.servers.pop(), self._epoll)
            except OSError:
                continue
            query.sockets.append(sock)
            query.due = now + (FAILOVER_S if query.servers else EXPIRY_S)
            self._waiting[sock.fileno()] = sock, query
            self._busy.set()
            return
        if not query.sockets:
            told = query.flow is not None and send_unreachable(query.flow)
            self._finish(
                query, b"" if told else query.failure or message.error(query.packet, message.SERVFAIL)
            )

    def _receive(self, sock: socket.socket, query: _Query) -> None:
        try:
            reply = sock.recv(message.MESSAGE_MAX_BYTES)
        except BlockingIOError:
            return
        except OSError:  # an ICMP error
            pass
        else:
            if len(reply) < 4 or reply[:2] != query.packet[:2]:
                return
            if query.flow or reply[3] & message.RCODE not in (message.SERVFAIL, message.REFUSED):
                self._finish(query, reply)
                return
            query.failure = reply if len(reply) <= message.EDNS_MAX_BYTES else query.failure
        query.sockets.remove(sock)
        self._close(sock)
        self._ask_next(query, trio.current_time())

    def _evict(self, query: _Query) -> None:
        self._refused["open-queries"] += 1
        self._finish(query, b"")

    def _finish(self, query: _Query, reply: bytes) -> None:
        if reply:
            query.respond(reply)
        self._shares.release(query.source, query)
        for sock in query.sockets:
            self._close(sock)

    def _close(self, sock: socket.socket) -> None:
        del self._waiting[sock.fileno()]
        sock.close()


def _send(packet: bytes, server: str, epoll: select.epoll) -> socket.socket:
    """Send a packet from a new socket, which ``epoll`` then watches. Raises OSError."""
    family = socket.AF_INET6 if ":" in server else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        sock.setsockopt(*_RECVERR[family], 1)
        sock.connect(socket_address(server))
        sock.send(packet)
        epoll.register(sock, select.EPOLLIN)
    except OSError:
        sock.close()
        raise
    return sock


def socket_address(server: str) -> tuple[str, int] | tuple[str, int, int, int]:
    """Return the socket address of a server, with the interface of a link-local one. Raises OSError."""
    address, _, scope = server.partition("%")
    if not scope:
        return address, PORT
    return address, PORT, 0, int(scope) if scope.isdecimal() else socket.if_nametoindex(scope)
