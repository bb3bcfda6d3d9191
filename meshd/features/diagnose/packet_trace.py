"""Traces a path's packets through this host's netfilter hooks."""

from ipaddress import ip_address

import msgspec
import structlog
import trio

from meshd.errors import KernelError
from meshd.features.diagnose import sites
from meshd.features.diagnose.evidence_request import (
    EvidenceRequest,
    gossip_and_wireguard_ports,
    path_devices_by_role,
)
from meshd.features.diagnose.facts import Seen
from meshd.features.diagnose.inside import to_observed_probes
from meshd.features.diagnose.sites import stream_address
from meshd.model import text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.firewall import packetwatch

log = structlog.get_logger("meshd.trace")


WATCHED_S = 30.0  # packet tracing stops after this long, even if the requesting host never ends it


async def start_packet_trace(cluster: Cluster, asked: EvidenceRequest) -> bool:
    """Start tracing the path's packets with nftables. Return False if the kernel or nft refuses."""
    packets = cluster.kernel.packets
    try:
        devices = [*path_devices_by_role(cluster, asked).values()]
        await cluster.reconciler.in_kernel_thread(
            packets.begin, asked.watch, nft_matches_by_flow(cluster, asked), devices
        )
    except KernelError as error:
        log.warning("packets cannot be watched", error=str(error))
        return False

    async def expire() -> None:
        try:
            await trio.sleep(WATCHED_S)
        finally:
            with trio.CancelScope(shield=True):
                await cluster.reconciler.in_kernel_thread(packets.end, asked.watch)

    cluster.tasks.background(expire)
    return True


async def stop_packet_trace(cluster: Cluster, asked: EvidenceRequest) -> dict[str, Seen]:
    """Stop tracing packets, and return what happened to each group of packets (``nft_matches_by_flow``).

    "out" and "back" cover the probes of both the container and the daemon. "out_container" and
    "back_container" cover only the container's.
    """
    found = await cluster.reconciler.in_kernel_thread(cluster.kernel.packets.end, asked.watch)
    seen = {flow: to_observed_probes(result) for flow, result in found.items()}
    # Take the packet counts from the daemon's probes only. Those are all sent while both hosts are tracing,
    # so the two hosts' counts are comparable.
    for flow in ("out", "back"):
        real = seen.get(flow, Seen())
        counted = seen.pop(f"{flow}_counted", Seen())
        if real.stages:
            seen[f"{flow}_container"] = real
        if real.stages or real.dropped or counted.stages or counted.dropped:
            chosen = real if real.dropped or (real.stages and not counted.dropped) else counted
            seen[flow] = msgspec.structs.replace(
                chosen, stages=real.stages | counted.stages, counts=counted.counts
            )
    return seen


def nft_matches_by_flow(cluster: Cluster, asked: EvidenceRequest) -> dict[str, list[str]]:
    """Return the nft matches for each flow (a named group of packets) that this host should trace.

    "out" is the probes from source to target inside VXLAN, and "back" is the reverse. Each direction also has
    "*_counted" (the daemon's own probes), "*_bare" (not encapsulated), "*_arp" (the sender's ARP), "gossip_*"
    and "sealed_*" (WireGuard packets). "control_out" and "control_in" are this host's TCP connections to the
    other daemon, "control_asked" is that daemon's connections to this host, and "host_arp" is ARP between the
    two hosts.
    """
    found: dict[str, list[str]] = {}
    source, target = asked.ends
    other = bytes.fromhex(asked.other(cluster.me).host)
    for word, sender, receiver in (("out", source, target), ("back", target, source)):
        if sender.ip and receiver.ip:
            ips = ip_address(sender.ip).packed, ip_address(receiver.ip).packed
            *found[word], counted = packetwatch.match_vxlan_probes(
                *ips, cluster.settings.vxlan.port, asked.port * asked.udp
            )
            found[f"{word}_counted"] = [counted]
            # For replies from outside the cluster, match any destination address: because of masquerading
            # they are addressed to the host, not the container.
            to = ips[1] if sender.host else b""
            found[f"{word}_bare"] = packetwatch.match_plain_probes(
                ips[0], to, asked.port, answer=word == "back", udp=asked.udp
            )
            for address, port in asked.translated:
                pair = ip_address(source.ip).packed, ip_address(address).packed
                found[f"{word}_bare"] += packetwatch.match_plain_probes(
                    *(pair if word == "out" else pair[::-1]), port, answer=word == "back", udp=asked.udp
                )
            if sender.host:
                found[f"{word}_arp"] = packetwatch.match_neighbour_discovery(ips[0])
        sent = sender.host == cluster.me.hex()
        for kind, (address, here, there) in gossip_and_wireguard_ports(cluster, asked).items():
            match = packetwatch.match_udp_between_hosts(address, there if sent else here, sent=sent)
            if sent and sites.is_translated(cluster.node, other):  # the other host's router chose its port
                match = packetwatch.match_udp_from_port(address, here)
            found[f"{kind}_{word}"] = [match]
    if asked.handshake and source.ip and target.ip:
        found["acknowledged"] = [packetwatch.match_client_acks(source.ip, target.ip, asked.port)]
    if gossip := gossip_and_wireguard_ports(cluster, asked).get("gossip"):
        address, port = stream_address(cluster.node, other) or gossip[::2]
        own_port = gossip[1]
        found["control_asked"] = [packetwatch.match_syns_from(address, own_port)]
        found["control_out"] = [packetwatch.match_syns_to(address, port, sent=True)]
        found["control_in"] = [packetwatch.match_syns_to(address, port, sent=False)]
        found["host_arp"] = packetwatch.match_peer_neighbour_discovery(gossip[0])
    for server in (ip_address(each).packed for each in asked.upstream):
        found.setdefault("relay_out", []).append(
            packetwatch.match_udp_between_hosts(text_ip(server), 53, sent=True)
        )
        found.setdefault("relay_back", []).extend(
            packetwatch.match_plain_probes(server, b"", 53, answer=True, udp=True)
        )
    return found
