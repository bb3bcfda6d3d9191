"""Addresses that Docker asks for one by one, before the endpoint that gets them."""

from ipaddress import ip_address, ip_network

import pytest
import trio

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Conflict, Unavailable
from meshd.features.endpoints import reserved
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.endpoints.reserved import RESERVED_S
from meshd.features.networks.networks import create_network
from meshd.model import text_ip
from tests.support.cluster import BOOT
from tests.support.lan import STRANGER, lab, make, packed
from tests.support.world import World, attach, free_counts

V4, V6 = ip_network("10.1.0.0/24"), ip_network("fd00:1::/64")


async def dual(world):
    return await create_network(world.hosts[0], NetworkRequest("blue", subnets=(str(V4), str(V6))))


async def test_an_address_asked_for_by_name_goes_with_its_other_half_wherever_the_range_lies():
    world = World()
    (host,) = world.hosts
    network = await dual(world)
    first = await reserved.reserve_address(host.features.endpoints.ctx, network, V4, None)
    half = next(ip for ip in first.allocation.ips if len(ip) == 16)
    elsewhere = ip_network("fd00:1::ff00/120")
    assert ip_address(half) not in elsewhere
    second = await reserved.reserve_address(host.features.endpoints.ctx, network, V6, half, elsewhere)
    assert (second.endpoint, second.families) == (first.endpoint, {4, 6})
    third = await reserved.reserve_address(host.features.endpoints.ctx, network, V4, None)
    fourth = await reserved.reserve_address(host.features.endpoints.ctx, network, V6, None, elsewhere)
    assert fourth.endpoint != third.endpoint, "any address must be in the range"
    assert all(ip_address(ip) in elsewhere for ip in fourth.allocation.ips if len(ip) == 16)


async def test_an_address_whose_endpoint_never_comes_is_free_again():
    world = World()
    (host,) = world.hosts
    await reserved.reserve_address(host.features.endpoints.ctx, await dual(world), V4, None)
    reserved.expire_reservations(host, host.features.endpoints.adoption, host.clock.now() + RESERVED_S - 1)
    assert free_counts(host)
    reserved.expire_reservations(host, host.features.endpoints.adoption, host.clock.now() + RESERVED_S)
    assert free_counts(host) == host.locks.reserved == {}


@pytest.fixture
async def host():
    """A host whose network ``blue`` has both families."""
    (host,) = World().hosts
    host.blue = await dual(host.world)
    return host


async def reserve(host, subnet, want=None, within=None, network=None):
    return await reserved.reserve_address(
        host.features.endpoints.ctx,
        network or host.blue,
        subnet,
        want and packed(want),
        within and ip_network(within),
    )


def ips(reservation):
    return [text_ip(ip) for ip in reservation.allocation.ips]


@pytest.mark.parametrize(
    ("first", "second", "paired"),
    [
        ((V4,), (V6,), True),
        ((V4,), (V6, None, "fd00:1::/120"), True),
        ((V4,), (V6, "fd00:1::2"), True),
        ((V6,), (V4, "10.1.0.2"), True),
        ((V4,), (V6, "fd00:1::9"), False),
        ((V6,), (V4,), False),
        ((V4,), (V4,), False),
        ((V6,), (V6,), False),
    ],
)
async def test_two_addresses_are_one_endpoints_where_the_second_is_the_other_half(
    host, first, second, paired
):
    one, other = await reserve(host, *first), await reserve(host, *second)
    assert (one.endpoint == other.endpoint) is paired
    assert [*host.locks.reserved.values()] == ([other] if paired else [one, other])


async def test_the_other_half_is_that_of_the_newest_reservation_on_the_same_network(host):
    red = await create_network(host, NetworkRequest("red", subnets=("10.2.0.0/24", "fd00:2::/64")))
    _, newest = [await reserve(host, V4) for _ in range(2)]
    await reserve(host, ip_network("10.2.0.0/24"), network=red)
    assert (await reserve(host, V6)).endpoint == newest.endpoint
    assert reserved.find_reservations(host.locks, red.id, newest.allocation.ips) == []


async def test_an_address_is_of_the_subnet_that_is_asked_for_until_that_is_full(host):
    red = await create_network(host, NetworkRequest("red", subnets=("10.2.0.0/24", "10.3.0.0/30")))
    found = [await reserve(host, ip_network("10.3.0.0/30"), network=red) for _ in range(2)]
    assert [*map(ips, found)] == [["10.3.0.2"], ["10.2.0.2"]]


async def test_a_named_address_is_reserved_for_a_minute_wherever_the_range_lies(host):
    found = await reserve(host, V4, "10.1.0.9", "10.1.0.128/25")
    assert (ips(found)[0], found.until, found.families, found.named) == ("10.1.0.9", 1060, {4}, True)


async def test_a_host_that_drains_and_a_network_that_is_being_removed_reserve_nothing(host):
    with host.locks.closing(host.blue.id, "blue"), pytest.raises(Conflict, match="being removed"):
        await reserve(host, V4)
    await host.features.hosts.own_record.drain(True)
    with pytest.raises(Unavailable, match="draining"):
        await reserve(host, V4)


async def test_a_reservation_is_taken_or_dropped_once_and_alone(host):
    taken, dropped, kept = [await reserve(host, V4) for _ in range(3)]
    for expected in (taken, None):
        assert (
            await reserved.pop_reservation(host.features.endpoints.ctx, host.blue, taken.allocation.ips)
            == expected
        )
        reserved.release_address(
            host, host.features.endpoints.adoption, host.blue.id, dropped.allocation.ips[0]
        )
    assert ([*host.locks.reserved.values()], free_counts(host)) == ([kept], {host.blue.id: 2})


