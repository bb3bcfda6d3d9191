"""Predicts how another program's nftables chain treats a packet, from its rules in nft's JSON form.

Jumps, gotos and verdict maps are followed. Some conditions are undecidable: a named set, a rate limit, an
iptables extension, or a field that the given packet does not specify. ``predict_verdict`` has two ways to
treat them.
"""

import functools
import ipaddress
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

Rule = Mapping[str, Any]
Part = Mapping[str, Any]  # one match or statement of a rule
Packet = Mapping[str, str | int]
"""The known fields of a packet, named as in nft: "meta iifname", "ip saddr", "ct state", "udp dport"."""

MAX_JUMPS = 16  # the kernel's NFT_JUMP_STACK_SIZE
_VERDICTS = {"accept", "drop", "reject", "return", "jump", "goto"}
_HEADERS = {"ip", "ip6", "tcp", "udp", "sctp", "icmp", "icmpv6"}
_NEUTRAL = {"counter", "log"}
_LOG_EXTENSIONS = {"LOG", "NFLOG"}
_USUALLY_TRUE = {"limit", "hashlimit", "addrtype"}  # iptables matches that an ordinary packet satisfies
INTERFACES = ("meta iifname", "meta oifname")
PROTOCOLS = ("meta l4proto", "ip protocol", "ip6 nexthdr")


class Verdict(NamedTuple):
    """Whether an nftables chain accepts a packet, and which rule decided that."""

    accepted: bool
    rule: Rule | None = None  # the rule that decided; None for the chain's policy


class _PossibleChainOutcomes(NamedTuple):
    """What a chain may do with a packet. If it neither accepts nor returns the packet, it refuses it."""

    accepts: bool = False
    returns: bool = False
    rule: Rule | None = None  # the rule that ends the walk


def predict_verdict(
    rules_of: Callable[[str], Sequence[Rule]],
    base: Mapping[str, Any],
    packet: Packet,
    *,
    skip_undecidable: bool,
) -> Verdict:
    """Return the verdict of a base chain. ``rules_of`` returns the rules of any chain in its table.

    With ``skip_undecidable``, an undecidable rule is taken not to match. Otherwise it may match, and the
    packet counts as accepted unless the chain refuses it either way.
    """
    outcomes: dict[str, _PossibleChainOutcomes] = {}

    def outcome_of(action: Part, rule: Rule) -> _PossibleChainOutcomes:
        if call := action.get("jump") or action.get("goto"):
            chain = call["target"]
            if chain not in outcomes:
                outcomes[chain] = _PossibleChainOutcomes(
                    returns=True
                )  # chains read at different times may form a loop
                outcomes[chain] = walk(chain)
            return outcomes[chain]
        if "return" in action:
            return _PossibleChainOutcomes(returns=True)
        return _PossibleChainOutcomes(accepts=not is_drop_or_reject(action), rule=rule)

    def walk(chain: str) -> _PossibleChainOutcomes:
        returns = False
        for rule in rules_of(chain):
            for action, is_certain in _verdict_statements(rule, packet, skip_undecidable=skip_undecidable):
                outcome = outcome_of(action, rule)
                if outcome.accepts:
                    return outcome
                if outcome.returns and "jump" in action:
                    continue
                returns |= outcome.returns
                if is_certain:
                    return _PossibleChainOutcomes(returns=returns, rule=outcome.rule)
        return _PossibleChainOutcomes(returns=True)

    outcome = walk(base["name"])
    return Verdict(outcome.accepts or (outcome.returns and base.get("policy") != "drop"), outcome.rule)


def denies_by_default(chain: Mapping[str, Any], rules: Sequence[Rule]) -> bool:
    """Return whether a base chain has the policy drop, or a last rule that drops or rejects every packet."""
    last = significant_rule_parts(rules[-1]) if rules else []
    return chain.get("policy") == "drop" or (len(last) == 1 and is_drop_or_reject(last[0]))


def has_source_condition(rule: Rule) -> bool:
    """Return whether an nftables rule has a condition on the source address."""
    return any(matched_packet_field(part).endswith(" saddr") for part in significant_rule_parts(rule))


def matched_packet_field(part: Part) -> str:
    """Name the packet field that a part of a rule compares, or return "" if it is no simple match."""
    return _packet_field_name(part["match"]["left"]) if "match" in part else ""


def is_drop_or_reject(part: Part) -> bool:
    """Return whether one of a rule's ``significant_rule_parts`` parts drops or rejects the packet."""
    return "drop" in part or "reject" in part


def is_logging_rule(rule: Rule) -> bool:
    """Return whether a rule logs packets."""
    return any(
        "log" in part or iptables_extension_name(part, "target") in _LOG_EXTENSIONS
        for part in rule.get("expr", ())
    )


def iptables_extension_name(part: Part, kind: str) -> str:
    """Return the name of the iptables "match" or "target" that a part of a rule is, or ""."""
    used = part.get("xt")
    return str(used["name"]) if isinstance(used, dict) and used.get("type") == kind else ""


def significant_rule_parts(rule: Rule) -> list[Part]:
    """Return a rule's parts without counters, logging and comments. iptables' REJECT becomes nft's reject."""
    parts: list[Part] = []
    for part in rule.get("expr", ()):
        target = iptables_extension_name(part, "target")
        if not (
            _NEUTRAL & part.keys()
            or target in _LOG_EXTENSIONS
            or iptables_extension_name(part, "match") == "comment"
        ):
            parts.append({"reject": None} if target == "REJECT" else part)
    return parts


