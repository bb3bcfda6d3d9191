"""Containers get out only where the host's own programs may, and a blocked way out is reported."""

import pytest

from tests.kernel.firewall.router import CONTAINER, OUTSIDE, PORT, TUNNELLED, is_refused, reaches, router
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, connect, exchange

FORWARD, OUTPUT = (f"type filter hook {hook} priority 0;" for hook in ("forward", "output"))
NO_LEAK = "containers get out only where the host's own programs may"
BOTH = [True, True]
BANNED = PORT + 1
VPN_ONLY = 'oifname "wg0" accept; ip daddr 10.0.0.0/8 accept; ip6 daddr fc00::/7 accept; reject;'
DOCKER = f":FORWARD DROP; -A FORWARD -p tcp --dport {BANNED} -j DROP"
WG_QUICK = "-A OUTPUT ! -o wg0 -m mark ! --mark 51820 -m addrtype ! --dst-type LOCAL -j REJECT"
ESTABLISHED = "-A OUTPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT"


def nft_table(output, forward=f"policy drop; tcp dport {BANNED} drop;", name="inet site"):
    return f"""table {name} {{
        set listed {{ type ipv4_addr; }}
        chain out {{ {OUTPUT} {output} }}
        chain through {{ {FORWARD} {forward} }}
    }}"""


RESTRICTING = {
    "nftables file": ("nft", nft_table("policy drop; ct state established accept; tcp dport 443 accept;")),
    "iptables' policy": ("iptables", f"{DOCKER}; :OUTPUT DROP; {ESTABLISHED}"),
    "iptables' last rule": (
        "iptables",
        f"{DOCKER}; -A FORWARD -j REJECT; {ESTABLISHED}; -A OUTPUT -j REJECT",
    ),
    "wg-quick": ("iptables", f"{DOCKER}; {WG_QUICK}"),
}


@pytest.fixture
def site(make_netns):
    with router(make_netns) as made:
        yield made


@pytest.mark.guest
@pytest.mark.parametrize("name", RESTRICTING)
def test_restricting_firewall_keeps_containers_in_until_the_printed_command(site, name):
    program, rules = RESTRICTING[name]
    site.load(program, rules)
    for _ in ("as written", "after a restore"):
        assert any("restricts this host's outgoing" in error.what for error in site.reconcile())
        site.save_and_restore(program)
        with promise(NO_LEAK):
            assert is_refused(site.container, OUTSIDE)
        assert reaches(site.outside, CONTAINER) == reaches(site.outside, CONTAINER, protocol="udp") == BOTH
        listed = site.sh("nft -a -s list ruleset")
        site.reconcile()
        assert site.sh("nft -a -s list ruleset") == listed, "meshd recognises its rules"

    site.follow_advice()
    site.save_and_restore(program)
    assert reaches(site.container, OUTSIDE) == BOTH
    with promise("a printed command opens no more than it says"):
        assert is_refused(site.container, OUTSIDE, BANNED)
        assert is_refused(site.container, TUNNELLED)
        assert is_refused(site.tunnelled, OUTSIDE)


def test_kill_switch_lets_containers_use_only_the_tunnel(site):
    site.load("nft", nft_table(VPN_ONLY, VPN_ONLY))
    assert len(site.reconcile()) == 1
    site.sh("; ".join(f"ip route replace default via {ip}" for ip in TUNNELLED))
    assert site.reconcile() == []
    assert reaches(site.container, TUNNELLED) == BOTH
    with promise(NO_LEAK):
        assert is_refused(site.container, OUTSIDE)


def test_kill_switch_that_is_turned_on_later_also_stops_open_connections(site):
    site.load("iptables", DOCKER)
    assert site.reconcile() == []
    with connect(site.container.name, OUTSIDE[0], PORT, "udp") as connection:
        exchange(connection)
        site.sh(f"iptables-nft {WG_QUICK}")
        site.reconcile()
        connection.settimeout(SILENCE_S)
        with promise(NO_LEAK), pytest.raises(TimeoutError):
            exchange(connection)
    assert reaches(site.container, OUTSIDE[1:]) == [True]
    site.sh("iptables-nft -F OUTPUT")
    assert site.reconcile() == []
    assert reaches(site.container, OUTSIDE) == BOTH


