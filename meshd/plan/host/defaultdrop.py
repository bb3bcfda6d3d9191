"""Finds where the explicit rules of another program's nftables chain end, and its default drop begins.

The default drop is the chain's policy, or a rule that refuses every packet, possibly behind the chain's last
jump. The rules that only log the packets about to be refused belong to it. An accept rule in this place
overrides no decision that anybody wrote down.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from meshd.plan.host import verdicts
from meshd.plan.host.remedies import FIREWALLD
from meshd.plan.host.verdicts import Part, Rule

DOCKER_USER = "DOCKER-USER"  # holds the operator's own restrictions, so even its last rule is explicit

Rules = Mapping[str, Sequence[Rule]]
"""The rules of one table, by chain."""


class Place(NamedTuple):
    """A position in a chain, directly before a default drop."""

    chain: str
    before: int | None  # the handle of the next rule, or None at the end of the chain
    only: Part | None = None  # the interface match that this default is limited to, if any
    shared: bool = False  # other rules lead into the chain too, so a rule here would affect their packets


def places(base: Mapping[str, Any], rules: Rules) -> list[Place]:
    """Return the places before a base chain's default drops. The list is empty if it accepts by default."""
    found = _find(rules, base["name"], base.get("policy") == "drop", verdicts.MAX_JUMPS)
    if found is None:
        return []
    chain, index = found
    if base["table"] == FIREWALLD:
        return [*_zone_targets(rules, chain, index), _place(rules, chain, index)]
    return [_place(rules, chain, index)._replace(shared=_is_shared(rules, chain, base["name"]))]


def _find(rules: Rules, chain: str, ends_in_drop: bool, jumps: int) -> tuple[str, int] | None:
    """Return the chain and the index of the default drop.

    ``ends_in_drop`` says whether a packet that reaches the end of ``chain`` is dropped.
    """
    own = rules.get(chain, ())
    end = next((index for index, rule in enumerate(own) if _refuses_all(rule)), len(own))
    deciding = [index for index, rule in enumerate(own) if not _is_inert(rules, rule, jumps)]
    if end == 0 and len(deciding) > 1:
        return None  # a drop in front of all other rules is an emergency stop, not a default
    for last in [index for index in deciding if index < end][-1:] if jumps else ():
        parts = verdicts.significant(own[last])
        if len(parts) == 1 and (target := _target(parts[0])) and target != DOCKER_USER:
            inner = _find(rules, target, ends_in_drop and "goto" in parts[0], jumps - 1)
            if inner == (target, 0):
                return chain, _start(rules, chain, last)
            if inner is not None:
                return inner
    return (chain, _start(rules, chain, end)) if ends_in_drop or end < len(own) else None


def _start(rules: Rules, chain: str, end: int) -> int:
    """Return the index of the first rule that only prepares the refusal at index ``end``."""
    start = end
    for index in reversed(range(end)):
        rule = rules[chain][index]
        inert = _is_inert(rules, rule, verdicts.MAX_JUMPS)
        if _chooses_rejection(rule) or (inert and _logs(rules, rule, verdicts.MAX_JUMPS)):
            start = index
        elif not inert:
            break
    return start


def _zone_targets(rules: Rules, chain: str, end: int) -> Iterator[Place]:
    """Yield the default drops of the zones of firewalld 2, which writes one for each interface."""
    for index, rule in enumerate(rules[chain][:end]):
        parts = verdicts.significant(rule)
        if (
            len(parts) == 2
            and verdicts.is_refusal(parts[1])
            and verdicts.tested(parts[0]) in verdicts.INTERFACES
        ):
            yield _place(rules, chain, _start(rules, chain, index))._replace(only=parts[0])


def _place(rules: Rules, chain: str, index: int) -> Place:
    following = rules.get(chain, ())[index:]
    return Place(chain, following[0]["handle"] if following else None)


def _is_shared(rules: Rules, chain: str, base: str) -> bool:
    """Return whether there is more than one way from a base chain of the table into ``chain``."""
    while chain != base:
        callers = [name for name, own in rules.items() for rule in own if chain in _targets(rule)]
        if len(callers) != 1:
            return True
        (chain,) = callers
    return False


def _refuses_all(rule: Rule) -> bool:
    parts = verdicts.significant(rule)
    return len(parts) == 1 and verdicts.is_refusal(parts[0])


def _chooses_rejection(rule: Rule) -> bool:
    """Return whether a rule only picks how the default refuses: by protocol, or politely up to a rate."""
    *conditions, last = verdicts.significant(rule) or [{}]
    return "reject" in last and all(
        "limit" in part
        or verdicts.tested(part) == "meta pkttype"
        or (verdicts.tested(part) in verdicts.PROTOCOLS and part["match"]["right"] in ("tcp", "udp"))
        for part in conditions
    )


def _is_inert(rules: Rules, rule: Rule, jumps: int) -> bool:
    """Return whether a rule can neither accept nor refuse a packet, nor end its chain."""
    for part in verdicts.significant(rule):
        if "jump" in part:
            called = (each for each in rules.get(_target(part), ()) if not _returns(each))
            return bool(jumps) and all(_is_inert(rules, each, jumps - 1) for each in called)
        if not ("match" in part or "limit" in part or verdicts.extension(part, "match")):
            return False
    return True


def _returns(rule: Rule) -> bool:
    return any("return" in part for part in rule.get("expr", ()))


def _logs(rules: Rules, rule: Rule, jumps: int) -> bool:
    called = (each for target in _targets(rule) if jumps for each in rules.get(target, ()))
    return verdicts.logs(rule) or any(_logs(rules, each, jumps - 1) for each in called)


def _target(part: Part) -> str:
    """Return the chain that a jump or goto leads to, or "" for any other part of a rule."""
    return str((part.get("jump") or part.get("goto") or {}).get("target", ""))


def _targets(rule: Rule) -> list[str]:
    """Return the chains that a rule leads to, also through a verdict map that is written in the rule."""
    found = []
    for part in rule.get("expr", ()):
        entries = part.get("vmap", {}).get("data")
        found += [action for _, action in entries["set"]] if isinstance(entries, dict) else [part]
    return [target for part in found if (target := _target(part))]
