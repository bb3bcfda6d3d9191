"""What the proof says about single rules, and how it reads the kernel. No packets are sent here."""

import errno
import os
import re
import shutil
import subprocess
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from meshd.features.acceleration import proof, proof_walk
from meshd.features.acceleration.proof import Objections, Scope, Tunnel
from meshd.system.kernel.firewall import legacy, legacyusage, rawrules
from tests.kernel.acceleration.overlay import sysctl
from tests.kernel.conftest import Netns
from tests.kernel.iproute2 import ip_batch

BLUE, RED = "mo0000000b", "mo0000000c"
BRIDGES = {BLUE: (ip_network("10.77.0.0/24"), ip_network("fd77::/64")), RED: (ip_network("10.78.16.0/20"),)}
PEERS = ("192.0.2.2", "192.0.2.5")
ALL = "blue red tunnel"


def scope(peers=PEERS):
    packed = frozenset(ip_address(each).packed for each in peers)
    return Scope(BRIDGES, Tunnel("nic", ip_address("192.0.2.1").packed, packed, 4789))


def set_br_netfilter(netns, on):
    for tables in ("iptables", "ip6tables"):
        sysctl(netns, f"bridge/bridge-nf-call-{tables}", int(on))


def add_devices(netns):
    if os.environ.get("MESHD_PLATFORM", "")[:1].isdigit():
        subprocess.run(["modprobe", "br_netfilter"], check=True)
    if not Path("/proc/sys/net/bridge").exists():
        pytest.skip("needs br_netfilter")
    bridges = (f"link add {name} type bridge" for name in BRIDGES)
    ip_batch(
        netns, *bridges, "link add nic type veth peer name lan", "link add mh01 type veth peer name mv01"
    )
    set_br_netfilter(netns, True)
    return netns


@pytest.fixture(scope="module")
def shared_host():
    netns = Netns()
    try:
        yield add_devices(netns)
    finally:
        netns.close()


@pytest.fixture
def host(netns):
    return add_devices(netns)


def load(netns, script):
    netns.run("nft", "-f", "-", input=f"flush ruleset\n{script}")


def chain(hook, rules, *, family="inet", more=""):
    return f"table {family} t {{\n{more}\nchain c {{ type filter hook {hook} priority 0; {rules}; }}\n}}"


def objected(netns, peers=PEERS):
    """Return the names of the parts that have an objection."""
    found = netns.call(proof.find_objections, scope(peers))
    reasons = {"blue": found.bridges[BLUE], "red": found.bridges[RED], "tunnel": found.tunnel}
    return " ".join(name for name, reason in reasons.items() if reason)


