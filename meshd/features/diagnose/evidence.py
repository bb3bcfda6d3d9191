"""Collects this host's evidence about a path (facts.py), for a trace that runs here or on another host.

If the path does not work, both hosts start watching packets (``start_packet_trace``), then send probes
(``collect_host_facts``), then report the packets they saw (``stop_packet_trace``). Each phase ends on both
hosts before the next begins, so a slow host cannot miss a probe. Last, each host reads its routes, devices
and counters (``survey_host_network``).
"""

import re
import socket
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import Annotated, Any

import msgspec
import structlog
import trio

from meshd.core.plan import names
from meshd.core.plan.changes import kinds
from meshd.core.plan.desired import BRIDGED_DRIVERS
from meshd.core.plan.host import forwarding
from meshd.core.plan.objects import BlockingChainFinding, Finding
from meshd.core.plan.reserved_numbers import HEALTH_CHECK_PRIORITY
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.core.state.networks.prefixes import parse_used_prefix
from meshd.errors import BadRequest, KernelError, MeshdError
from meshd.features.diagnose import known, sites, survey
from meshd.features.diagnose.facts import Answer, End, HexId, HostEvidence, Interface, Seen, Step, Survey
from meshd.features.diagnose.faults import Cause, FaultLocation
from meshd.features.diagnose.inside import to_observed_probes
from meshd.features.diagnose.routing import Packet
from meshd.features.diagnose.sites import stream_address
from meshd.features.hosts import checksums, mtuwatch
from meshd.features.networks import encryption, overlaps
from meshd.model import HOST_NETNS, HostId, Kind, Network, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.query import Handler, Query
from meshd.system.agent.tables import Tables
from meshd.system.kernel.firewall import packetwatch

log = structlog.get_logger("meshd.trace")

WATCHED_S = 30.0  # packet tracing stops after this long, even if the requesting host never ends it
# The number of probes that the daemon sends, and their interval. There are enough to reveal partial loss, and
# they span more than 1 s, so that the kernel retries ARP meanwhile.
PROBES, PROBE_EVERY_S = 32, 0.033
TRANSLATED_MAX = 16
ANSWER_S = 3.5  # timeout of a TCP probe; the kernel gives up resolving a neighbour after 3 s
IP_TRANSPARENT, IPV6_TRANSPARENT = 19, 75  # linux/in.h, linux/in6.h
SO_BINDTODEVICE = 25  # asm-generic/socket.h
_WITHOUT_PORT: dict[Answer, Answer] = {"refused": "answered", "silent": ""}

Mark = Annotated[int, msgspec.Meta(ge=0, lt=2**32)]
WatchName = Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{8})?$")]


class EvidenceRequest(msgspec.Struct, frozen=True):
    """Describes the path that a host is asked to examine."""

    ends: tuple[End, End]  # the source and the target
    network: HexId  # the network's id; "" if the hosts share no network
    watch: WatchName = ""  # a random id for this run of packet tracing; "" if packets are not traced
    port: int = 0  # TCP or UDP port, or 0 for any
    internal: bool = False  # the network has no gateway, so the target's host cannot probe the target
    marks: dict[str, Mark] = {}  # the fwmark for each route look-up, by the keys of Survey.routes
    udp: bool = False
    # The (address, port) pairs to which the source's host DNATs the probes.
    translated: Annotated[tuple[tuple[str, int], ...], msgspec.Meta(max_length=TRANSLATED_MAX)] = ()
    # For DNS probes: the resolvers to which the source's host relays the queries.
    upstream: Annotated[tuple[str, ...], msgspec.Meta(max_length=TRANSLATED_MAX)] = ()
    handshake: bool = False  # also trace the source's TCP acknowledgements, as the flow "acknowledged"

    def other(self, me: HostId) -> End:
        """Return the end of the path that is not on this host, or the source if both ends are here."""
        return next((end for end in self.ends if end.host != me.hex()), self.ends[0])


