"""A trace names the network option that multicast or a second address needs."""

import pytest

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import NotFound
from meshd.features.diagnose.checks.causes import describe_route
from meshd.features.diagnose.facts import Route
from meshd.features.diagnose.requests import TraceRequest
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network
from meshd.shell import recreate_advice
from tests.support.cluster import BOOT
from tests.support.world import World, attach
from tests.unit.features.diagnose.asking import ends, trace

GROUPS = ("239.1.2.3", "255.255.255.255", "10.1.0.255", "ff02::fb")


async def cluster(count=2, **settings):
    """Return the first of ``count`` hosts, each of which has one endpoint on blue."""
    hosts = World(count).hosts
    await create_network(hosts[0], NetworkRequest("blue", subnets=("10.1.0.0/24", "fd01::/64"), **settings))
    for number, host in enumerate(hosts, 1):
        await attach(host, AttachRequest("blue", Netns(number, BOOT, "/p"), name=f"node{number}"))
    return hosts[0]


@pytest.mark.parametrize("internal", [False, True])
@pytest.mark.parametrize("group", GROUPS)
async def test_a_group_on_several_hosts_needs_broadcast(group, internal):
    host = await cluster(internal=internal)
    found = await trace(host, TraceRequest("node1", group))
    assert not found.ok
    assert "lacks --broadcast" in found.verdict
    assert found.remedy == recreate_advice("blue", "set `broadcast = true`")
    assert not (await ends(host, "node1", group)).local  # meshctl sends no probes


@pytest.mark.parametrize(
    "count, settings, ok",
    [
        (2, {"broadcast": True}, True),
        (1, {}, True),
        (1, {"driver": "bridge"}, True),
        (1, {"driver": "bridge", "options": {"isolate-ports": "yes"}}, False),
    ],
)
async def test_other_networks_deliver_to_a_group_unless_they_isolate_ports(count, settings, ok):
    host = await cluster(count, **settings)
    assert {(await trace(host, TraceRequest("node1", group))).ok for group in GROUPS} == {ok}


@pytest.mark.parametrize(
    "internal, group, warns", [(True, GROUPS[0], True), (True, "ff02::fb", False), (False, GROUPS[0], False)]
)
async def test_an_ipv4_group_without_a_default_route_gets_a_warning(internal, group, warns):
    found = await trace(await cluster(broadcast=True, internal=internal), TraceRequest("node1", group))
    assert [step.state for step in found.steps if step.step == "route"] == ["warn"] * warns


def test_a_route_without_a_device_is_described_in_whole_words():
    assert describe_route(Route("192.0.2.9", "refused")) == "by an unknown interface"


@pytest.mark.parametrize(
    "options, address, advised",
    [
        ({}, "10.1.0.200", "10.1.0.200"),
        ({}, "fd01::200", "fd01::200"),
        ({"vip": "10.1.0.240/30"}, "10.1.0.200", "10.1.0.240/30,10.1.0.200"),
    ],
)
async def test_an_unknown_address_at_either_end_needs_vip(options, address, advised):
    host = await cluster(options=options)
    advice = recreate_advice("blue", f'set `options = {{ vip = "{advised}" }}`')
    assert (await trace(host, TraceRequest("node1", address))).steps[-1].remedy.endswith(advice)
    with pytest.raises(NotFound) as error:
        await ends(host, address, "node1")
    assert error.value.hint.endswith(advice)


@pytest.mark.parametrize("address", ["10.1.0.200", "10.1.0.1", "10.1.0.255", "192.0.2.9"])
async def test_vip_is_not_advised_for_a_source_that_has_it_or_cannot_have_it(address):
    with pytest.raises(NotFound) as error:
        await ends(await cluster(options={"vip": "10.1.0.200"}), address, "node1")
    assert "vip =" not in error.value.hint
