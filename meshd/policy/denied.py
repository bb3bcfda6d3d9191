"""Collects the denied flows from all hosts' kernel counters, and resolves their addresses to names."""

from collections import Counter
from collections.abc import Iterator
from typing import Literal

import msgspec

from meshd.model import NetworkId, text_ip
from meshd.policy import propagation, requests
from meshd.policy.decide import EGRESS, Policy, decide
from meshd.policy.domains import DomainRules
from meshd.policy.enforce import Enforcer
from meshd.policy.examine import Party, selector_for
from meshd.policy.peers import Role, address_peer, endpoint_peer
from meshd.policy.records import Policies
from meshd.policy.selectors import ICMP, OUTSIDE, SCTP, TCP, UDP, Ports
from meshd.policy.tables import Denied
from meshd.runtime.cluster import Cluster
from meshd.runtime.tables import Tables
from meshd.state.internet import host_addresses

QUERY = "policy-denied"
FLOWS_MAX = 2000  # limit on the flows that one host reports; a port scan produces far more
# If more external addresses than this are denied on one TCP or UDP port, meshd suggests one rule for the
# selector `outside` instead of a rule for each address.
CALLERS_MAX = 3


class DeniedFlow(msgspec.Struct, frozen=True, rename={"source": "from", "destination": "to"}):
    """A flow that no rule allowed, with its packet count.

    ``from`` and ``to`` are each an endpoint's or service's name, an address, or the word "host". The field
    ``host`` names the host that counted the packets. ``direction`` says whether ingress or egress isolation
    denied them. ``remedy`` is the command that would allow the flow from ``from_selector`` to
    ``to_selector``. It is empty if an endpoint no longer exists.
    """

    network: str
    source: str
    destination: str
    port: str
    packets: int
    verdict: Literal["dropped", "audit"]
    direction: Literal["ingress", "egress"]
    host: str
    from_selector: str
    to_selector: str
    remedy: str


class Denials(msgspec.Struct, frozen=True):
    """The denied flows, with the most packets first. ``warnings`` say why the list may be incomplete."""

    flows: list[DeniedFlow]
    warnings: list[str]


async def collect(cluster: Cluster, network: NetworkId | None) -> Denials:
    """Collect the denied flows of ``network``, or of all isolated networks, from their hosts."""
    policies = cluster.part(Policies).networks
    isolated = [id_ for id_, policy in policies.items() if policy.isolations and network in (None, id_)]
    hosts = {host for id_ in isolated for host in cluster.endpoints.hosts_on(id_)}
    hosts &= propagation.policy_hosts(cluster)
    answers = await propagation.ask_each(cluster, hosts, QUERY, network, Denials)
    flows = [flow for each in answers.values() for flow in each.flows]
    warnings = sorted(warning for each in answers.values() for warning in each.warnings)
    if silent := hosts - answers.keys():
        warnings.append(f"no answer from {propagation.named(cluster, silent)}, so the list may be incomplete")
    return Denials(sorted(flows, key=_rank), warnings)


def _rank(flow: DeniedFlow) -> tuple[object, ...]:
    return -flow.packets, *msgspec.structs.astuple(flow)


async def answer(cluster: Cluster, body: bytes) -> Denials:
    """Report this host's denied flows, except those that the policy allows by now."""
    wanted, host = msgspec.json.decode(body, type=bytes | None), cluster.host_name(cluster.me)
    counted: dict[NetworkId, list[Denied]] = {}
    everything = sorted(await cluster.part(Enforcer).denied(), key=lambda each: -each.packets)
    for each in everything:
        endpoint = cluster.endpoints.get(each.endpoint_id)
        if (
            endpoint is not None
            and endpoint.network in cluster.networks
            and wanted in (None, endpoint.network)
        ):
            counted.setdefault(endpoint.network, []).append(each)
    packets: Counter[DeniedFlow] = Counter()
    warnings = []
    for network, entries in counted.items():
        for flow, count in _named(cluster, network, entries):
            if len(packets) == FLOWS_MAX:
                warnings = [f"{host} has more denied flows than the {FLOWS_MAX} that are listed"]
                break
            packets[flow] += count
    return Denials(
        [msgspec.structs.replace(flow, packets=count) for flow, count in packets.items()], warnings
    )


def _named(cluster: Cluster, network: NetworkId, entries: list[Denied]) -> Iterator[tuple[DeniedFlow, int]]:
    """Yield each flow that is still denied, with names in place of its addresses, and its packet count.

    The IPv4 and IPv6 flows between the same two names compare equal, so the caller can add their counts.
    """
    policy, shown = cluster.part(Policies).of(network), cluster.networks.shown(network) or ""
    others = _parties(cluster, network, policy, {each.peer_ip for each in entries})
    outsiders = Counter(
        (each.endpoint_id, each.direction, each.protocol, each.port)
        for each in entries
        if others[each.peer_ip].peer.role is Role.OUTSIDE
    )
    for each in entries:
        endpoint, other = cluster.endpoints[each.endpoint_id], others[each.peer_ip]
        own_ip = next((ip for ip in endpoint.ips if len(ip) == len(each.peer_ip)), b"")
        own = Party(endpoint.name, endpoint_peer(endpoint, own_ip))
        if each.direction == EGRESS and (
            names := cluster.part(DomainRules).names(each.endpoint_id, each.peer_ip)
        ):
            other = other._replace(peer=other.peer._replace(domains=names))
        source, destination = (own, other) if each.direction == EGRESS else (other, own)
        service = policy.services.get(destination.service)
        port = service.targets.get((each.protocol, each.port), each.port) if service else each.port
        verdict = decide(policy, source.peer, destination.peer, each.protocol, port)
        if each.direction not in verdict.dropped + verdict.audited:
            continue
        ends = [selector_for(party.peer, policy) for party in (source, destination)]
        many = outsiders[each.endpoint_id, each.direction, each.protocol, each.port] > CALLERS_MAX
        if many and other.peer.role is Role.OUTSIDE:
            ends[other is destination] = str(OUTSIDE)
        ports = [str(Ports(each.protocol, port, port))] if each.protocol in (TCP, UDP, SCTP, ICMP) else []
        flow = DeniedFlow(
            shown, source.name, destination.name, str(Ports(each.protocol, each.port, each.port)), 0,
            "audit" if each.audit else "dropped", "egress" if each.direction == EGRESS else "ingress",
            cluster.host_name(cluster.me), ends[0], ends[1],
            requests.allow_command(shown, ends[0], ends[1], ports) if all(ends) else "",
        )  # fmt: skip
        yield flow, each.packets


def _parties(tables: Tables, network: NetworkId, policy: Policy, ips: set[bytes]) -> dict[bytes, Party]:
    """Identify what each address belongs to: a service, an endpoint, a host or something else."""
    found: dict[bytes, Party] = {}
    for name, service in policy.services.items():
        found |= {ip: Party(name, service.peer(ip), name) for ip in ips.intersection(service.ips)}
    for id_ in tables.endpoints.on(network):
        endpoint = tables.endpoints[id_]
        found |= {
            ip: Party(endpoint.name, endpoint_peer(endpoint, ip)) for ip in ips.intersection(endpoint.ips)
        }
    hosts = host_addresses(tables.hosts.values())
    for ip in ips - found.keys():
        peer = address_peer(tables.networks[network], ip, hosts)
        found[ip] = Party(peer.role.value if peer.role is Role.HOST else text_ip(ip), peer)
    return found
