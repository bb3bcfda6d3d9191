"""doctor names other programs' rules that test meshd's mark bits or use its routing tables, and no others."""

import pytest

from meshd.core.plan import marks
from meshd.features.diagnose.doctor import collisions
from tests.support.foreignmarks import MULLVAD, NETBIRD


def nft(rule, family="inet"):
    return f"nft 'table {family} other {{ chain c {{ {rule}; }}; }}'"


IPTABLES = ("iptables-nft", "ip6tables-nft", "iptables-legacy", "ip6tables-legacy")
COLLIDING = {
    nft("meta mark & 0x3000 != 0 drop"): 0x1000,
    nft("meta mark & 0x10000000 == 0 drop", "bridge"): 0x1000_0000,
    nft("meta mark & 0xf0000000 == 0x40000000"): 0xB000_0000,
    nft("meta mark 0x10000000/8"): 0xBF00_0000,
    nft("meta mark 0x08000000"): 0x0800_0000,
    nft("meta mark != 0 masquerade"): marks.ALL,
    nft("meta mark > 100"): marks.ALL,
    nft("meta mark 4000-5000"): 0x1000,
    nft("meta mark != 4000-5000"): 0x1000,
    nft("meta mark { 1, 0x1000 }"): 0x1000,
    nft("meta mark { 1, 4000-5000 }"): 0x1000,
    nft("meta mark & 0x3f00 vmap { 0x100 : accept, 0x200 : drop }"): 0x1000,
    nft("iifname . meta mark . tcp dport { a . 0x1000 . 80 }"): 0x1000,
    nft('iifname "mo*" meta mark & 0x20000000 != 0 drop'): 0x2000_0000,
    **{
        f"{each} -t nat -A POSTROUTING; {each} -t nat -A POSTROUTING -m mark --mark 0x1000/0x1000 -j MASQUERADE": 0x1000
        for each in IPTABLES
    },
    "iptables-legacy -N own; iptables-legacy -A own -p tcp --dport 1 -m mark ! --mark 0/0xffff0000": 0xBF00_0000,
    "ip rule add fwmark 0x1000 lookup 9": 0x1000,
    "ip -6 rule add not fwmark 0/0x80000000 lookup 9 protocol kernel": 0x8000_0000,
}
HARMLESS = (
    *(nft(f"meta mark {mark} accept; meta mark set {mark}") for mark in (MULLVAD, NETBIRD)),
    "iptables-nft -t mangle -A OUTPUT -j MARK --set-mark 0xd0c4e3",  # Swarm
    nft("meta mark & 0x2000 == 0x2000 masquerade"),  # netavark
    nft("meta mark & 0x4000 != 0 meta mark set meta mark ^ 0x4000 masquerade"),  # kube-proxy
    nft("meta mark 51820 ct mark set meta mark; meta mark set ct mark"),  # wg-quick
    nft("meta mark & 0xff00 == 0x400 accept"),  # Tailscale's nftables mode
    "nft 'table inet firewalld { chain c { fib saddr . mark . iif oif missing drop; }; }'",
    nft("meta mark 0x1337; meta mark 1-100; meta mark { 1, 2 }; meta mark { 1, 5-9 }; ct mark 0x1000"),
    nft("meta mark set meta mark | 1 tcp dport 4096; ip saddr . meta mark { 0.16.0.0 . 1 }"),
    nft('iifname "mo*" meta mark & 0x8000000 != 0 accept'),  # as `status` advises
    *(f"{each} -A FORWARD -i mo+ -m mark --mark 0x8000000/0x8000000 -j ACCEPT" for each in IPTABLES),
    *(f"{each} -A FORWARD -m mark --mark 0x40000/0xff0000 -j ACCEPT" for each in IPTABLES),
    nft('meta mark & 0x0ffff000 == 0x1000 accept comment "meshd-4790: services"'),
    "iptables-nft -A OUTPUT -m mark --mark 0x1000/0xffff000 -m comment --comment 'meshd: services' -j ACCEPT",
    "nft 'table ip meshd-4790_published { chain c { meta mark 0x1000; }; }'",
    "ip rule add not fwmark 51820 lookup 51820; ip rule add fwmark 0x80000/0xff0000 unreachable",
)


def findings_after(netns, *scripts):
    netns.run("sh", "-ec", "\n".join(scripts))
    return netns.call(collisions.find_rule_collisions)


@pytest.mark.parametrize(("script", "bits"), COLLIDING.items())
def test_a_rule_that_tests_a_bit_of_meshds_is_named_with_a_command_that_shows_it(netns, script, bits):
    (found,) = findings_after(netns, script)
    assert (found.check, found.state) == ("packet marks", "warn")
    assert f"tests the mark bits {bits:#x}," in found.detail
    assert "mark" in netns.run("sh", "-ec", found.remedy).stdout


def test_the_guards_bit_collides_only_with_a_rule_that_sets_it(netns):
    assert findings_after(netns, "ip rule add fwmark 0x40000000 lookup 9") == []
    (found,) = findings_after(netns, nft("meta mark set 0x40000000"))
    assert "sets the mark bits 0x40000000," in found.detail


@pytest.mark.parametrize(
    "script",
    [
        nft("meta mark set 0x10800001"),
        nft("meta mark set meta mark | 0x10800001"),
        *(f"{each} -t mangle -A PREROUTING -j MARK --or-mark 0x10800001" for each in IPTABLES),
    ],
)
def test_a_rule_that_sets_a_label_of_meshds_is_named(netns, script):
    (found,) = findings_after(netns, script)
    assert "sets the mark bits 0x10000000," in found.detail


def test_harmless_rules_cause_no_warning(netns):
    assert findings_after(netns, *HARMLESS) == []


def test_a_rule_for_one_of_meshds_routing_tables_is_named(netns):
    (found,) = findings_after(netns, "ip rule add pref 100 from 192.0.2.1 lookup 7953")
    assert found.detail.startswith("the IPv4 routing rule with priority 100 uses table 7953")


def test_many_rules_are_summed_up(netns):
    *named, rest = findings_after(netns, nft("; ".join(["meta mark 0x1000"] * 20)))
    assert len(named) == 5
    assert rest.detail.startswith("15 more rules")
