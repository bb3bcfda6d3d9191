"""meshd's rules in other programs' firewalls: where they go, and what is reported where they cannot go."""

import contextlib
import errno
import json
import re
import socket
import subprocess
import time

import pytest

from meshd.core.plan.marks import OWN
from meshd.core.plan.objects import ForeignChain
from meshd.errors import KernelError
from meshd.system.kernel.firewall import nfttool
from meshd.system.kernel.firewall.accept_rules import AcceptRuleChange
from meshd.system.kernel.namespace import Namespace
from tests.kernel.iproute2 import ip_batch
from tests.kernel.scripted import refusal
from tests.support.safety import promise

FORWARD, INPUT = (f"type filter hook {hook} priority 0;" for hook in ("forward", "input"))
SHUT = f"{FORWARD} policy drop;"
FILTER = ForeignChain("ip", "filter", "FORWARD")
PAIR = ['iifname "mo*" accept', 'oifname "mo*" accept']
V4, V6 = 'iifname "mo*" ip daddr 169.254.53.53 accept', 'iifname "mo*" ip6 daddr fd53::53 accept'
GIVE_UP_S = 10.0


@pytest.fixture
def host(netns):
    with netns.call(Namespace) as netns.kernel:
        yield netns


def ensure(host, hook="forward", wanted=True):
    return host.call(lambda: host.kernel.openings.ensure(hook, wanted=wanted))


def findings(host):
    return [[each.why for each in some] for some in host.call(host.kernel.openings.findings)]


def load(host, text):
    host.run("nft", "-f", "-", input=f"flush ruleset\n{text}\n")


def chains(host):
    """Return each chain's rules without counters and comments. meshd's own start with a plus sign."""
    found, rules = {}, []
    for line in map(str.strip, host.run("nft", "-s", "list", "ruleset").stdout.splitlines()):
        if line.startswith("chain "):
            rules = found[line.split()[1]] = []
        elif line and not line.startswith(("table ", "type ", "}")):
            rules.append("+" * ('comment "meshd' in line) + re.sub(r'counter | comment ".*"', "", line))
    return found


def ours(host):
    found = {name: [rule[1:] for rule in rules if rule[0] == "+"] for name, rules in chains(host).items()}
    return {name: rules for name, rules in found.items() if rules}


