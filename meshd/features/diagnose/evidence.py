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
from meshd.core.plan.objects import BlockingChainFinding, Finding
from meshd.core.state.networks.prefixes import parse_used_prefix
from meshd.errors import KernelError, MeshdError
from meshd.features.diagnose import known, sites, survey
from meshd.features.diagnose.evidence_request import (
    EvidenceRequest,
    gossip_and_wireguard_ports,
    is_local_bridged_container,
    path_devices_by_role,
    validate_request,
)
from meshd.features.diagnose.facts import End, HostEvidence, Interface, Seen, Step, Survey
from meshd.features.diagnose.faults import Cause, FaultLocation
from meshd.features.diagnose.host_probes import probe_local_container, send_probes
from meshd.features.diagnose.packet_trace import start_packet_trace, stop_packet_trace
from meshd.features.diagnose.routing import Packet
from meshd.features.hosts import checksums, mtuwatch
from meshd.features.networks import encryption, overlaps
from meshd.model import HOST_NETNS, Kind, Network, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.query import Handler, Query
from meshd.system.agent.tables import Tables

log = structlog.get_logger("meshd.trace")


async def collect_host_facts(cluster: Cluster, asked: EvidenceRequest) -> HostEvidence:
    """Collect this host's facts about the path, omitting any that cannot be determined.

    If packets are being traced (``asked.watch``), also list missing kernel objects and send probes.
    """
    target = asked.ends[1]
    other = asked.other(cluster.me).host
    found: dict[str, Any] = {
        "versions": dict(_endpoint_record_versions(cluster, asked)),
        "checksums": cluster.alarms.get(checksums.ALARM.code, ""),
    }  # fmt: skip

    network = cluster.networks.get(bytes.fromhex(asked.network))
    if network is not None and (down := encryption.tunnel_error(cluster.reconciler, network)) is not None:
        found["tunnel"] = (down.what, down.hint)

    async def note(field: str, look_at: Callable[..., Awaitable[object]], *about: object) -> None:
        try:
            found[field] = await look_at(*about)
        except (MeshdError, OSError) as error:
            log.warning("a path is not known in full", lacks=field, error=str(error))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(note, "interfaces", _inspect_local_interfaces, cluster, asked)
        if other not in ("", cluster.me.hex()):
            nursery.start_soon(note, "carried", mtuwatch.measure, cluster, bytes.fromhex(other))
            nursery.start_soon(
                note,
                "obstacles",
                known.known_connectivity_problems,
                cluster,
                bytes.fromhex(other),
                bytes.fromhex(asked.network),
            )
            found |= sites.route(cluster, bytes.fromhex(other))._asdict()
        if asked.watch:
            nursery.start_soon(note, "missing", _missing_kernel_objects, cluster, asked)
            if network is not None:
                nursery.start_soon(note, "overlaps", _overlapping_routes, cluster, network, asked.ends)
            nursery.start_soon(send_probes, cluster, asked)
            if is_local_bridged_container(cluster, target) and not asked.internal and not asked.udp:
                nursery.start_soon(note, "answer", probe_local_container, target.ip, asked.port)
    missing = {f"{each.object} {each.what}: {each.why}": each for each in found.pop("missing", ())}
    closed = {row: each.family for row, each in missing.items() if isinstance(each, BlockingChainFinding)}
    return HostEvidence(**found, rows=tuple(missing), closed_chains=closed or None)


async def survey_host_network(cluster: Cluster, asked: EvidenceRequest) -> Survey:
    """Read this host's devices, routes and drop counters for the path. Raises KernelError.

    If ``asked.watch`` is set, send probes first, to see which counters rise.
    """
    in_kernel_thread = cluster.reconciler.in_kernel_thread
    try:
        before = await in_kernel_thread(survey.read_counters)
        if asked.watch:
            await send_probes(cluster, asked)
        found = await in_kernel_thread(
            survey.survey,
            path_devices_by_role(cluster, asked),
            _route_lookup_packets(cluster, asked),
            before,
        )
    except MeshdError:
        raise
    except Exception as error:  # pyroute2 failing on a newer kernel's messages must not stop the daemon
        log.exception("survey failed")
        raise KernelError("surveying the host", words=repr(error)) from None
    cluster.forwarding = await in_kernel_thread(cluster.kernel.forwarding)
    networks = ((), ("",)) if ":" in asked.ends[0].ip else (("",), ())
    advice = forwarding.advice(cluster.forwarding, *networks)
    off = [each for each in advice if each.kind is forwarding.NOT_FORWARDING]
    return msgspec.structs.replace(found, enable_forwarding=off[0].remedy if off else "")