async def test_addresses_that_were_reserved_one_by_one_become_one_endpoints(host):
    first, _ = await reserve(host, V4), await reserve(host, V6, "fd00:1::9")
    both = await reserved.pop_reservation(
        host.features.endpoints.ctx, host.blue, (packed("10.1.0.2"), packed("fd00:1::9"))
    )
    assert (both.endpoint, ips(both), both.named) == (first.endpoint, ["10.1.0.2", "fd00:1::9"], True)
    assert host.usage.of(host.blue.id).holders == {2: (both.endpoint,), 9: (both.endpoint,)}
    reserved.cancel_reservation(host, host.features.endpoints.adoption, host.blue.id, both.endpoint)
    assert free_counts(host) == host.locks.reserved == {}


async def test_addresses_that_cannot_become_one_endpoints_are_all_free_again(host):
    await reserve(host, V4)
    await reserve(host, V6, "fd00:1::9")
    host.disk.full = True
    with pytest.raises(Unavailable):
        await reserved.pop_reservation(
            host.features.endpoints.ctx, host.blue, (packed("10.1.0.2"), packed("fd00:1::9"))
        )
    assert free_counts(host) == host.locks.reserved == {}


async def test_an_address_without_a_counterpart_gets_one_of_the_other_family_when_it_is_taken(host):
    alone = await reserve(host, V6, "fd00:1::dead:beef")
    assert ips(alone) == ["fd00:1::dead:beef"]
    assert [
        len(ip)
        for ip in (
            await reserved.pop_reservation(host.features.endpoints.ctx, host.blue, alone.allocation.ips)
        ).allocation.ips
    ] == [
        4,
        16,
    ]


@pytest.mark.parametrize("want", [None, "10.2.0.2"])
async def test_an_endpoint_has_its_reservations_id_or_the_former_one_of_a_named_address(host, want):
    red = await create_network(host, NetworkRequest("red", subnets=("10.2.0.0/30",)))
    request = AttachRequest("red", Netns(7, BOOT), ips=("10.2.0.2",))
    former = await attach(host, request)
    await detach(host.features.endpoints.ctx, former.id)
    earlier = await reserve(host, ip_network("10.2.0.0/30"), want, network=red)
    found = await attach(host, request, reserved=earlier)
    assert found.id == (former.id if want else earlier.endpoint)
    reserved.cancel_reservation(host, host.features.endpoints.adoption, red.id, found.id)
    assert free_counts(host) == {red.id: 1}


async def test_on_the_lan_strangers_are_passed_over_and_the_vlan_sub_interface_goes_with_the_reservation(
    autojump_clock,
):
    host = lab()
    yard = await make(host, parent="eth0.10")
    host.kernel.lan.held = {packed("10.44.0.1"): STRANGER}
    assert ips(await reserve(host, ip_network("10.44.0.0/24"), network=yard)) == ["10.44.0.2"]
    async with trio.open_nursery() as host.world.nursery:
        reserved.release_address(host, host.features.endpoints.adoption, yard.id, packed("10.44.0.2"))
    assert host.kernel.links == {}


async def test_a_reservation_expires_also_where_its_network_is_gone(host):
    await reserve(host, V4)
    del host.networks[host.blue.id]
    reserved.expire_reservations(host, host.features.endpoints.adoption, 1060)
    assert free_counts(host) == {}


async def test_the_reservation_that_leaves_little_space_fetches_more():
    one, two = World(2).hosts
    small = await create_network(one, NetworkRequest("blue", subnets=("10.1.0.0/29",)))
    async with trio.open_nursery() as two.world.nursery:
        for _ in range(3):
            await reserve(two, ip_network("10.1.0.0/29"), network=small)
    assert two.asked[0] == (one.me, None)


async def test_the_lan_is_not_asked_again_for_an_address_that_was_reserved(autojump_clock):
    host = lab()
    yard = await make(host)
    earlier = await reserve(host, ip_network("10.44.0.0/24"), "10.44.0.9", network=yard)
    await attach(host, AttachRequest("yard", Netns(7, BOOT), ips=("10.44.0.9",)), reserved=earlier)
    assert host.kernel.lan.asked == ["10.44.0.9"] * 3


async def test_on_the_lan_too_an_address_without_a_counterpart_is_reserved_alone(autojump_clock):
    host = lab()
    yard = await make(host, subnets=("10.44.0.0/24", str(V6)), gateways=())
    assert ips(await reserve(host, V6, "fd00:1::dead:beef", network=yard)) == ["fd00:1::dead:beef"]


@pytest.mark.parametrize(("driver", "more"), [("overlay", {}), ("macvlan", {"parent": "eth0"})])
async def test_no_vlan_sub_interfaces_are_listed_for_a_reservation_that_can_have_none(
    autojump_clock, driver, more
):
    host, jobs = lab(), []
    yard = await make(host, driver, **more)
    await reserve(host, ip_network("10.44.0.0/24"), network=yard)
    host.tasks.background = lambda *job: jobs.append(job)
    reserved.expire_reservations(host, host.features.endpoints.adoption, 1060)
    assert jobs == []


async def test_all_reservations_expire_that_are_due_and_no_other(host):
    for host.world.time in (1000, 1001, 1002):
        last = await reserve(host, V4)
    reserved.expire_reservations(host, host.features.endpoints.adoption, 1061)
    assert ([*host.locks.reserved.values()], free_counts(host)) == ([last], {host.blue.id: 1})
