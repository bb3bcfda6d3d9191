"""Finds out whether a host behind NAT has no relay because its WireGuard packets are blocked.

Paths are chosen by gossip, which has a port of its own. So a server may look reachable, and still be useless
as a relay.
"""

from collections.abc import Collection

from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan import tunnel
from meshd.core.swim.members import State
from meshd.features.hosts.peers import hosts_accepting_tcp
from meshd.features.relays.reachability import NO_PATH
from meshd.model import NAMED_MAX, Address, HostId
from meshd.system.agent.cluster import Cluster

TUNNEL_BLOCKED = AlarmKind("tunnel-blocked", check="paths")

CONNECT_S = 7.0  # WireGuard repeats a lost handshake after 5 s


class BlockedPortCheck:
    """Tests the tunnel to the servers, but only while some peer has no path."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._testing = False

    def check(self) -> None:
        """Start a test, or clear the alarm if none is needed. Call periodically."""
        cluster = self._cluster
        if not cluster.alarms.is_active(NO_PATH) or cluster.reconciler.tunnels.trouble is not None:
            cluster.alarms.clear(TUNNEL_BLOCKED)
        elif not self._testing:
            self._testing = True
            cluster.tasks.background(self._probe_tunnel)

    async def _probe_tunnel(self) -> None:
        cluster = self._cluster
        servers = sorted(filter(self._is_reached_through_nat, cluster.node.routes.topology.keepalive))[
            :NAMED_MAX
        ]
        addresses = {
            peer: Address.unpack(tunnel.address(cluster.mark, peer), cluster.members[peer].facts.port)
            for peer in servers
        }
        try:
            silent = addresses.keys() - await hosts_accepting_tcp(addresses, CONNECT_S)
        finally:
            self._testing = False
        cluster.alarms.update(
            TUNNEL_BLOCKED, self._tunnel_blocked_alarm([*filter(self._is_reached_through_nat, silent)])
        )

    def _is_reached_through_nat(self, peer: HostId) -> bool:
        """Return whether gossip currently reaches a peer through this host's NAT."""
        cluster = self._cluster
        if peer not in cluster.hosts or peer not in cluster.members or cluster.node.routes.relay_of(peer):
            return False
        reach = cluster.node.routes.reach(peer)
        return cluster.members[peer].state is State.ALIVE and reach.kind == "nat" and not reach.lost

    def _tunnel_blocked_alarm(self, peers: Collection[HostId]) -> Alarm | None:
        if not peers:
            return None
        cluster = self._cluster
        first = min(peers, key=cluster.host_name)
        name = cluster.host_name(first)
        return TUNNEL_BLOCKED(
            f"gossip reaches {cluster.host_names(peers)}, but nothing answers there through WireGuard",
            f"open UDP port {cluster.hosts[first].tunnel_port} from this host to {name}, also in the "
            "provider's firewall; if it is open, run there",
            remedy="meshctl status",
        )
