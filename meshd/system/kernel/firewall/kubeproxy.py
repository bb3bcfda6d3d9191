"""Finds a Kubernetes Service's backends in kube-proxy's rules. All calls block.

Unlike the API server, the rules show what this node really does, and reading them needs no credentials.
"""

import contextlib
import errno
import re
import socket
from collections.abc import Iterator, Sequence

from meshd.core.state.kubeservices import CHAIN, IPVS_DEVICE, TABLE, KubeProxyForwarding, ServicePortBackend
from meshd.errors import KernelError
from meshd.model import text_ip
from meshd.system.kernel import interfaces
from meshd.system.kernel.firewall import rawrules, rulewalk
from meshd.system.kernel.firewall.rawrules import LegacyTable, NftTable, Table
from meshd.system.kernel.firewall.rulewalk import Packet, RuleOutcome
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import addresses

ABOUT = "reading kube-proxy's rules"
NODE_PORTS = range(30000, 32768)  # Kubernetes' default
# The chains that refuse calls to a Service without backends, and to an unused ClusterIP.
IPTABLES_REFUSING = ("KUBE-SERVICES", "KUBE-EXTERNAL-SERVICES")
NFT_REFUSING = ("service-endpoints-check", "nodeport-endpoints-check", "cluster-ips-check")
_NFT_CHAIN = r"(?:service|external|endpoint)-[A-Z0-9]{8}-"
_NAME = re.compile(rf"(?:{_NFT_CHAIN})?([a-z0-9-]+/[a-z0-9-]+)(?:[/: ]|$)")  # in a chain's name or a comment
_EXTERNAL = re.compile(r"KUBE-EXT|external-[A-Z0-9]{8}-")


def read_service_forwarding(
    source: bytes, destination: bytes, protocol: int, port: int
) -> KubeProxyForwarding:
    """Say what this node does with a call. A protocol and port of 0 stand for all. Raises KernelError."""
    with netlink.connect(ABOUT) as link:
        names = interfaces.names_by_ifindex()
        holders = {names.get(each.ifindex) for each in addresses.read(link) if each.ip == destination}
    if IPVS_DEVICE in (names.values() if holders and port in NODE_PORTS else holders):
        raise KernelError(ABOUT, errno=errno.EOPNOTSUPP, words="its ipvs mode is not supported")
    packet = Packet(source, destination, bool(holders), protocol, port)
    with netlink.connect(ABOUT, netlink.NETLINK_NETFILTER) as link:
        found = _find_rule_outcomes(link, packet) if port or not holders else []
    return KubeProxyForwarding(
        sorted({*_backend_forwards(found)}), bool(holders), _source_ip_towards(destination)
    )


def _find_rule_outcomes(link: netlink.Netlink, packet: Packet) -> list[RuleOutcome]:
    family = "ip" if len(packet.destination) == 4 else "ip6"
    translating = [*rawrules.dnat_chains(link, family)]
    filters: list[Table] = [NftTable(link, family, "filter"), LegacyTable(family, "filter")]
    refusing = [(table, chain) for table in filters for chain in IPTABLES_REFUSING]
    *checks, last_check = ((NftTable(link, family, TABLE), chain) for chain in NFT_REFUSING)

    def walk(asked: Packet) -> list[RuleOutcome]:
        found = [
            each
            for start in translating
            for each in rulewalk.packet_outcomes(*start, asked)
            if each.address != b""
        ]
        served = {(each.protocol, each.port) for each in found}
        refused = (each for start in (*refusing, *checks) for each in rulewalk.packet_outcomes(*start, asked))
        return found + [each for each in refused if (each.protocol, each.port) not in served]

    if (found := walk(packet)) or packet.to_host:
        return found
    if packet.port:  # the other ports of an external address may belong to a real machine
        others = walk(packet._replace(protocol=0, port=0))
        found = [each for each in others if not any(map(_EXTERNAL.match, each.trail))]
    return found or rulewalk.packet_outcomes(*last_check, packet)


def _backend_forwards(endings: Sequence[RuleOutcome]) -> Iterator[ServicePortBackend]:
    for protocol, port, address, new_port, marked, trail in endings:
        if address is None:
            raise KernelError(ABOUT, errno=errno.EOPNOTSUPP, words="a DNAT rule has an unknown form")
        name = next((found[1] for each in trail if (found := _NAME.match(each))), "")
        own = not address or any(CHAIN.match(each) or re.match(_NFT_CHAIN, each) for each in trail)
        yield ServicePortBackend(
            name, protocol, port, text_ip(address) if address else "", new_port, marked, own
        )


def _source_ip_towards(destination: bytes) -> str:
    with (
        contextlib.suppress(OSError),
        socket.socket(frames.address_family(destination), socket.SOCK_DGRAM) as sock,
    ):
        sock.connect((text_ip(destination), 1))  # this sends nothing
        return str(sock.getsockname()[0])
    return ""
