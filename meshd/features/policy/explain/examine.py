"""Answers "may FROM reach TO?", where each end can stand for many endpoints or addresses. No I/O."""

import ipaddress
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from meshd.core.plan import portranges
from meshd.core.state.internet import NOT_PUBLIC
from meshd.errors import BadRequest
from meshd.features.policy.model.decide import EGRESS, INGRESS, Policy, Verdict, decide_flow_verdict
from meshd.features.policy.model.internal import InternalAddresses
from meshd.features.policy.model.peers import FlowPeer, PeerRole, peer_from_address, peer_from_endpoint
from meshd.features.policy.model.selectors import (
    DOMAIN_KINDS,
    ICMP,
    INTERNET,
    INTERNET_WORD,
    TCP,
    UDP,
    ProtocolPortRange,
    Selector,
    SelectorKind,
    excluded_cidrs,
    matches,
    matching_domain_selectors,
    prefix_of,
)
from meshd.model import Endpoint, Network, text_ip

_Prefix = ipaddress.IPv4Network | ipaddress.IPv6Network
_EVERYWHERE = {4: ipaddress.ip_network("0.0.0.0/0"), 6: ipaddress.ip_network("::/0")}


class FlowEnd(NamedTuple):
    """One end of a flow, with the name that messages show for it."""

    name: str
    peer: FlowPeer
    service: str = ""  # if this party is a backend that is reached through a service, that service's name
    # True if no endpoint matched the selector. This end of the flow is then a stand-in, which has only the
    # name or the labels that the selector asks for.
    imagined: bool = False


class FlowOutcome(NamedTuple):
    """The verdict on one flow."""

    source: FlowEnd
    destination: FlowEnd
    ports: ProtocolPortRange  # the protocol and destination port; for a call to a service, the backend's port
    verdict: Verdict


