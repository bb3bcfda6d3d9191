"""Collects this host's evidence about a path (facts.py), for a trace that runs here or on another host.

If the path does not work, both hosts start tracing packets (BEGIN, packet_trace.py), then send probes (LOOK,
host_probes.py), then report the packets they saw (END). Each phase ends on both hosts before the next begins,
so a slow host cannot miss a probe. Last, each host reads its routes, devices and counters (EXAMINE).
"""

import re
import socket
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import msgspec
import structlog
import trio

from meshd.core.plan import names
from meshd.core.plan.changes import kinds
from meshd.core.plan.host import forwarding
from meshd.core.plan.objects import BlockingChainFinding, DeviceFinding, Finding
from meshd.core.state.networks.prefixes import parse_used_prefix
from meshd.errors import KernelError, MeshdError
from meshd.features.diagnose.evidence import known, sites, survey
from meshd.features.diagnose.evidence.evidence_request import (
    EvidenceRequest,
    gossip_and_wireguard_ports,
    is_local_bridged_container,
    path_devices_by_role,
    validate_request,
)
from meshd.features.diagnose.evidence.host_probes import probe_local_container, send_tunnel_probes
from meshd.features.diagnose.evidence.packet_trace import start_packet_trace, stop_packet_trace
from meshd.features.diagnose.evidence.routing import RouteLookupKey
from meshd.features.diagnose.facts import End, HostEvidence, Interface, Seen, Step, Survey
from meshd.features.diagnose.faults import Cause, FaultLocation
from meshd.features.hosts import checksums, mtuwatch
from meshd.features.networks import encryption, overlaps
from meshd.model import HOST_NETNS, Kind, Network, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.query import Handler, Query
from meshd.system.agent.tables import Tables

log = structlog.get_logger("meshd.trace")


async def collect_host_facts(cluster: Cluster, request: EvidenceRequest) -> HostEvidence:
    """Collect this host's facts about the path, omitting any that cannot be determined.

    If packets are being traced (``request.watch``), also list missing kernel objects and send probes.
    """
    target = request.ends[1]
    peer = request.other(cluster.me).host
    fields: dict[str, Any] = {
        "versions": dict(_endpoint_record_versions(cluster, request)),
        "checksums": cluster.alarms.get(checksums.ALARM.code, ""),
    }

    network = cluster.networks.get(bytes.fromhex(request.network))
    if (
        network is not None
        and (tunnel_error := encryption.tunnel_error(cluster.reconciler, network)) is not None
    ):
        fields["tunnel"] = (tunnel_error.what, tunnel_error.hint)

    async def collect_field(field: str, read: Callable[..., Awaitable[object]], *arguments: object) -> None:
        try:
            fields[field] = await read(*arguments)
        except (MeshdError, OSError) as error:
            log.warning("a path is not known in full", lacks=field, error=str(error))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(collect_field, "interfaces", _inspect_local_interfaces, cluster, request)
        if peer not in ("", cluster.me.hex()):
            nursery.start_soon(
                collect_field, "carried", mtuwatch.measure_path_mtu, cluster, bytes.fromhex(peer)
            )
            nursery.start_soon(
                collect_field,
                "obstacles",
                known.known_connectivity_problems,
                cluster,
                bytes.fromhex(peer),
                bytes.fromhex(request.network),
            )
            fields |= sites.describe_peer_path(cluster, bytes.fromhex(peer))._asdict()
        if request.watch:
            nursery.start_soon(collect_field, "missing", _missing_kernel_objects, cluster, request)
            if network is not None:
                nursery.start_soon(
                    collect_field, "overlaps", _overlapping_routes, cluster, network, request.ends
                )
            nursery.start_soon(send_tunnel_probes, cluster, request)
            if is_local_bridged_container(cluster, target) and not request.internal and not request.udp:
                nursery.start_soon(collect_field, "answer", probe_local_container, target.ip, request.port)
    missing = {f"{each.object} {each.what}: {each.why}": each for each in fields.pop("missing", ())}
    closed = {row: each.family for row, each in missing.items() if isinstance(each, BlockingChainFinding)}
    return HostEvidence(**fields, rows=tuple(missing), closed_chains=closed or None)


