"""Which of the host's firewall rules are reported as breaking accelerated connections, and meshd's own rule."""

import pytest

from meshd.features.acceleration import firewalls, rules
from meshd.system.kernel.firewall import foreign
from meshd.system.kernel.host import brnetfilter
from meshd.system.kernel.netlink.own_events import OwnEvents
from tests.kernel.acceleration.overlay import sysctl
from tests.kernel.onehost import ip

pytestmark = pytest.mark.skipif(not brnetfilter.is_loaded(), reason="needs br_netfilter")

NOT_SYN = "-p tcp ! --syn -m conntrack --ctstate NEW -j DROP"


def nft(body):
    return f"nft 'table inet own {{ chain c {{ type filter hook forward priority 0; {body}; }}; }}'"


def examine(netns, *, br_netfilter=1, samples_tcp=True):
    sysctl(netns, "bridge/bridge-nf-call-iptables", br_netfilter)
    others, bridges = foreign.ForeignTablesSnapshot(OwnEvents(), 1), {"mo1": [ip("10.7.0.2")]}
    return netns.call(lambda: firewalls.conflicting_rule_alarm(others, bridges, samples_tcp=samples_tcp))


@pytest.mark.parametrize(
    ("command", "reported"),
    [
        (f"iptables -A FORWARD {NOT_SYN}", "ip filter FORWARD drops new connections"),
        (f"iptables -t mangle -A PREROUTING {NOT_SYN}", "ip mangle PREROUTING drops new connections"),
        (f"iptables -A FORWARD -i eth0 {NOT_SYN}", ""),
        (f"ip6tables -A FORWARD {NOT_SYN}", ""),
        ("iptables -t mangle -A PREROUTING -m conntrack --ctstate INVALID -j DROP", "cannot close"),
        ("iptables -A FORWARD -m conntrack --ctstate INVALID -j DROP", ""),
        (nft("ct state new tcp flags & (fin | syn | rst | ack) != syn drop"), "without a SYN"),
        (nft("ct state new tcp flags != syn drop"), "without a SYN"),
        (nft("ct state new tcp flags & syn == 0 drop"), "without a SYN"),
        (nft("ct state new tcp flags syn drop"), ""),
        (nft('ct state established accept; tcp dport 80 accept; iifname "mo*" drop'), "untracked replies"),
        (nft("ct state established accept; ip saddr 10.0.0.0/8 accept; drop"), ""),
        (nft('iifname "mo*" drop'), ""),  # it drops them without acceleration too
    ],
)
def test_a_rule_is_reported_if_only_accelerated_connections_meet_it(netns, command, reported):
    netns.run("sh", "-c", command)
    alarm = examine(netns, br_netfilter=1)
    assert reported in alarm.summary if reported else alarm is None
    assert examine(netns, br_netfilter=0) is None


@pytest.mark.parametrize(
    ("rules", "reported"),
    [
        ('ct state established accept; tcp dport 80 accept; iifname "mo*" drop', "UDP flows lose packets"),
        ("ct state established accept; meta l4proto tcp ct state untracked drop", ""),
        ("ct state new tcp flags != syn drop", "without a SYN"),
        ('iifname "mo*" drop', ""),
    ],
)
def test_without_samples_of_tcp_a_rule_for_untracked_packets_harms_only_udp(netns, rules, reported):
    netns.run("sh", "-c", nft(rules))
    alarm = examine(netns, samples_tcp=False)
    assert reported in alarm.summary if reported else alarm is None


def test_the_table_for_closes_loads_from_a_saved_ruleset(netns, make_netns):
    netns.run("nft", "-f", "-", input=rules.ConnectionCloseRules().text("meshd_closing"))
    saved, rebooted = netns.run("nft", "list", "ruleset").stdout, make_netns()
    rebooted.run("nft", "-f", "-", input=saved)
    assert sorted(rebooted.run("nft", "list", "ruleset").stdout) == sorted(saved)  # a set has no order
