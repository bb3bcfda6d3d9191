"""One network's policy, and ``decide_flow_verdict``, the function that defines which flows it allows. No I/O.

The kernel's rules, `policy test`, `trace` and the tests of `apply` must all agree with
``decide_flow_verdict``.
"""

import enum
from collections.abc import Iterable, Mapping, Set
from typing import NamedTuple

from meshd.core.state.indexed import discard_nested
from meshd.errors import BadRequest
from meshd.features.policy.model.peers import FlowPeer, PeerRole
from meshd.features.policy.model.rules import Permit, PolicyService, expand, service_for_selector
from meshd.features.policy.model.selectors import (
    ANY,
    TCP,
    UDP,
    ProtocolPortRange,
    Selector,
    SelectorIndex,
    SelectorKind,
    matches,
    parse_selector,
)
from meshd.model import Isolation, Rule

INGRESS, EGRESS = "ingress", "egress"
DNS_PORT = 53
ISOLATABLE = (SelectorKind.ANY, SelectorKind.LABELS, SelectorKind.NAME, SelectorKind.NAME_OR_SERVICE)


class EnforcementMode(enum.IntEnum):
    """What happens to an endpoint's traffic that no rule allows. If several modes apply, the highest wins."""

    OPEN = 0
    AUDIT = 1  # the packets are counted as denied, but still delivered
    ENFORCE = 2


class PermitDelta(NamedTuple):
    """The permits (rules in expanded form, see rules.py) that one change to a policy added and removed."""

    added: tuple[Permit, ...] = ()
    removed: tuple[Permit, ...] = ()


class Policy:
    """The isolations, rules and services of one network, indexed so that a change never scans all rules.

    Callers must not modify the attributes, nor the sets that the methods return.
    """

    def __init__(self) -> None:
        self.isolations: dict[bytes, Isolation] = {}  # the isolations in force, by record id
        self.rules: dict[bytes, Rule] = {}  # the allow rules, by record id
        self.services: dict[str, PolicyService] = {}
        # For each permit (a rule in expanded form, see rules.py): the ids of the rules that expand to it.
        self.permits: dict[Permit, set[bytes]] = {}
        self.selectors = SelectorIndex()  # the source and destination selectors of all expanded rules
        self._isolated: dict[bytes, Selector] = {}
        self._expanded: dict[bytes, frozenset[Permit]] = {}
        self._mentions: dict[str, set[bytes]] = {}  # selector text -> ids of the rules that use it
        self._from: dict[Selector, set[Permit]] = {}
        self._to: dict[Selector, set[Permit]] = {}
        self._between: dict[tuple[Selector, Selector], set[ProtocolPortRange]] = {}

    @classmethod
    def of(
        cls,
        isolations: Mapping[bytes, Isolation],
        rules: Mapping[bytes, Rule],
        services: Mapping[str, PolicyService],
    ) -> "Policy":
        """Build a policy from a network's isolations, rules and services."""
        policy = cls()
        policy.services.update(services)
        policy.set_isolations(isolations)
        for id_, rule in rules.items():
            policy.put_rule(id_, rule)
        return policy

    # --- changes --------------------------------------------------------------------------------------------
    def set_isolations(self, isolations: Mapping[bytes, Isolation]) -> None:
        """Replace all of the network's isolations."""
        self.isolations = dict(isolations)
        self._isolated = {id_: _isolation_selector(each) for id_, each in isolations.items()}

    def put_rule(self, id_: bytes, rule: Rule | None) -> PermitDelta:
        """Add or replace a rule, or remove it if ``rule`` is None."""
        if (before := self.rules.pop(id_, None)) is not None:
            for text in {before.source, before.destination}:
                discard_nested(self._mentions, text, id_)
        if rule is not None:
            self.rules[id_] = rule
            for text in (rule.source, rule.destination):
                self._mentions.setdefault(text, set()).add(id_)
        return self._expand_rules([id_])

    def put_service(self, name: str, service: PolicyService | None) -> PermitDelta:
        """Add or replace a service, or remove it if ``service`` is None."""
        if service is None:
            self.services.pop(name, None)
        else:
            self.services[name] = service
        return self._expand_rules(self._mentions.get(name, ()))

    def _expand_rules(self, ids: Iterable[bytes]) -> PermitDelta:
        existed: dict[Permit, bool] = {}
        for id_ in ids:
            before = self._expanded.pop(id_, frozenset())
            after = frozenset[Permit]()
            if id_ in self.rules:
                after = self._expanded[id_] = expand(self.rules[id_], self.services)
            for permit in before ^ after:
                existed.setdefault(permit, permit in self.permits)
                if permit in after:
                    self.permits.setdefault(permit, set()).add(id_)
                else:
                    discard_nested(self.permits, permit, id_)
        added = tuple(sorted(p for p, was in existed.items() if not was and p in self.permits))
        removed = tuple(sorted(p for p, was in existed.items() if was and p not in self.permits))
        for permit in added:
            self._from.setdefault(permit.source, set()).add(permit)
            self._to.setdefault(permit.destination, set()).add(permit)
            self._between.setdefault(permit[:2], set()).add(permit.ports)
            self.selectors.count(permit.source, 1)
            self.selectors.count(permit.destination, 1)
        for permit in removed:
            discard_nested(self._from, permit.source, permit)
            discard_nested(self._to, permit.destination, permit)
            discard_nested(self._between, permit[:2], permit.ports)
            self.selectors.count(permit.source, -1)
            self.selectors.count(permit.destination, -1)
        return PermitDelta(added, removed)

    # --- look-ups -------------------------------------------------------------------------------------------
    def mode(self, peer: FlowPeer, direction: str) -> EnforcementMode:
        """Return the isolation mode of one end of a flow, for INGRESS or EGRESS.

        While the container runtime has not yet reported an endpoint's labels, every isolation applies to it.
        """
        if peer.role is not PeerRole.ENDPOINT:
            return EnforcementMode.OPEN
        modes = (
            EnforcementMode.AUDIT if isolation.audit else EnforcementMode.ENFORCE
            for id_, isolation in self.isolations.items()
            if isolation.egress == (direction == EGRESS) and (peer.pending or self._isolates(id_, peer))
        )
        return max(modes, default=EnforcementMode.OPEN)

    def rejects_instead_of_drops(self, peer: FlowPeer, direction: str) -> bool:
        """Return whether an endpoint's denied packets are answered with an error instead of being dropped.

        That is never so while its labels are awaited, so that a call which they will allow is tried again.
        """
        return (peer.role is PeerRole.ENDPOINT and not peer.pending) and any(
            each.reject and each.egress == (direction == EGRESS) and self._isolates(id_, peer)
            for id_, each in self.isolations.items()
        )

    def _isolates(self, id_: bytes, peer: FlowPeer) -> bool:
        """Return whether an isolation selects an endpoint, directly or as a backend of a service."""
        selector = self._isolated[id_]
        service = service_for_selector(selector, self.services)
        return matches(selector, peer) or (service is not None and matches(service.backends, peer))

    def permits_from(self, source: Selector) -> Set[Permit]:
        """Return the permits (expanded rules) that have this source selector."""
        return self._from.get(source, frozenset())

    def permits_to(self, destination: Selector) -> Set[Permit]:
        """Return the permits (expanded rules) that have this destination selector."""
        return self._to.get(destination, frozenset())

    def allowed_ports_between(self, source: Selector, destination: Selector) -> Set[ProtocolPortRange]:
        """Return the protocols and port ranges that rules with exactly these two selectors allow."""
        return self._between.get((source, destination), frozenset())