async def start_packet_trace(cluster: Cluster, asked: EvidenceRequest) -> bool:
    """Start tracing the path's packets with nftables. Return False if the kernel or nft refuses."""
    packets = cluster.kernel.packets
    try:
        devices = [*_path_devices_by_role(cluster, asked).values()]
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
        for kind, (address, here, there) in _gossip_and_wireguard_ports(cluster, asked).items():
            match = packetwatch.match_udp_between_hosts(address, there if sent else here, sent=sent)
            if sent and sites.is_translated(cluster.node, other):  # the other host's router chose its port
                match = packetwatch.match_udp_from_port(address, here)
            found[f"{kind}_{word}"] = [match]
    if asked.handshake and source.ip and target.ip:
        found["acknowledged"] = [packetwatch.match_client_acks(source.ip, target.ip, asked.port)]
    if gossip := _gossip_and_wireguard_ports(cluster, asked).get("gossip"):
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


def _gossip_and_wireguard_ports(cluster: Cluster, asked: EvidenceRequest) -> dict[str, tuple[str, int, int]]:
    """Return (other host's address, local port, remote port) for gossip and, if used, for WireGuard.

    The keys are "gossip" and "sealed". The result is empty if the path involves no other known host.
    """
    other = bytes.fromhex(asked.other(cluster.me).host)
    address = cluster.node.address_of(other)
    if address is None or other == cluster.me:
        return {}
    found = {"gossip": (address.host, cluster.members[cluster.me].address.port, address.port)}
    network = cluster.networks.get(bytes.fromhex(asked.network))
    mine = cluster.hosts.get(cluster.me)
    theirs = cluster.hosts.get(other)
    if network is not None and is_encrypted(network) and mine is not None and theirs is not None:
        outer = address.host if other in cluster.node.routes.topology.indirect else text_ip(theirs.vtep)
        found["sealed"] = (outer, mine.tunnel_port, theirs.tunnel_port)
    return found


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
            nursery.start_soon(_send_probes, cluster, asked)
            if _is_local_bridged_container(cluster, target) and not asked.internal and not asked.udp:
                nursery.start_soon(note, "answer", answered, target.ip, asked.port)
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
            await _send_probes(cluster, asked)
        found = await in_kernel_thread(
            survey.survey,
            _path_devices_by_role(cluster, asked),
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


def with_observed_fwmarks(asked: EvidenceRequest, host: str, seen: Mapping[str, Seen]) -> EvidenceRequest:
    """Return ``asked`` with the fwmarks that the probes had on ``host``, as routing may depend on them."""
    word = "out" if host == asked.ends[0].host else "back"
    flows = {
        "tunnel": (f"sealed_{word}", word),
        "control": ("control_out",),
        "out": ("out_bare",),
        "back": ("back_bare",),
    }
    marks = {}
    for traffic, candidates in flows.items():
        by_stage = next((seen[name].marks for name in candidates if name in seen), {})
        marks[traffic] = by_stage.get("leaves") or by_stage.get("routed", 0)
    return msgspec.structs.replace(asked, marks=marks)


def _path_devices_by_role(tables: Tables, asked: EvidenceRequest) -> dict[str, str]:
    """Return the names of this host's devices on the path, by role ("bridge", "underlay" and so on)."""
    network_id = bytes.fromhex(asked.network)
    network = tables.networks.get(network_id)
    mine = tables.hosts.get(tables.me)
    found = {"underlay": mine.nic if mine is not None else ""}
    if network is not None and network.driver in BRIDGED_DRIVERS:
        found |= {"bridge": names.bridge(network_id), "vxlan": names.vxlan(network_id)}
    if network is not None and is_encrypted(network):
        found["tunnel"] = names.tunnel(tables.me)
    for each in asked.ends:
        at = tables.attachments.get(bytes.fromhex(each.id))
        if at is not None and at.host_if.startswith(names.VETH):
            found[f"port {each.id}"] = at.host_if
    return found


def _route_lookup_packets(cluster: Cluster, asked: EvidenceRequest) -> dict[str, Packet]:
    """Describe the packets whose routes are to be looked up, by kind of traffic (see Survey.routes)."""
    source, target = asked.ends
    found: dict[str, Packet] = {}
    ports = _gossip_and_wireguard_ports(cluster, asked)
    if "gossip" in ports:
        own = text_ip(cluster.hosts[cluster.me].vtep)
        (address, _, port) = ports["gossip"]
        found["control"] = Packet(address, own, protocol=socket.IPPROTO_TCP, port=port)
        theirs = cluster.hosts.get(bytes.fromhex(asked.other(cluster.me).host))
        vxlan = (text_ip(theirs.vtep) if theirs is not None else address, 0, cluster.settings.vxlan.port)
        address, _, port = ports.get("sealed", vxlan)
        found["tunnel"] = Packet(address, own, protocol=socket.IPPROTO_UDP, port=port)
    bridge = _path_devices_by_role(cluster, asked).get("bridge")
    if bridge and source.ip and not target.host:
        protocol = socket.IPPROTO_UDP if asked.udp else socket.IPPROTO_TCP if asked.port else 0
        found["out"] = Packet(target.ip, source.ip, bridge, protocol, asked.port)
        found["back"] = Packet(source.ip, target.ip, survey.UPLINK, protocol)
    found |= {
        f"to {end.id}": Packet(end.ip) for end in asked.ends if _is_local_bridged_container(cluster, end)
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


def _is_local_bridged_container(tables: Tables, end: End) -> bool:
    """Return whether an end of the path is a container on one of this host's bridges."""
    id_ = bytes.fromhex(end.id)
    endpoint = tables.endpoints.get(id_)
    at = tables.attachments.get(id_)
    if endpoint is None or at is None or not end.ip or not at.host_if.startswith(names.VETH):
        return False
    return ip_address(end.ip).packed in endpoint.ips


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


async def _send_probes(cluster: Cluster, asked: EvidenceRequest) -> None:
    """Send UDP probes through the tunnel, using the local container's address as their source.

    They take the same path as the container's own packets, so tracing them shows where packets are lost. They
    never reach the remote container, because the remote bridge does not know this bridge's MAC.

    Also connect to the other daemon, so that the trace shows where TCP is dropped.
    """
    other = bytes.fromhex(asked.other(cluster.me).host)
    if other != cluster.me and (address := cluster.node.address_of(other)) is not None:
        cluster.tasks.background(cluster.peers.streams.check, other, address)
    source, target = (
        asked.ends if _is_local_bridged_container(cluster, asked.ends[0]) else reversed(asked.ends)
    )
    crosses = _is_local_bridged_container(cluster, source) and target.host not in ("", source.host)
    for _ in range(PROBES):
        if crosses:
            with (
                suppress(OSError),
                _socket_with_container_source(source.ip, names.bridge(bytes.fromhex(asked.network))) as sock,
            ):
                sock.sendto(b"", (target.ip, packetwatch.PROBE_PORT))
        await trio.sleep(PROBE_EVERY_S)


def _socket_with_container_source(ip: str, device: str) -> socket.socket:
    """Open a UDP socket that sends through ``device`` from a container's address. Raises OSError."""
    v6 = ":" in ip
    sock = socket.socket(socket.AF_INET6 if v6 else socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        level, option = (socket.IPPROTO_IPV6, IPV6_TRANSPARENT) if v6 else (socket.IPPROTO_IP, IP_TRANSPARENT)
        sock.setsockopt(level, option, 1)
        sock.setsockopt(socket.SOL_SOCKET, SO_BINDTODEVICE, device.encode())
        sock.bind((ip, 0))
    except OSError:
        sock.close()
        raise
    return sock


async def answered(ip: str, port: int) -> Answer:
    """Probe a local container over TCP. If ``port`` is 0, a refused connection also counts as an answer."""
    # Mark the probe as a health check, so that network policy lets it reach an isolated container.
    answer = await known.connect(ip, port or packetwatch.PROBE_PORT, ANSWER_S, HEALTH_CHECK_PRIORITY)
    # If no port was requested, a timeout proves nothing: a firewall may block our default port.
    return answer if port else _WITHOUT_PORT.get(answer, answer)


def validate_request(asked: EvidenceRequest) -> EvidenceRequest:
    """Return another host's request if its addresses, which end up in nft rules, are valid.

    Raises BadRequest.
    """
    try:
        for end in asked.ends:
            ip_address(end.ip or "::")
        for address in (*(each for each, _ in asked.translated), *asked.upstream):
            ip_address(address)
    except ValueError:
        raise BadRequest("the question is not understood") from None
    return asked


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
