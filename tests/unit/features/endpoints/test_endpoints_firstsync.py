"""A new host attaches nothing until it has the cluster's records, which include the policy."""

import pytest
import trio

from meshd.core.node import SyncWanted
from meshd.errors import Unavailable
from meshd.features.endpoints.firstsync import FIRST_SYNC_S
from meshd.model import Kind
from tests.support.attaching import ask, made
from tests.support.world import World, attach
from tests.unit.core.node.node_peers import Among, host


@pytest.fixture
async def world():
    """The second host knows the network blue, and has not finished its first sync."""
    world = World(2)
    await made(world.hosts[0])
    world.hosts[1].node.freshness.note_empty_start(world.time)
    return world


async def test_an_attach_waits_for_the_first_sync(autojump_clock, world, nursery):
    one, new = world.hosts
    nursery.start_soon(attach, new, ask())
    await trio.sleep(5)
    assert not new.endpoints
    new.node.sync_ended(one.me, True, world.time)
    await trio.sleep(1)
    assert len(new.endpoints) == 1


@pytest.mark.parametrize("peer_is_off", [False, True])
async def test_an_attach_fails_if_the_first_sync_does_not_end(autojump_clock, world, peer_is_off):
    one, new = world.hosts
    if peer_is_off:
        world.down.add(one.me)
    with pytest.raises(Unavailable, match="may lack the policy of blue"):
        await attach(new, ask())
    assert not new.endpoints


async def test_an_attach_waits_if_the_network_arrives_before_any_member(autojump_clock):
    world = World(2)
    one, two = world.hosts
    alone = World(1)
    (new,) = alone.hosts
    new.node.freshness.note_empty_start(alone.time)
    new.node.peers.heard_at = alone.time
    await made(two)
    for item in one.store.live(Kind.NETWORK):
        new.take(item)
    with pytest.raises(Unavailable, match="may lack the policy of blue"):
        await attach(new, ask())
    assert trio.current_time() >= FIRST_SYNC_S


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_a_new_host_can_use_a_network_that_it_has_created(world, driver):
    new = world.hosts[1]
    await made(new, name="own", subnet="10.2.0.0/24", driver=driver)
    await attach(new, ask("own"))
    assert len(new.endpoints) == 1


async def test_a_rebooted_host_attaches_while_the_others_are_off(autojump_clock):
    world = World(2)
    one, two = world.hosts
    await made(one)
    one.node.freshness.require_comparison(world.time)
    world.down.add(two.me)
    await attach(one, ask())
    assert len(one.endpoints) == 1


def test_a_first_sync_that_a_reboot_interrupted_is_still_awaited():
    before = Among(1)
    before.node.freshness.note_empty_start(before.now)
    after = Among(1, disk=before.store.snapshot())
    after.node.freshness.require_comparison(after.now)
    assert after.node.freshness.lacks_initial_sync
    after.ping(1, agrees=True)
    assert not after.node.freshness.lacks_initial_sync
    assert not after.node.freshness.waiting_for(after.now)


def test_agreeing_with_one_peer_is_not_enough_while_another_is_sending_records():
    among = Among(1, 2)
    among.node.freshness.note_empty_start(among.now)
    among.greeted(1)
    assert [each.peer for each in among.events(SyncWanted)] == [host(1)]
    among.ping(2, agrees=True)
    assert among.node.freshness.lacks_initial_sync
    among.node.sync_ended(host(1), True, among.now)
    assert not among.node.freshness.lacks_initial_sync
