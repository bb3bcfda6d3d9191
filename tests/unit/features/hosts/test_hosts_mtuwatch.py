"""Which narrow paths are reported, and how often their other ends are asked to measure them."""

import pytest
from msgspec.structs import replace

from meshd.core.node.pathmtu import MeasuredPath
from meshd.core.plan.topology import NatTopology
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.hosts.mtuwatch import MtuWatch
from meshd.features.networks.networks import create_network
from tests.support.world import World, attach


async def test_the_other_end_is_asked_seldom_until_the_path_changes():
    world, watch, asked = World(2), MtuWatch(), []
    host, other = world.hosts
    await create_network(host, NetworkRequest("blue"))
    began = world.time
    host.tasks.background = lambda *_: asked.append(world.time - began)
    for second in range(0, 1000, 10):
        world.time = began + second
        host.node.paths[other.me] = MeasuredPath(other.me, 1400 if second < 800 else 1300, 1500)
        watch.check(host)
    assert asked == [0, 60, 660, 860]


async def create_jumbo_network(host):
    """Create a plain overlay with the MTU 8950, which the hosts' interfaces carry only meanwhile."""
    usual = dict(host.hosts)
    host.hosts.update({id_: replace(facts, underlay_mtu=9000) for id_, facts in usual.items()})
    await create_network(host, NetworkRequest("storage", mtu=8950))
    host.hosts.update(usual)
    host.tasks.background = lambda *_: None


@pytest.mark.parametrize(
    ("hidden", "attached", "reported"), [(True, False, False), (True, True, True), (False, False, True)]
)
async def test_host_behind_nat_reports_a_jumbo_network_only_if_it_has_an_endpoint(hidden, attached, reported):
    host, neighbour = World(2).hosts
    await create_jumbo_network(host)
    if attached:
        await attach(host, AttachRequest("storage", Netns(1)))
    host.members[host.me].facts = replace(host.members[host.me].facts, hidden=hidden)
    host.node.paths[neighbour.me] = MeasuredPath(neighbour.me, 1500, 1500)
    watch = MtuWatch()
    watch.check(host)
    assert ["network storage needs 9000" in line for line in watch.lines()] == [True] * reported


async def test_advised_mtu_ignores_a_path_through_nat():
    host, server, home = World(3).hosts
    await create_jumbo_network(host)
    host.node.routes.topology = NatTopology(indirect=frozenset({home.me}))
    host.node.paths[server.me] = MeasuredPath(server.me, 4000, 9000)
    host.node.paths[home.me] = MeasuredPath(home.me, 1500, 1500)
    watch = MtuWatch()
    watch.check(host)
    (line,) = watch.lines()
    assert "set `mtu = 3950`" in line
