"""A network that is asked for again is the one that is there, on every host and at the same moment too."""

import msgspec
import pytest
import trio

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, Conflict, Unavailable
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import ensure_default_bridge
from meshd.features.networks.removal import remove_network
from tests.support.cluster import BOOT
from tests.support.operations import ensure_network
from tests.support.world import World, attach, unsigned, without_locks
from tests.unit.features.addresses.owners import at_once, blue

BLUE = NetworkRequest("blue", subnets=("10.1.0.0/24",))


async def test_the_same_again_is_the_same_network_on_every_host(autojump_clock):
    one, two = World(2).hosts
    made, new = await ensure_network(one, BLUE)
    assert new
    for host in (one, two):
        again, new = await ensure_network(host, BLUE)
        assert (again.id, new) == (made.id, False)
    assert len(one.networks) == 1


async def test_only_a_network_that_was_just_made_may_have_a_twin_that_is_waited_for(autojump_clock):
    one, two = World(2).hosts
    await ensure_network(one, BLUE)
    for age_s, waits in ((59, True), (60, False)):
        one.world.time, began = 1000.0 + age_s, trio.current_time()
        await ensure_network(two, BLUE)
        assert (trio.current_time() > began) == waits


async def test_another_network_of_that_name_is_refused_and_the_difference_named(autojump_clock):
    one, two = World(2).hosts
    await ensure_network(one, BLUE)
    with pytest.raises(
        Conflict, match="network blue already exists with different settings: internal is no, not yes"
    ):
        await ensure_network(two, NetworkRequest("blue", internal=True))


async def test_a_name_that_always_exists_is_nobodys_to_make():
    (one,) = World(1).hosts
    with pytest.raises(BadRequest, match="reserved"):
        await ensure_network(one, NetworkRequest("bridge", "bridge"))


async def together(world, *requests):
    """Have each host ask for a network before it has heard of the others'."""
    found = {}

    async def ask(host, request):
        try:
            found[host.name] = await ensure_network(host, request)
        except Conflict as error:
            found[host.name] = error

    world.gossip = False
    async with trio.open_nursery() as nursery:
        for host, request in zip(world.hosts, requests, strict=True):
            nursery.start_soon(ask, host, request)
        await trio.sleep(0.01)
        world.heal()
    return list(found.values())


async def test_hosts_that_make_it_at_the_same_moment_have_one(autojump_clock):
    world = without_locks(World(3))
    found = await together(world, *[NetworkRequest("blue")] * 3)
    assert {host.networks.named("blue") for host in world.hosts} == {min(item.id for item, _ in found)}
    assert len({item.id for item, _ in found}) == 1
    assert sorted(new for _, new in found) == [False, False, True]
    assert [len(host.networks) for host in world.hosts] == [1, 1, 1]


async def test_whoever_asks_while_two_are_there_gets_the_one_that_stays(autojump_clock):
    world = without_locks(World(3))
    late = {}

    async def ask():
        await trio.sleep(0.02)  # both are known by now
        for host in world.hosts:
            late[host.name] = (await ensure_network(host, NetworkRequest("blue")))[0].id

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        found = await together(world, *[NetworkRequest("blue")] * 3)
    assert {*late.values()} == {item.id for item, _ in found}


async def test_of_two_different_ones_made_at_the_same_moment_one_is_refused(autojump_clock):
    world = without_locks(World(2))
    found = await together(world, NetworkRequest("blue"), NetworkRequest("blue", internal=True))
    (error,) = [one for one in found if isinstance(one, Conflict)]
    assert "internal is" in error.what
    assert [len(host.networks) for host in world.hosts] == [1, 1]


async def test_one_that_has_an_endpoint_by_then_stays(autojump_clock):
    world = without_locks(World(2))

    async def used():
        await trio.sleep(0.005)  # both have made theirs, and heard of none
        for host in world.hosts:
            await attach(host, AttachRequest("blue", Netns(7, BOOT)))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(used)
        found = await together(world, NetworkRequest("blue"), NetworkRequest("blue"))
    assert [new for _, new in found] == [True, True]
    assert [len(host.networks) for host in world.hosts] == [2, 2]


async def test_a_host_that_gives_no_address_still_has_its_default_bridge_and_makes_nothing_else():
    (one,) = World(1).hosts
    one.alarms.suspend_allocation("its state was lost")
    assert (await ensure_default_bridge(one)).body.name == "bridge"
    with pytest.raises(Unavailable, match="no network can be created: its state was lost"):
        await ensure_network(one, BLUE)


async def test_two_callers_on_one_host_get_one_network_and_other_conflicts_stay_errors():
    (one,) = World().hosts
    first, second = await at_once(
        ensure_network(one, BLUE),
        ensure_network(one, BLUE),
    )
    assert (first[1], unsigned(second[0]), second[1]) == (True, first[0], False)
    with pytest.raises(Conflict, match="overlaps network blue"):
        await ensure_network(one, NetworkRequest("red", subnets=BLUE.subnets))
    one.alarms.suspend_allocation("state lost")
    assert await ensure_network(one, BLUE) == second


async def test_neither_the_default_bridge_nor_a_network_that_is_being_removed_is_taken_for_the_one():
    (one,) = blue(1, removing=True)
    await ensure_default_bridge(one)
    with pytest.raises(BadRequest, match="reserved"):
        await ensure_network(one, NetworkRequest("bridge", "bridge"))
    with pytest.raises(Conflict, match="network blue is being removed"):
        await ensure_network(one, BLUE)


@pytest.mark.parametrize(
    ("hosts", "driver", "waited"), [(1, "overlay", 0), (2, "bridge", 0), (2, "overlay", 0.1)]
)
async def test_a_twin_is_waited_for_only_where_another_host_could_make_one(
    hosts, driver, waited, autojump_clock
):
    one, *_ = World(hosts).hosts
    await ensure_network(one, NetworkRequest("blue", driver))
    one.world.time -= 60  # nor by a clock that is far behind the creator's
    await ensure_network(one, NetworkRequest("blue", driver))
    assert trio.current_time() == waited


async def test_a_host_removes_no_twin_that_it_did_not_make(autojump_clock):
    one, two = World(2).hosts
    made, _ = await ensure_network(one, BLUE)
    twin = msgspec.structs.replace(made, id=bytes(16))

    async def arrives():
        await trio.sleep(0.01)
        two.take(twin)

    assert await at_once(ensure_network(two, BLUE), arrives()) == [
        None,
        (twin, False),
    ]
    assert two.disk.batches == []


async def test_a_network_that_is_removed_while_its_twin_is_waited_for_was_made_all_the_same(autojump_clock):
    one, two = World(2).hosts

    async def remove():
        await trio.sleep(0.01)
        return await remove_network(two, "blue")

    removed, found = await at_once(ensure_network(one, BLUE), remove())
    assert (unsigned(found[0]), found[1]) == (unsigned(removed), True)
