"""Whom a host without addresses asks for some, over hosts in memory (tests/support/world.py)."""

import contextlib
from ipaddress import ip_network
from itertools import cycle

import pytest
import trio

from meshd.core.node import FeatureMessageReceived
from meshd.core.state.addresses.allocation import free_space_by_owner
from meshd.core.state.addresses.grants import grant_to_record
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, Unavailable
from meshd.features.addresses import space
from meshd.features.addresses.obtain import reserve_in_range, reserve_index, unreachable_owners
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.features.networks.removal import remove_network
from meshd.messages import BlockAnswer, BlockAsk
from meshd.model import Grant, Kind
from tests.support.cluster import BOOT
from tests.support.single import ME, PEER, cluster
from tests.support.world import World, attach
from tests.unit.features.addresses.owners import (
    NET,
    SECOND,
    V4,
    V6,
    asked,
    at_once,
    blue,
    give,
    owned,
    recipient,
    use,
)
from tests.unit.interleave import after

__all__ = ["cluster"]


async def test_an_owner_that_refuses_is_passed_over_for_the_next():
    world = World(3)
    *owners, asker = world.hosts
    world.cut_off.add(asker.me)  # so it was dealt nothing
    network = await networks.create_network(owners[0], NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    world.heal()
    (whole,) = AddressLayout.of(network).spaces
    first, second = (holding.owner for holding in free_space_by_owner(whole, asker.grants, asker.usage))
    world.named(first).disk.full = True  # it cannot write a grant down, so it must not give one
    found = await attach(asker, AttachRequest("blue", Netns(7, BOOT)))
    assert [owner for owner, _ in asker.asked] == [first, second]
    assert world.named(second).grants.owner_of(network.id, found.endpoint.index) == asker.me


async def test_an_owner_that_is_not_there_is_not_waited_for():
    world = World(2)
    owner, asker = world.hosts
    network = await networks.create_network(owner, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    index = next(index for index in range(9, 250) if asker.grants.owner_of(network.id, index) == owner.me)
    world.down.add(owner.me)
    with pytest.raises(Unavailable, match="host1"):
        await attach(asker, AttachRequest("blue", Netns(7, BOOT), ips=(f"10.1.0.{index}",)))
    assert asker.asked == []


async def test_what_is_granted_is_on_disk_before_who_asked_goes_on_and_silence_names_the_host(
    cluster, autojump_clock
):
    async def answers():
        await trio.sleep(0.01)
        (request,) = cluster.features.networks.grant_requests._open
        cluster.on_event(FeatureMessageReceived(PEER, BlockAnswer(request, (grant,))))

    grant = grant_to_record(Grant(b"n" * 16, 0, 4, ME, PEER, b"p" * 16))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(answers)
        assert await cluster.features.networks.grant_requests.block(PEER, b"n" * 16, 4) == [grant]
    assert cluster.store.get(Kind.GRANT, grant.id) == grant
    with pytest.raises(Unavailable, match=f"host {PEER.hex()[:8]} owns the addresses and does not answer"):
        await cluster.features.networks.grant_requests.block(PEER, b"n" * 16, 4)
    assert cluster.features.networks.grant_requests._open == {}


async def test_nothing_is_fetched_ahead_for_a_network_that_was_removed_meanwhile():
    one, two = World(2).hosts
    network = await networks.create_network(one, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    await remove_network(one, "blue")
    await space.request_block(two, two.features.networks.grant_requests, network.id)
    assert two.asked == []


async def test_an_address_that_rests_goes_to_another_host_only_if_that_one_asks_for_it():
    """A block may be used at once."""
    owner, asker = World(2).hosts
    network = await networks.create_network(owner, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    mine = [index for index in range(2, 255) if owner.grants.owner_of(network.id, index) == owner.me]
    await attach(asker, AttachRequest("blue", Netns(7, BOOT)))  # it uses what it was given before
    for index in mine:
        owner.usage.start_reuse_cooldown(network.id, index, owner.clock.now())
    with pytest.raises(Unavailable):
        await space.grant_addresses(
            owner.features.addresses.ctx, asker.me, BlockAsk(1, network.id, 1, exact=False, start=mine[0])
        )
    (given,) = await space.grant_addresses(
        owner.features.addresses.ctx, asker.me, BlockAsk(1, network.id, 1, exact=True, start=mine[0])
    )
    assert (given.body.start, given.body.owner) == (mine[0], asker.me)


async def test_of_two_hosts_that_ask_for_one_address_at_the_same_moment_one_gets_it():
    owner, *askers = World(3).hosts
    network = await networks.create_network(owner, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    index = next(index for index in range(2, 255) if owner.grants.owner_of(network.id, index) == owner.me)
    got = []

    async def ask(asker):
        with contextlib.suppress(Unavailable):
            got.append(
                await space.grant_addresses(
                    owner.features.addresses.ctx,
                    asker.me,
                    BlockAsk(1, network.id, 1, exact=True, start=index),
                )
            )

    async with trio.open_nursery() as nursery:
        for asker in askers:
            nursery.start_soon(ask, asker)
    assert len(got) == 1


async def test_an_index_outside_the_network_is_not_reserved():
    (one,) = blue(1)
    with pytest.raises(ValueError, match="not in this network"):
        await reserve_index(recipient(one), 256)


async def test_a_network_is_not_called_full_while_a_host_that_is_away_has_addresses():
    one, two = blue(2, V4, SECOND)
    give(two, 256, 256)
    use(one, *range(2, 255))
    one.world.down.add(two.me)
    with pytest.raises(Unavailable, match="is reachable: host2 has 253"):
        await reserve_index(recipient(one))
    assert (asked(one), unreachable_owners(one, NET)) == ([], {two.me})
    one.world.down.clear()
    assert await reserve_index(recipient(one)) == 480


async def test_own_space_is_used_while_another_attach_asks_for_more(autojump_clock):
    (one,) = blue(1)
    async with one.locks.block_request_lock(NET):
        assert await reserve_index(recipient(one)) == 2
    assert one.usage.of(NET).holders == {2: (b"e" * 16,)}


async def test_one_block_serves_all_attaches_that_wait_for_it():
    _, two = blue(2)
    found = await at_once(*(reserve_index(recipient(two, letter)) for letter in (b"a", b"b", b"c")))
    assert (found, asked(two)) == ([224, 225, 226], ["host1"])


@pytest.mark.parametrize(("lost", "owners"), [(4, ["host1"] * 5), (5, ["host1"] * 5 + ["host3"])])
async def test_an_owner_is_asked_again_four_times_where_other_attaches_use_up_its_blocks(lost, owners):
    one, two, three = blue(3)
    give(three, 128, 8)

    async def block(owner, *_, **__):
        two.asked.append((owner, None))
        index = len(two.asked) + (8 if owner == one.me else 128)
        if len(two.asked) <= lost:
            use(two, index)
        return [give(two, index, 1)]

    two.asks.block = block
    assert await reserve_index(recipient(two)) == owned(two)[-1][0]
    assert asked(two) == owners


async def test_an_owner_that_answers_without_the_address_is_asked_once():
    _, two = blue(2)

    async def block(owner, *_, **__):
        two.asked.append((owner, None))
        return []

    two.asks.block = block
    with pytest.raises(Unavailable, match="in a block owned by host1, which did not transfer it"):
        await reserve_index(recipient(two), 9)
    assert asked(two) == ["host1"]


def drawing(host, *numbers):
    drawn = cycle(numbers)
    host.entropy = lambda size: next(drawn).to_bytes(size, "big")


async def test_of_a_range_own_addresses_come_first_then_random_ones_that_are_free():
    one, two = blue(2, exclude=("10.1.0.17",))
    give(two, 12, 5)
    use(one, 18)
    within = ip_network("10.1.0.16/29")
    drawing(two, 0, 1, 2, 8 + 5)
    assert [await reserve_in_range(recipient(two, letter), within) for letter in (b"a", b"b")] == [16, 21]
    assert [index for _, index in two.asked] == [18, 21]


async def test_sixteen_addresses_of_a_range_are_asked_for_and_the_last_refusal_is_told():
    one, two = blue(2)
    one.alarms.suspend_allocation("state lost")
    with pytest.raises(Unavailable, match=r"no free address in 10.1.0.16/29: .* state lost"):
        await reserve_in_range(recipient(two), ip_network("10.1.0.16/29"))
    assert len(two.asked) == 16


@pytest.mark.parametrize("within", ["10.1.0.16/31", "10.1.0.128/25"])
async def test_a_range_that_is_used_up_or_outside_the_networks_own_gives_nothing(within):
    (one,) = blue(1, ip_range=("10.1.0.0/25",))
    use(one, 16, 17)
    with pytest.raises(Unavailable, match=f"no free address in {within}") as caught:
        await reserve_in_range(recipient(one), ip_network(within))
    assert caught.value.hint == "use a larger --ip-range"


async def test_a_range_without_indices_is_refused():
    (one,) = blue(1, V4, V6)
    with pytest.raises(BadRequest, match="no address in fd00:1::1:0/126 is allocated automatically"):
        await reserve_in_range(recipient(one), ip_network("fd00:1::1:0/126"))


async def test_an_owner_that_is_not_known_as_a_member_yet_is_asked_for_an_address_of_a_range():
    one, two = blue(2)
    del two.members[one.me]
    assert await reserve_in_range(recipient(two), ip_network("10.1.0.16/32")) == 16


async def test_an_address_of_a_range_that_another_attach_takes_meanwhile_is_passed_over():
    one, two = blue(2)
    drawing(two, 0, 1)
    after(one.writer, "commit", lambda: use(two, 16))
    assert await reserve_in_range(recipient(two), ip_network("10.1.0.16/29")) == 17