# Chains as nft reads them. A star marks the place of meshd's rules.
PLACES = {
    "policy": f"chain c {{ {SHUT} tcp dport 25 drop; * }}",
    "last rule": f"chain c {{ {FORWARD} tcp dport 25 drop; * reject; }}",
    "rules behind the last": f"chain c {{ {FORWARD} tcp dport 25 drop; * reject; tcp dport 80 accept; }}",
    "logged": f"chain c {{ {SHUT} log; tcp dport 25 drop; * limit rate 1/minute log; counter; }}",
    "rejection by protocol": f"chain c {{ {FORWARD} meta l4proto udp drop; * meta l4proto tcp reject; drop; }}",
    "polite rejection": f"chain c {{ {SHUT} tcp dport 25 reject; * meta pkttype host limit rate 5/second reject; }}",
    "empty chain of a policy controller": f"chain later {{ }}; chain c {{ {SHUT} jump later; * }}",
    "chain that logs and drops": f"chain end {{ log; drop; }}; chain c {{ {FORWARD} tcp dport 25 jump end; * jump end; }}",
    "behind a jump": f"chain site {{ tcp dport 25 drop; * drop; }}; chain c {{ {FORWARD} jump site; }}",
    "behind a goto": f"chain site {{ tcp dport 25 drop; * }}; chain c {{ {SHUT} goto site; }}",
    "DOCKER-USER's last rule": f"chain DOCKER-USER {{ tcp dport 80 return; drop; }}; chain c {{ {SHUT} jump DOCKER-USER; * }}",
    "ufw": f"""chain user {{ tcp dport 25 drop; }}; chain logging {{ log; }}; chain rejecting {{ reject; }}; chain track {{ }}
        chain c {{ {SHUT} jump user; * jump logging; jump rejecting; jump track; }}""",
    "rule behind ufw's": f"chain end {{ reject; }}; chain c {{ {SHUT} * jump end; tcp dport 80 accept; }}",
    "cloud image": f"chain c {{ {SHUT} * reject; tcp dport 80 accept; }}",
    "new connections": f"chain c {{ {FORWARD} ct state invalid drop; * ct state new drop; }}",
    "all but loopback": f'chain c {{ {SHUT} tcp dport 25 drop; * iifname != "lo" drop; }}',
    "all but to loopback": f'chain c {{ {SHUT} tcp dport 25 drop; * oifname != "lo" drop; }}',
    "shared chain that picks the rejection": f"""chain end {{ ip saddr 224.0.0.0/4 drop; meta l4proto tcp reject; reject; }}
        chain c {{ {SHUT} tcp dport 25 goto end; * goto end; }}""",
    "allow list": f"chain allow {{ tcp dport 80 return; drop; }}; chain c {{ {SHUT} jump allow; * }}",
    "rate limit": f"chain c {{ {SHUT} limit rate over 9/second reject; * }}",
    "statement without a JSON form": f"map m {{ type ipv4_addr : mark; flags dynamic; }}; chain c {{ {SHUT} update @m {{ ip saddr : 1 }}; * }}",
    "open": f"chain c {{ {FORWARD} tcp dport 25 drop; }}",
    "emergency stop": f"chain c {{ {SHUT} drop; tcp dport 80 accept; }}",
}


def test_the_accepts_go_directly_before_the_default_drop_and_leave_nothing_behind(host):
    by_hand = "".join(f'{rule} comment "meshd: open_forward"; ' for rule in PAIR)
    for name, text in PLACES.items():
        load(host, f"table inet t {{ {text.replace('* ', by_hand)}\n}}")
        expected = chains(host)
        load(host, f"table inet t {{ {text.replace('* ', '')}\n}}")
        before = chains(host)
        ensure(host)
        assert chains(host) == expected, name
        assert findings(host) == [[], []], name
        ensure(host, wanted=False)
        assert chains(host) == before, name


