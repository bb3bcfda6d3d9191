"""What is reserved for an endpoint: a whole index where that can be, else single addresses. Hosts are in memory."""

from ipaddress import ip_network

import pytest
import trio

from meshd.core.state.addresses.singles import (
    BEYOND,
    Allocation,
    create_pair_split_grant,
    grant_index_of,
    pseudo_network_id,
)
from meshd.errors import BadRequest, InUse, Unavailable
from meshd.features.addresses.per_family import allocate, allocate_in_range, endpoints_with_address
from meshd.features.addresses.split import reserve_one_family
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import get_live_network
from meshd.model import Endpoint
from tests.support.cluster import BOOT
from tests.support.world import attach
from tests.unit.features.addresses.owners import NET, V4, V6, asked, blue, give, packed, recipient, use
from tests.unit.interleave import after

SINGLES = pseudo_network_id(NET)
FAR = "fd00:1::a:1"
NO_INDEX = BEYOND | grant_index_of(*packed(FAR))


def split_up(host, *indices):
    for index in indices:
        host.take(create_pair_split_grant(host.grants, NET, index, host.me))


@pytest.mark.parametrize(
    ("wanted", "alone", "index", "ips", "apart", "split_then"),
    [
        ((), False, 2, ("10.1.0.2", "fd00:1::2"), (), [7]),
        ((), True, 2, ("10.1.0.2", "fd00:1::2"), (), [7]),
        (("fd00:1::9",), True, 9, ("10.1.0.9", "fd00:1::9"), (), [7]),
        ((FAR,), False, 2, ("10.1.0.2", FAR), (2, NO_INDEX), [7]),
        ((FAR,), True, NO_INDEX, (FAR,), (NO_INDEX,), [7]),
        (("10.1.0.9", "fd00:1::8"), False, 9, ("10.1.0.9", "fd00:1::8"), (9, 8), [7, 8]),
        (("10.1.0.7", "fd00:1::8"), False, 8, ("10.1.0.7", "fd00:1::8"), (7, 8), [7]),
        (("10.1.0.7", FAR), False, 7, ("10.1.0.7", FAR), (7, NO_INDEX), [7]),
        (("10.1.0.7",), False, 2, ("10.1.0.7", "fd00:1::2"), (7, 2), [7]),
    ],
)
async def test_an_endpoint_holds_one_whole_index_where_it_can(wanted, alone, index, ips, apart, split_then):
    (one,) = blue(1, V4, V6)
    split_up(one, 7)
    assert await allocate(recipient(one), packed(*wanted), alone=alone) == Allocation(
        index, packed(*ips), apart
    )
    singles = {(SINGLES, grant_index_of(ip)) for ip in packed(*ips) if apart}
    assert {*one.usage.indices_of(b"e" * 16)} == {(NET, each) for each in (index, *apart)} | singles
    assert [block.start for owner, block in one.grants.blocks(NET) if owner == SINGLES] == split_then


async def test_an_endpoint_that_is_given_up_keeps_only_what_it_had_before():
    _, two = blue(2, V4, V6)
    give(two, 8, 2)
    had = await allocate(recipient(two), packed("10.1.0.8"))
    with trio.CancelScope() as scope:
        scope.cancel()
        await allocate(recipient(two), packed("10.1.0.9", FAR))
    assert two.usage.indices_of(b"e" * 16) == ((NET, 8),)
    assert two.usage.of(NET).used == [8]
    assert await allocate(recipient(two), packed("10.1.0.8")) == had


async def test_an_address_is_refused_for_who_has_it_before_any_host_is_asked():
    one, two = blue(2, V4, V6)
    found = await attach(one, AttachRequest("blue", Netns(7, BOOT), ips=("10.1.0.9", FAR)))
    use(two, 9)
    ips = packed("10.1.0.9", FAR, "fd00:1::9")
    assert [endpoints_with_address(two, get_live_network(two, NET), ip) for ip in ips] == [
        [found.id],
        [found.id],
        [],
    ]
    with pytest.raises(InUse) as caught:
        await allocate(recipient(two), packed("10.1.0.20", FAR))
    assert (caught.value.holders, asked(two)) == ((found.id,), [])
    assert (await allocate(recipient(one)._replace(mine={found.id}), ips[:2])).ips == ips[:2]


async def test_an_index_of_one_family_is_never_split():
    one, two = blue(2)
    use(one, 9)
    with pytest.raises(InUse):
        await allocate(recipient(one), packed("10.1.0.9"))
    with pytest.raises(Unavailable, match="in use"):
        await allocate(recipient(two), packed("10.1.0.9"))
    assert one.disk.batches == []


