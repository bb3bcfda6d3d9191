"""Explains why one of meshd's own nftables rules dropped or rejected a probe. No I/O.

Such a rule is never the cause itself. It enforces a setting, or passes on a failure that happened elsewhere.
"""

import re

from meshd.plan.names import MARK

OWN_TABLE = re.compile(rf" of table \w+ {MARK}([-_]\w+)*$")

# These rules drop packets as part of normal work. The first turns a resolver's failure into an ICMP error for
# the container (dns/redirect.py), and the second drops a reply after sending a copy (services/rules.py).
ROUTINE = re.compile(rf"chain (m_host of table inet {MARK}\S*_names|m_replies of table \w+ {MARK}\S*)$")

# Each entry has a pattern for the rule's description, the reason and the remedy. The first match counts.
REASONS = (
    (
        r"chain m_(refuse|service) ",
        "the service does not have that port, or this host knows no ready backend for it",
        "check the service's ports and backends: meshctl service ls",
    ),
    (
        r"chain m_(sent|stray) ",
        "the frames have an isolated container's MAC or address, but use another bridge port than its own",
        "look for a foreign port on the network's bridge: bridge link",
    ),
    (
        r"_policy$",
        "the network policy, as this host has it, does not allow them",
        "check the isolations and rules: meshctl policy ls",
    ),
    (
        r"chain m_closed ",
        "meshd's name server takes only DNS queries, and internal networks reach nothing else on the host",
        "to test the name server, trace it with --port 53 --udp",
    ),
    (
        r"@m_internal",
        "the network is internal",
        "to reach the host or the outside, attach the container to a network that is not internal",
    ),
    (
        r"dport.* in chain m_(forward|containers) |chain m_tunnelled ",
        "containers and other programs may not send to meshd's own gossip and tunnel ports",
        "use another port",
    ),
    (
        r"chain m_(raw|loopback|containers) ",
        "their source address looks forged: it belongs to this host, or to a network on another interface",
        "look for an address or subnet that is used twice: ip address; ip route show table all",
    ),
    (
        r"chain m_open ",
        (
            "they come from outside the container's network, and match neither a published port "
            "nor a connection in conntrack"
        ),
        "publish the container's port, and connect to the host's address",
    ),
    (
        r"chain m_bare ",
        "they were not masqueraded, possibly because of a notrack rule or another program's NAT rule",
        "delete that rule; to find it: nft list ruleset; iptables-legacy-save; ip6tables-legacy-save",
    ),
    (
        r"chain m_stranger ",
        "the tunnel packets come from an address that this host does not know as a member's",
        "exempt the tunnel from NAT between the hosts",
    ),
    (
        r"chain m_encrypted ",
        "the network is encrypted, and the packets travel outside its WireGuard tunnel",
        "delete the NAT or routing rule that diverts them: nft list ruleset; ip -6 rule",
    ),
    (
        r"chain m_container_(ip|udp6) ",
        "the container may not act as a DHCP server",
        "if it should, attach it with --allow dhcp-server",
    ),
    (
        r"chain m_(foreign|container_arp|claim|chosen_\w+) ",
        "their source address or MAC is not one that meshd gave to the container (anti-spoofing)",
        (
            "look for an added address, a NAT rule or forwarding in the container; "
            "attach a router with --allow forwarding"
        ),
    ),
)
UNKNOWN = "the cause is unknown", "check whether another program changes meshd's rules: meshctl doctor"


def explain(rule: str) -> tuple[str, str]:
    """Return why one of meshd's nftables rules dropped a probe, and the remedy. ``rule`` is its text."""
    return next(((why, remedy) for pattern, why, remedy in REASONS if re.search(pattern, rule)), UNKNOWN)
