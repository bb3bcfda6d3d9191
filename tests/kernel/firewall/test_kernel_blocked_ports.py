"""Which of another firewall's rules count as blocking a port, as the installed nft lists them."""

from ipaddress import ip_address, ip_network

import pytest

from meshd.features.services.ports import blocked
from meshd.features.services.ports.flows import RequiredFlow, TrafficKind
from meshd.system.kernel.host import uplinks
from meshd.system.kernel.host.uplinks import UplinkAddress
from meshd.system.kernel.namespace import Namespace
from tests.kernel.iproute2 import ip_batch

PUBLISHED = RequiredFlow(TrafficKind.PUBLISHED, "service web", "mo01234567", 4, "tcp", range(8080, 8090), 80)
FORWARDED = PUBLISHED._replace(way=TrafficKind.FORWARDED)
UPLINKS = [UplinkAddress(f"eth{n}", ip_address(f"192.0.{n}.1").packed) for n in (0, 1)]

FORWARD_RULES = {
    "tcp dport 80 drop": True,
    "ct status dnat reject": True,
    "udp dport 80 accept; ip6 saddr ::1 accept; icmp type echo-request accept; ct state established accept; drop": True,
    "meta l4proto tcp ct original proto-dst 8081 accept; drop": True,
    'iifname vmap { "eth0" : jump refuse, "eth1" : goto refuse }': True,
    "ip saddr 10.0.0.0/8 jump refuse; drop": True,
    "tcp dport 81 drop": False,
    "meta l4proto tcp ct original proto-dst 8080 accept; drop": False,
    'iifname "eth0" drop': False,
    "ip saddr 10.0.0.0/8 drop": False,
    "ip saddr 10.0.0.0/8 accept; drop": False,
    "ip saddr 10.0.0.0/8 return; drop": False,
    "ip saddr 10.0.0.0/8 jump allow; drop": False,
    "ip saddr vmap { 10.0.0.1 : goto allow }; drop": False,
    "tcp dport @open accept; drop": False,
    "tcp dport < 1024 accept; drop": False,
    "limit rate 5/second accept; drop": False,
}
REVERSE_PATH_RULES = {
    "fib saddr . iif oif missing drop": True,
    "fib saddr . iif oif 0 drop": True,
    "fib saddr . mark . iif oif missing drop": False,
    "fib saddr . mark . iif oif exists accept; drop": False,
    "fib saddr oif missing drop": False,
}


@pytest.fixture
def host(netns):
    with netns.call(Namespace) as netns.kernel:
        yield netns


def alarms(host, flow):
    return host.call(
        lambda: blocked.blocked_port_alarms([flow], UPLINKS, host.kernel.openings.firewalls(), set())
    )


def load(host, hook, rules):
    host.run("nft", "-f", "-", input=f"""flush ruleset; table inet t {{
        set open {{ type inet_service; }}; chain allow {{ accept; }}; chain refuse {{ log; reject; }}
        chain c {{ type filter hook {hook} priority 0; {rules}; }}
    }}""")  # fmt: skip


@pytest.mark.parametrize(
    ("flow", "hook", "cases"),
    [(PUBLISHED, "forward", FORWARD_RULES), (FORWARDED, "prerouting", REVERSE_PATH_RULES)],
)
def test_a_port_is_blocked_only_if_no_client_can_pass(host, flow, hook, cases):
    for rules, is_blocked in cases.items():
        load(host, hook, rules)
        assert len(alarms(host, flow)) == is_blocked, rules


@pytest.mark.parametrize(
    ("ports", "is_blocked"),
    [
        ("--dports 22,443", True),
        ("--dports 22,81:90", True),
        ("! --dports 22,80", True),
        ("--dports 22,80", False),
        ("--dports 70:90,443", False),
        ("--sports 22,443", False),
    ],
)
def test_a_list_of_other_ports_does_not_hide_a_drop(host, ports, is_blocked):
    host.run("iptables-nft", *f"-A FORWARD -p tcp -m multiport {ports} -j ACCEPT".split())
    host.run("iptables-nft", "-A", "FORWARD", "-j", "DROP")
    assert len(alarms(host, PUBLISHED)) == is_blocked


def test_the_remedy_opens_the_containers_ports_on_the_addresses_that_are_published(host):
    load(host, "forward", 'iifname "eth0" drop')
    assert not alarms(host, PUBLISHED._replace(within=ip_network("127.0.0.1")))
    (alarm,) = alarms(host, PUBLISHED._replace(within=ip_network("192.0.0.0/24")))
    assert alarm.summary == "chain inet t c blocks published port 8080-8089/tcp of service web"
    host.run("sh", "-ec", alarm.remedy)
    assert "tcp dport 80-89 accept" in host.run("nft", "list", "ruleset").stdout
    assert not alarms(host, PUBLISHED._replace(within=ip_network("192.0.0.0/24")))


@pytest.mark.parametrize(("hook", "value"), [("prerouting", "no"), ("forward", "loose")])
@pytest.mark.parametrize("before", ["", "IPv6_rpfilter=yes\n", "IPv6_rpfilter = strict\n"])
def test_remedy_for_firewalld_sets_a_value_that_its_version_knows(host, tmp_path, hook, value, before):
    chain = f"type filter hook {hook} priority 10; fib saddr . mark . iif oif missing drop"
    host.run("nft", f"table inet firewalld {{ chain c {{ {chain}; }}; }}")
    (alarm,) = alarms(host, RequiredFlow(TrafficKind.SENT, "network blue", "mo01234567", 6, "tcp"))
    edit, reload = alarm.remedy.split(" && ")
    settings = tmp_path / "firewalld.conf"
    settings.write_text(f"DefaultZone=public\n{before}")
    host.run("sh", "-ec", edit.replace("/etc/firewalld", str(tmp_path)))
    assert settings.read_text() == f"DefaultZone=public\nIPv6_rpfilter={value}\n"
    assert reload == "firewall-cmd --reload"


@pytest.mark.guest
def test_a_second_uplink_is_one_that_only_a_routing_rule_leads_to(host):
    for number in (0, 1, 2):
        ip_batch(host, f"link add eth{number} type bridge", f"link set eth{number} up")
        ip_batch(host, f"address add 192.0.{number}.1/24 dev eth{number}")
    ip_batch(host, "route add default via 192.0.0.9", "route add default via 192.0.1.9 table 100")
    ip_batch(host, "rule add from 192.0.1.1 lookup 100")
    for loose, strict in ((0, True), (2, False)):
        host.run("sysctl", "-w", "net.ipv4.conf.all.rp_filter=1", f"net.ipv4.conf.eth1.rp_filter={loose}")
        found = {each.device: each[2:] for each in host.call(uplinks.read)}
        assert found == {"eth0": (False, False), "eth1": (True, strict), "eth2": (False, False)}
