"""Reports what NAT and relays mean for this host: peers without a path, and the limits of plain overlays.

node/routes.py chooses the paths. This module only reads them.
"""

from collections.abc import Collection, Iterator

import structlog

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.node import RouteChanged
from meshd.core.node.routes import CAPABILITY
from meshd.core.plan.service_devices import ServiceIndex
from meshd.core.state.networks.encrypted import is_encrypted, update_command
from meshd.core.swim.members import State
from meshd.model import HostId, Kind, LanClaims, Network, NetworkId, text_first, text_id, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.servers import members_called_through_nat
from meshd.system.agent.tables import Tables

log = structlog.get_logger()

NO_PATH = AlarmKind("no-path", check="paths", fatal=True)
PLAIN_OVERLAY = AlarmKind("plain-overlay", check="paths", fatal=True)

NO_PATH_S = 30.0  # finding another path may take this long, so a shorter outage raises no alarm


class PeerPathAlarms:
    """Raises and clears the alarms about peers behind NAT and relayed peers."""

    def __init__(self, cluster: Cluster, served: ServiceIndex) -> None:
        self._cluster = cluster
        self._served = served
        self._lost_since: dict[HostId, float] = {}
        self._plain: set[str] = set()  # the names of the plain overlays that have an alarm
        self._announced: dict[HostId, tuple[str, HostId]] = {}  # each peer's latest `path-changed` event

    def route_changed(self, event: RouteChanged) -> None:
        """Publish an event if a peer is now reached in another way."""
        cluster = self._cluster
        peer = event.peer
        if peer not in cluster.members:
            self._announced.pop(peer, None)
            return
        kind, _, relay, _ = cluster.node.routes.reach(peer)
        if self._announced.get(peer, ("direct", b"")) != (kind, relay):
            self._announced[peer] = kind, relay
            via = cluster.bare_name(relay) if relay else None
            fields = {"host": cluster.bare_name(peer), "id": text_id(peer), "path": kind, "via": via}
            log.info("path-changed", **fields)
            cluster.events.publish("path-changed", **fields)

    def check(self) -> None:
        """Update the alarms."""
        cluster = self._cluster
        now = self._cluster.clock.now()
        # A cluster whose hosts all reach each other has nothing to check.
        involved = cluster.node.routes.topology.needs_tunnel
        peers = [host for host in cluster.alive() if host != cluster.me] if involved else []
        self._lost_since = {h: self._lost_since.get(h, now) for h in peers if has_no_path(cluster, h)}
        lasting = [host for host, since in self._lost_since.items() if now - since >= NO_PATH_S]
        cluster.alarms.update(NO_PATH, no_path_alarm(cluster, lasting) if lasting else None)
        plain = [*self._plain_overlay_alarms({*peers} - self._lost_since.keys())] if involved else []
        for name in self._plain - {alarm.subject for alarm in plain}:
            cluster.alarms.clear(PLAIN_OVERLAY, name)
        for alarm in plain:
            cluster.alarms.report(alarm)
        self._plain = {alarm.subject for alarm in plain}

    def _plain_overlay_alarms(self, peers: set[HostId]) -> Iterator[Alarm]:
        cluster = self._cluster
        for id_ in sorted({*cluster.endpoints.networks_of(cluster.me), *self._entry_networks()}):
            if alarm := plain_overlay_alarm(cluster, id_, peers & cluster.endpoints.hosts_on_network(id_)):
                yield alarm

    def _entry_networks(self) -> Iterator[NetworkId]:
        """Yield the networks of the published services whose clients can enter through this host."""
        cluster = self._cluster
        own = cluster.store.get(Kind.LAN_CLAIMS, cluster.me)
        lan_claims = own.body.claims if own and isinstance(own.body, LanClaims) else ()
        can_hold = {text_ip(each.ip) for each in lan_claims if each.mac}
        # A service's clients do not enter through another site's home.
        at_home = members_called_through_nat(cluster)
        for id_, service in self._served.services.items():
            has_port = not self._served.absent.issuperset(self._served.claims(id_))
            if (has_port and not at_home) or can_hold.intersection(service.lan_addresses):
                yield service.network


