"""Notes on effects that an operator may not expect: a rule that changes nothing, and closed ports. No I/O."""

from collections.abc import Iterator, Sequence
from ipaddress import ip_address
from itertools import groupby

from meshd import shell
from meshd.core.plan import portranges, publish
from meshd.core.plan.elements import PROTOCOL_NAMES
from meshd.features.policy.audit.suggest import SelectorSuggester
from meshd.features.policy.explain.examine import PolicySnapshot
from meshd.features.policy.model.decide import EGRESS, INGRESS, ISOLATABLE, EnforcementMode
from meshd.features.policy.model.peers import PeerRole, peer_from_address, peer_from_endpoint
from meshd.features.policy.model.requests import direction_of, format_allow_command
from meshd.features.policy.model.rules import expand
from meshd.features.policy.model.selectors import (
    ANY,
    HOST,
    OUTSIDE,
    ProtocolPortRange,
    Selector,
    SelectorKind,
    matches,
    parse_selector,
    prefix_of,
)
from meshd.model import Endpoint, Isolation, Rule

CLOSED_PORTS_MAX = 10  # further closed ports are only counted


def ineffective_rule_notes(snapshot: PolicySnapshot, network: str, rule: Rule) -> list[str]:
    """Return a note if it is certain that no isolation restricts the traffic that a rule allows."""
    policy = snapshot.policy
    permits = expand(rule, policy.services)
    ends = {INGRESS: {each.destination for each in permits}, EGRESS: {each.source for each in permits}}
    isolated = set(map(direction_of, policy.isolations.values()))
    peers = [peer_from_endpoint(each, ip) for each in snapshot.endpoints for ip in each.ips]
    running = set()
    for direction, selectors in ends.items():
        matched = [peer for peer in peers if any(matches(each, peer) for each in selectors)]
        if any(policy.mode(peer, direction) is not EnforcementMode.OPEN for peer in matched):
            return []
        if matched:
            running.add(direction)
        elif direction in isolated and any(_may_be_inside(snapshot, each) for each in selectors):
            return []  # an endpoint that starts later may be isolated
    note = "no isolation restricts this traffic yet, so the rule has no effect"
    if parse_selector(rule.destination).form in ISOLATABLE:
        direction, traffic, options = INGRESS, "incoming", [rule.destination]
    else:
        direction, traffic, options = EGRESS, "outgoing", [rule.source, "--egress"]
    if direction not in running or parse_selector(options[0]).form not in ISOLATABLE:
        return [note]
    command = shell.meshctl("policy", "isolate", network, "--select", *options)
    return [f"{note}; to deny {traffic} connections that no rule allows, run: {command}"]


def _may_be_inside(snapshot: PolicySnapshot, selector: Selector) -> bool:
    """Return whether a selector stands for endpoints, or for addresses that lead to them."""
    if selector.form is SelectorKind.PREFIX:
        ends = (peer_from_address(snapshot.network, prefix_of(selector)[at].packed) for at in (0, -1))
        return all(each.role is not PeerRole.OUTSIDE for each in ends)
    return selector.form in ISOLATABLE


def closed_port_notes(snapshot: PolicySnapshot, network: str, isolations: Sequence[Isolation]) -> list[str]:
    """Return a note for each published port that ``isolations`` close to all of its clients."""
    selectors = [parse_selector(each.selector) for each in isolations if not (each.egress or each.audit)]
    peers = [peer_from_endpoint(each) for each in snapshot.endpoints]
    suggester = SelectorSuggester(snapshot.policy, peers)
    notes: set[str] = set()  # replicas have the same note
    for endpoint, peer in zip(snapshot.endpoints, peers, strict=True):
        if peer.role is not PeerRole.ENDPOINT or not any(matches(each, peer) for each in selectors):
            continue
        for name, is_loopback, protocol, ports in _published_ports(snapshot, endpoint):
            clients = HOST if is_loopback else OUTSIDE
            if closed := _closed_ranges(snapshot, endpoint, clients, protocol, ports):
                part = "part of " if sum(each.last - each.first + 1 for each in closed) < len(ports) else ""
                note = f"this isolation closes {part}the published port {name}"
                if to := suggester.called(peer, protocol, closed[0].first):
                    command = format_allow_command(network, str(clients), to, map(str, closed))
                    note += f"; to open it, run: {command}"
                notes.add(note)
    shown = sorted(notes)[:CLOSED_PORTS_MAX]
    if more := len(notes) - len(shown):
        shown.append(f"this isolation closes more published ports: {more} not shown")
    return shown


def _published_ports(
    snapshot: PolicySnapshot, endpoint: Endpoint
) -> Iterator[tuple[str, bool, str, set[int]]]:
    """Yield (name, whether it is on loopback, protocol, the endpoint's ports) for each published range."""
    for own in publish.parse_skipping_unknown(endpoint.published):
        is_loopback = own.address is not None and ip_address(own.address).is_loopback
        ports = {inner for _, inner in own.ports()}
        yield f"{own} of {endpoint.name}", is_loopback, PROTOCOL_NAMES[own.protocol], ports
    peer = peer_from_endpoint(endpoint)
    for name, service in snapshot.policy.services.items():
        if not matches(service.backends, peer):
            continue
        for each in portranges.parse_skipping_unknown(snapshot.published.get(name, ())):
            is_loopback = each.where is not None and each.where.is_loopback
            called = ((each.protocol, each.target_port_of(port)) for port in each.ports)
            ports = {service.targets[key] for key in called if key in service.targets}
            yield f"{each} of service {name}", is_loopback, each.protocol, ports


def _closed_ranges(
    snapshot: PolicySnapshot, endpoint: Endpoint, clients: Selector, protocol: str, ports: set[int]
) -> list[ProtocolPortRange]:
    """Return the ranges among an endpoint's ``ports`` that no rule opens to any of ``clients``."""
    policy = snapshot.policy
    allowed = {
        permit.ports
        for ip in endpoint.ips
        for destination in policy.selectors.matching(peer_from_endpoint(endpoint, ip))
        for permit in policy.permits_to(destination)
        if _admits(snapshot, permit.source, clients)
    }
    closed = sorted(port for port in ports if not any(each.covers(protocol, port) for each in allowed))
    runs = ([port for _, port in run] for _, run in groupby(enumerate(closed), lambda at: at[1] - at[0]))
    return [ProtocolPortRange(protocol, run[0], run[-1]) for run in runs]


def _admits(snapshot: PolicySnapshot, source: Selector, clients: Selector) -> bool:
    """Return whether a rule's source matches any of ``clients``, which is HOST or OUTSIDE."""
    if source in (ANY, clients):
        return True
    if source.form is not SelectorKind.PREFIX:
        return clients == OUTSIDE and source.form is SelectorKind.INTERNET
    if clients == HOST:
        return any(ip_address(each.gateway) in prefix_of(source) for each in snapshot.network.subnets)
    return not _may_be_inside(snapshot, source)
