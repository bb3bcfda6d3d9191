"""Traces a path's packets through this host's netfilter hooks."""

from ipaddress import ip_address

import msgspec
import structlog
import trio

from meshd.errors import KernelError
from meshd.features.diagnose.evidence import sites
from meshd.features.diagnose.evidence.evidence_request import (
    EvidenceRequest,
    gossip_and_wireguard_ports,
    path_devices_by_role,
)
from meshd.features.diagnose.evidence.inside import to_observed_probes
from meshd.features.diagnose.evidence.sites import peer_tcp_address
from meshd.features.diagnose.facts import End, Seen
from meshd.model import text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.firewall import probe_matches

log = structlog.get_logger("meshd.trace")


WATCHED_S = 30.0  # packet tracing stops after this long, even if the requesting host never ends it


async def start_packet_trace(cluster: Cluster, request: EvidenceRequest) -> bool:
    """Start tracing the path's packets with nftables. Return False if the kernel or nft refuses."""
    packets = cluster.kernel.packets
    try:
        devices = [*path_devices_by_role(cluster, request).values()]
        await cluster.reconciler.in_kernel_thread(
            packets.begin, request.watch, nft_matches_by_flow(cluster, request), devices
        )
    except KernelError as error:
        log.warning("packets cannot be watched", error=str(error))
        return False

    async def expire() -> None:
        try:
            await trio.sleep(WATCHED_S)
        finally:
            with trio.CancelScope(shield=True):
                await cluster.reconciler.in_kernel_thread(packets.end, request.watch)

    cluster.tasks.background(expire)
    return True


async def stop_packet_trace(cluster: Cluster, request: EvidenceRequest) -> dict[str, Seen]:
    """Stop tracing packets, and return what happened to each group of packets (``nft_matches_by_flow``).

    "out" and "back" cover the probes of both the container and the daemon. "out_container" and
    "back_container" cover only the container's.
    """
    results = await cluster.reconciler.in_kernel_thread(cluster.kernel.packets.end, request.watch)
    seen = {flow: to_observed_probes(result) for flow, result in results.items()}
    # Take the packet counts from the daemon's probes only. Those are all sent while both hosts are tracing,
    # so the two hosts' counts are comparable.
    for flow in ("out", "back"):
        container = seen.get(flow, Seen())
        daemon = seen.pop(f"{flow}_counted", Seen())
        if container.stages:
            seen[f"{flow}_container"] = container
        if container.stages or container.dropped or daemon.stages or daemon.dropped:
            chosen = container if container.dropped or (container.stages and not daemon.dropped) else daemon
            seen[flow] = msgspec.structs.replace(
                chosen, stages=container.stages | daemon.stages, counts=daemon.counts
            )
    return seen


def nft_matches_by_flow(cluster: Cluster, request: EvidenceRequest) -> dict[str, list[str]]:
    """Return the nft matches for each flow (a named group of packets) that this host should trace.

    "out" is the probes from source to target inside VXLAN, and "back" is the reverse. Each direction also has
    "*_counted" (the daemon's own probes), "*_bare" (not encapsulated), "*_arp" (the sender's ARP), "gossip_*"
    and "sealed_*" (WireGuard packets). "control_out" and "control_in" are this host's TCP connections to the
    other daemon, "control_asked" is that daemon's connections to this host, and "host_arp" is ARP between the
    two hosts.
    """
    matches: dict[str, list[str]] = {}
    source, target = request.ends
    peer = bytes.fromhex(request.other(cluster.me).host)
    for direction, sender, receiver in (("out", source, target), ("back", target, source)):
        if sender.ip and receiver.ip:
            matches |= _nft_matches_for_probes(
                request, direction, sender, receiver, cluster.settings.vxlan.port
            )
        sent = sender.host == cluster.me.hex()
        for kind, (address, own_port, peer_port) in gossip_and_wireguard_ports(cluster, request).items():
            match = probe_matches.match_udp_between_hosts(address, peer_port if sent else own_port, sent=sent)
            if sent and sites.is_behind_nat(cluster.node, peer):  # the other host's router chose its port
                match = probe_matches.match_udp_from_port(address, own_port)
            matches[f"{kind}_{direction}"] = [match]
    if request.handshake and source.ip and target.ip:
        matches["acknowledged"] = [probe_matches.match_client_acks(source.ip, target.ip, request.port)]
    if gossip := gossip_and_wireguard_ports(cluster, request).get("gossip"):
        gossip_address, own_port, peer_port = gossip
        address, port = peer_tcp_address(cluster.node, peer) or (gossip_address, peer_port)
        matches["control_asked"] = [probe_matches.match_syns_from(address, own_port)]
        matches["control_out"] = [probe_matches.match_syns_to(address, port, sent=True)]
        matches["control_in"] = [probe_matches.match_syns_to(address, port, sent=False)]
        matches["host_arp"] = probe_matches.match_peer_neighbour_discovery(gossip_address)
    for server in (ip_address(each).packed for each in request.upstream):
        matches.setdefault("relay_out", []).append(
            probe_matches.match_udp_between_hosts(text_ip(server), 53, sent=True)
        )
        matches.setdefault("relay_back", []).extend(
            probe_matches.match_plain_probes(server, b"", 53, answer=True, udp=True)
        )
    return matches


def _nft_matches_for_probes(
    request: EvidenceRequest, direction: str, sender: End, receiver: End, vxlan_port: int
) -> dict[str, list[str]]:
    """Return the nft matches, by flow, for the probes ("out") or their answers ("back")."""
    sender_ip = ip_address(sender.ip).packed
    receiver_ip = ip_address(receiver.ip).packed
    is_answer = direction == "back"
    udp_port = request.port if request.udp else 0
    *tunnelled, counted = probe_matches.match_vxlan_probes(sender_ip, receiver_ip, vxlan_port, udp_port)
    # For replies from outside the cluster, match any destination address: because of masquerading they are
    # addressed to the host, not the container.
    destination = receiver_ip if sender.host else b""
    bare = probe_matches.match_plain_probes(
        sender_ip, destination, request.port, answer=is_answer, udp=request.udp
    )
    for address, port in request.translated:
        backend_ip = ip_address(address).packed
        ips = (backend_ip, receiver_ip) if is_answer else (sender_ip, backend_ip)
        bare += probe_matches.match_plain_probes(*ips, port, answer=is_answer, udp=request.udp)
    matches = {direction: tunnelled, f"{direction}_counted": [counted], f"{direction}_bare": bare}
    if sender.host:
        matches[f"{direction}_arp"] = probe_matches.match_neighbour_discovery(sender_ip)
    return matches
