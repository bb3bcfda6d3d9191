"""Keeps the sockets and the WireGuard tunnel in line with the paths that the gossip core has chosen."""

import math

import trio

from meshd.core.node.routes import CHECK_S
from meshd.core.plan import tunnel
from meshd.features.relays.listeners import ExtraGossipListeners
from meshd.model import Address, text_ip
from meshd.system.agent import wakeups
from meshd.system.agent.cluster import Cluster

# The pauses between the rounds that follow a change. WireGuard moves a peer to the source of its latest
# packet, so a packet that was still on the former path can undo the change. These rounds repair that.
SETTLING_S = (0.5, 1.0, 2.0, 4.0)
WAITING_S = 1.0  # the pause between rounds while the tunnel does not work


class TunnelMaintainer:
    """Runs a round after each change of the topology. In a cluster without NAT and relays, it sleeps."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._listeners = ExtraGossipListeners(cluster)
        self._wake = trio.Event()
        self._reported_up = False

    def changed(self, _: object = None) -> None:
        """Start a round now."""
        self._wake.set()

    async def run(self) -> None:
        """Run rounds until cancelled."""
        cluster = self._cluster
        settling = [*SETTLING_S] if cluster.node.routes.topology.gossip_uses_tunnel else []
        async with trio.open_nursery() as nursery:
            while True:
                self._wake = trio.Event()
                await cluster.reconciler.settled()
                if settling:
                    await cluster.reconciler.check_tunnel()
                self.report_tunnel_state()
                listening = self._listeners.follow(self._addresses(), nursery)
                await trio.lowlevel.checkpoint()  # lets new sockets start
                self._send_keepalives()
                topology = cluster.node.routes.topology
                if settling:
                    until = trio.current_time() + settling.pop(0)
                elif topology.needs_tunnel and not self._tunnel_up():
                    until = wakeups.aligned_deadline_after(WAITING_S)
                else:
                    until = (
                        wakeups.aligned_deadline_after(CHECK_S)
                        if topology.keepalive or not listening
                        else math.inf
                    )
                with trio.move_on_at(until):
                    await self._wake.wait()
                    settling = [*SETTLING_S]

    def report_tunnel_state(self, _: object = None) -> None:
        """Tell the gossip core whether the tunnel works."""
        cluster = self._cluster
        up = self._tunnel_up()
        if up != self._reported_up:
            self._reported_up = up
            cluster.node.set_tunnel(up, cluster.clock.now())
            cluster.gossip.pump()
            if cluster.node.routes.topology.gossip_uses_tunnel:
                self.changed()

    def _tunnel_up(self) -> bool:
        tunnels = self._cluster.reconciler.tunnels
        return bool(tunnels.by) and tunnels.trouble is None

    def _addresses(self) -> set[Address]:
        """Return the addresses on which gossip must listen, other than the host's main address."""
        cluster = self._cluster
        topology = cluster.node.routes.topology
        second = cluster.settings.gossip.second_bind
        own = [second] if second is not None else []
        if topology.gossip_uses_tunnel and self._tunnel_up():
            own.append(text_ip(tunnel.address(cluster.mark, cluster.me)))
            own += [text_ip(tunnel.address_via_relay(relay, cluster.me)) for relay in topology.relays]
        return {Address(host, cluster.bound.port) for host in own}

    def _send_keepalives(self) -> None:
        """Send an empty datagram through the tunnel to each peer that cannot find this host by itself.

        The peer's WireGuard learns the current path from it. And unlike WireGuard's own keepalive, it needs
        an answer, so WireGuard starts a new handshake if the peer has rebooted.
        """
        cluster = self._cluster
        for peer in cluster.node.routes.topology.keepalive:
            port = cluster.members[peer].facts.port
            cluster.gossip.send(b"", Address.unpack(tunnel.address(cluster.mark, peer), port))
