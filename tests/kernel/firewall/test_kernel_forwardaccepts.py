"""Others' forward chains: which would drop our packets, and the one pair of accepts that goes there."""

import errno
import json
import shutil
import subprocess
import time

import pytest

from meshd.errors import KernelError
from meshd.kernel.firewall import nfttool
from meshd.kernel.firewall.forwardaccepts import COMMENT, ForwardAccepts
from meshd.kernel.namespace import Namespace
from meshd.kernel.netlink.own_events import OwnEvents
from meshd.plan.changes.findings import findings
from meshd.plan.changes.ops import DelForwardAccepts, PutForwardAccepts
from meshd.plan.host.verdicts import denies_by_default
from meshd.plan.objects import FORWARD_ACCEPTS, Dump, ForwardChain, ForwardState, Kernel
from tests.kernel.scripted import refusal

DOCKER = """
table ip filter {
    chain DOCKER-USER { counter return
    }
    chain DOCKER-FORWARD { iifname "docker0" counter accept
    }
    chain FORWARD { type filter hook forward priority filter; policy drop;
        counter jump DOCKER-USER
        counter jump DOCKER-FORWARD
    }
}
"""
UFW = """
table ip filter {
    chain ufw-before-forward { ct state related,established counter accept
    }
    chain FORWARD { type filter hook forward priority filter; policy drop;
        counter jump ufw-before-forward
    }
}
"""
FIREWALLD = """
table inet firewalld {
    chain filter_FORWARD_POLICIES { iifname "lo" return
    }
    chain filter_FORWARD { type filter hook forward priority filter + 10; policy accept;
        ct state { established, related } accept
        jump filter_FORWARD_POLICIES
        reject with icmpx type admin-prohibited
    }
}
"""
OPEN = """
table inet other {
    chain forward { type filter hook forward priority filter; policy accept;
        ip daddr 198.51.100.1 drop
    }
    chain empty { type filter hook forward priority filter; policy accept;
    }
    chain input { type filter hook input priority filter; policy drop;
    }
}
"""
GIVE_UP_S = 10.0
CASES = {
    "docker": (DOCKER, ForwardChain("ip", "filter", "DOCKER-USER")),
    "ufw": (UFW, ForwardChain("ip", "filter", "FORWARD")),
    "firewalld": (FIREWALLD, ForwardChain("inet", "firewalld", "filter_FORWARD")),
    "ip6": (UFW.replace("table ip", "table ip6"), ForwardChain("ip6", "filter", "FORWARD")),
}


@pytest.fixture
def host(netns):
    if shutil.which("nft") is None:
        pytest.skip("needs nft")
    with netns.call(Namespace) as netns.kernel:
        yield netns


def forward_chains(host):
    return host.call(host.kernel._forward_accepts.read)


def do(host, *ops):
    assert host.call(host.kernel.apply, list(ops)) == []


def rules(host, chain):
    listed = host.run("nft", "list", "chain", chain.family, chain.table, chain.chain).stdout
    return [line.strip() for line in listed.splitlines()]


def ours(host, chain):
    return [line for line in rules(host, chain) if '"mo*"' in line or '"mx*"' in line]


@pytest.mark.parametrize("name", CASES)
def test_a_chain_that_drops_gets_our_marked_accepts_once_at_its_head_and_loses_it_again(host, name):
    ruleset, chain = CASES[name]
    host.run("nft", "-f", "-", input=ruleset)
    before = rules(host, chain)
    assert forward_chains(host) == {chain: ForwardState(shut=True, accepts=0)}
    do(host, PutForwardAccepts(chain))
    assert forward_chains(host) == {chain: ForwardState(shut=True, accepts=FORWARD_ACCEPTS)}
    assert [line.split(" counter")[0] for line in ours(host, chain)] == [
        'iifname "mo*"',
        'oifname "mo*"',
    ]
    assert all(COMMENT in line for line in ours(host, chain))
    first = next(
        i
        for i, line in enumerate(rules(host, chain))
        if "counter" in line or ("accept" in line and "hook" not in line)
    )
    assert '"mo*"' in rules(host, chain)[first]
    do(host, PutForwardAccepts(chain))  # twice is once
    assert len(ours(host, chain)) == FORWARD_ACCEPTS
    do(host, DelForwardAccepts(chain))
    assert rules(host, chain) == before


