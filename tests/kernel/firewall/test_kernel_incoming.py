"""Which rulesets count as a firewall for incoming packets."""

import pytest

from meshd.system.kernel.firewall.incoming import can_drop_incoming


def chain(hook, *rules, priority=0, policy="accept", family="inet"):
    return (
        f"nft 'table {family} host {{ chain base {{ type filter hook {hook} priority {priority}; policy {policy}; "
        f"{''.join(rule + '; ' for rule in rules)}}}; }}'"
    )


def iptables(*rules):
    """Yield the commands for both of iptables' backends, in both IP versions."""
    for program in ("iptables-nft", "ip6tables-nft", "iptables-legacy", "ip6tables-legacy"):
        yield "; ".join(f"{program} {rule}" for rule in rules)


HARMLESS = [
    "true",
    chain("input"),
    chain("input", "udp dport { 53, 67 } counter accept", "ct state new limit rate 1/second log"),
    chain("forward", policy="drop"),
    chain("output", "reject"),
    chain("prerouting", "tcp dport 6379 drop", priority=-300),
    chain("input", "drop", family="bridge"),
    *iptables("-P FORWARD DROP", "-N UNUSED", "-A UNUSED -j DROP"),
    *iptables("-N GUESTS", "-A INPUT -j GUESTS", "-A GUESTS -p udp -m multiport --dports 53,67 -j ACCEPT"),
]
FIREWALLS = [
    chain("input", policy="drop"),
    chain("input", "tcp dport 6379 drop", family="ip6", priority=500),
    chain("input", "tcp dport 6379 reject"),
    chain("input", "ct state vmap { established : accept, new : drop }"),
    chain("prerouting", "tcp dport 6379 drop"),
    *iptables("-P INPUT DROP"),
    *iptables("-N BANS", "-A INPUT -p tcp -j BANS", "-A BANS -j REJECT"),
    *iptables("-t mangle -A INPUT -p tcp --dport 6379 -j DROP"),
]


@pytest.mark.guest
@pytest.mark.parametrize("script", [*HARMLESS, *FIREWALLS])
def test_only_rules_that_can_refuse_the_hosts_packets_count(netns, script):
    netns.run("sh", "-ec", script)
    assert netns.call(can_drop_incoming) == (script in FIREWALLS)
