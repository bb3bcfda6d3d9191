"""Finds out whether another program's nftables chain refuses a packet whatever its unknown fields are.

verdicts.py skips a rule that it cannot decide. Here such a rule may match, so a port that the operator has
opened for some clients only does not count as closed.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from meshd.core.plan.host import verdicts
from meshd.core.plan.host.verdicts import Packet, Part, Rule, Verdict

_HEADERS = {"ip", "ip6", "tcp", "udp", "sctp", "icmp", "icmpv6"}
_ACTIONS = {"accept", "drop", "reject", "return", "jump", "goto", "queue"}


class _Outcome(NamedTuple):
    """What a chain may do with the packet."""

    accepts: bool = False
    returns: bool = False
    refusal: Rule | None = None  # the rule that refuses the packet if no earlier rule has decided


def certain_refusal(
    rules_of: Callable[[str], Sequence[Rule]], base: Mapping[str, Any], packet: Packet
) -> Verdict | None:
    """Return the verdict of a base chain that cannot accept the packet, or None if it may accept it."""
    headers = {"ip" if packet["meta nfproto"] == "ipv4" else "ip6", packet["meta l4proto"]}
    known: dict[str, _Outcome] = {}

    def walk(chain: str) -> _Outcome:
        if chain not in known:  # the kernel refuses loops, so the recursion ends
            known[chain] = follow(chain)
        return known[chain]

    def follow(chain: str) -> _Outcome:
        returns = False
        for rule in rules_of(chain):
            for action, is_sure in _actions(rule, packet, _HEADERS - headers):
                called = action.get("jump") or action.get("goto")
                then = walk(called["target"]) if called else _outcome(action, rule)
                if then.accepts:
                    return then
                continues = then.returns and "jump" in action
                returns |= then.returns and not continues
                if is_sure and not continues:
                    return _Outcome(returns=returns, refusal=then.refusal)
        return _Outcome(returns=True)

    outcome = walk(base["name"])
    if outcome.accepts or (outcome.returns and base.get("policy") != "drop"):
        return None
    return Verdict(accepted=False, rule=outcome.refusal)


def _outcome(action: Part, rule: Rule) -> _Outcome:
    if verdicts.is_refusal(action):
        return _Outcome(refusal=rule)
    return _Outcome(returns=True) if "return" in action else _Outcome(accepts=True)


def _actions(rule: Rule, packet: Packet, absent: set[str]) -> Iterator[tuple[Part, bool]]:
    """Yield the verdicts that a rule may apply, and whether it surely does.

    ``absent`` names the protocols whose headers the packet lacks.
    """
    is_sure = True
    for part in verdicts.significant_parts(rule):
        if _ACTIONS & part.keys() or verdicts.extension(part, "target") == "NFQUEUE":
            yield part, is_sure
        elif "vmap" in part:
            yield from _vmap_verdicts(part["vmap"], packet, is_sure=is_sure)
        elif verdicts.tested_field(part).partition(" ")[0] in absent:
            return
        elif "match" not in part or (holds := verdicts.decide(part["match"], packet)) is None:
            is_sure = False
        elif not holds:
            return


def _vmap_verdicts(vmap: Part, packet: Packet, *, is_sure: bool) -> Iterator[tuple[Part, bool]]:
    if not isinstance(vmap["data"], dict):  # a named map, whose entries are unknown
        yield {"accept": None}, False
        return
    for key, action in vmap["data"]["set"]:
        holds = verdicts.decide({"op": "==", "left": vmap["key"], "right": key}, packet)
        if holds is None:
            yield action, False
        elif holds:
            yield action, is_sure
