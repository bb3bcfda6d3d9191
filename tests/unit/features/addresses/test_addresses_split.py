"""How an index is split, so that its two addresses can go to two endpoints. Hosts are in memory."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from meshd.core.state.addresses.grants import grant_to_record
from meshd.core.state.addresses.singles import find_pair_split_grant, grant_index_of, pseudo_network_id
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import InUse, Unavailable
from meshd.features.addresses.per_family import allocate
from meshd.features.addresses.space import grant_addresses
from meshd.features.addresses.split import reserve_one_family, split_pair_for_peer, write_root_grant
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network
from meshd.messages import BlockAsk
from meshd.model import Grant
from tests.support.cluster import BOOT
from tests.support.world import World, attach
from tests.unit.features.addresses.owners import NET, V4, V6, asked, at_once, blue, give, packed, recipient

FOUR, SIX, FAR = packed("10.1.0.9", "fd00:1::9", "fd00:1::a:1")
SINGLES = pseudo_network_id(NET)


async def half_used(host):
    """Attach an endpoint that holds index 9 and uses only its IPv4 address."""
    return await attach(host, AttachRequest("blue", Netns(7, BOOT), ips=("10.1.0.9", "fd00:1::a:1")))


def splits(host):
    """Return the indices that a host has written down as split."""
    bodies = [item.body for batch in host.disk.batches for item in batch]
    return [body.start for body in bodies if isinstance(body, Grant) and body.owner == SINGLES]


async def test_on_a_bridge_an_address_is_in_use_by_who_has_it_alone_or_with_its_index():
    (one,) = World().hosts
    network = await create_network(one, NetworkRequest("blue", "bridge", (V4.cidr, V6.cidr)))
    half, whole, other = (recipient(one, letter, network.id) for letter in (b"h", b"w", b"o"))
    await allocate(half, (FOUR, FAR))
    both = (await allocate(whole)).ips
    for ip, holder in ((FOUR, half), (FAR, half), (both[1], whole)):
        with pytest.raises(InUse) as caught:
            await reserve_one_family(other, ip)
        assert caught.value.holders == (holder.endpoint,)
        await reserve_one_family(other._replace(mine={holder.endpoint}), ip)
    await reserve_one_family(other, SIX)
    one.usage.reserve(network.id, 9, b"x" * 16)
    with pytest.raises(InUse) as caught:
        await reserve_one_family(other, FOUR)
    assert {*caught.value.holders} == {half.endpoint, b"x" * 16}
    assert one.disk.batches == [[network]]


async def test_a_free_index_is_fetched_and_split_once_for_two_that_take_its_addresses_at_once():
    one, two = blue(2, V4, V6)
    await at_once(
        reserve_one_family(recipient(two, b"a"), FOUR), reserve_one_family(recipient(two, b"b"), SIX)
    )
    assert (splits(one), splits(two)) == ([], [9])
    assert two.usage.of(SINGLES).holders == {
        grant_index_of(FOUR): (b"a" * 16,),
        grant_index_of(SIX): (b"b" * 16,),
    }
    assert two.usage.of(NET).holders == {}


@pytest.mark.parametrize("taker", [1, 2])
async def test_the_owner_splits_an_index_of_which_its_endpoint_uses_half_and_keeps_that_half(taker):
    hosts = blue(3, V4, V6)
    found = await half_used(hosts[1])
    await reserve_one_family(recipient(hosts[taker]), SIX)
    assert splits(hosts[1]) == splits(hosts[taker]) == [9]
    assert [hosts[0].grants.owner_of(SINGLES, grant_index_of(ip)) for ip in (FOUR, SIX)] == [
        hosts[1].me,
        hosts[taker].me,
    ]
    assert hosts[1].usage.of(NET).holders[9] == (found.id,)


async def test_an_index_is_not_split_without_its_owner():
    one, two = blue(2, V4, V6)
    await half_used(two)
    give(two, 8, 1)
    one.world.down.add(two.me)
    with pytest.raises(
        Unavailable, match="fd00:1::9 of network blue belong to host host2, which is not alive"
    ):
        await reserve_one_family(recipient(one), SIX)
    with pytest.raises(Unavailable, match="in a block owned by host2, which did not transfer it"):
        await reserve_one_family(recipient(one), *packed("fd00:1::8"))
    assert asked(one) == []


async def test_an_index_that_was_given_twice_is_not_split():
    one, two, three = blue(3, V4, V6)
    grant = give(two, 9, 1)
    await half_used(two)
    two.take(grant_to_record(Grant(NET, 9, 1, three.me, one.me, grant.body.parent)))
    with pytest.raises(Unavailable, match="quarantined"):
        await reserve_one_family(recipient(two), SIX)


async def test_an_address_is_not_used_where_the_owner_answers_and_has_not_split_its_index():
    one, two = blue(2, V4, V6)
    found = await half_used(two)
    two.usage.forget(found.id, two.clock.now())
    with pytest.raises(Unavailable, match="cannot be allocated separately"):
        await reserve_one_family(recipient(one), SIX)


async def test_an_index_whose_endpoint_has_both_addresses_is_split_only_for_that_endpoint():
    (one,) = blue(1, V4, V6)
    await allocate(recipient(one, b"w"), (FOUR,))
    assert await split_pair_for_peer(one.features.addresses.ctx, NET, 9) is None
    with pytest.raises(InUse, match="and fd00:1::9 are in use") as caught:
        await reserve_one_family(recipient(one), SIX)
    assert (caught.value.holders, splits(one)) == ((b"w" * 16,), [])
    await reserve_one_family(recipient(one)._replace(mine={b"w" * 16}), FOUR)
    assert splits(one) == [9]


async def test_a_host_that_has_not_heard_of_a_split_is_told_by_the_owner():
    one, two = blue(2, V4, V6)
    one.world.gossip = False
    await reserve_one_family(recipient(one), FOUR)
    await reserve_one_family(recipient(two), SIX)
    assert (splits(one), splits(two)) == ([9], [9])
    assert find_pair_split_grant(two.grants, NET, 9) == find_pair_split_grant(one.grants, NET, 9)


async def test_only_who_asks_for_just_that_index_has_it_split():
    one, two = blue(2, V4, V6)
    await half_used(one)
    await grant_addresses(one.features.addresses.ctx, two.me, BlockAsk(1, NET, 1, exact=False, start=9))
    with pytest.raises(Unavailable, match="in use"):
        await grant_addresses(one.features.addresses.ctx, two.me, BlockAsk(1, NET, 2, exact=True, start=9))
    assert splits(one) == []


async def test_a_split_counts_at_once_and_is_told_when_it_is_on_disk(nursery):
    (one,) = blue(1, V4, V6)
    await write_root_grant(one, NET)
    commit, written, told = one.writer.commit, trio.Event(), []

    async def slowly(items):
        await written.wait()
        await commit(items)

    async def answer():
        told.append(await split_pair_for_peer(one.features.addresses.ctx, NET, 9))

    one.writer.commit = slowly
    nursery.start_soon(reserve_one_family, recipient(one), SIX)
    await wait_all_tasks_blocked()
    nursery.start_soon(answer)
    await wait_all_tasks_blocked()
    assert (one.grants.owner_of(NET, 9), told) == (SINGLES, [])
    written.set()
    await wait_all_tasks_blocked()
    assert told == one.disk.batches[-1]


async def test_index_split_by_another_host_is_reported_and_its_free_address_is_usable():
    one, two, _ = blue(3, V4, V6, successors=1)
    await reserve_one_family(recipient(two), FOUR)
    assert [await split_pair_for_peer(one.features.addresses.ctx, NET, 9)] == two.disk.batches[-1]
    await reserve_one_family(recipient(one), SIX)


async def test_no_single_address_is_given_before_the_creator_is_known():
    (one,) = blue(1, V4, V6, granted=False)
    with pytest.raises(Unavailable, match="which host created the network") as caught:
        await reserve_one_family(recipient(one), FAR)
    assert caught.value.hint == "retry once this host has synced with the other hosts"
    with pytest.raises(Unavailable, match="which host created the network"):
        await write_root_grant(one, NET)


async def test_a_creator_that_is_away_is_named_and_not_asked():
    one, two = blue(2, V4, V6)
    one.world.down.add(one.me)
    with pytest.raises(Unavailable, match=r"host1, which created the network .* is not alive") as caught:
        await reserve_one_family(recipient(two), FAR)
    assert caught.value.hint.endswith("meshctl forget host1 --fenced")
    assert asked(two) == []


@pytest.mark.parametrize("whole_first", [True, False])
async def test_an_index_is_not_split_while_any_of_its_holders_uses_both_addresses(whole_first):
    (one,) = blue(1, V4, V6)
    holders = [b"a" * 16, b"b" * 16]
    for id_ in holders:
        one.usage.reserve(NET, 9, id_)
    whole, half = holders if whole_first else reversed(holders)
    one.usage.reserve(SINGLES, grant_index_of(FOUR), half)
    with pytest.raises(InUse) as caught:
        await split_pair_for_peer(one.features.addresses.ctx, NET, 9)
    assert (caught.value.holders, splits(one)) == ((whole,), [])
