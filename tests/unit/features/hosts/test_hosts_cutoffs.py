"""Which changes of the settings come with a warning that they cut off a network."""

import pytest
from msgspec.structs import replace

from meshd.config import parse
from meshd.core.plan.topology import NatTopology
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.hosts.cutoffs import connectivity_loss_warnings
from meshd.features.networks.networks import create_network
from tests.support.world import World, attach

ADVERTISE = 'gossip.advertise = "203.0.113.7"'
PRIVATE = bytes([10, 0, 0, 2])


async def share_blue(*hosts, **options):
    await create_network(hosts[0], NetworkRequest("blue", options=options))
    for number, host in enumerate(hosts, 1):
        await attach(host, AttachRequest("blue", Netns(number)))


def describe(here, other, **facts):
    member = here.members[other.me]
    member.facts = replace(member.facts, **facts)


def warnings(host, text):
    return "\n".join(connectivity_loss_warnings(host, parse(text, "meshd.toml")))


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        (ADVERTISE, "meshctl token --address 203.0.113.7"),
        ("vxlan.port = 4790", "one port on all hosts"),
        ('gossip.bind = "2001:db8::1"', "no IPv4 address"),
    ],
)
async def test_a_warning_names_the_network_in_use_and_its_hosts(text, advice):
    one, two, _ = World(3).hosts
    assert not warnings(one, text)
    await share_blue(one, two)
    assert "cut off network blue between this host and host2, because" in warnings(one, text)
    assert advice in warnings(one, text)


@pytest.mark.parametrize(
    "text", ["", 'gossip.advertise = "192.0.2.1"', 'gossip.bind = "eth1"', "wireguard.relay = false"]
)
async def test_a_harmless_setting_has_no_warning(text):
    one, two = World(2).hosts
    await share_blue(one, two)
    assert not warnings(one, text)


async def test_advertising_does_not_harm_an_overlay_that_nat_has_cut_already():
    one, two = World(2).hosts
    await share_blue(one, two)
    one.node.routes.topology = NatTopology(indirect=frozenset({two.me}))
    assert not warnings(one, ADVERTISE)


async def test_removing_advertise_endangers_only_overlays_with_hosts_outside():
    one, two = World(2).hosts
    await share_blue(one, two)
    one.settings = parse(ADVERTISE, "meshd.toml")
    describe(one, one, address=bytes([203, 0, 113, 7]))
    assert "removing gossip.advertise may cut off network blue" in warnings(one, "")
    describe(one, two, address=PRIVATE)
    assert not warnings(one, "")


async def test_only_the_last_relay_warns():
    relay, spare, *homes = World(4).hosts
    await share_blue(*homes, encrypted="yes")
    for home in homes:
        describe(relay, home, hidden=True, relays=(relay.me,))
    assert not warnings(relay, "wireguard.relay = false")
    describe(relay, spare, no_relay=True)
    assert "network blue between host3, host4" in warnings(relay, "wireguard.relay = false")