def test_restriction_of_one_ip_version_leaves_the_other_open(site):
    site.load("nft", nft_table("ct state established accept; meta nfproto ipv6 drop;"))
    assert len(site.reconcile()) == 1
    assert reaches(site.container, OUTSIDE[:1]) == [True]
    with promise(NO_LEAK):
        assert is_refused(site.container, OUTSIDE[1:])


OUTPUT_CHAINS = {
    "tcp dport 25 drop; ip daddr { 192.0.2.0/24, 203.0.113.0/24 } drop; ip daddr @listed drop;": False,
    "ct state invalid drop; meta mark & 0x8000 == 0x8000 drop; meta skuid 1000 reject;": False,
    "ip daddr 127.0.0.0/8 ip saddr != 127.0.0.0/8 drop;": False,
    'oifname "mo*" tcp dport 1-2000 drop;': False,
    "policy drop; ct state new,established accept;": False,
    'policy drop; oifname "wg0" accept;': True,
    'udp dport 51820 accept; oifname "eth0" drop;': True,
    'oif != "wg0" meta mark != 51820 fib daddr type != local reject;': True,
    "ip daddr != @listed drop;": True,
    "ip daddr != 10.0.0.0/8 drop;": True,
    "tcp dport != { 80, 443 } reject;": True,
    "meta skuid != 0 drop;": True,
    "drop; accept;": True,
}


def test_restriction_is_told_from_explicit_drops_by_its_effect(site):
    for output, restricts in OUTPUT_CHAINS.items():
        site.load("nft", nft_table(output, name="ip mullvad"))
        site.reconcile()
        assert ("ct direction reply" in site.sh("nft list ruleset")) == restricts, output


def test_operators_own_decision_ends_the_alarm(site):
    for forward, reported in {
        'iifname "mo*" oifname "eth0" reject;': False,
        'iifname "mo*" tcp dport 443 accept;': False,
        "ip saddr 10.9.0.0/24 udp dport 123 accept;": False,
        'iifname "mo*" tcp dport 25 drop;': True,
        'iifname "docker0" accept; ip daddr 10.0.0.0/8 accept;': True,
    }.items():
        site.load("nft", nft_table("ct state new drop;", f"policy drop; {forward}", "ip site"))
        assert bool(site.reconcile()) == reported, forward


@pytest.mark.parametrize("output", ["", "ct state new drop"])
def test_default_drop_of_a_zone_is_reported_with_a_command(site, output):
    site.load("nft", f"""table inet zones {{
        map pairs {{ type ifname . ifname : verdict; }}
        chain refuse {{ log; drop; }}
        chain four {{ ct state established accept; tcp dport {BANNED} jump refuse; jump refuse; }}
        chain six {{ ct state established accept; tcp dport {BANNED} drop; log; drop; }}
        chain through {{ {FORWARD} iifname . oifname vmap @pairs; meta nfproto vmap {{ ipv4 : jump four, ipv6 : jump six }}; drop; }}
        chain out {{ {OUTPUT} {output}
        }}
    }}""")  # fmt: skip
    site.follow_advice()
    site.save_and_restore("nft")
    assert reaches(site.container, OUTSIDE) == reaches(site.outside, CONTAINER) == BOTH
    with promise("a printed command opens no more than it says"):
        assert is_refused(site.container, OUTSIDE, BANNED)
        assert is_refused(site.tunnelled, OUTSIDE)


def test_kill_switch_that_drops_dns_answers_is_reported_with_a_command(site):
    site.load("iptables", WG_QUICK)
    assert all("DNS" in error.what for error in site.reconcile())
    site.follow_advice()
    site.save_and_restore("iptables")
    assert reaches(site.host, CONTAINER) == BOTH
    with promise("a printed command opens no more than it says"):
        assert is_refused(site.host, OUTSIDE)
