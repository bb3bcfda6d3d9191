"""Validates and builds the rules and isolations that an operator asks for, and describes them. No I/O."""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from meshd import shell
from meshd.core.state.networks import allowed
from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.errors import BadRequest, Conflict
from meshd.features.policy.model import spelling
from meshd.features.policy.model.decide import EGRESS, INGRESS, ISOLATABLE, Policy
from meshd.features.policy.model.records import Entry
from meshd.features.policy.model.rules import PolicyService
from meshd.features.policy.model.selectors import (
    DOMAIN_KINDS,
    INTERNET_WORD,
    KEYWORDS,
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

    If ``select`` names a service, the selector of its backends is isolated too. The backends then stay
    isolated if the service is changed or removed.
    """
    if audit and reject:
        raise BadRequest(
            "an isolation cannot both audit and reject", "audit first, and then switch to reject"
        )
    selector = parse_selector(select)
    if selector.form not in ISOLATABLE:
        raise BadRequest(f"{selector} cannot be isolated", "select endpoints by name, service, labels or *")
    selectors = [selector]
    if selector.form is SelectorKind.NAME_OR_SERVICE and selector.value in services:
        selectors.append(services[selector.value].backends)
    directions = [False] * (ingress or not egress) + [True] * egress
    texts = dict.fromkeys(map(_isolation_selector_text, selectors))
    return [
        Isolation(network, text, direction, audit, reject=reject)
        for text in texts
        for direction in directions
    ]


def _isolation_selector_text(selector: Selector) -> str:
    """Format an isolation's selector. A name gets the prefix "name:" only if it could be misread without it.

    That is the case if the name is a keyword such as "host", or starts with a digit like an address.
    """
    plain = (
        selector.form is SelectorKind.NAME
        and selector.value not in KEYWORDS
        and not selector.value[0].isdigit()
    )
    return selector.value if plain else str(selector)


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
