"""Surveys a container's network namespace for `meshctl trace`.

The daemon lacks the privilege to enter a container's namespace. meshctl, as root, therefore starts
inside_program.py there, with a ContainerSurveyRequest in JSON as its argument. It prints a Survey as JSON.
"""

import errno
import socket
import sys
import time
from contextlib import closing, suppress
from ipaddress import ip_address
from pathlib import Path

import msgspec

from meshd.errors import KernelError
from meshd.features.diagnose.evidence import routing, survey
from meshd.features.diagnose.facts import Seen, Survey
from meshd.system.kernel.firewall import packetwatch, probe_matches
from meshd.system.kernel.firewall.nft import NftTableManager
from meshd.system.kernel.host import freezer, sockets
from meshd.system.kernel.interfaces import name_of
from meshd.system.kernel.netlink import iproute
from meshd.system.kernel.netlink.own_events import OwnEvents

# How long packets are watched. meshctl sends a probe every 0.1 s, but ARP is repeated only every second.
WATCH_S = 1.1
QUEUE_READS = 5  # how often the accept queue's length is read meanwhile
MATCH_BYTES_MAX = 16  # the most that one nft payload expression compares
IP_BIND_ADDRESS_NO_PORT = 24  # linux/in.h
# Name prefix of the nftables tables that trace packets. It differs from the daemon's prefix, because an
# endpoint can be in the host's namespace, where the daemon traces packets too.
TABLE = "meshctl"


class ContainerSurveyRequest(msgspec.Struct, frozen=True):
    """Describes the probes to watch for inside a container."""

    address: str  # the container's own address
    peer: str
    port: int  # TCP or UDP port, or 0 for pings
    serves: bool  # the container is the target of the trace, not its source
    udp: bool = False
    name: str = ""  # if the probes are DNS queries: the name that they ask for
    sender: str = ""  # the probes' source address; by default, ``address``
    only_sockets: bool = False  # list the listening sockets, and trace no packets


def survey_container(asked: ContainerSurveyRequest) -> Survey:
    """Trace the probes briefly, then read this namespace's devices and routes. Raises KernelError."""
    protocol = socket.IPPROTO_UDP if asked.udp else socket.IPPROTO_TCP
    listening = sockets.listening_addresses(protocol)
    if asked.only_sockets:
        return Survey(listening=listening)
    own = ip_address(asked.sender or asked.address).packed
    peer = ip_address(asked.peer).packed
    with iproute.connect() as ip:
        indexes = [each["index"] for each in ip.get_addr(address=asked.address)]
    device = name_of(indexes[0]) if indexes else ""
    flows = {
        "out": probe_matches.match_plain_probes(own, peer, asked.port, answer=asked.serves, udp=asked.udp),
        "in": probe_matches.match_plain_probes(peer, own, asked.port, answer=not asked.serves, udp=asked.udp),
        "arp": probe_matches.match_neighbour_discovery(own) + probe_matches.match_neighbour_discovery(peer),
    }
    if asked.name and ip_address(asked.peer).is_loopback:
        flows = _dns_forwarder_matches(asked)
    queue: list[int] = []
    before = survey.read_counters()
    own_events = OwnEvents()
    with closing(NftTableManager(own_events)) as firewall:
        watch = packetwatch.PacketTracer(firewall, own_events, TABLE)
        with suppress(KernelError):  # routes and counters are useful even if packets cannot be traced
            watch.begin("", flows, [device])
        try:
            for _ in range(QUEUE_READS):
                queue.append(sum(each.waiting for each in _listeners_on_port(socket.IPPROTO_TCP, asked.port)))
                time.sleep(WATCH_S / QUEUE_READS)
        finally:
            seen = {flow: to_observed_probes(result) for flow, result in watch.end("").items()}
    packet = routing.RouteLookupKey(
        seen.get("forwarded", Seen()).headers.get("sent", ("", asked.peer))[1],
        asked.sender or (asked.address if device else ""),
        protocol=protocol if asked.port else 0,
        port=0 if asked.serves else asked.port,
        mark=seen.get("out", Seen()).marks.get("leaves", 0),
    )
    found = survey.survey({"interface": device, "loopback": "lo"}, {"out": packet}, before)
    found = msgspec.structs.replace(found, listening=listening)
    if not asked.serves:
        return msgspec.structs.replace(found, seen=seen, exhausted_ports=_exhausted_ephemeral_range(asked))
    listeners = tuple(each.address_text for each in _listeners_on_port(protocol, asked.port))
    stuck = not asked.udp and queue[0] and queue == sorted(queue)
    frozen = freezer.frozen_cgroup(each.inode for each in _listeners_on_port(protocol, asked.port))
    return msgspec.structs.replace(
        found, seen=seen, listeners=listeners, frozen=frozen, unaccepted=queue[-1] if stuck else 0
    )


def _dns_forwarder_matches(asked: ContainerSurveyRequest) -> dict[str, list[str]]:
    """Match the DNS queries to a resolver on loopback, the queries that it forwards, and their answers."""
    labels = b"".join(bytes([len(each)]) + each for each in asked.name.encode().split(b"."))[:MATCH_BYTES_MAX]
    # The name follows the UDP and DNS headers. Matching it leaves out the container's other queries.
    name = f"@th,160,{8 * len(labels)} 0x{labels.hex()}"
    remote = ("ip {} != 127.0.0.0/8", "ip6 {} != ::1")
    return {
        "out": [f"{'ip6' if ':' in asked.peer else 'ip'} daddr {asked.peer} meta l4proto udp {name}"],
        "forwarded": [f"{each.format('daddr')} udp dport {asked.port} {name}" for each in remote],
        "answers": [f"{each.format('saddr')} udp sport {asked.port} {name}" for each in remote],
    }


def to_observed_probes(result: packetwatch.FlowTrace) -> Seen:
    """Convert the result of tracing one flow to ``Seen``, the type that is sent as JSON."""
    fields = result._asdict()
    rules = {name: fields[name]._asdict() for name in ("dropped_by", "changed_by") if fields[name]}
    return msgspec.convert(fields | rules | {"overflowed": bool(result.stages and not result.counts)}, Seen)


def _listeners_on_port(protocol: int, port: int) -> list[sockets.Listener]:
    return [each for each in sockets.listeners() if (each.protocol, each.port) == (protocol, port)]


def _exhausted_ephemeral_range(asked: ContainerSurveyRequest) -> tuple[int, int] | None:
    """Return the range of ephemeral ports if the kernel finds none free to connect to the peer, else None."""
    if not asked.port:
        return None
    family = socket.AF_INET6 if ":" in asked.peer else socket.AF_INET
    kind, no_port = (
        (socket.SOCK_DGRAM, errno.EAGAIN) if asked.udp else (socket.SOCK_STREAM, errno.EADDRNOTAVAIL)
    )
    with suppress(OSError), socket.socket(family, kind | socket.SOCK_NONBLOCK) as sock:
        # Bind first, because connect() also fails with EADDRNOTAVAIL if it finds no source address.
        sock.setsockopt(socket.IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1)
        sock.bind((asked.address, 0))
        if sock.connect_ex((asked.peer, asked.port)) == no_port:
            first, last = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()
            return int(first), int(last)
    return None


def main() -> None:
    """Print the survey that the program's argument asks for."""
    try:
        sys.stdout.buffer.write(
            msgspec.json.encode(
                survey_container(msgspec.json.decode(sys.argv[1], type=ContainerSurveyRequest))
            )
        )
    except KernelError as error:
        sys.exit(error.what)
