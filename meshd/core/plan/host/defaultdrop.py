"""Finds where the explicit rules of another program's nftables chain end, and its default drop begins.

The default drop is the chain's policy, or a rule that refuses every packet, possibly behind the chain's last
jump. The rules that only log the packets about to be refused belong to it. An accept rule in this place
overrides no decision that anybody wrote down.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from meshd.core.plan.host import verdicts
from meshd.core.plan.host.remedies import FIREWALLD
from meshd.core.plan.host.verdicts import Part, Rule

DOCKER_USER = "DOCKER-USER"  # holds the operator's own restrictions, so even its last rule is explicit

Rules = Mapping[str, Sequence[Rule]]
"""The rules of one table, by chain."""


class InsertionPoint(NamedTuple):
    """A position in a chain, directly before a default drop."""

    chain: str
    before: int | None  # the handle of the next rule, or None at the end of the chain
    only: Part | None = None  # the interface match that this default is limited to, if any
    shared: bool = False  # other rules lead into the chain too, so a rule here would affect their packets


def insertion_points(base: Mapping[str, Any], rules: Rules) -> list[InsertionPoint]:
    """Return the places before a base chain's default drops. The list is empty if it accepts by default."""
    found = _find_default_drop(rules, base["name"], base.get("policy") == "drop", verdicts.MAX_JUMPS)
    if found is None:
        return []
    chain, index = found
    if base["table"] == FIREWALLD:
        zones = _firewalld1_zone_drops(rules, chain) if base["hook"] == "forward" else ()
        return [*zones, *_firewalld2_zone_drops(rules, chain, index), _insertion_point(rules, chain, index)]
    return [
        _insertion_point(rules, chain, index)._replace(
            shared=_has_multiple_callers(rules, chain, base["name"])
        )
    ]


def refusing_default(base: Mapping[str, Any], rules: Rules, packet: verdicts.Packet) -> InsertionPoint | None:
    """Return the place before the default drop that refuses a packet, or None if another rule decides.

    Unlike ``insertion_points``, this includes the final drops of zones, which only some packets enter.
    """
    places = insertion_points(base, rules)
    for chain in reachable_chains(rules, base["name"]):
        if not (_is_explicit_drop(rules, chain) or _only_refuses(rules, chain)) and (
            found := _find_default_drop(rules, chain, False, verdicts.MAX_JUMPS)
        ):
            places.append(_insertion_point(rules, *found))
    opened = {chain: [*own] for chain, own in rules.items()}
    for place in places:
        accept = {"handle": None, "expr": [*filter(None, [place.only]), {"accept": None}], "place": place}
        opened.setdefault(place.chain, []).insert(index_of(opened, place), accept)
    verdict = verdicts.predict_verdict(lambda name: opened.get(name, ()), base, packet, skip_undecidable=True)
    return (verdict.rule or {}).get("place")


def index_of(rules: Rules, place: InsertionPoint) -> int:
    """Return how many rules of its chain come before a place."""
    handles = [rule["handle"] for rule in rules.get(place.chain, ())]
    return len(handles) if place.before is None else handles.index(place.before)


def reachable_chains(rules: Rules, start: str) -> list[str]:
    """Return a chain and all chains that it leads to."""
    found = [start]
    for chain in found:
        targets = {target: None for rule in rules.get(chain, ()) for target in _jump_targets(rule)}
        found.extend([target for target in targets if target not in found])
    return found


def _find_default_drop(rules: Rules, chain: str, ends_in_drop: bool, jumps: int) -> tuple[str, int] | None:
    """Return the chain and the index of the default drop.

    ``ends_in_drop`` says whether a packet that reaches the end of ``chain`` is dropped.
    """
    own = rules.get(chain, ())
    refusals = ((index, _unconditional_refusal(rules, rule, jumps)) for index, rule in enumerate(own))
    end, refusal = next((each for each in refusals if each[1]), (len(own), ""))
    deciding = [index for index, rule in enumerate(own) if not _has_no_verdict(rules, rule, jumps)]
    if (end, refusal) == (0, "drop") and len(deciding) > 1:
        return None  # a drop in front of all other rules is an emergency stop, not a default
    for last in [index for index in deciding if index < end][-1:] if jumps else ():
        action = _unconditional_action(own[last])
        target = _jump_target(action)
        falls_through = ends_in_drop and "goto" in action
        inner = _find_default_drop(rules, target, falls_through, jumps - 1) if target else None
        if inner is not None and not _is_explicit_drop(rules, target):
            if _only_refuses(rules, target) and _has_multiple_callers(rules, target, chain):
                # Explicit rules may use that chain too, as they use Shorewall's ``reject``.
                return chain, _drop_preamble_index(rules, chain, last)
            return inner
    return (chain, _drop_preamble_index(rules, chain, end)) if ends_in_drop or refusal else None


def _is_explicit_drop(rules: Rules, chain: str) -> bool:
    """Return whether a chain's final drop is a decision: it ends a list of packets that may return."""
    return chain == DOCKER_USER or any(map(_has_return_statement, rules.get(chain, ())))


def _only_refuses(rules: Rules, chain: str) -> bool:
    """Return whether a chain only chooses how to refuse. It may also drop some packets, like multicast."""
    deciding = [rule for rule in rules.get(chain, ()) if not _has_no_verdict(rules, rule, verdicts.MAX_JUMPS)]
    last_parts = (verdicts.significant_rule_parts(rule)[-1] for rule in deciding)
    return all(map(verdicts.is_drop_or_reject, last_parts)) and (
        len(deciding) == 1 or any(map(_only_picks_reject_type, deciding[:-1]))
    )


