"""The advisory locks that make concurrent commands on several hosts run one after another."""

from itertools import pairwise

import trio

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.networks.networks import create_network
from meshd.system.agent.clusterlock import LEASE_S, WAIT_S
from tests.support.world import World


def by_id(world):
    """Return the hosts, starting with the arbiter."""
    return sorted(world.hosts, key=lambda host: host.me)


async def hold(host, seconds, spans, name="apply", wait_s=1000):
    async with host.features.networks.cluster_lock.held(name, wait_s):
        began = trio.current_time()
        await trio.sleep(seconds)
        spans.append((began, trio.current_time()))


async def test_holders_never_overlap_even_if_they_outlast_the_lease(autojump_clock):
    world, spans = World(3), []
    async with trio.open_nursery() as world.nursery:
        for host in world.hosts * 2:
            world.nursery.start_soon(hold, host, 3 * LEASE_S, spans)
    assert len(spans) == 6
    assert all(earlier[1] <= later[0] for earlier, later in pairwise(spans))


async def test_different_names_do_not_wait_for_each_other(autojump_clock):
    spans = []
    async with trio.open_nursery() as nursery:
        for host in World(2).hosts:
            nursery.start_soon(hold, host, 1, spans, host.name)
    assert spans == [(0, 1), (0, 1)]


async def test_the_lock_of_a_host_that_has_died_expires(autojump_clock):
    _, dead, other = by_id(World(3))  # without a nursery, nothing renews the lock
    async with (
        dead.features.networks.cluster_lock.held("apply"),
        other.features.networks.cluster_lock.held("apply", 1000),
    ):
        assert LEASE_S <= trio.current_time() < WAIT_S


async def test_a_command_proceeds_if_the_wait_is_too_long_or_the_arbiter_is_silent(autojump_clock):
    arbiter, other = by_id(World(2))
    spans = []
    async with arbiter.features.networks.cluster_lock.held("apply"):
        await hold(other, 0, spans, wait_s=2)
        other.peers.streams.silent.add(arbiter.me)
        await hold(other, 0, spans)
    assert 2 <= spans[0][0] == spans[1][0] < LEASE_S


async def test_the_next_holder_has_the_records_of_the_previous_one(autojump_clock):
    world = World(3)
    _, first, second = by_id(world)
    async with first.features.networks.cluster_lock.held("network blue"):
        world.gossip = False
        blue = await create_network(first, NetworkRequest("blue"))
        world.gossip = True
    assert blue.id not in second.networks
    async with second.features.networks.cluster_lock.held("network blue"):
        assert blue.id in second.networks
