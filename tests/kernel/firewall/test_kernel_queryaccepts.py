"""Which input chains of other firewalls get an accept for DNS queries."""

import contextlib
import errno
import re

import pytest

from meshd.errors import KernelError
from meshd.kernel.firewall import foreign, legacy, nfttool, queryaccepts
from meshd.kernel.netlink.own_events import OwnEvents
from tests.kernel.iproute2 import ip_batch
from tests.kernel.scripted import refusal

INPUT = "type filter hook input priority 0;"
SHUT = f"{INPUT} policy drop;"
V4, V6 = "ip daddr 169.254.53.53", "ip6 daddr fd53::53"


def allow(netns, write=True):
    netns.call(lambda: queryaccepts.allow(OwnEvents(), write=write))


def accepts(netns):
    """Return what our accepts at the head of each chain match, by the chain's name."""
    listed = netns.run("nft", "-s", "list", "ruleset").stdout
    ours = r'\s+iifname "mo\*" (.*) counter accept comment "meshd: queries"'
    chains = re.finditer(rf"chain (\w+) {{\n.*;(?:{ours})+", listed)
    return {chain[1]: sorted(re.findall(ours, chain[0])) for chain in chains}


def test_only_input_chains_of_others_that_drop_the_rest_get_an_accept_for_each_of_their_families(netns):
    netns.run("nft", "-f", "-", input=f"""
        table ip a {{ chain four {{ {INPUT} tcp dport 22 accept; drop; }}; }}
        table ip6 b {{ chain six {{ {SHUT} }}; }}
        table inet c {{ chain both {{ {SHUT} }}; }}
        table inet d {{ chain theirs {{ {V4} accept; }}; chain half {{ {SHUT} jump theirs; }}; }}
        table inet e {{ chain empty {{ {INPUT} }}; chain some {{ {INPUT} tcp dport 22 drop; }}; chain rest {{ drop; }}; }}
        table inet f {{ chain out {{ type filter hook output priority 0; policy drop; }}; }}
        table bridge g {{ chain frames {{ {SHUT} }}; }}
        table inet meshd-8472 {{ chain ours {{ {SHUT} }}; }}
    """)  # fmt: skip
    for _ in range(2):
        allow(netns)
    assert accepts(netns) == {"four": [V4], "six": [V6], "both": [V4, V6], "half": [V6]}


def test_each_of_two_chains_in_one_table_gets_and_loses_its_own_accept(netns):
    netns.run("nft", f"table ip t {{ chain one {{ {SHUT} tcp dport 22 accept; }}; chain two {{ {SHUT} }}; }}")
    before = netns.run("nft", "list", "ruleset").stdout
    allow(netns)
    assert accepts(netns) == {"one": [V4], "two": [V4]}
    with pytest.raises(
        KernelError, match=r"^chain ip t two drops containers' DNS queries to this host; run: nft "
    ):
        allow(netns, write=False)
    assert netns.run("nft", "list", "ruleset").stdout == before


def test_a_legacy_table_that_drops_queries_is_named_though_nftables_takes_them(netns, monkeypatch):
    netns.run("nft", f"table ip t {{ chain one {{ {SHUT} {V4} accept; }}; }}")
    monkeypatch.setattr(legacy, "closed_input", lambda: ["iptables-legacy"])
    for write in (True, False):
        with pytest.raises(KernelError, match="iptables-legacy drops"):
            allow(netns, write)


def test_a_chain_that_refuses_the_accept_is_named_with_the_reason(netns, monkeypatch):
    netns.run("nft", f"table ip t {{ chain one {{ {SHUT} }}; }}")
    run = nfttool.run

    def read_only(echoes, arguments, script="", **more):
        if script:
            raise refusal(errno.EINVAL)
        return run(echoes, arguments, **more)

    monkeypatch.setattr(nfttool, "run", read_only)
    with pytest.raises(KernelError, match="EINVAL") as refused:
        allow(netns)
    assert refused.value.remedy.startswith("nft ")
    monkeypatch.setattr(foreign, "is_owned", lambda *_: True)
    with pytest.raises(KernelError, match=r"chain ip t one drops .* owns its table") as refused:
        allow(netns)
    assert refused.value.hint.startswith("let that program")
    netns.run("nft", f"add rule ip t one {V4} accept")
    allow(netns)  # nothing is left to write


def test_one_printed_command_line_opens_every_firewall(netns):
    netns.run("nft", f"table inet site {{ chain one {{ {SHUT} }}; }}")
    netns.run("sh", "-c", "iptables -P INPUT DROP; ip6tables -A INPUT -j REJECT")
    with pytest.raises(KernelError) as refused:
        allow(netns, write=False)
    netns.run("sh", "-c", refused.value.remedy)
    allow(netns, write=False)


ZONES = {
    'iifname "mo*" jump trusted': True,
    'iifname { "mo01234567", "eth0" } goto trusted': True,
    'iifname vmap { "mo01234567" : jump trusted }': True,
    'iifname != "eth0" accept': True,
    "ip saddr 10.9.0.0/16 jump trusted": True,
    "ip saddr 10.9.0.0-10.9.0.255 accept": True,
    "ct status dnat accept": True,
    "ct state new,established meta l4proto { tcp, udp } th dport 7000-8000 counter accept": True,
    "udp dport 7953 accept": False,
    "meta l4proto { tcp, udp } th dport 53 accept": False,
    "ct state established,related accept": False,
    'iifname "mo*" jump empty': False,
    'iifname "mo*" goto empty; accept': False,
    'iifname "mo*" return; accept': False,
    'iifname "mo*" limit rate 1/hour accept': False,
    'iifname vmap { "eth0" : jump trusted }': False,
    "ip saddr 192.168.0.0/16 jump trusted": False,
    "ip saddr != @friends accept": False,
    'ip saddr 10.0.0.0/8 reject; iifname "mo*" accept': False,
}


def test_jumps_are_followed_with_the_name_and_address_of_each_bridge(netns):
    ip_batch(netns, "link add mo01234567 type bridge", "address add 10.9.0.1/24 dev mo01234567")
    for rules, passes in ZONES.items():
        netns.run("nft", "-f", "-", input=f"""
            flush ruleset
            table ip t {{
                set friends {{ type ipv4_addr; }}
                chain trusted {{ accept; }}
                chain empty {{ }}
                chain zones {{ {rules}; }}
                chain one {{ {INPUT} jump zones; reject; }}
            }}
        """)  # fmt: skip
        with contextlib.nullcontext() if passes else pytest.raises(KernelError):
            allow(netns, write=False)
        allow(netns)
        assert accepts(netns) == {"one": [V4]}, rules


def test_a_drop_behind_a_jump_gets_an_accept_too(netns):
    netns.run("nft", f"table ip t {{ chain site {{ drop; }}; chain one {{ {INPUT} jump site; }}; }}")
    allow(netns)
    assert accepts(netns) == {"one": [V4]}


def test_both_accepts_go_from_behind_the_operators_own(netns):
    netns.run("nft", f"table inet t {{ chain one {{ {SHUT} }}; }}")
    allow(netns)
    netns.run("nft", f"insert rule inet t one {V4} accept; insert rule inet t one {V6} accept")
    allow(netns, write=False)
    assert "meshd" not in netns.run("nft", "list", "ruleset").stdout