def _drop_preamble_index(rules: Rules, chain: str, end: int) -> int:
    """Return the index of the first rule that only prepares the refusal at index ``end``."""
    start = end
    for index in reversed(range(end)):
        rule = rules[chain][index]
        inert = _has_no_verdict(rules, rule, verdicts.MAX_JUMPS)
        if _only_picks_reject_type(rule) or (inert and _logs_packets(rules, rule, verdicts.MAX_JUMPS)):
            start = index
        elif not inert:
            break
    return start


def _firewalld1_zone_drops(rules: Rules, default_zone: str) -> Iterator[InsertionPoint]:
    """Yield the default drops of the other zones of firewalld 1, each of which ends its zone's chain.

    The zone ``block`` and those that drop silently are left out, because operators put banned sources there.
    """
    zones = {target: None for rule in rules.get("filter_FORWARD_ZONES", ()) for target in _jump_targets(rule)}
    for zone in zones:
        own = rules.get(zone, ())
        if (
            zone not in (default_zone, "filter_FWD_block")
            and own
            and "reject" in _unconditional_action(own[-1])
        ):
            yield _insertion_point(rules, zone, _drop_preamble_index(rules, zone, len(own) - 1))


def _firewalld2_zone_drops(rules: Rules, chain: str, end: int) -> Iterator[InsertionPoint]:
    """Yield the default drops of the zones of firewalld 2, which writes one for each interface."""
    for index, rule in enumerate(rules[chain][:end]):
        parts = verdicts.significant_rule_parts(rule)
        if (
            len(parts) == 2
            and verdicts.is_drop_or_reject(parts[1])
            and verdicts.matched_packet_field(parts[0]) in verdicts.INTERFACES
        ):
            yield _insertion_point(rules, chain, _drop_preamble_index(rules, chain, index))._replace(
                only=parts[0]
            )


def _insertion_point(rules: Rules, chain: str, index: int) -> InsertionPoint:
    following = rules.get(chain, ())[index:]
    return InsertionPoint(chain, following[0]["handle"] if following else None)


def _has_multiple_callers(rules: Rules, chain: str, base: str) -> bool:
    """Return whether there is more than one way from a base chain of the table into ``chain``."""
    while chain != base:
        callers = [name for name, own in rules.items() for rule in own if chain in _jump_targets(rule)]
        if len(callers) != 1:
            return True
        (chain,) = callers
    return False


def _unconditional_action(rule: Rule) -> Part:
    """Return the action of a rule that applies to every new connection from a container, or {}."""
    *conditions, last = verdicts.significant_rule_parts(rule) or [{}]
    return last if all(map(_matches_all_new_connections, conditions)) else {}


def _matches_all_new_connections(part: Part) -> bool:
    tested = verdicts.matched_packet_field(part)
    if tested in verdicts.INTERFACES:
        return bool(part["match"]["op"] == "!=" and part["match"]["right"] == "lo")
    return tested == "ct state" and verdicts.certainly_matches(part["match"], {tested: "new"})


def _unconditional_refusal(rules: Rules, rule: Rule, jumps: int) -> str:
    """Return "drop" or "reject" if a rule refuses all packets, or calls a chain that does nothing else."""
    action = _unconditional_action(rule)
    if (target := _jump_target(action)) and jumps and not _is_explicit_drop(rules, target):
        called = rules.get(target, ())
        deciding = (each for each in called if not _has_no_verdict(rules, each, jumps - 1))
        for each in deciding:
            if (found := _unconditional_refusal(rules, each, jumps - 1)) or not _only_picks_reject_type(each):
                return found
    return next(iter(action)) if verdicts.is_drop_or_reject(action) else ""


def _only_picks_reject_type(rule: Rule) -> bool:
    """Return whether a rule only picks how the default refuses: by protocol, or politely up to a rate."""
    *conditions, last = verdicts.significant_rule_parts(rule) or [{}]
    return "reject" in last and all(
        ("limit" in part and not part["limit"].get("inv"))
        or verdicts.iptables_extension_name(part, "match") in ("limit", "recent")
        or verdicts.matched_packet_field(part) == "meta pkttype"
        or (
            verdicts.matched_packet_field(part) in verdicts.PROTOCOLS
            and part["match"]["right"] in ("tcp", "udp")
        )
        for part in conditions
    )


def _has_no_verdict(rules: Rules, rule: Rule, jumps: int) -> bool:
    """Return whether a rule can neither accept nor refuse a packet, nor end its chain."""
    for part in verdicts.significant_rule_parts(rule):
        if "jump" in part:
            called = (each for each in rules.get(_jump_target(part), ()) if not _has_return_statement(each))
            return bool(jumps) and all(_has_no_verdict(rules, each, jumps - 1) for each in called)
        if not ("match" in part or "limit" in part or verdicts.iptables_extension_name(part, "match")):
            return False
    return True


def _has_return_statement(rule: Rule) -> bool:
    return any("return" in part for part in rule.get("expr", ()))


def _logs_packets(rules: Rules, rule: Rule, jumps: int) -> bool:
    called = (each for target in _jump_targets(rule) if jumps for each in rules.get(target, ()))
    return verdicts.is_logging_rule(rule) or any(_logs_packets(rules, each, jumps - 1) for each in called)


def _jump_target(part: Part) -> str:
    """Return the chain that a jump or goto leads to, or "" for any other part of a rule."""
    return str((part.get("jump") or part.get("goto") or {}).get("target", ""))


def _jump_targets(rule: Rule) -> list[str]:
    """Return the chains that a rule leads to, also through a verdict map that is written in the rule."""
    found = []
    for part in rule.get("expr", ()):
        entries = part.get("vmap", {}).get("data")
        found += [action for _, action in entries["set"]] if isinstance(entries, dict) else [part]
    return [target for part in found if (target := _jump_target(part))]
