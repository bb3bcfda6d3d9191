"""The flows that each policy sees in a call to a Kubernetes Service (kubeservices.py). No I/O."""

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_address

from meshd.features.policy.audit.otherpolicy import Flows
from meshd.features.policy.explain.examine import FlowEnd, FlowOutcome, PolicySnapshot
from meshd.features.policy.explain.kubeservices import ServiceCall, Way
from meshd.features.policy.model.decide import EGRESS, INGRESS
from meshd.features.policy.model.peers import FlowPeer, PeerRole, peer_from_address
from meshd.features.policy.model.selectors import ProtocolPortRange


def network_policy_flows(call: ServiceCall, ways: Sequence[Way]) -> list[Flows]:
    """Return the flows that NetworkPolicy judges."""
    destinations: dict[tuple[tuple[str, ...], ProtocolPortRange, str, bool], set[str]] = {}
    for way in ways:
        address, ports = (call.address, way.called) if way.relayed else (way.backend, way.ports)
        destinations.setdefault(((*way.sources,), ports, "egress", False), set()).add(address)
        masqueraded = bool(way.seen_as) and [*way.sources] != [way.seen_as]
        sources = (way.seen_as,) if way.seen_as else (*way.sources, *filter(None, [call.source_range]))
        destinations.setdefault((sources, way.ports, "ingress", masqueraded), set()).add(way.backend)
    return [
        Flows(ips, sorted(to), ports, (side,), nat) for (ips, ports, side, nat), to in destinations.items()
    ]


def own_policy_outcomes(
    scene: PolicySnapshot, parties: Mapping[str, FlowEnd], call: ServiceCall, way: Way
) -> Iterator[FlowOutcome]:
    """Yield the verdicts of meshd's own policy (nftables/kubeproxy.py). ``parties`` are by address."""

    def party(ip: str) -> FlowEnd:
        return parties.get(ip) or FlowEnd(
            ip, peer_from_address(scene.network, ip_address(ip).packed, scene.internal.hosts)
        )

    def judge(source: FlowEnd, destination: str, ports: ProtocolPortRange, side: str) -> FlowOutcome:
        found = next(scene.evaluate_flows(source, party(destination), ports))
        dropped, audited = ((side,) * (side in each) for each in found.verdict[:2])
        return found._replace(verdict=found.verdict._replace(dropped=dropped, audited=audited))

    for source in way.sources:
        seen = party(way.seen_as or source)
        if way.masqueraded:
            own = source == way.backend or (party(source).peer.role is PeerRole.HOST and not way.relayed)
            anyone = FlowPeer(PeerRole.OUTSIDE, bytes(len(seen.peer.ip)))
            seen = party(source) if own else FlowEnd(f"{party(source).name} (masqueraded)", anyone)
        arrived = judge(seen, way.backend, way.ports, INGRESS)
        sent = judge(party(source), call.address, way.called, EGRESS)
        deferred = (sent.verdict.dropped or sent.verdict.audited) and not way.relayed
        if deferred:
            sent = judge(party(source), way.backend, way.ports, EGRESS)
        yield max(arrived, sent, key=lambda each: [*map(bool, each.verdict[:3])])  # the one that fares worse