@pytest.mark.guest
def test_an_output_chain_that_denies_by_default_lets_only_the_packets_of_services_into_the_bridges(host):
    ip_batch(host, "link add mo01234567 type bridge", "link add eth0 type bridge")
    for number, device in enumerate(("mo01234567", "eth0")):
        ip_batch(host, f"address add 10.9.{number}.1/24 dev {device}", f"link set {device} up")
    host.run("iptables-nft", "-P", "OUTPUT", "DROP")

    def may_send(ip, mark):
        with socket.socket(type=socket.SOCK_DGRAM) as sock, contextlib.suppress(PermissionError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
            return sock.sendto(b"?", (ip, 9)) == 1
        return False

    ensure(host, "output")
    marks = (0, OWN - 1, OWN, 0x2000, OWN | 0x4000)
    sent = {(ip, mark) for ip in ("10.9.0.2", "10.9.1.2") for mark in marks if host.call(may_send, ip, mark)}
    with promise("the host's firewall is opened only for services"):
        assert sent <= {("10.9.0.2", OWN)}
    assert sent
    assert host.run("iptables-nft", "-S", "OUTPUT").stdout.count("-o mo+ -m mark --mark") == 1
    listed = host.run("nft", "-a", "list", "ruleset").stdout
    ensure(host, "output")
    assert host.run("nft", "-a", "list", "ruleset").stdout == listed, "the rules are recognised"
    ensure(host, "output", wanted=False)
    assert ours(host) == {}


@pytest.mark.parametrize("program", ["iptables-nft", "ip6tables-nft"])
def test_the_connection_states_of_iptables_tell_a_default_from_an_explicit_rule(host, program):
    for states, place in {"-m conntrack --ctstate INVALID": 1, "-m conntrack --ctstate NEW": 0, "-m state --state NEW,INVALID": 0,
                          "-m conntrack ! --ctstate ESTABLISHED": 0, "-m conntrack --ctstate NEW --ctproto 6": 1}.items():  # fmt: skip
        host.run("sh", "-ec", f"{program} -P INPUT DROP; {program} -F; {program} -A INPUT {states} -j DROP")
        ensure(host, "input")
        assert "meshd" in host.run(program, "-S", "INPUT").stdout.splitlines()[1 + place], states


def test_the_zones_of_firewalld_1_are_opened_unless_they_hold_banned_sources(host):
    ends = {"work": "reject", "block": "reject", "drop": "drop", "public": "reject"}
    load(host, f"""table inet firewalld {{
        {"".join(f"chain filter_FWD_{zone} {{ tcp dport 25 drop; {end}; }}; " for zone, end in ends.items())}
        chain filter_FORWARD_ZONES {{
            {"".join(f"ip saddr 10.{n}.0.0/16 goto filter_FWD_{zone}; " for n, zone in enumerate(ends))} goto filter_FWD_public
        }}
        chain c {{ {FORWARD} jump filter_FORWARD_ZONES; reject; }}
    }}""")  # fmt: skip
    ensure(host)
    assert (ours(host), findings(host)) == ({"filter_FWD_work": PAIR, "filter_FWD_public": PAIR}, [[], []])


def test_a_zone_of_firewalld_2_that_claims_the_containers_addresses_is_reported(host):
    ip_batch(host, "link add mo01234567 type bridge", "address add 10.9.0.1/24 dev mo01234567")
    load(host, f"""table inet firewalld {{
        chain filter_FORWARD_POLICIES {{ tcp dport 25 drop; ip saddr 10.0.0.0/8 reject; reject; }}
        chain c {{ {FORWARD} jump filter_FORWARD_POLICIES; reject; }}
    }}""")  # fmt: skip
    ensure(host)
    (error,) = host.kernel.openings.blocked["forward"].values()
    assert "--set-priority" in error.remedy


def test_each_change_is_named_and_shows_in_the_findings_first(host):
    load(host, f"table ip filter {{ chain FORWARD {{ {SHUT} }}; }}")
    assert ensure(host) == [AcceptRuleChange(FILTER, "added")]
    for change, counts, edits in (
        ("add rule ip filter FORWARD tcp dport 25 drop", [1, 0], []),
        ("insert rule ip filter FORWARD tcp dport 26 drop", [0, 0], []),
        ("flush chain ip filter FORWARD", [1, 0], [AcceptRuleChange(FILTER, "restored")]),
        ("chain ip filter FORWARD { policy accept; }", [0, 1], [AcceptRuleChange(FILTER, "removed")]),
    ):
        host.run("nft", change)
        assert [*map(len, findings(host))] == counts, change
        assert ensure(host) == edits, change
        assert chains(host)["FORWARD"][-2:] == [f"+{rule}" for rule in PAIR if "policy" not in change]


@pytest.mark.parametrize("restored", [False, True])
def test_the_rules_of_earlier_versions_are_removed_but_not_the_operators_own(host, restored):
    host.run("sh", "-ec", """
        iptables-nft -P FORWARD DROP; iptables-nft -N DOCKER-USER; iptables-nft -A FORWARD -j DOCKER-USER
        iptables-nft -A DOCKER-USER -i mo+ -j ACCEPT; iptables-nft -A DOCKER-USER -o mo+ -m comment --comment mine -j ACCEPT
        iptables-nft -P INPUT DROP; iptables-nft -A INPUT -s 198.51.100.1 -j DROP
    """)  # fmt: skip
    before = host.run("iptables-nft", "-S").stdout
    for rule in (*PAIR, 'iifname "mx*" accept'):
        host.run("nft", f'insert rule ip filter DOCKER-USER {rule} comment "meshd: open_forward"')
    host.run("nft", f'insert rule ip filter INPUT {V4} comment "meshd: queries"')
    if restored:
        host.run("sh", "-c", "iptables-nft-save | iptables-nft-restore")
    ensure(host), ensure(host, "input")
    listed = host.run("iptables-nft", "-S").stdout.splitlines(keepends=True)
    assert "".join(line for line in listed if "meshd" not in line) == before
    assert [
        line.strip() for line in listed if line.startswith(("-A INPUT", "-A FORWARD")) or "meshd" in line
    ] == [
        "-A INPUT -s 198.51.100.1/32 -j DROP",
        '-A INPUT -d 169.254.53.53/32 -i mo+ -m comment --comment "meshd: queries" -j ACCEPT',
        "-A FORWARD -j DOCKER-USER",
        '-A FORWARD -i mo+ -m comment --comment "meshd: open_forward" -j ACCEPT',
        '-A FORWARD -o mo+ -m comment --comment "meshd: open_forward" -j ACCEPT',
    ]
    host.run("sh", "-c", "iptables-nft-save | iptables-nft-restore")
    assert findings(host) == [[], []]


def test_dockers_bridges_and_devices_named_like_ours_keep_the_default_drop(host):
    ip_batch(
        host,
        *(
            f"link add {name} type bridge"
            for name in ("modem0", "mo01234567", "moresolved", "br-lan", "br-0123456789ab")
        ),
    )
    host.run(
        "sh",
        "-ec",
        "iptables-nft -P FORWARD DROP; iptables-nft -N DOCKER; iptables-nft -A FORWARD -o br-1 -j DOCKER",
    )
    ensure(host)
    listed = host.run("iptables-nft", "-S", "FORWARD").stdout
    assert re.findall(r"-A FORWARD (.*) -m comment .* -j (\w+)", listed) == [
        ("-i mo+ -o br-0123456789ab", "DROP"),
        ("-i mo+ -o br-1", "DROP"),
        ("-i modem0 ! -o mo+", "DROP"),
        ("! -i mo+ -o modem0", "DROP"),
        ("-i mo+", "ACCEPT"),
        ("-o mo+", "ACCEPT"),
    ]
    assert findings(host) == [[], []]


def test_each_zone_of_firewalld_is_opened_behind_its_own_rules(host):
    zones = [
        'iifname "mo*"',
        'iifname "eth0" oifname "eth0"',
        'iifname "eth0"',
        "ip saddr 192.0.2.9",
        'oifname "eth0"',
        "",
    ]
    load(host, f"""table inet firewalld {{
        chain zone {{ tcp dport 25 drop; }}
        chain policies {{ {"".join(f"{zone} jump zone; {zone} reject; " for zone in zones)} }}
        chain c {{ {FORWARD} jump policies; reject; }}
    }}""")  # fmt: skip
    ensure(host)
    rules = chains(host)["policies"]
    assert [rule for rule in rules if rule[0] == "+"] == [
        '+iifname "eth0" oifname "mo*" accept',
        '+oifname "eth0" iifname "mo*" accept',
        *(f"+{rule}" for rule in PAIR),
    ]
    assert [index for index, rule in enumerate(rules) if rule[0] == "+"] == [5, 10, 13, 14]
    assert findings(host) == [[], []]


def test_a_default_drop_that_input_shares_is_reported_instead_of_opened(host):
    ip_batch(host, "link add eth0 type bridge", "address add 192.0.2.1/24 dev eth0")
    load(host, f"""table ip filter {{
        chain both {{ tcp dport 22 accept; drop; }}
        chain FORWARD {{ {FORWARD} jump both; }}; chain INPUT {{ {INPUT} jump both; }}
    }}""")  # fmt: skip
    ensure(host), ensure(host, "input")
    assert ours(host) == {"both": [V4]}
    assert "chain both" in host.kernel.openings.blocked["forward"][FILTER].what
    assert len(findings(host)[0]) == 1
    host.run("sh", "-ec", host.kernel.openings.blocked["forward"][FILTER].remedy)
    ensure(host)
    assert (host.kernel.openings.blocked["forward"], findings(host)) == ({}, [[], []])


def test_two_clusters_on_one_host_have_accepts_of_their_own_and_do_not_compete(host):
    load(
        host,
        f"table ip filter {{ chain FORWARD {{ {SHUT} }}; }}; table ip meshd-8472 {{ chain c {{ {SHUT} }}; }}",
    )
    with host.call(Namespace, 8472) as other:
        ensure(host)
        host.call(lambda: other.openings.ensure("forward", wanted=True))
        assert (ours(host), findings(host)) == ({"FORWARD": PAIR * 2}, [[], []])
        ensure(host, wanted=False)
        assert (ours(host), host.call(other.openings.findings)) == ({"FORWARD": PAIR}, ([], []))


def test_tables_and_chains_may_be_named_like_nfts_keywords(host):
    chain = {"family": "inet", "table": "ip", "name": "fwd", "type": "filter", "hook": "forward", "prio": 0}
    made = [{"table": {"family": "inet", "name": "ip"}}, {"chain": {**chain, "policy": "drop"}}]
    host.run("nft", "-j", "-f", "-", input=json.dumps({"nftables": [{"add": each} for each in made]}))
    ensure(host)
    assert (ours(host), findings(host)) == ({"fwd": PAIR}, [[], []])


def test_a_locked_table_is_reported_until_its_rules_let_containers_out(host):
    chain = ForeignChain("inet", "firewalld", "c")

    def blocked_becomes(expected):
        until = time.monotonic() + GIVE_UP_S
        while (ensure(host), [*host.kernel.openings.blocked["forward"]]) != ([], expected):
            assert time.monotonic() < until
            time.sleep(0.02)

    command = ["ip", "netns", "exec", host.name, "nft", "-i"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True) as owner:
        print(f"table inet firewalld {{ flags owner; chain c {{ {SHUT} }}; }}", file=owner.stdin, flush=True)
        blocked_becomes([chain])
        assert findings(host)[0][0].endswith("&& firewall-cmd --zone=trusted --add-interface=mo+")
        print(f'add rule {chain} iifname "mo*" accept', file=owner.stdin, flush=True)
        blocked_becomes([])


def test_a_refused_change_is_reported_and_tried_again(host, monkeypatch):
    load(host, f"table ip filter {{ chain FORWARD {{ {SHUT} }}; chain INPUT {{ {INPUT} drop; }}; }}")
    run = nfttool.run

    def read_only(own_events, arguments, script="", **more):
        if script:
            raise refusal(errno.ENOMEM)
        return run(own_events, arguments, **more)

    with monkeypatch.context() as patch:
        patch.setattr(nfttool, "run", read_only)
        assert ensure(host) == []
        assert "ENOMEM" in findings(host)[0][0]
        with pytest.raises(KernelError, match="ENOMEM"):
            host.call(host.kernel.names.open)
    assert ensure(host) == [AcceptRuleChange(FILTER, "added")]
    host.call(host.kernel.openings.repair_queries)
    assert host.kernel.openings.blocked == {"forward": {}, "input": {}}


# --- DNS queries ---------------------------------------------------------------------------------------------------
def test_input_chains_that_drop_by_default_get_an_accept_for_each_of_their_families(host):
    load(host, f"""
        table ip a {{ chain four {{ {INPUT} tcp dport 22 accept; drop; }}; chain second {{ {INPUT} policy drop; }}; }}
        table ip6 b {{ chain six {{ {INPUT} policy drop; }}; }}
        table inet c {{ chain both {{ {INPUT} policy drop; }}; chain open {{ {INPUT} tcp dport 22 drop; }}; }}
        table inet f {{ chain out {{ type filter hook output priority 0; policy drop; }}; }}
        table bridge g {{ chain frames {{ {INPUT} policy drop; }}; }}
    """)  # fmt: skip
    for _ in range(2):
        host.call(host.kernel.names.open)
        assert ours(host) == {"four": [V4], "second": [V4], "six": [V6], "both": [V4, V6]}


def test_one_printed_command_line_opens_every_firewall_for_queries(host):
    load(host, f"table inet site {{ chain one {{ {INPUT} policy drop; }}; }}")
    host.run("sh", "-c", "iptables -P INPUT DROP; ip6tables -A INPUT -j REJECT")
    with pytest.raises(KernelError) as refused:
        host.call(lambda: host.kernel.names.open(opens=False))
    host.run("sh", "-c", refused.value.remedy)
    host.call(lambda: host.kernel.names.open(opens=False))


# The rules before the default drop, and whether queries pass without meshd's accept rule and with it.
ZONES = {
    'iifname "mo*" jump trusted': (True, True),
    'iifname { "mo01234567", "eth0" } goto trusted': (True, True),
    'iifname vmap { "mo01234567" : jump trusted }': (True, True),
    'iifname != "eth0" accept': (True, True),
    "ip saddr 10.9.0.0/16 jump trusted": (True, True),
    "ip saddr 10.9.0.0-10.9.0.255 accept": (True, True),
    "ct status dnat accept": (True, True),
    "ct state new,established meta l4proto { tcp, udp } th dport 7000-8000 counter accept": (True, True),
    "ip saddr @friends ip daddr 169.254.53.53 accept": (True, True),
    "udp dport 7953 accept": (False, True),
    "meta l4proto { tcp, udp } th dport 53 accept": (False, True),
    "ct state established,related accept": (False, True),
    'iifname "mo*" jump empty': (False, True),
    'iifname "mo*" goto empty; accept': (False, True),
    'iifname "mo*" return; accept': (False, True),
    'iifname "mo*" limit rate 1/hour accept': (False, True),
    'iifname vmap { "eth0" : jump trusted }': (False, True),
    "ip saddr 192.168.0.0/16 jump trusted": (False, True),
    "ip saddr != @friends accept": (False, True),
    "meta l4proto udp jump flood": (False, True),
    'ip saddr 10.0.0.0/8 reject; iifname "mo*" accept': (False, False),
    "ip daddr 169.254.53.53 drop": (False, False),
}


@pytest.mark.long
def test_the_fate_of_queries_is_predicted_with_the_name_and_address_of_each_bridge(host):
    ip_batch(host, "link add mo01234567 type bridge", "address add 10.9.0.1/24 dev mo01234567")
    for rules, passes in ZONES.items():
        load(host, f"""table ip t {{
            set friends {{ type ipv4_addr; }}
            chain trusted {{ accept; }}; chain empty {{ }}; chain flood {{ limit rate 9/second return; drop; }}
            chain zones {{ {rules}; }}
            chain one {{ {INPUT} jump zones; reject; }}
        }}""")  # fmt: skip
        for opens in (False, True):
            with (
                contextlib.nullcontext()
                if passes[opens]
                else pytest.raises(KernelError, match="ip t one drops")
            ):
                host.call(lambda opens=opens: host.kernel.names.open(opens=opens))


def test_other_firewalls_are_read_again_after_their_changes_but_not_after_ours(host):
    before = host.call(host.kernel.openings.firewalls)
    host.call(host.kernel._firewall.socket.run, "add table inet meshd_services")
    assert host.call(host.kernel.openings.firewalls) is before
    host.run("nft", "add table inet other")
    host.call(host.kernel._firewall.socket.run, "delete table inet meshd_services")
    assert host.call(host.kernel.openings.firewalls) is not before