def _route_lookup_packets(cluster: Cluster, asked: EvidenceRequest) -> dict[str, Packet]:
    """Describe the packets whose routes are to be looked up, by kind of traffic (see Survey.routes)."""
    source, target = asked.ends
    found: dict[str, Packet] = {}
    ports = gossip_and_wireguard_ports(cluster, asked)
    if "gossip" in ports:
        own = text_ip(cluster.hosts[cluster.me].vtep)
        (address, _, port) = ports["gossip"]
        found["control"] = Packet(address, own, protocol=socket.IPPROTO_TCP, port=port)
        theirs = cluster.hosts.get(bytes.fromhex(asked.other(cluster.me).host))
        vxlan = (text_ip(theirs.vtep) if theirs is not None else address, 0, cluster.settings.vxlan.port)
        address, _, port = ports.get("sealed", vxlan)
        found["tunnel"] = Packet(address, own, protocol=socket.IPPROTO_UDP, port=port)
    bridge = path_devices_by_role(cluster, asked).get("bridge")
    if bridge and source.ip and not target.host:
        protocol = socket.IPPROTO_UDP if asked.udp else socket.IPPROTO_TCP if asked.port else 0
        found["out"] = Packet(target.ip, source.ip, bridge, protocol, asked.port)
        found["back"] = Packet(source.ip, target.ip, survey.UPLINK, protocol)
    found |= {
        f"to {end.id}": Packet(end.ip) for end in asked.ends if is_local_bridged_container(cluster, end)
    }
    for server in asked.upstream[:1]:
        found["relay"] = Packet(server, protocol=socket.IPPROTO_UDP, port=53)
    return {key: packet._replace(mark=asked.marks.get(key, 0)) for key, packet in found.items()}


async def _overlapping_routes(cluster: Cluster, network: Network, ends: tuple[End, End]) -> tuple[Step, ...]:
    """Report this host's routes that overlap the network at an end's address. Raises KernelError."""
    host = FaultLocation(cluster.host_name(cluster.me))
    # Skips invalid text.
    ips = [parsed.prefix for end in ends if (parsed := parse_used_prefix(end.ip, end.name))]
    return tuple(
        host.fault_with_shell_remedy(
            Cause.ROUTE, f"on {host}, {alarm.summary}", alarm.remedy, alarm.hint
        ).step()
        for route, alarm in await overlaps.read(cluster, [network])
        if any(route.prefix.overlaps(ip) for ip in ips)
    )


def _endpoint_record_versions(
    tables: Tables, asked: EvidenceRequest
) -> Iterator[tuple[str, tuple[int, int]]]:
    for each in asked.ends:
        for kind in (Kind.ENDPOINT, Kind.LOCAL_ENDPOINT):
            item = tables.store.get(kind, bytes.fromhex(each.id)) if each.id else None
            if item is not None and not item.dead:
                yield each.id, (item.version.incarnation, item.version.counter)


async def _inspect_local_interfaces(cluster: Cluster, asked: EvidenceRequest) -> dict[str, Interface]:
    """Inspect the interface of each end of the path that is a container on this host."""
    found: dict[str, Interface] = {}
    for each in asked.ends:
        at = cluster.attachments.get(bytes.fromhex(each.id))
        if at is None or at.netns_cookie == HOST_NETNS:
            continue
        there = await cluster.reconciler.in_kernel_thread(cluster.kernel.far_end, at.host_if)
        if there is not None:
            found[each.id] = Interface(True, there.name, there.up, there.ips)
        # The interface was not found. If it is a veth, it is certainly gone. A macvlan or ipvlan may be in a
        # namespace that meshd has not found yet.
        elif at.host_if.startswith(names.VETH):
            found[each.id] = Interface(False)
    return found


async def _missing_kernel_objects(cluster: Cluster, asked: EvidenceRequest) -> tuple[Finding, ...]:
    """List the missing kernel objects that this path needs."""
    network = bytes.fromhex(asked.network)
    devices = {names.bridge(network), names.vxlan(network)}
    words = {*map(kinds.LINK.text, devices)}
    hosts = [cluster.hosts.get(bytes.fromhex(each.host)) for each in asked.ends]
    about = {word for end in asked.ends for word in (end.ip, end.mac, names.veth(bytes.fromhex(end.id)))}
    about |= {text_ip(facts.vtep) for facts in hosts if facts is not None}
    main_tables = kinds.with_table_name(kinds.FIREWALL, names.table(cluster.settings.vxlan.port))
    missing = (await cluster.reconciler.diff())["missing"]
    return tuple(
        each
        for each in missing
        if each.what in words
        or about & {*_WORD.findall(each.what)}
        or (each.object, each.what) == main_tables
        or isinstance(each, BlockingChainFinding)
        or (each.object == "addr" and devices & {*each.what.split()})
    )


_WORD = re.compile(r"[\w:.]+")


BEGIN = Query("path-begin", EvidenceRequest, bool)
LOOK = Query("path-look", EvidenceRequest, HostEvidence)
END = Query("path-end", EvidenceRequest, dict[str, Seen])
EXAMINE = Query("path-examine", EvidenceRequest, Survey)


def handlers(cluster: Cluster) -> list[Handler]:
    """Return the handlers of the queries about a path."""
    return [
        BEGIN.answered_by(lambda asked: start_packet_trace(cluster, validate_request(asked))),
        LOOK.answered_by(lambda asked: collect_host_facts(cluster, validate_request(asked))),
        END.answered_by(lambda asked: stop_packet_trace(cluster, validate_request(asked))),
        EXAMINE.answered_by(lambda asked: survey_host_network(cluster, validate_request(asked))),
    ]
