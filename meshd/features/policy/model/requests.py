"""Validates and builds the rules and isolations that an operator asks for, and describes them. No I/O."""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from meshd import shell
from meshd.core.state.networks import allowed
from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.errors import BadRequest, Conflict
from meshd.features.policy.model import spelling
from meshd.features.policy.model.decide import EGRESS, INGRESS, ISOLATABLE, Policy
from meshd.features.policy.model.records import Entry, record_id_of
from meshd.features.policy.model.rules import PolicyService
from meshd.features.policy.model.selectors import (
    DOMAIN_KINDS,
    INTERNET_WORD,
    Selector,
    SelectorKind,
    parse_operator_selector,
    parse_ports,
    parse_selector,
    with_exceptions,
)
from meshd.model import Attachment, Isolation, Network, NetworkId, Rule

RULES_MAX = 20_000  # per network
ISOLATIONS_MAX = 256  # isolations per network; limited because each tombstone lists all other isolations
POSES = "can send from other endpoints' addresses"

_NO_ENDPOINT = (SelectorKind.HOST, SelectorKind.OUTSIDE, SelectorKind.INTERNET, *DOMAIN_KINDS)


def build_rule(
    network: NetworkId, source: str, destination: str, ports: Iterable[str], exceptions: Sequence[str] = ()
) -> Rule:
    """Validate a rule as the operator wrote it, and return it in canonical form. Raises BadRequest."""
    ends = [parse_operator_selector(source), parse_operator_selector(destination)]
    check_source_selector(ends[0])
    if all(end.form in _NO_ENDPOINT for end in ends):
        what = f"a rule from {source} to {destination} has no effect, because only endpoints are isolated"
        raise BadRequest(what, "select endpoints on at least one side")
    if exceptions and not any(end.form is SelectorKind.INTERNET for end in ends):
        what = f"a rule from {source} to {destination} cannot have exceptions"
        raise BadRequest(what, f"only the selector {INTERNET_WORD} can leave addresses out")
    ends = [with_exceptions(end, exceptions) if end.form is SelectorKind.INTERNET else end for end in ends]
    return Rule(network, str(ends[0]), str(ends[1]), tuple(map(str, parse_ports(ports))))


def check_source_selector(selector: Selector) -> None:
    """Raise BadRequest if a selector cannot describe the side that opens a connection."""
    if selector.form in DOMAIN_KINDS:
        raise BadRequest(
            f"{selector} can only be a destination, because meshd does not learn the name of a caller",
            "select callers by their addresses, as a CIDR",
        )


def build_isolations(
    network: NetworkId,
    select: str,
    services: Mapping[str, PolicyService],
    *,
    ingress: bool,
    egress: bool,
    audit: bool,
    reject: bool = False,
) -> list[Isolation]:
    """Validate an isolation and return one record body per selector and direction. Raises BadRequest.

    If ``select`` names a service, the selector of its backends is isolated too.
    """
    if audit and reject:
        raise BadRequest(
            "an isolation cannot both audit and reject", "audit first, and then switch to reject"
        )
    selector = parse_selector(select)
    if selector.form not in ISOLATABLE:
        raise BadRequest(f"{selector} cannot be isolated", "select endpoints by name, service, labels or *")
    directions = [False] * (ingress or not egress) + [True] * egress
    isolations = [Isolation(network, str(selector), each, audit, reject=reject) for each in directions]
    return isolations + backend_isolations(isolations, services)


def backend_isolations(
    isolations: Iterable[Isolation], services: Mapping[str, PolicyService]
) -> list[Isolation]:
    """For each isolation that names a service with a label selector, return an isolation of those labels.

    These are stored whenever the isolation or the service is written. They keep the backends isolated after
    the service has changed or gone, and on hosts with release 0.2.2587, which does not resolve the name.
    """
    return [
        msgspec.structs.replace(each, selector=service.backends.value, after=(), proof=b"", seen=())
        for each in isolations
        if (service := services.get(each.selector)) and service.backends.form is SelectorKind.LABELS
    ]


def with_backend_isolations(
    isolations: Mapping[bytes, Isolation], services: Mapping[str, PolicyService]
) -> dict[bytes, Isolation]:
    """Return ``isolations``, which are keyed by record id, and the ``backend_isolations`` that they lack."""
    added = backend_isolations(isolations.values(), services)
    return {**{record_id_of(each): each for each in added}, **isolations}


def with_audit_toggled(isolation: Isolation) -> Isolation:
    """Return a copy of an isolation with audit mode toggled. Adding an isolation removes this counterpart."""
    return msgspec.structs.replace(isolation, audit=not isolation.audit, reject=False)


def check_enforceable(network: Network) -> None:
    """Raise Conflict if a network's driver or options rule out a policy."""
    if network.driver in LAN_DRIVERS:
        raise Conflict(
            f"network {network.name} cannot have a policy: the packets of {network.driver} endpoints bypass "
            "the host's firewall",
            "use an overlay or bridge network",
            code="unenforceable",
            unchanged=True,
        )
    if allowed.FORWARDING in allowed.effective_permissions(network.options):
        raise Conflict(
            f"network {network.name} cannot have a policy: with allow={allowed.FORWARDING}, its endpoints "
            "can send from each other's addresses",
            "use a network without that option",
            code="unenforceable",
            unchanged=True,
        )


def refuse_policy_evasion(policy: Policy, attachment: Attachment) -> None:
    """Refuse a new endpoint that could evade its network's policy. Raises Conflict."""
    if allowed.FORWARDING in attachment.allow and policy.isolations:
        raise Conflict(
            f"the network has isolated endpoints, and one with --allow {allowed.FORWARDING} {POSES}",
            "attach routers and VPN gateways to a network without a policy",
            code="unenforceable",
            unchanged=True,
        )


def check_policy_limits(name: str, rules: int, isolations: int) -> None:
    """Raise Conflict if a network would have too many rules or isolations."""
    for what, count, limit in (("rules", rules, RULES_MAX), ("isolations", isolations, ISOLATIONS_MAX)):
        if count > limit:
            raise Conflict(
                f"network {name} would have {count} {what}, and the limit is {limit}",
                "give endpoints a common label, and select that",
                unchanged=True,
            )


def direction_of(isolation: Isolation) -> str:
    """Return INGRESS or EGRESS."""
    return EGRESS if isolation.egress else INGRESS


def describe_entry(entry: Entry) -> str:
    """Describe a rule or an isolation in a few words."""
    if isinstance(entry, Rule):
        source, destination, exceptions = spelling.rule_arguments(entry)
        but = f" except {' '.join(exceptions)}" if exceptions else ""
        ends = (
            f"{source}{but} to {destination}"
            if source == INTERNET_WORD
            else f"{source} to {destination}{but}"
        )
        return f"from {ends}, {' '.join(entry.ports) or 'all traffic'}"
    return f"{entry.selector}, {direction_of(entry)}{', audit' * entry.audit}{', reject' * entry.reject}"


def format_allow_command(network: str, source: str, destination: str, ports: Iterable[str]) -> str:
    """Return the command that adds a rule."""
    options = [word for port in ports for word in ("--port", port.removesuffix("/tcp"))]
    return shell.meshctl("policy", "allow", network, "--from", source, "--to", destination, *options)