def test_accepts_for_the_devices_names_of_an_earlier_version_go(host):
    host.run("nft", "-f", "-", input=UFW)
    chain = CASES["ufw"][1]
    theirs = 'iifname "mx*" counter accept comment "theirs"'
    for rule in ('iifname "mo*"', 'oifname "mo*"', 'iifname "mx*"', 'oifname "mx*"'):
        host.run("nft", f'insert rule ip filter FORWARD {rule} counter accept comment "{COMMENT}"')
    host.run("nft", f"insert rule ip filter FORWARD {theirs}")
    assert forward_chains(host)[chain].accepts != FORWARD_ACCEPTS
    do(host, PutForwardAccepts(chain))
    assert forward_chains(host) == {chain: ForwardState(shut=True, accepts=FORWARD_ACCEPTS)}
    assert sum('"mx*"' in line for line in ours(host, chain)) == 1


def test_two_clusters_on_one_host_have_accepts_of_their_own(host):
    host.run("nft", "-f", "-", input=UFW)
    chain = CASES["ufw"][1]
    other = host.call(Namespace, 8472)
    try:
        do(host, PutForwardAccepts(chain))
        assert host.call(other._forward_accepts.read) == {chain: ForwardState(shut=True, accepts=0)}
        assert host.call(other.apply, [PutForwardAccepts(chain)]) == []
        assert (
            forward_chains(host)
            == host.call(other._forward_accepts.read)
            == {chain: ForwardState(shut=True, accepts=FORWARD_ACCEPTS)}
        )
        do(host, DelForwardAccepts(chain))
        assert forward_chains(host) == {chain: ForwardState(shut=True, accepts=0)}
        assert host.call(other._forward_accepts.read) == {
            chain: ForwardState(shut=True, accepts=FORWARD_ACCEPTS)
        }
        assert all("meshd-8472: open_forward" in line for line in ours(host, chain))
    finally:
        other.close()


def test_an_open_chain_is_none_of_ours_and_no_table_of_ours_is_looked_at(host):
    host.run("nft", "-f", "-", input=OPEN)
    assert forward_chains(host) == {}
    host.run("nft", "-f", "-", input=OPEN.replace("other", "meshd").replace("policy accept", "policy drop"))
    assert forward_chains(host) == {}


def test_accepts_that_are_not_needed_any_more_show(host):
    host.run("nft", "-f", "-", input=UFW)
    chain = CASES["ufw"][1]
    do(host, PutForwardAccepts(chain))
    host.run("nft", "chain ip filter FORWARD { policy accept; }")
    assert forward_chains(host) == {chain: ForwardState(shut=False, accepts=FORWARD_ACCEPTS)}
    do(host, DelForwardAccepts(chain))
    assert forward_chains(host) == {}


