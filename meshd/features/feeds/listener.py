"""Listens for feed requests while a feed is turned on.

The feeds use the name server's addresses. Those are the same on every host, containers on internal networks
can reach them too, and meshd already makes other firewalls accept them (plan/host/accept_rules.py).
"""

import contextlib
import errno
import socket
from collections.abc import Iterator
from ipaddress import ip_address

import trio

from meshd import shell
from meshd.alarms import AlarmKind
from meshd.core.plan.names import FEED_PORT, NAME_SERVERS
from meshd.features.dns.server import Resolver
from meshd.features.feeds.documents import FeedRenderer
from meshd.features.feeds.guard import FeedPortFirewall
from meshd.model import Address
from meshd.system.agent import sockets
from meshd.system.agent.cluster import Cluster
from meshd.system.http.credentials import PeerCredentials
from meshd.system.http.exchange import Request, Response
from meshd.system.http.server import Server

PORT_TAKEN = AlarmKind("feeds-port", check="settings")

CONNECTIONS = 256
RETRY_S = 5.0  # how often meshd tries again to bind the port


class Listener:
    """Opens and closes the feeds' port, following the settings."""

    def __init__(
        self, cluster: Cluster, resolver: Resolver, documents: FeedRenderer, guard: FeedPortFirewall
    ) -> None:
        self._resolver = resolver
        self._cluster = cluster
        self._documents = documents
        self._guard = guard
        self._current = trio.CancelScope()  # cancelled when the port is to be opened or closed
        self._open = False

    def _is_any_feed_enabled(self) -> bool:
        feeds = self._cluster.settings.feeds
        return feeds.traefik or feeds.prometheus

    def apply_settings_change(self) -> None:
        """Open or close the port if the settings ask for it."""
        if self._is_any_feed_enabled() != self._open:
            self._current.cancel()

    async def run(self) -> None:
        """Serve until cancelled."""
        # Until the name server has loaded the endpoints, it may know only some of a client's networks.
        await self._resolver.started.wait()
        while True:
            self._current, self._open = trio.CancelScope(), self._is_any_feed_enabled()
            self._guard.set_table_enabled(wanted=self._open)
            with self._current:
                if self._open:
                    await self._serve()
                else:
                    self._cluster.alarms.clear(PORT_TAKEN)
                    await trio.sleep_forever()

    async def _serve(self) -> None:
        with contextlib.ExitStack() as stack:
            try:
                listeners = [stack.enter_context(sock) for sock in _open_listening_sockets()]
            except OSError as error:
                summary = f"the feeds are not served: port {FEED_PORT} cannot be used: {error.strerror}"
                users = shell.quote_command("ss", "-tlpn", f"sport = :{FEED_PORT}")
                self._cluster.alarms.report(PORT_TAKEN(summary, f"stop the program that uses it ({users})"))
            else:
                self._cluster.alarms.clear(PORT_TAKEN)
                server = Server(
                    self._handle_request,
                    lambda _: True,
                    peer_of=_peer_from_address,
                    body_max_bytes=0,
                    connections=CONNECTIONS,
                )
                await server.serve(listeners)
        await trio.sleep(RETRY_S)

    async def _handle_request(self, request: Request) -> Response:
        return await self._documents.answer(str(ip_address(request.peer.uid)), request)


def _peer_from_address(sock: socket.socket) -> PeerCredentials:
    """Use a client's address as its user id, so that the server limits the connections of each address."""
    return PeerCredentials(uid=int(ip_address(sock.getpeername()[0])), gid=0, pid=0)


def _open_listening_sockets() -> Iterator[socket.socket]:
    """Open a listening socket for each address family that this kernel has. Raises OSError."""
    for host in NAME_SERVERS:
        try:
            yield sockets.bind(Address(host, FEED_PORT), socket.SOCK_STREAM)
        except OSError as error:
            if error.errno != errno.EAFNOSUPPORT:
                raise