NAMED_SET = "set s { type ipv4_addr; elements = { 203.0.113.1 }; }"
NAMED_MAP = "map m { type ipv4_addr : verdict; }"
FORWARD_RULES = {
    "counter": "",
    "policy drop": "blue red",
    'policy drop; iifname "mo*" accept': "",
    f'iifname "{RED}" drop': "red",
    f'oif "{BLUE}" drop': "blue",
    'iif "nic" drop': "",
    "ip6 saddr fd77::5 drop": "blue",
    "ip saddr 10.78.32.0/20 drop": "",
    "ip saddr 10.78.31.255 drop": "red",
    "ip daddr 10.77.1.0-10.78.15.255 drop": "",
    "ip daddr != 10.77.0.0-10.78.31.254 drop": "red",
    "ip daddr { 10.77.1.0/24, 10.78.0.0-10.78.16.0 } drop": "red",
    "ip daddr != { 10.77.0.0/24, 10.78.0.0/16 } drop": "",
    "ip daddr { 0.0.0.0/1, 203.0.113.1 } drop": "blue red",
    "ip daddr . tcp dport { 10.77.0.0/16 . 1-9 } drop": "blue red",
    'iifname . ip daddr { "lan" . 10.77.0.1 } drop': "",
    f'iifname vmap {{ "{BLUE}" : accept, * : drop }}': "blue red",
    f'iifname vmap {{ "{BLUE}" : accept, "{RED}" : drop }}': "red",
    "meta l4proto sctp drop": "",
    "ct state invalid drop": "blue red",
    "ct state untracked drop": "blue red",
    "policy drop; ct state != related accept": "blue red",
    "policy drop; meta l4proto { tcp, udp } accept": "blue red",  # ICMP errors
    "policy drop; ct mark >= 0 accept": "blue red",  # an untracked packet has none
    "meta mark 5 drop": "blue red",
    "fib daddr type local drop": "",
    "log": "blue red",
    "limit rate 1/second accept": "blue red",
    "quota 1 mbytes accept": "blue red",
    "meta mark set 1": "blue red",
    "ct mark set 1": "blue red",
    "ip dscp set 1": "blue red",
    "meta nftrace set 1": "blue red",
    'iifname "lan" limit rate 1/second log drop': "",
    "jump { accept; }; drop": "",
    "jump { return; }; drop": "blue red",
}
RULESETS = {chain("forward", rules): expected for rules, expected in FORWARD_RULES.items()} | {
    chain("forward", "ip saddr @s drop", more=NAMED_SET): "blue red",
    chain("forward", "ip saddr @s accept", more=NAMED_SET): "",
    chain("forward", "add @s { ip saddr }", more=NAMED_SET): "blue red",
    chain("forward", "ip saddr vmap @m", more=NAMED_MAP): "blue red",
    chain("forward", "ip saddr @__set9 drop", more=NAMED_SET.replace(" s ", " __set9 ")): "blue red",
    chain("forward", "counter name n", more="counter n {}"): "",
    chain("forward", "quota name n", more="quota n { 1 mbytes }"): "blue red",
    chain("forward", "policy drop; goto d; accept", more="chain d {}"): "blue red",
    chain("forward", "drop", family="ip6"): "blue",
    chain("forward", "drop").replace("inet t", "inet meshd_policy"): "",
    chain("forward", "drop").replace("inet t", "inet meshd-4790_policy"): "",
    chain("output", "ct state invalid drop"): "",
    chain("output", "ct state invalid drop").replace("priority 0", "priority raw"): "tunnel",
    chain("prerouting", "notrack"): ALL,
    chain("prerouting", "ct zone set 1"): ALL,
    chain("input", "policy drop"): "tunnel",
    chain("input", "policy drop; ct state invalid drop; iif nic udp dport 4789 accept"): "",
    chain("input", "policy drop; udp sport 1024-65535 accept"): "tunnel",
    chain("input", "policy drop; ip saddr 192.0.2.2 accept; ip saddr 192.0.2.5 accept"): "",
    chain("input", "policy drop; ip saddr 192.0.2.2 accept; ip saddr 192.0.2.4 accept"): "tunnel",
    chain("input", "tcp dport 22 ip saddr @s reject", more=NAMED_SET): "",
    chain("output", "udp dport 4789 meta mark set 1"): "tunnel",
    chain("output", "meta mark & 0x2000 != 0 drop"): "",
    chain("output", "meta mark & 0x1000 != 0 drop"): "tunnel",  # one of meshd's bits
    chain("forward", "drop", family="bridge"): "blue red",
    chain("forward", 'iifname "tap*" drop', family="bridge"): "",
    chain("forward", 'oifname "mv01" drop', family="bridge"): "blue red",
    chain("input", "drop", family="bridge"): "",
    chain("ingress device nic", "ip saddr 10.0.0.0/8 drop"): "tunnel",
    chain("egress device nic", "drop", family="netdev"): "tunnel",
    chain("ingress device nic", "counter", family="netdev"): "",
    chain("ingress device lan", "drop", family="netdev"): "",
    chain("ingress devices = { lan, mh01 }", "drop", family="netdev"): "blue red",
    chain("egress device mv01", "drop", family="netdev"): ALL,
}


def test_objections_to_single_rules(shared_host):
    found = {}
    for script in RULESETS:
        load(shared_host, script)
        found[script] = objected(shared_host)
    assert {script: parts for script, parts in found.items() if parts != RULESETS[script]} == {}


def test_ebtables_target_is_not_taken_for_the_match_of_its_name(host):
    if not shutil.which("ebtables-nft"):
        pytest.skip("needs ebtables-nft")
    host.run("ebtables-nft", "-A", "FORWARD", "-j", "mark", "--mark-set", "1")
    assert objected(host) == "blue red"


def test_objection_names_the_rule_or_the_policy(shared_host):
    load(shared_host, chain("forward", "jump user", more="chain user { counter; ip6 hoplimit 1 drop; }"))
    shared_host.run("nft", "add chain inet t in { type filter hook input priority 0; policy drop; }")
    (handle,) = re.findall(r"drop # handle (\d+)", shared_host.run("nft", "-a", "list ruleset").stdout)
    assert shared_host.call(proof.find_objections, scope()) == Objections(
        {BLUE: f"the rule with handle {handle} in chain inet t user may apply to its packets", RED: ""},
        "the policy of chain inet t in may drop its packets",
    )


def test_ip_hooks_count_only_for_bridges_with_br_netfilter(host):
    load(host, chain("forward", "drop"))
    states = [host.call(proof.eventless_state, scope())]
    set_br_netfilter(host, False)
    states.append(host.call(proof.eventless_state, scope()))
    assert objected(host) == ""
    ip_batch(host, *(f"link set {name} type bridge nf_call_ip6tables 1" for name in BRIDGES))
    assert objected(host) == "blue"
    assert host.call(proof.eventless_state, scope()) not in states
    assert states[0] != states[1]