class PolicySnapshot(NamedTuple):
    """A network with its policy and the addresses that are in use."""

    network: Network
    policy: Policy
    endpoints: Sequence[Endpoint] = ()
    resolvers: Sequence[bytes] = ()  # the DNS servers of this host
    published: Mapping[str, tuple[str, ...]] = {}  # the published ports of each service, by its name
    internal: InternalAddresses = InternalAddresses()  # with the hosts' own public addresses
    # By (an endpoint's address, an outside address): the names that the endpoint has resolved to it.
    resolved: Mapping[tuple[bytes, bytes], tuple[str, ...]] = {}

    def examine(
        self, source: Selector, destination: Selector, ports: ProtocolPortRange, *, direct: bool = False
    ) -> list[FlowOutcome]:
        """Judge the flows from ``source`` to ``ports`` of ``destination``. Raises BadRequest.

        Of the flows that the policy treats alike, only one sample is judged. With ``direct``, flows that
        bypass a service and go straight to its backends are judged too.
        """
        callers = self.parties(source)
        called = self.parties(destination)
        outcomes = [
            outcome
            for caller in callers
            for each in called
            if len({len(caller.peer.ip), len(each.peer.ip)} - {0}) < 2
            and PeerRole.ENDPOINT in (caller.peer.role, each.peer.role)
            for port in self._ports(caller, each, self._to_service_port(caller, each, ports))
            for outcome in self.evaluate_flows(caller, each, port, direct=direct)
        ]
        if not outcomes:
            what = f"no flow from {source} to {destination} involves an endpoint and a single address family"
            raise BadRequest(what, "the policy applies only to the traffic of endpoints")
        return outcomes

    def evaluate_flows(
        self, source: FlowEnd, destination: FlowEnd, port: ProtocolPortRange, *, direct: bool = False
    ) -> Iterator[FlowOutcome]:
        """Judge the flows between two ends.

        If the destination is a service's backend, ``direct`` also judges flows that bypass the service.
        """
        yield (usual := self._evaluate_flow(source, destination, port))
        if not usual.destination.service:
            return
        if source.peer == destination.peer and usual.verdict.allowed:
            service = self.policy.services[destination.service]
            name = f"{source.name} (arriving from the service's address)"
            itself = FlowEnd(name, service.peer_for(source.peer.ip))
            yield self._evaluate_flow(itself, destination, port)
        for each in dict.fromkeys((port, usual.ports)) if direct else ():
            yield self._evaluate_flow(source, destination._replace(service=""), each)

    def _to_service_port(
        self, source: FlowEnd, destination: FlowEnd, asked: ProtocolPortRange
    ) -> ProtocolPortRange:
        """Translate a host port that the destination's service publishes into the service's port.

        ``asked`` is returned unchanged if it is no such port, if the service or its backends use the same
        number, or if the source is neither a host nor an outside address.
        """
        service = self.policy.services.get(destination.service)
        if (
            service is None
            or source.peer.role not in (PeerRole.OUTSIDE, PeerRole.HOST)
            or asked.first != asked.last
        ):
            return asked
        if any(
            key[0] == asked.protocol and asked.first in (key[1], to) for key, to in service.targets.items()
        ):
            return asked
        for each in portranges.parse_skipping_unknown(self.published.get(destination.service, ())):
            in_family = not source.peer.ip or each.has_family(4 if len(source.peer.ip) == 4 else 6)
            if each.protocol == asked.protocol and asked.first in each.ports and in_family:
                return ProtocolPortRange(
                    each.protocol, each.target_port_of(asked.first), each.target_port_of(asked.first)
                )
        return asked

    def _evaluate_flow(self, source: FlowEnd, destination: FlowEnd, port: ProtocolPortRange) -> FlowOutcome:
        """Judge one flow. If the destination's service has this port, judge it as a call to the service."""
        if names := self.resolved.get((source.peer.ip, destination.peer.ip)):
            internal = self.internal.include(destination.peer.ip)
            destination = destination._replace(
                peer=destination.peer._replace(domains=names, internal=internal)
            )
        service = self.policy.services.get(destination.service)
        target = None if service is None else service.targets.get((port.protocol, port.first))
        verdict = decide_flow_verdict(
            self.policy, source.peer, destination.peer, port.protocol, target or port.first
        )
        if service is None or target is None:
            return FlowOutcome(source, destination._replace(service=""), port, verdict)
        first = decide_flow_verdict(
            self.policy, source.peer, service.peer_for(source.peer.ip), port.protocol, target
        )
        both = Verdict(
            dropped=first.dropped + verdict.for_ingress().dropped,
            audited=first.audited + verdict.for_ingress().audited,
            rules=tuple(sorted({*first.rules, *verdict.rules})),
        )
        return FlowOutcome(source, destination, ProtocolPortRange(port.protocol, target, target), both)

    def parties(self, selector: Selector) -> list[FlowEnd]:
        """Return the matching endpoints and addresses, but only one from each group with equal rights."""
        kinds: dict[object, FlowEnd] = {}
        asked = {own: names for (own, _), names in self.resolved.items()}
        for party in self.matching_flow_ends(selector):
            peer = party.peer
            policy = self.policy
            modes = policy.mode(peer, INGRESS), policy.mode(peer, EGRESS)
            selectors = policy.selectors.matching(peer), asked.get(peer.ip)
            kinds.setdefault((peer.role, len(peer.ip), peer.resolver, party.service, selectors, modes), party)
        return [*kinds.values()]

    def matching_flow_ends(self, selector: Selector) -> Iterator[FlowEnd]:
        """Yield all matching endpoints, and samples of the other matching addresses."""
        if selector.form is SelectorKind.NAME_OR_SERVICE and selector.value in self.policy.services:
            backends = self.policy.services[selector.value].backends
            yield from self._backends(selector.value)
            yield from (each for each in self._endpoints(selector) if not matches(backends, each.peer))
        elif selector.form in (SelectorKind.NAME_OR_SERVICE, SelectorKind.NAME, SelectorKind.LABELS):
            yield from [*self._endpoints(selector)] or [_hypothetical_endpoint(selector)]
        elif selector.form in DOMAIN_KINDS:
            below = (
                selector._replace(value=each.value)
                for each in self.policy.selectors.domains
                if selector in matching_domain_selectors(each.value)
            )
            if selector.form is SelectorKind.DOMAIN:
                yield from self._domains([selector, *below])
            else:
                for each in (selector, *below):
                    yield FlowEnd(str(each), FlowPeer(PeerRole.OUTSIDE, domains=(each.value,), internal=True))
        else:
            yield from self._endpoints(selector)
            yield from self._addresses(selector)
            if selector.form in (SelectorKind.ANY, SelectorKind.OUTSIDE, SelectorKind.INTERNET):
                yield from self._domains([*self.policy.selectors.domains])
            if selector.form is SelectorKind.ANY:
                yield FlowEnd("a new endpoint", FlowPeer(PeerRole.ENDPOINT), imagined=True)

    def _domains(self, selectors: Sequence[Selector]) -> Iterator[FlowEnd]:
        """Yield each DNS name at a public address of each family, one that rules do not single out."""
        ruled = self.policy.selectors

        def mentions(peer: FlowPeer) -> int:
            ranges = sum(each.form is SelectorKind.PREFIX for each in ruled.matching(peer))
            return ranges + sum(not matches(each, peer) for each in ruled.internet)

        public = [each.peer for each in self._addresses(INTERNET)] if selectors else []
        for size in sorted({len(peer.ip) for peer in public}):
            peer = min((each for each in public if len(each.ip) == size), key=mentions)
            yield from (FlowEnd(str(each), peer._replace(domains=(each.value,))) for each in selectors)

    def _backends(self, service: str) -> list[FlowEnd]:
        selector = self.policy.services[service].backends
        found = [*self._endpoints(selector)] or [_hypothetical_endpoint(selector)]
        return [party._replace(service=service) for party in found]

    def _endpoints(self, selector: Selector) -> Iterator[FlowEnd]:
        for endpoint in self.endpoints:
            for ip in endpoint.ips:
                if matches(selector, peer := peer_from_endpoint(endpoint, ip)):
                    yield FlowEnd(endpoint.name, peer)

    def _addresses(self, selector: Selector) -> Iterator[FlowEnd]:
        """Yield sample addresses that match ``selector`` and belong to no endpoint.

        The candidates are the gateways, and the addresses at the boundaries of the subnets and the rules'
        CIDRs.
        """
        subnets = [ipaddress.ip_network(subnet.cidr) for subnet in self.network.subnets]
        prefixes: list[_Prefix] = [*subnets, *(_EVERYWHERE[each.version] for each in subnets)]
        prefixes += (
            prefix_of(each) for each in (selector, *self.policy.selectors) if each.form is SelectorKind.PREFIX
        )
        if internet := [
            each for each in (selector, *self.policy.selectors) if each.form is SelectorKind.INTERNET
        ]:
            holes = [*NOT_PUBLIC, *map(ipaddress.ip_network, sorted(self.internal.hosts))]
            holes += (hole for each in internet for hole in excluded_cidrs(each))
            prefixes += (each for each in holes if each.version in {subnet.version for subnet in subnets})
        ips = [ipaddress.ip_address(subnet.gateway).packed for subnet in self.network.subnets]
        for prefix in prefixes:
            ips.append(prefix.network_address.packed)
            if int(prefix.broadcast_address) + 1 < 2**prefix.max_prefixlen:
                ips.append((prefix.broadcast_address + 1).packed)
        taken = {ip for endpoint in self.endpoints for ip in endpoint.ips}
        services = {ip: name for name, each in self.policy.services.items() for ip in each.ips}
        for ip in dict.fromkeys(ips):
            peer = peer_from_address(self.network, ip, self.internal.hosts)
            if ip in taken or not matches(selector, peer):
                continue
            if ip in services:
                yield from self._backends(services[ip])
            elif selector.form is SelectorKind.PREFIX:
                yield FlowEnd(text_ip(ip), peer._replace(resolver=ip in self.resolvers))
            elif peer.role is not PeerRole.UNKNOWN:
                yield FlowEnd(_sample_address_label(peer, selector) if internet else peer.role.value, peer)

    def _ports(
        self, source: FlowEnd, destination: FlowEnd, asked: ProtocolPortRange
    ) -> list[ProtocolPortRange]:
        """Return sample ports from the range ``asked``: one for each part that has a uniform verdict."""
        policy = self.policy
        service = self.policy.services.get(destination.service)
        flows = {(ICMP, 0), (TCP, 1), (UDP, 1), (asked.protocol or ICMP, asked.first)}
        flows |= {
            (protocol, port + n) for protocol, port in (service.targets if service else ()) for n in (0, 1)
        }
        for caller in policy.selectors.matching(source.peer):
            for called in policy.selectors.matching(destination.peer):
                for each in policy.allowed_ports_between(caller, called):
                    if each.first:
                        flows |= {(each.protocol, each.first), (each.protocol, min(each.last + 1, 65535))}
                    elif each.protocol:
                        flows.add((each.protocol, 0))
        return [
            ProtocolPortRange(protocol, port, port)
            for protocol, port in sorted(flows)
            if asked.covers(protocol, port)
        ]