DAMAGE = {
    "one deleted": "delete rule ip filter FORWARD handle {}",
    "one more": 'insert rule ip filter FORWARD iifname "mo*" accept',
    "flushed": "flush chain ip filter FORWARD",
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_anything_but_exactly_our_accepts_shows_and_is_put_right(host, damage):
    host.run("nft", "-f", "-", input=UFW)
    chain = CASES["ufw"][1]
    do(host, PutForwardAccepts(chain))
    listed = host.run("nft", "-a", "list", "chain", "ip", "filter", "FORWARD").stdout
    handle = next(line for line in listed.splitlines() if "mo*" in line).split()[-1]
    host.run("nft", DAMAGE[damage].format(handle))
    (state,) = forward_chains(host).values()
    assert state.accepts != FORWARD_ACCEPTS
    do(host, PutForwardAccepts(chain))
    assert forward_chains(host) == {chain: ForwardState(shut=True, accepts=FORWARD_ACCEPTS)}


def test_accepts_in_forward_move_to_docker_user_once_docker_is_there(host):
    host.run("nft", "-f", "-", input=UFW)
    do(host, PutForwardAccepts(ForwardChain("ip", "filter", "FORWARD")))
    host.run("nft", "add chain ip filter DOCKER-USER; insert rule ip filter FORWARD jump DOCKER-USER")
    assert forward_chains(host) == {
        ForwardChain("ip", "filter", "FORWARD"): ForwardState(shut=False, accepts=FORWARD_ACCEPTS),
        ForwardChain("ip", "filter", "DOCKER-USER"): ForwardState(shut=True, accepts=0),
    }


def test_a_chain_that_nft_cannot_name_is_told_of_and_hides_no_other(host):
    chain = {"family": "inet", "table": "site", "name": "fwd", "type": "filter", "hook": "forward", "prio": 0}
    made = [{"table": {"family": "inet", "name": "site"}}, {"chain": {**chain, "policy": "drop"}}]
    host.run("nft", "-j", "-f", "-", input=json.dumps({"nftables": [{"add": each} for each in made]}))
    host.run("nft", "-f", "-", input=UFW)
    shut = ForwardState(shut=True, accepts=0)
    theirs, ufw = ForwardChain("inet", "site", "fwd"), CASES["ufw"][1]
    assert forward_chains(host) == {theirs: shut, ufw: shut}
    ((op, error),) = host.call(host.kernel.apply, [PutForwardAccepts(theirs), PutForwardAccepts(ufw)])
    assert op == PutForwardAccepts(theirs)
    assert "unexpected fwd" in error.words
    assert forward_chains(host) == {theirs: shut, ufw: ForwardState(shut=True, accepts=FORWARD_ACCEPTS)}


def test_a_table_that_a_process_owns_is_reported_until_its_rules_let_containers_out(host):
    chain = CASES["firewalld"][1]
    command = ["ip", "netns", "exec", host.name, "nft", "-i"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True) as owner:
        owner.stdin.write(f"add table {chain.family} {chain.table} {{ flags owner; }}\n")
        hook = "{ type filter hook forward priority 10; policy drop; }"
        owner.stdin.write(f"add chain {chain.family} {chain.table} {chain.chain} {hook}\n")
        owner.stdin.flush()
        until = time.monotonic() + GIVE_UP_S
        while forward_chains(host) != {chain: ForwardState(shut=True, accepts=0)}:
            assert time.monotonic() < until
            time.sleep(0.02)
        ((_, error),) = host.call(host.kernel.apply, [PutForwardAccepts(chain)])
        assert error.what.endswith("&& firewall-cmd --zone=trusted --add-interface=mo+")
        owner.stdin.write(f"add chain {chain.family} {chain.table} trusted\n")
        owner.stdin.write(f"add rule {chain.family} {chain.table} trusted accept\n")
        owner.stdin.write(f'add rule {chain} iifname "mo*" jump trusted\n')
        owner.stdin.flush()
        while forward_chains(host):
            assert time.monotonic() < until
            time.sleep(0.02)
        owner.stdin.close()


LAST_RULES = {
    "as RHEL and clouds' images have it": "-j REJECT --reject-with icmp-host-prohibited",
    "with a comment": "-m comment --comment rest -j REJECT",
    "a drop with a comment": "-m comment --comment rest -j DROP",
}


@pytest.mark.parametrize("last", LAST_RULES)
def test_a_chain_of_iptables_that_ends_in_a_refusal_of_all_the_rest_is_shut(host, last):
    host.run("iptables-nft", "-A", "FORWARD", "-i", "docker0", "-j", "ACCEPT")
    host.run("iptables-nft", "-A", "FORWARD", "-s", "198.51.100.1", "-j", "REJECT")
    assert forward_chains(host) == {}
    host.run("iptables-nft", "-A", "FORWARD", *LAST_RULES[last].split())
    chain = ForwardChain("ip", "filter", "FORWARD")
    assert forward_chains(host) == {chain: ForwardState(shut=True, accepts=0)}
    do(host, PutForwardAccepts(chain))
    assert forward_chains(host) == {chain: ForwardState(shut=True, accepts=FORWARD_ACCEPTS)}


def test_iptables_shows_the_accepts_as_what_they_are_and_restores_them_so(host):
    host.run("nft", "-f", "-", input=DOCKER)
    chain = CASES["docker"][1]
    do(host, PutForwardAccepts(chain))
    shown = host.run("iptables-nft", "-S", "DOCKER-USER").stdout
    assert f'-A DOCKER-USER -i mo+ -m comment --comment "{COMMENT}" -j ACCEPT' in shown
    saved = host.run("iptables-nft-save").stdout
    host.run("iptables-nft-restore", input=saved)
    assert forward_chains(host) == {chain: ForwardState(shut=True, accepts=FORWARD_ACCEPTS)}
    do(host, DelForwardAccepts(chain))
    assert "mo+" not in host.run("iptables-nft", "-S").stdout


# --- iptables-legacy: tables of the kernel's that nftables does not show -------------------------------------------
LEGACY = ("iptables-legacy", "ip6tables-legacy")


@pytest.fixture(params=LEGACY)
def legacy(request, host):
    """The command, as a function."""
    if shutil.which(request.param) is None:
        pytest.skip(f"needs {request.param}")

    def run(rule):
        return host.run(request.param, *rule.split()).stdout

    try:
        run("-S FORWARD")
    except (AssertionError, subprocess.CalledProcessError):
        pytest.skip(f"needs a kernel with the tables of {request.param}")
    run.command = request.param
    return run


@pytest.mark.parametrize(
    "rules",
    [
        ["-P FORWARD DROP"],
        ["-P FORWARD DROP", "-A FORWARD -i docker0 -j ACCEPT", "-A FORWARD -i mo+ -p tcp -j ACCEPT"],
        ["-A FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT", "-A FORWARD -j REJECT"],
        ["-N site", "-A site -m comment --comment last -j DROP", "-A FORWARD -j site"],
        ["-P FORWARD DROP", "-A FORWARD -i mo+ -j ACCEPT"],  # what they send, not what they get
        ["-P FORWARD DROP", "-A FORWARD -o eth0 -j ACCEPT"],
    ],
)
def test_a_legacy_chain_that_drops_is_told_of_with_the_commands_that_open_it(host, legacy, rules):
    for rule in rules:
        legacy(rule)
    (chain,) = forward_chains(host)
    assert chain == ForwardChain(legacy.command, "filter", "FORWARD")
    ((op, error),) = host.call(host.kernel.apply, [PutForwardAccepts(chain)])
    assert op == PutForwardAccepts(chain)
    # the same whether that was tried already or not, and said once
    wanted = Kernel(forward_chains={chain: ForwardState(shut=True, accepts=FORWARD_ACCEPTS)})
    found = Dump(Kernel(forward_chains=forward_chains(host)))
    for refused in ({}, {op.named: error.what}):
        (missing,) = findings(wanted, found, refused)["missing"]
        assert missing.why == error.what
    for command in error.what.partition("run: ")[2].split("; "):
        name, *rule = command.split()
        assert name == legacy.command
        legacy(" ".join(rule))
    assert forward_chains(host) == {}


@pytest.mark.parametrize(
    "rules",
    [
        [],
        ["-P INPUT DROP"],
        ["-A FORWARD -i eth0 -j DROP"],
        [
            "-P FORWARD DROP",
            "-N site",
            "-A site -i mo+ -j ACCEPT",
            "-A site -o m+ -j ACCEPT",
            "-I FORWARD -j site",
        ],
    ],
)
def test_a_legacy_chain_that_lets_our_bridges_through_is_none_of_ours(host, legacy, rules):
    for rule in rules:
        legacy(rule)
    assert forward_chains(host) == {}


def test_where_docker_uses_the_legacy_tables_the_chain_that_it_leaves_to_others_is_named(host, legacy):
    for rule in ("-P FORWARD DROP", "-N DOCKER-USER", "-A FORWARD -j DOCKER-USER"):
        legacy(rule)
    assert [chain.chain for chain in forward_chains(host)] == ["DOCKER-USER"]


def test_a_look_leaves_no_legacy_table_where_there_was_none(host):
    assert forward_chains(host) == {}
    for family in ("ip", "ip6"):
        assert host.run("sh", "-c", f"cat /proc/net/{family}_tables_names 2>/dev/null || true").stdout == ""


# --- what counts as ours, and as the end of a chain ------------------------------------------------------------------
def test_rules_of_others_that_resemble_our_accepts_stay(host):
    chain = CASES["ufw"][1]
    host.run(
        "iptables-nft", "-A", "FORWARD", "-o", "mo+", "-m", "conntrack", "--ctstate", "NEW", "-j", "ACCEPT"
    )
    theirs = (
        'iifname != "mo*" accept',
        'iifname "mo*" drop',
        'iifname "mo*" tcp dport 80 accept',
        'iifname "mo*" accept comment "meshd-8472: open_forward"',
        'iifname "mo*"',
        'iifname "mx*" accept',
        "ip saddr 192.0.2.1 accept",
        "meta mark set 1 accept",
    )
    host.run("nft", "; ".join(f"add rule {chain} {rule}" for rule in theirs))
    before = rules(host, chain)
    assert forward_chains(host) == {}
    do(host, DelForwardAccepts(chain), DelForwardAccepts(ForwardChain("ip", "filter", "gone")))
    assert rules(host, chain) == before


def test_two_accepts_for_one_direction_are_not_the_pair(host):
    chain = CASES["ufw"][1]
    host.run(
        "nft",
        "-f",
        "-",
        input=UFW + UFW.replace("table ip", "table bridge").replace("ct state related,established", ""),
    )
    for count in (1, 3):
        host.run("nft", f'add rule {chain} iifname "mo*" accept')
        assert forward_chains(host) == {chain: ForwardState(shut=True, accepts=count)}


def test_the_pair_counts_in_any_order_and_with_a_comment_that_is_no_other_clusters(host):
    chain = CASES["ip6"][1]
    pair = ('oifname "mo*" accept', 'iifname "mo*" accept comment "meshd: open_forward by hand"')
    host.run("nft", "-f", "-", input=CASES["ip6"][0] + "".join(f"add rule {chain} {rule}\n" for rule in pair))
    assert forward_chains(host) == {chain: ForwardState(shut=True, accepts=2)}


def test_a_failure_of_nft_says_whether_it_was_to_read_or_to_write(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "nft").touch(0o700)
    for script, what in (
        ('echo "$@" >&2; exit 1', "reading other tables' chains: -j -a -t list chain ip filter FORWARD"),
        (
            """echo '{"nftables": []}'; [ $1 = -j ]""",
            "chain ip filter FORWARD was not changed: nft exited with status 1",
        ),
    ):
        (tmp_path / "nft").write_text(f"#!/bin/sh\n{script}")
        with pytest.raises(KernelError, match=what):
            ForwardAccepts(OwnEvents(), lambda: 1, "meshd").open(CASES["ufw"][1])


def test_chains_are_listed_only_after_a_commit_and_never_without_nftables(netns, monkeypatch):
    generations, outputs = [1, 1, None, 2, 2], ['{"nftables": []}', "rubbish", "rubbish"]
    monkeypatch.setattr(nfttool, "run", lambda *_, **__: outputs.pop(0))
    accepts = ForwardAccepts(OwnEvents(), lambda: generations.pop(0), "meshd")
    assert [netns.call(accepts.read) for _ in range(3)] == [{}] * 3
    for _ in range(2):
        with pytest.raises(KernelError, match="not JSON"):
            netns.call(accepts.read)


@pytest.mark.parametrize(("number", "words"), [(errno.EPERM, "owns its table"), (errno.ENOMEM, "ENOMEM")])
def test_only_a_forbidden_change_is_put_down_to_an_owner(monkeypatch, number, words):
    def read_only(echoes, arguments, script="", **_):
        if script:
            raise refusal(number)
        return '{"nftables": []}'

    monkeypatch.setattr(nfttool, "run", read_only)
    accepts = ForwardAccepts(OwnEvents(), lambda: 1, "meshd")
    accepts.leave(CASES["ufw"][1])
    with pytest.raises(KernelError, match=words):
        accepts.open(CASES["ufw"][1])


@pytest.mark.parametrize(
    ("rule", "ends"),
    [
        ("counter log drop", True),
        ("reject", True),
        ("xt:comment xt:LOG xt:NFLOG xt:REJECT", True),
        ("match drop", False),
        ("xt:conntrack xt:REJECT", False),
        ("xt:MARK", False),
        ("accept", False),
        ("counter", False),
    ],
)
def test_a_rule_ends_all_if_it_refuses_without_a_condition(rule, ends):
    parts = [{"xt": {"name": word[3:]}} if ":" in word else {word: None} for word in rule.split()]
    assert denies_by_default({}, [{"expr": parts}]) is ends
