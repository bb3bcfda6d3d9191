"""Finds the other firewalls that still drop containers' packets, and tells the operator how to open them.

Each result maps a chain to an error, whose ``remedy`` is the command to run, if there is one. Calls block.
"""

import errno
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from meshd.core.plan.host import accept_rules, remedies, verdicts
from meshd.core.plan.host.remedies import SERVERS
from meshd.core.plan.names import BRIDGE, NAME_PORT
from meshd.core.plan.objects import Chain
from meshd.errors import KernelError
from meshd.system.kernel.firewall import foreign, legacy

DROPS_OUTBOUND = "the chain drops containers' outbound traffic"
OWNED = f"{DROPS_OUTBOUND}, and only the program that owns its table can edit it"
LEGACY = (
    "that chain drops traffic forwarded for meshd's networks, and meshd does not modify tables of that type"
)
DROPS_QUERIES = "drops containers' DNS queries to this host"


def of_forwarding(firewalls: foreign.Firewalls) -> dict[Chain, KernelError]:
    """Return the forward chains that drop meshd's packets and that it cannot open. Raises KernelError."""
    found = {}
    for table, bases in firewalls.on("forward").items():
        for base in bases:
            # Elsewhere meshd has lifted the default drop, but firewalld has more for zones with sources.
            judged = table.is_owned or base["table"] == remedies.FIREWALLD
            verdict = _outbound_drop(table, base) if judged else None
            if verdict is not None and (table.is_owned or _is_zone_target(verdict)):
                found[foreign.chain_of(base)] = _blocked_error(table, base, verdict)
    for closed in legacy.closed_forward():
        chain = Chain(closed.command, legacy.TABLE, "FORWARD")
        found[chain] = KernelError(LEGACY, remedy=remedies.iptables_accept_forwarded(*closed))
    return found


def shared_chain_error(chain: str) -> KernelError:
    """Return the error for a default drop in a chain that several rules lead into."""
    return KernelError(
        f"its default drop is in chain {chain}, which other rules use too, so an accept rule there could "
        f"open more than forwarding; accept forwarded packets from and to {BRIDGE}* before the jump"
    )


def of_queries(
    firewalls: foreign.Firewalls, refused: Mapping[Chain, KernelError]
) -> dict[Chain, KernelError]:
    """Return the input chains that drop containers' DNS queries. Raises KernelError.

    ``refused`` holds the errors of the attempts to add accept rules.
    """
    found = {
        Chain(program, legacy.TABLE, "INPUT"): KernelError(
            f"{program} {DROPS_QUERIES}", remedy=remedies.iptables_accept_queries(program)
        )
        for program in legacy.closed_input()
    }
    inputs = firewalls.on("input")
    senders = foreign.topology()[0] if inputs else []
    for table, bases in inputs.items():
        for base in bases:
            chain = foreign.chain_of(base)
            dropped = {
                sender.family: verdict
                for sender in senders
                if (verdict := _query_drop(table, base, sender)) and not _mentions(table, sender.family)
            }
            if not dropped:
                continue
            what = refused[chain].what if chain in refused else f"chain {chain} {DROPS_QUERIES}"
            commands = [
                remedies.accept_queries(chain, family, table.names, verdict.rule)
                for family, verdict in dropped.items()
            ]
            if table.is_owned:
                what += ", and only the program that owns its table can change it"
                commands = commands if chain.table == remedies.FIREWALLD else []
            found[chain] = KernelError(what, remedy=" && ".join(dict.fromkeys(commands)))
    return found


def pass_queries(firewalls: foreign.Firewalls, senders: Sequence[foreign.Sender]) -> bool:
    """Predict whether all firewalls accept DNS queries from containers on another program's bridge."""
    return not any(map(legacy.closed_input, {each.bridge for each in senders})) and not any(
        _query_drop(table, base, sender)
        for table, bases in firewalls.on("input").items()
        for base in bases
        for sender in senders
    )


def _outbound_drop(table: foreign.Table, base: dict[str, Any]) -> verdicts.Verdict | None:
    """Return the verdict of a chain that drops by default, if it drops a bridge's packets to every uplink."""
    if not verdicts.denies_by_default(base, table.rules(base["name"])):
        return None
    senders, uplinks = foreign.topology()
    for sender in senders:
        if sender.outbound and base["family"] in ("inet", sender.family):
            packets = [sender.packet(oifname=uplink) for uplink in uplinks] or [sender.packet()]
            found = [verdicts.judge(table.rules, base, packet) for packet in packets]
            if not any(verdict.accepted for verdict in found):
                return found[0]
    return None


def _is_zone_target(verdict: verdicts.Verdict) -> bool:
    """Return whether firewalld 2 refused a packet for the zone that its source address is in."""
    rule = verdict.rule
    return rule is not None and rule["chain"] == "filter_FORWARD_POLICIES" and verdicts.tests_source(rule)


def _blocked_error(table: foreign.Table, base: dict[str, Any], verdict: verdicts.Verdict) -> KernelError:
    what = OWNED if table.is_owned else DROPS_OUTBOUND
    if base["table"] == remedies.FIREWALLD:
        outranked = verdict.rule is not None and verdicts.tests_source(verdict.rule)
        return KernelError(what, errno=errno.EPERM, remedy=remedies.trust_bridges(outranked=outranked))
    return KernelError(f"{what}; let that program forward packets from {BRIDGE}*", errno=errno.EPERM)


def _query_drop(
    table: foreign.Table, base: dict[str, Any], sender: foreign.Sender
) -> verdicts.Verdict | None:
    """Return the verdict with which a chain drops a sender's DNS queries, or None if it accepts them."""
    if base["family"] not in ("inet", sender.family):
        return None
    found = (verdicts.judge(table.rules, base, query) for query in _queries(sender))
    return next((verdict for verdict in found if not verdict.accepted), None)


def _mentions(table: foreign.Table, family: str) -> bool:
    """Return whether the operator has a rule for the name server's address, other than a refusal.

    Such a rule is taken to accept the queries, even if meshd cannot evaluate its other conditions.
    """
    return any(
        SERVERS[family] in str(rule["expr"])
        and not any(map(verdicts.is_refusal, verdicts.significant_parts(rule)))
        for rules in table.chains.values()
        for rule in rules
        if not accept_rules.is_meshd_rule(rule)
    )


def _queries(sender: foreign.Sender) -> Iterator[verdicts.Packet]:
    """Describe a UDP and a TCP query as an input chain sees them, after the redirect to the server."""
    for protocol in ("udp", "tcp"):
        yield {
            **sender.packet(l4proto=protocol),
            "ct status": "dnat",
            "ct original proto-dst": 53,
            f"{sender.family} daddr": SERVERS[sender.family],
            "ip protocol" if sender.family == "ip" else "ip6 nexthdr": protocol,
            f"{protocol} dport": NAME_PORT,
            "th dport": NAME_PORT,
        }
