"""Explains why one of meshd's own nftables rules dropped or rejected a probe. No I/O.

Such a rule is never the cause itself. It enforces a setting, or passes on a failure that happened elsewhere.
"""

import re
from typing import NamedTuple

from meshd.core.plan.names import MARK
from meshd.features.diagnose.facts import Rule, Seen

OWN_TABLE = re.compile(rf"{MARK}([-_]\w+)*")
POLICY_TABLE = "policy"  # ends the names of the tables that enforce a network policy
_CONNECTION_STATE = re.compile(r"\bct state\b|\bconntrack\b")  # nft's own match, or that of iptables


class DropReason(NamedTuple):
    """The purpose of some rules."""

    chain: str  # a regular expression
    why: str
    remedy: str
    table: str = ""  # the end of the table's name
    expression: str = ""  # a part of the rule, in nft syntax


NAT_REMEDY = (
    "if the hosts share a private network, as in a cloud, remove [gossip] advertise from their settings, run "
    "`meshctl reload`, and give the public address to `meshctl token --address` instead; otherwise run "
    "`meshctl network update NETWORK --encrypted`, or turn NAT off between the hosts if the router is yours"
)
_OWN_PORTS = "containers and other programs may not send to meshd's own gossip and tunnel ports"
# The first match counts.
REASONS = (
    DropReason(
        r"m_(refuse|service)",
        "the service does not have that port, or this host knows no ready backend for it",
        "check the service's ports and backends: meshctl service ls",
    ),
    DropReason(
        r"m_(sent|stray)",
        "the frames have an isolated container's MAC or address, but use another bridge port than its own",
        "look for a foreign port on the network's bridge: bridge link",
    ),
    DropReason(
        ".*",
        "a Kubernetes NetworkPolicy does not allow them",
        "see which policy denied them: meshctl policy denied",
        table="_podpolicy",
    ),
    DropReason(
        ".*",
        "the network policy, as this host has it, does not allow them",
        "check the isolations and rules: meshctl policy ls",
        table=POLICY_TABLE,
    ),
    DropReason(
        r"m_return",
        "the host's firewall accepts them, but meshd has not set up their interface for published ports",
        "see why: meshctl status",
        table="_gate",
    ),
    DropReason(
        r"m_closed",
        "meshd's name server takes only DNS queries, and internal networks reach nothing else on the host",
        "to test the name server, trace it with --port 53 --udp",
    ),
    DropReason(
        ".*",
        "the network is internal",
        "to reach the host or the outside, attach the container to a network that is not internal",
        expression="@m_internal",
    ),
    DropReason(r"m_(forward|containers)", _OWN_PORTS, "use another port", expression="dport"),
    DropReason(r"m_(guarded|tunnelled)", _OWN_PORTS, "use another port"),
    DropReason(
        r"m_(raw|loopback|containers)",
        "their source address looks forged: it belongs to this host, or to a network on another interface",
        "look for an address or subnet that is used twice: ip address; ip route show table all",
    ),
    DropReason(
        r"m_open",
        (
            "they come from outside the container's network, and match neither a published port "
            "nor a connection in conntrack"
        ),
        "publish the container's port, and connect to the host's address",
    ),
    DropReason(
        r"m_bare",
        "they were not masqueraded, possibly because of a notrack rule or another program's NAT rule",
        "delete that rule; to find it: nft list ruleset; iptables-legacy-save; ip6tables-legacy-save",
    ),
    DropReason(
        r"m_stranger",
        "the tunnel packets come from an address that this host does not know as a member's",
        NAT_REMEDY,
    ),
    DropReason(
        r"m_encrypted",
        "the network is encrypted, and the packets travel outside its WireGuard tunnel",
        "delete the NAT or routing rule that diverts them: nft list ruleset; ip -6 rule",
    ),
    DropReason(
        r"m_container_(ip|udp6)",
        "the container may not act as a DHCP server",
        "if it should, attach it with --allow dhcp-server",
    ),
    DropReason(
        r"m_(foreign|container_arp|claim|chosen_\w+)",
        "their source address or MAC is not one that meshd gave to the container (anti-spoofing)",
        (
            "look for an added address, a NAT rule or forwarding in the container; "
            "attach a router with --allow forwarding"
        ),
    ),
)
UNKNOWN = "the cause is unknown", "check whether another program changes meshd's rules: meshctl doctor"


def is_meshd_rule(rule: Rule | None) -> bool:
    """Return whether a rule is in one of meshd's tables."""
    return rule is not None and bool(OWN_TABLE.fullmatch(rule.table))


def is_policy_rule(rule: Rule | None) -> bool:
    """Return whether a rule enforces a network policy."""
    return rule is not None and is_meshd_rule(rule) and rule.table.endswith(POLICY_TABLE)


def is_stateful_drop(seen: Seen) -> bool:
    """Return whether a rule dropped packets that it might have accepted as part of a known connection."""
    return is_policy_rule(seen.dropped_by) or bool(_CONNECTION_STATE.search(seen.dropped))


def is_routine_drop(rule: Rule, expression: str) -> bool:
    """Return whether one of meshd's rules drops packets as part of its normal work.

    One turns a resolver's failure into an ICMP error for the container (dns/redirect.py), one drops a reply
    after sending a copy (services/balancing/rules.py), and one drops the reset that answers a late packet.
    """
    if rule.chain == "m_leaving":
        return "ct state invalid" in expression
    return (rule.chain == "m_host" and rule.table.endswith("_names")) or rule.chain == "m_replies"


def explain_drop(rule: Rule, expression: str) -> tuple[str, str]:
    """Return why one of meshd's rules dropped a probe, and the remedy. ``expression`` is in nft syntax."""
    for each in REASONS:
        located = re.fullmatch(each.chain, rule.chain) and rule.table.endswith(each.table)
        if located and each.expression in expression:
            return each.why, each.remedy
    return UNKNOWN
