"""The inventory lists what meshd's nftables tables use, and the comparison notices anything else."""

import pytest

from meshd.config import GOSSIP_PORT, VXLAN_PORT
from meshd.core.plan import firewall
from meshd.core.plan.host import transit
from meshd.core.plan.inventory import ON_HOST, ResourceKind
from tests.support.kernel import FakeReconciler
from tests.support.resources import in_use, unlisted
from tests.support.world import World


async def test_the_tables_of_all_features_use_exactly_the_listed_resources(netns, monkeypatch):
    rulesets = [transit.ForwardingGuardTable()]
    monkeypatch.setattr(FakeReconciler, "manage", lambda _, ruleset: rulesets.append(ruleset))
    features = World().hosts[0].features
    features.lan_address.part.get()
    features.docker.second_copies.get()
    features.guests.part.get()
    script = [firewall.render(gossip_port=GOSSIP_PORT, vxlan_port=VXLAN_PORT)]
    script += [each.text(f"meshd_{each.name}") for each in rulesets]
    netns.run("nft", "-f", "-", input="\n".join(script))
    used = in_use(netns.name)
    assert unlisted(used) == set()
    unused = [
        claim.value
        for claim in ON_HOST
        if claim.space
        in (
            ResourceKind.NFT_TABLE,
            ResourceKind.MARK_BITS,
            ResourceKind.LABEL,
            ResourceKind.LOG_GROUP,
            ResourceKind.TTL,
        )
        and not any(space is claim.space and claim.overlaps(value) for space, value in used)
    ]
    assert unused == ["meshd_watch_*"]


def nft(text):
    return f"nft 'table ip meshd {{ {text}; }}'"


def rule(text):
    return nft(f"chain c {{ {text}; }}")


FILTER = "tc qdisc add dev lo clsact; tc filter add dev lo egress pref {} bpf bytecode '{}'"
STRAYS = [
    ("nft add table inet meshd_new", ResourceKind.NFT_TABLE, "meshd_new"),
    (rule("meta mark set meta mark | 0x3000"), ResourceKind.MARK_BITS, 0x2000),
    (rule("meta mark set meta mark & 0xffffdfff"), ResourceKind.MARK_BITS, 0x2000),
    (rule("meta mark set 0x2000"), ResourceKind.MARK_BITS, 0x2000),
    (rule("meta mark & 0x2000 != 0"), ResourceKind.MARK_BITS, 0x2000),
    (rule("meta mark & 0x80400000 == 0"), ResourceKind.MARK_BITS, 0x40_0000),
    (nft("map m { type ifname : mark; elements = { a : 0x2000 }; }"), ResourceKind.MARK_BITS, 0x2000),
    ("ip rule add pref 53 fwmark 0/0x2000", ResourceKind.MARK_BITS, 0x2000),
    (FILTER.format(53, "3,32 0 0 4294963220,84 0 0 8192,6 0 0 0"), ResourceKind.MARK_BITS, 0x2000),
    (rule("ct original zone set 9"), ResourceKind.ZONE, 9),
    (nft("map m { typeof ip saddr : ct zone; elements = { 192.0.2.1 : 257 }; }"), ResourceKind.ZONE, 257),
    (rule("ct label set 99"), ResourceKind.LABEL, 99),
    (rule("log group 9"), ResourceKind.LOG_GROUP, 9),
    (rule("meta priority set 0:99 accept"), ResourceKind.PACKET_PRIORITY, 0x99),
    (rule("ip ttl set 9"), ResourceKind.TTL, 9),
    ("ip -6 rule add pref 99", ResourceKind.RULE_PRIORITY, 99),
    ("ip route add 192.0.2.1 dev lo table 9", ResourceKind.ROUTING_TABLE, 9),
    ("ip route add 192.0.2.1 dev lo proto 99", ResourceKind.PROTOCOL, 99),
    ("ip route add 192.0.2.1 dev lo metric 9", ResourceKind.METRIC, 9),
    (FILTER.format(9, "1,6 0 0 0"), ResourceKind.TC_PREFERENCE, 9),
    ("ip link add mz01234567 type bridge", ResourceKind.DEVICE, "mz01234567"),
    ("ip link add mv01234567 up type vxlan id 1 dstport 9", ResourceKind.PORT, 9),
]


@pytest.mark.parametrize(("script", "space", "value"), STRAYS)
def test_a_resource_that_is_not_listed_is_found(netns, script, space, value):
    netns.run("sh", "-ec", script)
    assert unlisted(in_use(netns.name)) == {(space, value)}
