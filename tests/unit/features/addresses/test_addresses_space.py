"""When space is fetched before it is needed, and what a host hands on. Hosts are in memory."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from meshd.core.state.addresses.singles import grant_index_of, pseudo_network_id
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Unavailable
from meshd.features.addresses.space import grant_addresses, prefetch_blocks, prefetch_if_low, request_block
from meshd.features.networks.networks import create_network, ensure_default_bridge, get_live_network
from meshd.features.networks.removal import remove_network
from meshd.features.networks.update import NetworkUpdate
from meshd.messages import BlockAsk
from meshd.model import Endpoint, Item, Kind, Version
from tests.support.operations import update_network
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
    packed,
    use,
)


def fetched(call, host, *args):
    """Return the networks for which a call starts to fetch."""
    started = []
    host.tasks.background = lambda _job, _host, _requests, network: started.append(network)
    call(host, *args)
    return started


async def test_more_is_fetched_once_any_subnet_runs_low_and_never_for_a_bridge():
    _, two = blue(2, V4, SECOND)
    give(two, 8, 2)
    give(two, 264, 2)
    assert (
        fetched(prefetch_if_low, two, two.features.networks.grant_requests, get_live_network(two, NET)) == []
    )
    use(two, 264, 265)
    assert fetched(
        prefetch_if_low, two, two.features.networks.grant_requests, get_live_network(two, NET)
    ) == [NET]
    assert (
        fetched(prefetch_if_low, two, two.features.networks.grant_requests, await ensure_default_bridge(two))
        == []
    )


@pytest.mark.parametrize(
    ("subnets", "fields", "expected"),
    [
        ((V4,), {"ip_range": ("10.1.0.64/28",)}, [NET]),
        ((V4,), {"ip_range": ("10.1.0.64/29",)}, []),
        ((V4, SECOND), {"ip_range": ("10.1.0.64/29",)}, [NET]),
        ((V4,), {"removing": True}, []),
    ],
)
async def test_a_host_without_space_fetches_some_where_there_are_eight_addresses_a_host(
    subnets, fields, expected
):
    one, two = blue(2, *subnets, **fields)
    await ensure_default_bridge(two)
    assert (
        fetched(prefetch_blocks, one, one.features.networks.grant_requests),
        fetched(prefetch_blocks, two, two.features.networks.grant_requests),
    ) == ([], expected)


def test_a_host_that_drains_lost_its_state_or_is_alone_fetches_nothing():
    _, two, three, four = blue(4)
    trio.run(two.features.hosts.own_record.drain, True)
    three.alarms.suspend_allocation("state lost")
    four.world.cut_off.add(four.me)
    assert [
        fetched(prefetch_blocks, host, host.features.networks.grant_requests) for host in (two, three, four)
    ] == [[], [], []]


async def test_owners_that_are_alive_are_asked_most_free_first_until_one_gives():
    one, two, three, four, five = blue(5)
    for host, start in ((two, 64), (three, 32), (four, 16)):
        give(host, start, start)
    one.world.down.add(two.me)
    one.disk.full = True
    await request_block(five, five.features.networks.grant_requests, NET)
    assert (asked(five), owned(five)) == (["host1", "host3"], [(56, 8)])


async def test_two_fetches_at_once_ask_each_other_host_that_can_give_once():
    one, two, three = blue(3)
    give(two, 16, 16)
    give(three, 16, 8)
    use(two, *range(16, 21), *range(24, 31))
    one.disk.full = True
    await at_once(
        request_block(two, two.features.networks.grant_requests, NET),
        request_block(two, two.features.networks.grant_requests, NET),
        request_block(two, two.features.networks.grant_requests, b"?" * 16),
    )
    assert asked(two) == ["host1"]


async def test_block_that_has_had_many_owners_is_fetched_in_advance_too():
    one, two, three = blue(3)
    give(two, 16, 16)
    give(three, 16, 16)
    one.world.down.add(one.me)
    await request_block(two, two.features.networks.grant_requests, NET)
    assert asked(two) == ["host3"]
    assert owned(two)


async def test_a_fetch_waits_for_an_attach_that_asks_and_needs_nothing_after_it():
    _, two = blue(2)
    async with trio.open_nursery() as nursery, two.locks.block_request_lock(NET):
        nursery.start_soon(request_block, two, two.features.networks.grant_requests, NET)
        await wait_all_tasks_blocked()
        give(two, 8, 8)
    assert asked(two) == []


async def test_space_of_a_subnet_that_was_added_is_fetched_too():
    one, two = blue(2)
    give(two, 8, 1)
    one.world.cut_off.add(two.me)
    network = await update_network(one, "blue", NetworkUpdate(("10.2.0.0/24",)))
    one.world.heal()
    await request_block(two, two.features.networks.grant_requests, NET)
    assert owned(two) == [(8, 1), (network.body.subnets[1].start + 224, 16)]


@pytest.mark.parametrize(
    ("size", "exact", "start", "given"),
    [(2, True, 254, (254, 2)), (4, False, 255, (248, 4)), (256, False, 0, (224, 16))],
)
async def test_what_is_asked_for_is_handed_on_and_written_down(size, exact, start, given):
    one, two = blue(2)
    grants = await grant_addresses(one.features.addresses.ctx, two.me, BlockAsk(1, NET, size, exact, start))
    assert (one.disk.batches, owned(two)) == ([grants], [given])


@pytest.mark.parametrize(
    ("network", "size", "exact", "start", "why"),
    [
        (b"?" * 16, 1, True, 9, "the network is not known here"),
        (NET, 1, False, 512, "no subnet known to this host"),
        (NET, 3, True, 254, "no subnet known to this host"),
        (NET, 2, True, 8, "10.1.0.9 of network blue is in use"),
    ],
)
async def test_what_is_unknown_or_in_use_is_not_handed_on(network, size, exact, start, why):
    one, two = blue(2, V4, SECOND)
    use(one, 9)
    with pytest.raises(Unavailable, match=why):
        await grant_addresses(one.features.addresses.ctx, two.me, BlockAsk(1, network, size, exact, start))
    assert one.disk.batches == []


async def test_nothing_of_a_removed_network_is_handed_on():
    one, two = blue(2)
    await remove_network(one, "blue")
    with pytest.raises(Unavailable, match="was removed"):
        await grant_addresses(one.features.addresses.ctx, two.me, BlockAsk(1, NET, 1, exact=True, start=9))


async def test_a_single_address_that_is_in_use_goes_only_to_the_host_that_uses_it():
    one, two, three = blue(3, V4, V6)
    ips = packed("10.1.0.9")
    body = Endpoint(NET, two.me, "web", 9, ips, bytes(6), "eth0", apart=(9,))
    one.take(Item(Kind.ENDPOINT, b"e" * 16, Version(1, 0, two.me), body, origin=two.me, seq=1))
    ask = BlockAsk(1, pseudo_network_id(NET), 1, exact=True, start=grant_index_of(*ips))
    with pytest.raises(Unavailable, match="it is not the owner"):
        await grant_addresses(three.features.addresses.ctx, two.me, ask)
    assert three.disk.batches == [], "only the creator writes the first grant"
    with pytest.raises(Unavailable, match="the address of network blue is in use"):
        await grant_addresses(one.features.addresses.ctx, three.me, ask)
    one.usage.reserve(ask.network, ask.start, b"r" * 16)
    with pytest.raises(Unavailable, match="in use"):
        await grant_addresses(one.features.addresses.ctx, two.me, ask)
    one.usage.unreserve(b"r" * 16)
    first, grant = await grant_addresses(one.features.addresses.ctx, two.me, ask)
    assert one.disk.batches == [[first], [grant]]
    assert (grant.body.parent, grant.body.start, grant.body.owner) == (first.id, ask.start, two.me)


async def test_a_whole_index_that_is_in_use_goes_to_nobody():
    one, two = blue(2)
    body = Endpoint(NET, two.me, "web", 9, packed("10.1.0.9"), bytes(6), "eth0")
    one.take(Item(Kind.ENDPOINT, b"e" * 16, Version(1, 0, two.me), body, origin=two.me, seq=1))
    with pytest.raises(Unavailable, match="in use"):
        await grant_addresses(one.features.addresses.ctx, two.me, BlockAsk(1, NET, 1, exact=True, start=9))


@pytest.mark.parametrize(("size", "exact"), [(2, True), (1, False)])
async def test_single_addresses_are_handed_on_only_one_by_one_and_by_name(size, exact):
    one, two = blue(2)
    use(one, *range(2, 255))
    with pytest.raises(Unavailable, match="the network is not known here"):
        await grant_addresses(
            one.features.addresses.ctx, two.me, BlockAsk(1, pseudo_network_id(NET), size, exact, 8)
        )


async def test_space_is_fetched_of_each_network_of_which_a_host_has_none():
    one, two = blue(2)
    give(two, 8, 8)
    one.world.cut_off.add(two.me)
    later = [(await create_network(one, NetworkRequest(name))).id for name in ("red", "green")]
    one.world.heal()
    assert sorted(fetched(prefetch_blocks, two, two.features.networks.grant_requests)) == sorted(later)


async def test_the_next_subnet_is_fetched_where_nobody_gives_any_of_the_first():
    one, two = blue(2, V4, SECOND)
    use(one, *range(256))
    await request_block(two, two.features.networks.grant_requests, NET)
    assert owned(two) == [(480, 16)]


async def test_single_addresses_of_any_network_are_handed_on():
    one, two = blue(2)
    red = await create_network(one, NetworkRequest("red"))
    for singles in map(pseudo_network_id, (NET, red.id)):
        await grant_addresses(
            one.features.addresses.ctx, two.me, BlockAsk(1, singles, 1, exact=True, start=9)
        )
        assert one.grants.owner_of(singles, 9) == two.me
