"""The gossip sockets on this host's further addresses: those inside the tunnel, and [gossip] second_bind."""

import socket
from collections.abc import Set

import trio

from meshd.alarms import AlarmKind
from meshd.errors import ConfigError
from meshd.features.hosts.ownaddress import bind_gossip_sockets
from meshd.model import Address
from meshd.system.agent.cluster import Cluster

NOT_LISTENING = AlarmKind("not-listening", check="address")


class ExtraGossipListeners:
    """Keeps a UDP socket and a TCP listener on each wanted address."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._open: dict[Address, trio.CancelScope] = {}

    def follow(self, wanted: Set[Address], nursery: trio.Nursery) -> bool:
        """Open and close sockets to match ``wanted``. Return whether all could be opened."""
        for address in self._open.keys() - wanted:
            self._open.pop(address).cancel()
        alarm = None
        for address in sorted(wanted - self._open.keys()):
            try:
                sockets = bind_gossip_sockets(address)
            except ConfigError as error:
                alarm = NOT_LISTENING(
                    f"some hosts cannot reach this one: {error.what}",
                    f"stop the program that uses the port; ss -lpn 'sport = :{address.port}' shows it",
                )
                continue
            self._open[address] = trio.CancelScope()
            nursery.start_soon(self._serve, *sockets, self._open[address])
        self._cluster.alarms.update(NOT_LISTENING, alarm)
        return alarm is None

    async def _serve(self, udp: socket.socket, tcp: socket.socket, scope: trio.CancelScope) -> None:
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(tcp))
        with udp, listener.socket, scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._cluster.gossip.serve_extra_socket, udp)
                nursery.start_soon(self._cluster.peers.streams.serve_extra_listener, listener)