def _sample_address_label(peer: FlowPeer, asked: Selector) -> str:
    """Name a sample address where rules tell the internet from the rest of ``outside``."""
    if peer.role is not PeerRole.OUTSIDE:
        return str(peer.role.value)
    return f"{INTERNET_WORD if asked.form is SelectorKind.INTERNET else peer.role.value} ({text_ip(peer.ip)})"


def _hypothetical_endpoint(selector: Selector) -> FlowEnd:
    if selector.form is SelectorKind.LABELS:
        peer = FlowPeer(PeerRole.ENDPOINT, labels=tuple(selector.value.split(",")))
    else:
        peer = FlowPeer(PeerRole.ENDPOINT, names=(selector.value,))
    return FlowEnd(selector.value, peer, imagined=True)


def describe_flow_outcome(outcome: FlowOutcome) -> str:
    """Say in one sentence what happens to a flow, and why."""
    source, destination, ports, verdict = outcome
    through = f" through service {destination.service}" if destination.service else ""
    flow = f"{source.name} to {destination.name}{through}, {ports}"
    if verdict.exempt:
        return f"{flow}: DNS queries and health checks always pass"
    if directions := verdict.dropped or verdict.audited:
        isolated = " and ".join(
            f"{(source if each == EGRESS else destination).name} is isolated for {each}"
            for each in directions
        )
        reason = f"{flow}: {isolated}{'' if verdict.dropped else ' in audit mode'}, and no rule allows it"
        if destination.peer.internal:
            reason += (
                " (domain: opens only public addresses; use internal-domain: only if the domain is yours)"
            )
        return reason
    if verdict.rules:
        return f"{flow}: rule {short_id(verdict.rules[0])} allows it"
    return f"{flow}: neither end is isolated in that direction"


def unmatched_selectors_note(outcomes: Iterable[FlowOutcome]) -> str:
    """Return a note that names the selectors which matched no running endpoint, or "" if all matched."""
    names = {
        party.name
        for each in outcomes
        for party in each[:2]
        if party.imagined and party.peer[2:4] != ((), ())
    }
    if not names:
        return ""
    return (
        f"no endpoint matches {' or '.join(sorted(names))}, so the verdict is for a new endpoint "
        "with only that name or those labels"
    )


def short_id(id_: bytes) -> str:
    """Return the start of a rule's or an isolation's id, as listings show it."""
    return id_.hex()[:8]