async def test_an_index_that_turns_out_to_be_split_is_had_one_by_one():
    one, two = blue(2, V4, V6)
    split_up(one, 9)
    ips = packed("10.1.0.9", "fd00:1::9")
    assert await allocate(recipient(two), ips) == Allocation(9, ips, (9, 9))


async def test_without_a_whole_index_the_first_split_one_in_the_range_is_taken_whose_addresses_are_free():
    one, two = blue(2, V4, V6, ip_range=("10.1.0.16/29",))
    split_up(one, 9, *range(17, 24))
    use(one, 16)
    one.world.heal()
    for letter, ip in ((b"a", "fd00:1::11"), (b"b", "fd00:1::13")):
        await reserve_one_family(recipient(two, letter), *packed(ip))
    one.usage.reserve(SINGLES, grant_index_of(*packed("fd00:1::11")), b"a" * 16)
    one.usage.start_reuse_cooldown(SINGLES, grant_index_of(*packed("10.1.0.18")), one.clock.now())
    ips = packed("10.1.0.20", "fd00:1::14")
    assert await allocate(recipient(one)) == Allocation(20, ips, (20, 20))
    assert {*one.usage.indices_of(b"e" * 16)} == {(NET, 20), *((SINGLES, grant_index_of(ip)) for ip in ips)}
    assert (await allocate(recipient(one, b"f"), packed(FAR))).ips == packed("10.1.0.17", FAR)


async def test_eight_split_indices_are_tried_besides_those_known_to_be_in_use():
    one, two = blue(2, V4, V6, ip_range=("10.1.0.16/28",))
    split_up(one, *range(17, 32))
    one.world.heal()
    use(two, 16)
    two.usage.reserve(SINGLES, grant_index_of(*packed("fd00:1::11")), b"a" * 16)
    one.disk.full = True
    with pytest.raises(Unavailable, match="network blue is full"):
        await allocate(recipient(two))
    assert [place for _, place in two.asked] == [grant_index_of(bytes((10, 1, 0, n))) for n in range(18, 26)]


async def test_an_address_of_a_range_comes_from_own_space_with_what_shares_its_index():
    one, two = blue(2, V4, V6)
    give(two, 16, 2)
    found = await allocate_in_range(recipient(one), ip_network("fd00:1::10/126"))
    assert found == Allocation(18, packed("10.1.0.18", "fd00:1::12"))


async def test_of_a_range_without_indices_sixteen_addresses_are_tried_that_are_not_excluded_used_or_resting():
    one, two = blue(2, V4, V6, exclude=("fd00:1::a:0",))
    within = ip_network("fd00:1::a:0/112")
    places = [grant_index_of(within[number].packed) for number in range(19)]
    two.usage.reserve(SINGLES, places[1], b"a" * 16)
    two.usage.start_reuse_cooldown(SINGLES, places[2], two.clock.now())
    one.disk.full = True
    with pytest.raises(Unavailable, match=f"no free address in {within}: .* the disk is full"):
        await allocate_in_range(recipient(two), within)
    assert [place for _, place in two.asked] == places[3:]


async def test_the_second_address_is_checked_like_the_first():
    (one,) = blue(1, V4, V6)
    with pytest.raises(BadRequest, match="fd00:1::1 of network blue cannot be assigned"):
        await allocate(recipient(one), packed("10.1.0.9", "fd00:1::1"))


@pytest.mark.parametrize(
    ("within", "taken", "given"),
    [(None, "10.1.0.16", "10.1.0.17"), ("fd00:1::a:0/126", "fd00:1::a:0", "fd00:1::a:1")],
)
async def test_a_single_address_that_another_attach_takes_meanwhile_is_passed_over(within, taken, given):
    one, two = blue(2, V4, V6, ip_range=("10.1.0.16/31",))
    split_up(one, 16, 17)
    one.world.heal()
    after(one.writer, "commit", lambda: two.usage.reserve(SINGLES, grant_index_of(*packed(taken)), b"a" * 16))
    to = recipient(two)
    found = await (allocate_in_range(to, ip_network(within)) if within else allocate(to))
    assert found.ips[:1] == packed(given)


async def test_all_that_have_an_address_are_its_holders():
    (one,), ids, ips = blue(1), [b"b" * 16, b"a" * 16], packed("10.1.0.9")
    for id_ in ids:
        one.endpoints[id_] = Endpoint(NET, one.me, "web", 9, ips, bytes(6), "eth0")
        one.usage.reserve(NET, 9, id_)
    with pytest.raises(InUse, match="in use by endpoint web on host1") as caught:
        await allocate(recipient(one), ips)
    assert {*caught.value.holders} == {*ids}
