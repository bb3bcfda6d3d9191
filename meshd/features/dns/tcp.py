"""Serves DNS over TCP.

meshd answers the queries for cluster names. At the first other query it opens one connection to the server
that the client addressed, and copies messages both ways, so pipelining and zone transfers work.
"""

import contextlib
import socket
import weakref
from collections import Counter
from collections.abc import Sequence

import trio

from meshd.features.dns import message
from meshd.features.dns.directory import NameDirectory
from meshd.features.dns.framing import IDLE_S, limit_buffers, receive_message, with_length_prefix
from meshd.features.dns.relay import FAILOVER_S, Router, socket_address
from meshd.features.dns.shares import FairSlotPool


class TcpServer:
    """Serves DNS over TCP. It counts queries in ``queries`` and refusals in ``refused``, for the metrics."""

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
        self._shares = FairSlotPool(slots, self._evict_connection)
        self._turns: weakref.WeakValueDictionary[str, trio.Lock] = weakref.WeakValueDictionary()

    async def run(self, listener: socket.socket) -> None:
        """Serve one listening socket until cancelled, then close it."""
        limit_buffers(listener)
        listener.listen(socket.SOMAXCONN)
        sock = trio.socket.from_stdlib_socket(listener)
        await trio.serve_listeners(self._admit_and_serve, [trio.SocketListener(sock)])

    def _evict_connection(self, scope: trio.CancelScope) -> None:
        self._refused["connections"] += 1
        scope.cancel()

    async def _admit_and_serve(self, client: trio.SocketStream) -> None:
        try:
            with trio.move_on_after(IDLE_S) as scope:
                source = client.socket.getpeername()[0]
                if self._directory.client(source) is None:
                    self._refused["unknown-client"] += 1
                elif not self._shares.admit(source, scope, trio.current_time()):
                    self._refused["connections"] += 1
                else:
                    try:
                        await self._serve_connection(client, source, scope)
                    finally:
                        self._shares.release(source, scope)
        except* (OSError, trio.BrokenResourceError):
            pass  # either side has reset its connection

    async def _serve_connection(
        self, client: trio.SocketStream, source: str, scope: trio.CancelScope
    ) -> None:
        turn = self._turns.setdefault(source, trio.Lock())
        sending = trio.Lock()

        async def receive(stream: trio.SocketStream) -> bytes | None:
            packet = await receive_message(stream)
            # Handle one message per client in each turn of the event loop, so that a client cannot get a
            # larger share by opening many connections.
            async with turn:
                self._shares.touch(source, scope, trio.current_time())
                scope.deadline = trio.current_time() + IDLE_S
            return packet

        async def respond(reply: bytes) -> None:
            if plain and (watch := self._directory.watch_of(source)):
                await watch.admit(reply)
            async with sending:
                await client.send_all(with_length_prefix(reply))

        async def copy_replies(server: trio.SocketStream) -> None:
            while (reply := await receive(server)) is not None:
                await respond(reply)
            scope.cancel()

        server = None
        # Whether all requests were standard queries. A server may echo records that another request contains.
        plain = True
        async with contextlib.AsyncExitStack() as stack, trio.open_nursery() as nursery:
            while (request := await receive(client)) is not None and message.is_request(request):
                plain = plain and message.read(request) is not None
                reply = self._directory.reply(source, request, tcp=True)
                self._queries["relayed" if reply is None else "answered"] += 1
                if reply is None and server is None:
                    ends = client.socket.getsockname(), client.socket.getpeername()
                    route = self._router(socket.IPPROTO_TCP, *ends)
                    server = await _connect_to_upstream(route.servers)
                    if server is not None:
                        nursery.start_soon(copy_replies, await stack.enter_async_context(server))
                    elif route.flow is not None:
                        return  # no upstream server accepted the connection, so close the client's too
                if reply is None and server is not None:
                    await server.send_all(with_length_prefix(request))
                else:
                    await respond(reply or message.error(request, message.SERVFAIL))
            if server is not None:
                await server.send_eof()


async def _connect_to_upstream(servers: Sequence[str]) -> trio.SocketStream | None:
    """Connect to the first of ``servers`` that accepts."""
    for server in servers:
        patience = IDLE_S if server == servers[-1] else FAILOVER_S
        with trio.move_on_after(patience), contextlib.suppress(OSError), contextlib.ExitStack() as on_error:
            family = socket.AF_INET6 if ":" in server else socket.AF_INET
            sock = on_error.enter_context(trio.socket.socket(family))
            limit_buffers(sock)
            await sock.connect(socket_address(server))
            stream = trio.SocketStream(sock)
            on_error.pop_all()
            return stream
    return None
