"""Reports the firewalls that drop containers' outbound traffic or DNS queries despite meshd's accept rules.

Each result maps a chain to an error, whose ``remedy`` is the command to run, if there is one. Calls block.
"""

import errno
from collections.abc import Mapping, Sequence
from typing import Any

from meshd.core.plan.host import accept_rules, remedies, verdicts
from meshd.core.plan.host.remedies import SERVERS
from meshd.core.plan.host.traffic import RequiredTraffic
from meshd.core.plan.names import BRIDGE, NAME_PORT
from meshd.core.plan.objects import ForeignChain
from meshd.errors import KernelError
from meshd.system.kernel.firewall import checker, foreign, legacy

DROPS_OUTBOUND = "the chain drops containers' outbound traffic"
OWNED = f"{DROPS_OUTBOUND}, and only the program that owns its table can edit it"
LASTING_FIX = "(for a fix that survives a reboot, see docs/operation/firewalls.md#iptables-legacy)"
LEGACY = (
    "that chain drops traffic forwarded for meshd's networks, and meshd does not modify tables of that type "
    f"{LASTING_FIX}"
)
DROPS_QUERIES = "drops containers' DNS queries to this host"


def blocking_forward_chains(firewalls: foreign.ForeignTablesSnapshot) -> dict[ForeignChain, KernelError]:
    """Return the forward chains that drop meshd's packets and that it cannot open. Raises KernelError."""
    found = {}
    for table, bases in firewalls.on("forward").items():
        for base in bases:
            # Elsewhere meshd has lifted the default drop, but firewalld has more for zones with sources.
            judged = table.is_owned or base["table"] == remedies.FIREWALLD
            blocker = _find_outbound_blocker(table, base) if judged else None
            if blocker and (table.is_owned or _is_zone_target(blocker.rule)):
                found[blocker.chain] = _outbound_blocked_error(blocker)
    for closed in legacy.blocking_forward_chains():
        chain = ForeignChain(closed.command, legacy.TABLE, "FORWARD")
        found[chain] = KernelError(LEGACY, remedy=remedies.iptables_accept_forwarded(*closed))
    return found


def shared_chain_error(chain: str) -> KernelError:
    """Return the error for a default drop in a chain that several rules lead into."""
    return KernelError(
        f"its default drop is in chain {chain}, which other rules use too, so an accept rule there could "
        f"open more than forwarding; accept forwarded packets from and to {BRIDGE}* before the jump"
    )


def dns_blocking_chains(
    firewalls: foreign.ForeignTablesSnapshot, refused: Mapping[ForeignChain, KernelError]
) -> dict[ForeignChain, KernelError]:
    """Return the input chains that drop containers' DNS queries. Raises KernelError.

    ``refused`` holds the errors of the attempts to add accept rules.
    """
    found = {}
    for program in legacy.dns_blocking_firewalls():
        chain = ForeignChain(program, legacy.TABLE, "INPUT")
        server = SERVERS["ip6" if program.startswith("ip6") else "ip"]
        remedy = remedies.insert_legacy_rule(
            chain, remedies.SuggestedAcceptRule(f"{BRIDGE}*", destination=server)
        )
        found[chain] = KernelError(f"{program} {DROPS_QUERIES} {LASTING_FIX}", remedy=remedy)
    senders = foreign.bridges_and_uplinks()[0] if firewalls.on("input") else []
    by_chain: dict[ForeignChain, dict[str, checker.TrafficBlockingChain]] = {}
    for blocker in checker.find_blocking_chains(firewalls, _dns_query_traffic(senders)):
        if not _has_name_server_rule(blocker.table, blocker.traffic.family):
            by_chain.setdefault(blocker.chain, {})[blocker.traffic.family] = blocker
    for chain, by_family in by_chain.items():
        what = refused[chain].what if chain in refused else f"chain {chain} {DROPS_QUERIES}"
        remedy = " && ".join(dict.fromkeys(map(_allow_dns_command, by_family.values())))
        if any(blocker.table.is_owned for blocker in by_family.values()):
            what += ", and only the program that owns its table can change it"
            if chain.table != remedies.FIREWALLD:
                remedy = ""
        found[chain] = KernelError(what, remedy=remedy)
    return found


def firewalls_accept_dns(
    firewalls: foreign.ForeignTablesSnapshot, senders: Sequence[foreign.BridgePacketSource]
) -> bool:
    """Predict whether all firewalls accept DNS queries from containers on another program's bridge."""
    if any(map(legacy.dns_blocking_firewalls, {each.bridge for each in senders})):
        return False
    return not any(checker.find_blocking_chains(firewalls, _dns_query_traffic(senders)))


def _find_outbound_blocker(table: foreign.Table, base: dict[str, Any]) -> checker.TrafficBlockingChain | None:
    """Check whether a chain that drops by default drops a bridge's packets to every uplink."""
    if not verdicts.denies_by_default(base, table.rules(base["name"])):
        return None
    senders, uplinks = foreign.bridges_and_uplinks()
    for sender in senders:
        traffic = sender.traffic("forward")._replace(out_devices=uplinks)
        if sender.outbound and (blocker := checker.blocker_for_chain(table, base, traffic)):
            return blocker
    return None


def _is_zone_target(rule: verdicts.Rule | None) -> bool:
    """Return whether firewalld 2 refused a packet for the zone that its source address is in."""
    return (
        rule is not None
        and rule["chain"] == "filter_FORWARD_POLICIES"
        and verdicts.has_source_condition(rule)
    )


def _outbound_blocked_error(blocker: checker.TrafficBlockingChain) -> KernelError:
    what = OWNED if blocker.table.is_owned else DROPS_OUTBOUND
    if blocker.chain.table == remedies.FIREWALLD:
        outranked = blocker.rule is not None and verdicts.has_source_condition(blocker.rule)
        return KernelError(
            what, errno=errno.EPERM, remedy=remedies.firewalld_trust_commands(outranked=outranked)
        )
    return KernelError(f"{what}; let that program forward packets from {BRIDGE}*", errno=errno.EPERM)


def _allow_dns_command(blocker: checker.TrafficBlockingChain) -> str:
    if remedies.is_strict_forwarding(blocker.chain, blocker.rule):
        return (
            f"{remedies.strict_forwarding_exemption('53', 'udp', local=True)} && {remedies.RELOAD_FIREWALLD}"
        )
    server = blocker.traffic.destination
    allow = remedies.SuggestedAcceptRule(f"{BRIDGE}*", destination=server, prepend=blocker.rule is not None)
    return blocker.remedy(allow).command


def _has_name_server_rule(table: foreign.Table, family: str) -> bool:
    """Return whether the operator has a rule for the name server's address, other than a refusal.

    Such a rule is taken to accept the queries, even if meshd cannot evaluate its other conditions.
    """
    return any(
        SERVERS[family] in str(rule["expr"])
        and not any(map(verdicts.is_drop_or_reject, verdicts.significant_rule_parts(rule)))
        for rules in table.chains.values()
        for rule in rules
        if not accept_rules.is_meshd_rule(rule)
    )


def _dns_query_traffic(senders: Sequence[foreign.BridgePacketSource]) -> list[RequiredTraffic]:
    """Describe DNS queries as an input chain sees them, after the redirect to the server."""
    return [
        sender.traffic("input")._replace(
            protocol=protocol, port=NAME_PORT, destination=SERVERS[sender.family], original_port=53
        )
        for sender in senders
        for protocol in ("tcp", "udp")
    ]