async def survey_host_network(cluster: Cluster, request: EvidenceRequest) -> Survey:
    """Read this host's devices, routes and drop counters for the path. Raises KernelError.

    If ``request.watch`` is set, send probes first, to see which counters rise.
    """
    in_kernel_thread = cluster.reconciler.in_kernel_thread
    try:
        counters = await in_kernel_thread(survey.read_counters)
        if request.watch:
            await send_tunnel_probes(cluster, request)
        host_survey = await in_kernel_thread(
            survey.survey,
            path_devices_by_role(cluster, request),
            _route_lookup_packets(cluster, request),
            counters,
        )
    except MeshdError:
        raise
    except Exception as error:  # pyroute2 failing on a newer kernel's messages must not stop the daemon
        log.exception("survey failed")
        raise KernelError("surveying the host", words=repr(error)) from None
    cluster.forwarding = await in_kernel_thread(cluster.kernel.forwarding)
    unnamed = [""]  # only the remedy is used, so the network needs no name
    if ":" in request.ends[0].ip:
        advice = forwarding.forwarding_alarms(cluster.forwarding, v4_networks=[], v6_networks=unnamed)
    else:
        advice = forwarding.forwarding_alarms(cluster.forwarding, v4_networks=unnamed, v6_networks=[])
    alarms = [each for each in advice if each.kind is forwarding.NOT_FORWARDING]
    return msgspec.structs.replace(host_survey, enable_forwarding=alarms[0].remedy if alarms else "")


def _route_lookup_packets(cluster: Cluster, request: EvidenceRequest) -> dict[str, RouteLookupKey]:
    """Describe the packets whose routes are to be looked up, by kind of traffic (see Survey.routes)."""
    source, target = request.ends
    packets: dict[str, RouteLookupKey] = {}
    ports = gossip_and_wireguard_ports(cluster, request)
    if "gossip" in ports:
        own_vtep = text_ip(cluster.hosts[cluster.me].vtep)
        (address, _, port) = ports["gossip"]
        packets["control"] = RouteLookupKey(address, own_vtep, protocol=socket.IPPROTO_TCP, port=port)
        peer = cluster.hosts.get(bytes.fromhex(request.other(cluster.me).host))
        vxlan = (text_ip(peer.vtep) if peer is not None else address, 0, cluster.settings.vxlan.port)
        address, _, port = ports.get("sealed", vxlan)
        packets["tunnel"] = RouteLookupKey(address, own_vtep, protocol=socket.IPPROTO_UDP, port=port)
    bridge = path_devices_by_role(cluster, request).get("bridge")
    if bridge and source.ip and not target.host:
        protocol = 0
        if request.udp:
            protocol = socket.IPPROTO_UDP
        elif request.port:
            protocol = socket.IPPROTO_TCP
        packets["out"] = RouteLookupKey(target.ip, source.ip, bridge, protocol, request.port)
        packets["back"] = RouteLookupKey(source.ip, target.ip, survey.UPLINK, protocol)
    for end in request.ends:
        if is_local_bridged_container(cluster, end):
            packets[f"to {end.id}"] = RouteLookupKey(end.ip)
    if request.upstream:
        packets["relay"] = RouteLookupKey(request.upstream[0], protocol=socket.IPPROTO_UDP, port=53)
    return {key: packet._replace(mark=request.marks.get(key, 0)) for key, packet in packets.items()}