@pytest.mark.parametrize("privileged", [True, False])
def test_iptables_legacy_is_an_objection_unless_it_is_empty(host, monkeypatch, privileged):
    def denied(name):
        raise PermissionError

    if not privileged:
        monkeypatch.setattr(legacyusage, "Path", denied)
    host.run("iptables-legacy", "-L")
    empty = host.call(proof.eventless_state, scope())
    assert objected(host) == ""
    host.run("ip6tables-legacy", "-P", "FORWARD", "DROP")
    assert objected(host) == "blue"
    host.run("ip6tables-legacy", "-P", "FORWARD", "ACCEPT")
    assert host.call(proof.eventless_state, scope()) == empty
    host.run("iptables-legacy", "-t", "mangle", "-A", "OUTPUT")
    assert objected(host) == ALL
    assert host.call(proof.eventless_state, scope()) != empty
    set_br_netfilter(host, False)
    assert objected(host) == "tunnel"


def test_proof_creates_no_legacy_table_if_it_can_list_them(host):
    host.run("iptables-legacy", "-L")
    assert objected(host) == ""
    assert host.run("cat", "/proc/net/ip_tables_names").stdout.split() == ["filter"]


def test_ebtables_legacy_is_an_objection_unless_it_is_empty(host):
    if not shutil.which("ebtables-legacy") or host.run("ebtables-legacy", "-L", check=False).returncode:
        pytest.skip("needs ebtables-legacy, and a kernel with its tables")
    assert objected(host) == ""
    host.run("ebtables-legacy", "-P", "FORWARD", "DROP")
    assert objected(host) == "blue red"
    host.run("ebtables-legacy", "-P", "FORWARD", "ACCEPT")
    assert objected(host) == ""
    host.run("ebtables-legacy", "-t", "nat", "-A", "PREROUTING", "-j", "DROP")
    assert objected(host) == "blue red"


def test_unreadable_legacy_table_is_an_objection(host, monkeypatch):
    def refused(*_):
        raise OSError(errno.EPERM, "refused")

    host.run("iptables-legacy", "-L")
    monkeypatch.setattr(legacy, "getsockopt", refused)
    assert objected(host) == ALL


def after_reading(monkeypatch, name, act):
    """Call ``act`` whenever the proof has read the chain ``name``."""
    read = rawrules.NftTable.rules_by_handle

    def read_and_act(table, asked):
        rules = read(table, asked)
        if asked == name:
            act()
        return rules

    monkeypatch.setattr(rawrules.NftTable, "rules_by_handle", read_and_act)


def test_drop_that_moves_during_the_reading_is_found(shared_host, monkeypatch):
    load(shared_host, chain("forward", "jump d", more="chain d { drop; }"))
    moves = ["flush chain inet t d; insert rule inet t c drop"]
    after_reading(monkeypatch, "c", lambda: moves and shared_host.run("nft", moves.pop()))
    assert objected(shared_host) == "blue red"


def test_changing_set_elements_do_not_prevent_the_proof(shared_host, monkeypatch):
    load(shared_host, chain("forward", "counter", more=NAMED_SET))
    change = "flush set inet t s; add element inet t s { 203.0.113.1 }"
    after_reading(monkeypatch, "c", lambda: shared_host.run("nft", change))
    assert objected(shared_host) == ""


def test_rules_that_keep_changing_are_an_objection(shared_host, monkeypatch):
    load(shared_host, chain("forward", "counter"))
    after_reading(monkeypatch, "c", lambda: shared_host.run("nft", "add rule inet t c counter"))
    assert objected(shared_host) == "blue red"


def test_each_peer_may_have_its_own_rule(shared_host):
    peers = [f"198.51.{number}.{number * 7 % 256}" for number in range(proof.PEERS_MAX)]
    rules = "; ".join(f"ip saddr {peer} udp dport 4789 accept" for peer in peers)
    load(shared_host, chain("input", f"policy drop; {rules}"))
    assert objected(shared_host, peers) == ""
    assert objected(shared_host, [*peers[1:], "198.51.0.1"]) == "tunnel"


@pytest.mark.parametrize("limit", ["DUMP_BYTES_MAX", "STEPS_MAX"])
def test_oversized_input_chain_is_an_objection_only_for_the_tunnel(shared_host, monkeypatch, limit):
    load(shared_host, chain("input", "; ".join(["counter"] * 100)))
    monkeypatch.setattr(proof_walk, limit, 2000)
    assert objected(shared_host) == "tunnel"