def _verdict_statements(rule: Rule, packet: Packet, *, skip_undecidable: bool) -> Iterable[tuple[Part, bool]]:
    """Return the verdict statements of a rule to follow, and whether each certainly applies."""
    parts = significant_rule_parts(rule)
    if not skip_undecidable:
        return _possible_actions(parts, packet)
    if parts and "return" in parts[-1]:
        # Assume that the packet is within a rate limit, or for a local address. Chains such as ufw's
        # ``ufw-not-local`` return for those packets, and drop the rest.
        parts = [
            part
            for part in parts
            if "limit" not in part and iptables_extension_name(part, "match") not in _USUALLY_TRUE
        ]
    return [(action, True) for action, is_certain in _possible_actions(parts, packet) if is_certain]


def _possible_actions(parts: Sequence[Part], packet: Packet) -> Iterator[tuple[Part, bool]]:
    is_certain = True
    for part in parts:
        if _VERDICTS & part.keys():
            yield part, is_certain
        elif (
            "queue" in part or iptables_extension_name(part, "target") == "NFQUEUE"
        ):  # another program decides
            yield {"accept": None}, False
        elif "vmap" in part:
            yield from _vmap_actions(part["vmap"], packet, is_certain=is_certain)
        elif _lacks_header(packet, matched_packet_field(part).partition(" ")[0]):
            return
        elif "match" not in part or (holds := evaluate_match(part["match"], packet)) is None:
            is_certain = False
        elif not holds:
            return


def _vmap_actions(vmap: Part, packet: Packet, *, is_certain: bool) -> Iterator[tuple[Part, bool]]:
    if not isinstance(vmap["data"], dict):  # a named map, whose entries are unknown
        yield {"accept": None}, False
        return
    for key, action in vmap["data"]["set"]:
        holds = evaluate_match({"op": "==", "left": vmap["key"], "right": key}, packet)
        if holds is not False and "continue" not in action:
            yield action, is_certain and holds is True


def _lacks_header(packet: Packet, protocol: str) -> bool:
    if protocol not in _HEADERS or "meta l4proto" not in packet:
        return False
    family = "ip" if packet["meta nfproto"] == "ipv4" else "ip6"
    return protocol not in (family, packet["meta l4proto"])


def certainly_matches(condition: Mapping[str, Any], packet: Packet) -> bool:
    """Return whether a packet certainly satisfies a match."""
    return evaluate_match(condition, packet) is True


def evaluate_match(condition: Mapping[str, Any], packet: Packet) -> bool | None:
    """Return whether a packet satisfies a match, or None if that cannot be decided."""
    value = packet.get(_packet_field_name(condition["left"]))
    wanted = condition["right"]
    is_named_set = isinstance(wanted, str) and wanted.startswith("@")
    if value is None or is_named_set or condition["op"] not in ("==", "!=", "in"):
        return None
    equal = _field_equals(value, wanted)
    return None if equal is None else equal != (condition["op"] == "!=")


def _packet_field_name(expression: object) -> str:
    """Name the packet field that an expression reads; "" for anything more complex."""
    match expression:
        case {"meta": {"key": key}}:
            return f"meta {key}"
        case {"ct": {"key": key, **direction}} if not direction:
            return f"ct {key}"
        case {"ct": {"key": "proto-dst", "dir": "original"}}:
            return "ct original proto-dst"
        case {"fib": {"result": "oif" | "check", "flags": [*flags]}} if "saddr" in flags:
            return " . ".join(["fib saddr", *(key for key in ("mark", "iif") if key in flags)])
        case {"fib": {"result": "type", "flags": ["daddr"]}}:
            return "fib daddr type"
        case {"payload": {"protocol": protocol, "field": field}}:
            return f"{protocol} {field}"
    return ""


def _field_equals(value: str | int, wanted: object) -> bool | None:
    """Compare a field with the right side of a match. Return None if the two cannot be compared."""
    match wanted:
        case {"set": [*members]} | [*members]:
            found = {_field_equals(value, member) for member in members}
            return True in found or (None if None in found else False)
        case {"elem": {"val": member}}:  # a set element with a counter or a comment
            return _field_equals(value, member)
        case dict():
            return _is_in_range(value, wanted)
        case str() if wanted.endswith("*"):
            return str(value).startswith(wanted[:-1])
        case "0" if isinstance(value, bool):  # nft lists ``fib ... oif 0`` with a string
            return not value
    return value == wanted


def _is_in_range(value: str | int, wanted: object) -> bool | None:
    """Return whether a field is in a range of numbers or addresses, or None for any other expression."""
    with suppress(ValueError):  # nft also has prefixes and ranges of ports, protocols and interface names
        match value, wanted:
            case str(), {"prefix": {"addr": str(address), "len": length}}:
                return _address(value) in _network(f"{address}/{length}")
            case int(number), {"range": [int(low), int(high)]}:
                return low <= number <= high
            case str(), {"range": [str(first), str(last)]}:
                return int(_address(first)) <= int(_address(value)) <= int(_address(last))
    return None


_address = functools.lru_cache(ipaddress.ip_address)
_network = functools.lru_cache(functools.partial(ipaddress.ip_network, strict=False))
