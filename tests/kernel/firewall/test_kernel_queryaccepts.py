"""Which input chains of other firewalls get an accept for DNS queries."""

import errno
import re

import pytest

from meshd.errors import KernelError
from meshd.kernel.firewall import legacy, nfttool, queryaccepts
from meshd.kernel.netlink.echoes import Echoes
from tests.kernel.scripted import refusal

INPUT = "type filter hook input priority 0;"
SHUT = f"{INPUT} policy drop;"
V4, V6 = "ip daddr 169.254.53.53", "ip6 daddr fd53::53"


def allow(netns, write=True):
    netns.call(lambda: queryaccepts.allow(Echoes(), write=write))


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
    with pytest.raises(KernelError, match=r"^chain ip t two drops what containers ask this host$"):
        allow(netns, write=False)
    assert netns.run("nft", "list", "ruleset").stdout == before


def test_a_legacy_table_that_drops_queries_is_named_though_nftables_takes_them(netns, monkeypatch):
    netns.run("nft", f"table ip t {{ chain one {{ {SHUT} {V4} accept; }}; }}")
    monkeypatch.setattr(legacy, "closed_input", lambda: "iptables-legacy")
    for write in (True, False):
        with pytest.raises(KernelError, match="iptables-legacy drops"):
            allow(netns, write)


def test_a_chain_that_refuses_the_accept_is_named_with_the_reason_and_a_command(netns, monkeypatch):
    netns.run("nft", f"table ip t {{ chain one {{ {SHUT} }}; }}")
    run, errors = nfttool.run, [errno.EPERM, errno.EINVAL]

    def read_only(echoes, arguments, script="", **more):
        if script:
            raise refusal(errors.pop(0))
        return run(echoes, arguments, **more)

    monkeypatch.setattr(nfttool, "run", read_only)
    for words in ("NftablesTableOwner=no", "EINVAL"):
        with pytest.raises(KernelError, match=f"chain ip t one drops .*{words}") as refused:
            allow(netns)
        assert refused.value.hint.startswith("iptables -I INPUT -i mo+ -d 169.254.53.53 -j ACCEPT")
    netns.run("nft", f"add rule ip t one {V4} accept")
    allow(netns)  # nothing is left to write


def test_both_accepts_go_from_behind_the_operators_own(netns):
    netns.run("nft", f"table inet t {{ chain one {{ {SHUT} }}; }}")
    allow(netns)
    netns.run("nft", f"insert rule inet t one {V4} accept; insert rule inet t one {V6} accept")
    allow(netns, write=False)
    assert "meshd" not in netns.run("nft", "list", "ruleset").stdout