async def _overlapping_routes(cluster: Cluster, network: Network, ends: tuple[End, End]) -> tuple[Step, ...]:
    """Report this host's routes that overlap the network at an end's address. Raises KernelError."""
    host = FaultLocation(cluster.host_name(cluster.me))
    # Skips invalid text.
    ips = [parsed.prefix for end in ends if (parsed := parse_used_prefix(end.ip, end.name))]
    steps = []
    for route, alarm in await overlaps.read_overlapping_routes(cluster, [network]):
        if any(route.prefix.overlaps(ip) for ip in ips):
            detail = f"on {host}, {alarm.summary}"
            steps.append(host.fault_with_shell_remedy(Cause.ROUTE, detail, alarm.remedy, alarm.hint).step())
    return tuple(steps)


def _endpoint_record_versions(
    tables: Tables, request: EvidenceRequest
) -> Iterator[tuple[str, tuple[int, int]]]:
    for end in request.ends:
        for kind in (Kind.ENDPOINT, Kind.LOCAL_ENDPOINT):
            item = tables.store.get(kind, bytes.fromhex(end.id)) if end.id else None
            if item is not None and not item.dead:
                yield end.id, (item.version.incarnation, item.version.counter)


async def _inspect_local_interfaces(cluster: Cluster, request: EvidenceRequest) -> dict[str, Interface]:
    """Inspect the interface of each end of the path that is a container on this host."""
    interfaces: dict[str, Interface] = {}
    for end in request.ends:
        attachment = cluster.attachments.get(bytes.fromhex(end.id))
        if attachment is None or attachment.netns_cookie == HOST_NETNS or end.is_guest:
            continue
        device = await cluster.reconciler.in_kernel_thread(cluster.kernel.far_end, attachment.host_if)
        if device is not None:
            interfaces[end.id] = Interface(True, device.name, device.up, device.ips)
        # The interface was not found. If it is a veth, it is certainly gone. A macvlan or ipvlan may be in a
        # namespace that meshd has not found yet.
        elif attachment.host_if.startswith(names.VETH):
            interfaces[end.id] = Interface(False)
    return interfaces


async def _missing_kernel_objects(cluster: Cluster, request: EvidenceRequest) -> tuple[Finding, ...]:
    """List the missing kernel objects that this path needs."""
    network = bytes.fromhex(request.network)
    devices = {names.bridge(network), names.vxlan(network)}
    hosts = [cluster.hosts.get(bytes.fromhex(each.host)) for each in request.ends]
    identifiers: set[str] = set()
    for end in request.ends:
        identifiers |= {end.ip, end.mac, names.veth(bytes.fromhex(end.id))}
    identifiers |= {text_ip(facts.vtep) for facts in hosts if facts is not None}
    main_tables = kinds.with_table_name(kinds.FIREWALL, names.nft_table_name(cluster.settings.vxlan.port))

    def concerns_path(finding: Finding) -> bool:
        if isinstance(finding, BlockingChainFinding) or (finding.object, finding.what) == main_tables:
            return True
        if isinstance(finding, DeviceFinding) and finding.device in devices:
            return True
        return not identifiers.isdisjoint(_WORD.findall(finding.what))

    missing = (await cluster.reconciler.diff())["missing"]
    return tuple(filter(concerns_path, missing))


_WORD = re.compile(r"[\w:.]+")


BEGIN = Query("path-begin", EvidenceRequest, bool)
LOOK = Query("path-look", EvidenceRequest, HostEvidence)
END = Query("path-end", EvidenceRequest, dict[str, Seen])
EXAMINE = Query("path-examine", EvidenceRequest, Survey)


def path_query_handlers(cluster: Cluster, accelerates: Callable[[], bool]) -> list[Handler]:
    """Return the handlers of the queries about a path."""

    async def look(request: EvidenceRequest) -> HostEvidence:
        facts = await collect_host_facts(cluster, validate_request(request))
        return msgspec.structs.replace(facts, accelerates=accelerates())

    return [
        BEGIN.make_handler(lambda request: start_packet_trace(cluster, validate_request(request))),
        LOOK.make_handler(look),
        END.make_handler(lambda request: stop_packet_trace(cluster, validate_request(request))),
        EXAMINE.make_handler(lambda request: survey_host_network(cluster, validate_request(request))),
    ]