def _isolation_selector(isolation: Isolation) -> Selector:
    """Return an isolation's selector, or "*" (all endpoints) if this meshd cannot understand the selector."""
    try:
        selector = parse_selector(isolation.selector)
    except BadRequest:
        return ANY
    return selector if selector.form in ISOLATABLE else ANY


class Verdict(NamedTuple):
    """The outcome for one flow."""

    # The directions that drop the flow: EGRESS on the source's host, INGRESS on the destination's host.
    dropped: tuple[str, ...] = ()
    audited: tuple[str, ...] = ()  # the directions in which only audit mode lets the flow pass
    rules: tuple[bytes, ...] = ()  # the ids of the rules that allow the flow
    exempt: bool = False  # the flow is a DNS query or a health check, and so needs no rule

    @property
    def allowed(self) -> bool:
        """Whether the flow is delivered."""
        return not self.dropped

    def for_ingress(self) -> "Verdict":
        """Return the verdict of the destination's isolation alone."""
        dropped, audited = ((INGRESS,) if INGRESS in each else () for each in (self.dropped, self.audited))
        return self._replace(dropped=dropped, audited=audited)


def decide_flow_verdict(
    policy: Policy, source: FlowPeer, destination: FlowPeer, protocol: str, port: int
) -> Verdict:
    """Decide whether ``source`` may open a flow to a port of ``destination``. Replies always pass.

    ``port`` is 0 for ICMP. A connection through a service needs two decisions, both with the backend's port.
    The client's host decides with the service's address as the destination (PolicyService.peer), and the
    backend's host decides with the backend as the destination.
    """
    to_resolver = destination.resolver or destination.role is PeerRole.DAEMON
    if source.role is PeerRole.DAEMON or (to_resolver and protocol in (TCP, UDP) and port == DNS_PORT):
        return Verdict(exempt=True)
    destinations = policy.selectors.matching(destination)
    rules = {
        id_
        for caller in policy.selectors.matching(source)
        for called in destinations
        for ports in policy.allowed_ports_between(caller, called)
        if ports.covers(protocol, port)
        for id_ in policy.permits[Permit(caller, called, ports)]
    }
    if rules:
        return Verdict(rules=tuple(sorted(rules)))
    modes = {EGRESS: policy.mode(source, EGRESS), INGRESS: policy.mode(destination, INGRESS)}
    return Verdict(
        dropped=tuple(direction for direction, mode in modes.items() if mode is EnforcementMode.ENFORCE),
        audited=tuple(direction for direction, mode in modes.items() if mode is EnforcementMode.AUDIT),
    )