def has_no_path(cluster: Cluster, peer: HostId) -> bool:
    """Return whether this host cannot reach a peer, although other hosts do.

    A cut link between two hosts that normally reach each other directly is left to the monitor.
    """
    member = cluster.members[peer]
    if member.state is not State.ALIVE or member.restarting(cluster.clock.now()) or peer in cluster.forgotten:
        return False
    reach = cluster.node.routes.reach(peer)
    return reach.kind == "none" or (reach.lost and reach.kind != "direct")


def no_path_alarm(cluster: Cluster, peers: Collection[HostId], *, in_diagnosis: bool = False) -> Alarm:
    """Explain why no relay connects this host with some peers, as far as this host can tell.

    With ``in_diagnosis``, the advice is not to run `meshctl ping`, because that is running.
    """
    routes = cluster.node.routes
    members = cluster.members
    summary = f"{cluster.host_name(cluster.me)} has no path to {_format_host_names(cluster, peers)}"
    if (trouble := cluster.reconciler.tunnels.trouble) is not None:
        return NO_PATH(f"{summary}, and cannot use a relay without WireGuard: {trouble.what}", trouble.hint)
    reached = [
        host
        for host in cluster.alive()
        if host != cluster.me
        and host not in peers
        and routes.reach(host).kind != "none"
        and not routes.relay_of(host)
    ]
    # A host behind NAT relays only for its own LAN, so it is no remedy while there is another one.
    reached = [host for host in reached if not members[host].facts.hidden] or reached
    able = [host for host in reached if CAPABILITY in members[host].facts.features]
    if willing := [host for host in able if not members[host].facts.no_relay]:
        summary += (
            f": no direct one works, and neither does relaying through {_format_host_names(cluster, willing)}"
        )
        ping = shell.meshctl("ping", min(map(cluster.host_name, peers)))
        if in_diagnosis:
            hint = "check the firewall's forward chains, and run"
            return NO_PATH(summary, hint, remedy=ping, host=min(map(cluster.host_name, willing)))
        return NO_PATH(summary, "to find the cause, run", remedy=ping)
    if able:
        summary += f": no direct one works, and relaying is turned off on {_format_host_names(cluster, able)}"
        hint = "set [wireguard] relay = true, then"
        return NO_PATH(summary, hint, remedy="meshctl reload", host=min(map(cluster.host_name, able)))
    return NO_PATH(
        f"{summary}, and reaches no host that could relay", "add or upgrade a host that both sides reach"
    )


def plain_overlay_alarm(cluster: Cluster, id_: NetworkId, peers: Collection[HostId]) -> Alarm | None:
    """Return an alarm if a network is a plain overlay, and any of ``peers`` is beyond NAT or a relay."""
    network = cluster.networks.get(id_)
    routes = cluster.node.routes
    apart = routes.topology.indirect.intersection(peers)
    if not apart or network is None or not _is_plain_overlay(network):
        return None
    if source := _unadvertised_source(cluster):
        name = cluster.host_name(cluster.me)
        return PLAIN_OVERLAY(
            f"{name} advertises {cluster.members[cluster.me].address.host}, where no peer reaches it, but "
            f"its gossip comes from {source}: network {network.name} cannot reach {name}",
            f'if the other hosts can reach {name} at {source}, set [gossip] advertise = "{source}", then',
            remedy="meshctl reload",
            subject=network.name,
        )
    hidden = [host for host in (cluster.me, *apart) if cluster.members[host].facts.hidden]
    why = "they do not reach each other at their own addresses"
    if hidden:
        why = f"{_format_host_names(cluster, hidden)} {'is' if len(hidden) == 1 else 'are'} behind NAT"
    return PLAIN_OVERLAY(
        f"network {network.name} does not reach {_format_host_names(cluster, apart)} from "
        f"{cluster.host_name(cluster.me)}: {why}, and only encrypted networks cross NAT and relays",
        "encrypt the network",
        remedy=update_command(network),
        subject=network.name,
    )


def _unadvertised_source(cluster: Cluster) -> str:
    """Return this host's real address if it advertises another one, and every peer uses the real one instead.

    To the peers, that looks like NAT.
    """
    real = cluster.gossip.bound
    seen = {cluster.node.routes.own_address_seen_by(host) for host in cluster.alive() if host != cluster.me}
    return real.host if seen == {real.packed} else ""


def _is_plain_overlay(network: Network) -> bool:
    return network.driver == "overlay" and not is_encrypted(network)


def _format_host_names(tables: Tables, hosts: Collection[HostId]) -> str:
    return text_first(sorted(map(tables.host_name, hosts)))
