"""Reports the firewalls that drop containers' outbound traffic or DNS queries despite meshd's accept rules.

Each result maps a chain to an error, whose ``remedy`` is the command to run, if there is one. Calls block.
"""

import errno
from collections.abc import Mapping, Sequence
from typing import Any

from meshd.core.plan.host import accept_rules, defaultdrop, outbound, remedies, verdicts
from meshd.core.plan.host.accept_rules import BRIDGES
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
    f"{LASTING_FIX}; the commands let containers out even if this host's outgoing traffic is restricted"
)
RESTRICTED = (
    "that firewall restricts this host's outgoing traffic, so meshd does not let containers out "
    "(see docs/operation/firewalls.md#outgoing-traffic)"
)
UNLIFTED = "meshd does not lift the default drop in chain {}, because other rules lead there"
DROPS_ANSWERS = "it drops this host's packets to containers, including the answers to their DNS queries"
DROPS_QUERIES = "drops containers' DNS queries to this host"


def blocking_forward_chains(firewalls: foreign.ForeignTablesSnapshot) -> dict[ForeignChain, KernelError]:
    """Return the chains that drop containers' traffic and that meshd does not open. Raises KernelError."""
    found = {}
    for table, bases in firewalls.on("forward").items():
        for base in bases:
            # Elsewhere meshd has lifted the default drop, but firewalld has more for zones with sources.
            judged = table.is_owned or base["table"] == remedies.FIREWALLD
            blocker = _find_outbound_blocker(table, base) if judged else None
            if blocker and (table.is_owned or _is_zone_target(blocker.rule)):
                found[blocker.chain] = _outbound_blocked_error(blocker)
            elif not table.is_owned and (error := _remaining_default_error(table, base)):
                found[foreign.chain_of(base)] = error
    for table, bases in firewalls.on("output").items():
        for base in bases if table.restricted_versions else ():
            if error := _dropped_answers_error(table, base):
                found[foreign.chain_of(base)] = error
    for closed in legacy.blocking_forward_chains():
        chain = ForeignChain(closed.command, legacy.TABLE, "FORWARD")
        found[chain] = KernelError(LEGACY, remedy=remedies.iptables_accept_forwarded(*closed))
    return found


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


def _remaining_default_error(table: foreign.Table, base: dict[str, Any]) -> KernelError | None:
    """Report a default drop that keeps containers from the internet, unless the operator has decided that."""
    rules = accept_rules.without_meshd_rules(table.chains)
    lifted = [place for place in defaultdrop.insertion_points(base, rules) if not place.shared]
    senders, uplinks = foreign.bridges_and_uplinks()
    problem = ""
    commands = []
    for sender in senders:
        traffic = sender.traffic("forward")
        device = foreign.internet_device(traffic.version) or next(iter(uplinks), "")
        if not (device and sender.outbound and base["family"] in ("inet", sender.family)):
            continue
        (call,) = traffic._replace(
            out_devices=[device], destination=outbound.INTERNET[traffic.version]
        ).packets()
        place = defaultdrop.refusing_default(base, rules, call)
        restricted = traffic.version in table.restricted_versions
        if place is None or (place in lifted and not restricted):
            continue
        if accept_rules.operator_admits_containers(base, rules, call):
            continue
        problem = RESTRICTED if restricted else UNLIFTED.format(place.chain)
        problem += f"; the command lets containers call any address through {device}"
        commands.append(_open_default_command(table, place, base, BRIDGES, device))
        for source in (device, BRIDGES):
            (inward,) = RequiredTraffic(
                "forward", traffic.version, in_devices=[source], out_devices=[BRIDGES]
            ).packets()
            if (place := defaultdrop.refusing_default(base, rules, inward)) and place not in lifted:
                commands.append(_open_default_command(table, place, base, source, BRIDGES))
                problem += ", and lets traffic into their networks" * (source == device)
    return KernelError(problem, remedy=" && ".join(dict.fromkeys(commands))) if problem else None


def _open_default_command(
    table: foreign.Table, place: defaultdrop.InsertionPoint, base: dict[str, Any], source: str, target: str
) -> str:
    """Return the command that accepts the packets between two interfaces, behind all explicit rules."""
    after = defaultdrop.index_of(accept_rules.without_meshd_rules(table.chains), place)
    allow = remedies.SuggestedAcceptRule(source, target, prepend=False, after=after)
    chain = ForeignChain(base["family"], base["table"], place.chain)
    return remedies.remedy_for_chain(
        chain, "forward", allow, iptables=table.is_iptables, ufw=table.is_ufw
    ).command


def _dropped_answers_error(table: foreign.Table, base: dict[str, Any]) -> KernelError | None:
    """Report an output chain that certainly drops the name server's answers, like wg-quick's kill switch."""
    rules = accept_rules.without_meshd_rules(table.chains)
    for sender in foreign.bridges_and_uplinks()[0]:
        answer = sender.traffic("output")._replace(
            in_devices=(),
            out_devices=[sender.bridge],
            protocol="udp",
            source=SERVERS[sender.family],
            destination=sender.address,
            state="established",
            other_fields=outbound.ORDINARY,
        )
        (packet,) = answer.packets()
        verdict = verdicts.predict_verdict(
            lambda name: rules.get(name, ()), base, packet, skip_undecidable=False
        )
        if base["family"] in ("inet", sender.family) and not verdict.accepted:
            blocker = checker.TrafficBlockingChain(answer, table, base, verdict.rule)
            remedy = blocker.remedy(remedies.SuggestedAcceptRule(out_device=BRIDGES))
            return KernelError(DROPS_ANSWERS, remedy=remedy.command)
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
