"""Who waits for whom before addresses change owner, over hosts in memory."""

import pytest

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Unavailable
from meshd.features.hosts import forget, succession
from meshd.features.networks.networks import create_network, eligible_block_owners
from meshd.model import Rank
from tests.support.attaching import ask
from tests.support.operations import hand_over
from tests.support.world import World, attach


async def cluster(hosts, subnet="10.1.0.0/24"):
    """Return a world, and a network that host1 made while host2 was off."""
    world = World(hosts)
    world.down.add(world.hosts[1].me)
    network = await create_network(world.hosts[0], NetworkRequest("blue", subnets=[subnet]))
    world.down.clear()
    world.heal()
    return world, network.id


async def forget_host(by, name):
    await forget.forget(by, forget.ForgetRequest(name, fenced=True))


async def test_a_network_whose_only_free_addresses_were_a_forgotten_hosts_names_the_host_to_wait_for():
    world, _ = await cluster(3, "10.1.0.0/29")
    heir, off, dead = world.hosts
    world.down = {off.me, dead.me}
    for cookie in (1, 2):
        await attach(heir, ask(cookie=cookie))
    await forget_host(heir, "host3")
    await succession.take_over_inherited_blocks(heir)
    succession.UnusableBlockWatch(heir).check()
    assert forget.members_blocking_takeover(heir) == ["host2"]
    assert [alarm.remedy for alarm in heir.alarms.active()] == ["meshctl forget host2 --fenced"]
    with pytest.raises(
        Unavailable, match=r"host3 has 3 free and was forgotten; .* waits for host2"
    ) as caught:
        await attach(heir, ask(cookie=3))
    assert caught.value.hint.endswith("meshctl forget host2 --fenced")

    await forget_host(heir, "host2")
    await succession.take_over_inherited_blocks(heir)
    await attach(heir, ask(cookie=3))
    succession.UnusableBlockWatch(heir).check()
    assert (forget.members_blocking_takeover(heir), heir.alarms.active(), heir.grants.provisional) == (
        [],
        [],
        set(),
    )


async def test_the_heir_compares_again_if_another_host_is_forgotten_meanwhile(autojump_clock):
    world, network = await cluster(4)
    heir, peer, first, second = world.hosts
    world.down = {first.me, second.me}
    await forget_host(heir, "host3")
    await succession.take_over_inherited_blocks(heir)
    world.down.add(peer.me)
    await forget_host(heir, "host4")
    await succession.take_over_inherited_blocks(heir)
    assert heir.grants.owned(network, first.me)


async def rebooted_among_strangers():
    """Host1 has rebooted and cannot reach host3. Host2 has joined since."""
    world, network = await cluster(3)
    owner, new, former = world.hosts
    world.down.add(former.me)
    owner.sees(new, Rank.LEFT)
    owner.node.freshness.require_comparison(owner.clock.now())
    owner.sees(new, Rank.ALIVE)
    return world, network


async def test_a_rebooted_owners_refusal_reaches_the_operator_and_its_remedy_works():
    world, _ = await rebooted_among_strangers()
    owner, new, _ = world.hosts
    with pytest.raises(Unavailable, match=r"host1 has not reached host3 .* meshctl forget host3 --fenced"):
        await attach(new, ask())
    await attach(owner, ask())
    await forget_host(new, "host3")
    await attach(new, ask())


async def test_a_rebooted_host_that_leaves_before_it_has_checked_its_state_keeps_its_blocks():
    world, network = await rebooted_among_strangers()
    owner = world.hosts[0]
    assert (await hand_over(owner)).handed_on == []
    assert owner.grants.owned(network, owner.me)


async def test_a_forgotten_host_that_is_running_again_gets_no_share_of_a_new_network():
    world, _ = await cluster(3)
    one, two, three = world.hosts
    world.down.add(three.me)
    await forget_host(one, "host3")
    one.sees(three, Rank.ALIVE)
    assert {*eligible_block_owners(one)} == {one.me, two.me}
