"""Endpoints that are attached a second time, over hosts in memory (tests/support/world.py)."""

import pytest

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import InUse
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.model import Item, Kind, Version
from tests.support.cluster import BOOT
from tests.support.world import World, attach

BOTH = ("10.1.0.9", "fd00:1::9")


async def made(cluster):
    return await networks.create_network(
        cluster, NetworkRequest("blue", "overlay", ("10.1.0.0/24", "fd00:1::/64"))
    )


def ask(cookie=7, **asked):
    return AttachRequest("blue", Netns(cookie, BOOT, f"/run/netns/{cookie}"), **asked)


@pytest.mark.parametrize("named", [BOTH[:1], BOTH[1:], BOTH])
async def test_who_names_some_of_an_endpoints_addresses_again_finds_it_as_it_is(named):
    (host,) = World().hosts
    await made(host)
    first = await attach(host, ask(ips=BOTH))
    again = await attach(host, ask(ips=named))
    assert (again.id, again.created) == (first.id, False)


async def test_what_moved_and_was_attached_there_twice_stays_gone_for_a_host_that_missed_it(monkeypatch):
    monkeypatch.setattr("meshd.core.state.store.TOMBSTONES_MIN", 1)
    world = World(3)
    one, two, deaf = world.hosts
    await made(one)
    found = await attach(one, ask(ips=BOTH[:1]))
    hears = deaf.take
    deaf.take = lambda item: None if item.kind == Kind.ENDPOINT else hears(item)
    await detach(one.features.endpoints.ctx, found.id)
    for _ in range(2):
        assert (await attach(two, ask(ips=BOTH[:1]))).id == found.id
        await detach(two.features.endpoints.ctx, found.id)
    for number in range(3):
        await detach(two.features.endpoints.ctx, (await attach(two, ask(100 + number))).id)
    await two.writer.commit([Item(Kind.HOST, two.me, Version(0, 0, two.me), two.hosts[two.me])])
    while written := two.store.collect(two.me):
        await two.writer.commit(written)
    assert two.store.floor(two.me) > 0, "its tombstones are to be gone"
    assert found.id in deaf.endpoints
    deaf.take = hears
    world.heal()
    assert [found.id in host.endpoints for host in world.hosts] == [False] * 3


async def test_the_order_of_aliases_and_ports_makes_no_difference():
    (host,) = World().hosts
    await made(host)
    first = await attach(
        host, ask(ips=BOTH, aliases=("a", "b"), published=("81:80", "53:53/udp"), allow=("forwarding",))
    )
    again = ask(
        ips=BOTH[::-1], aliases=("b", "a", "b"), published=("53:53/udp", "81:80"), allow=("forwarding",)
    )
    assert await attach(host, again) == first._replace(created=False)


async def test_a_runtimes_endpoint_is_shown_to_meshctl_and_refused_to_another_runtime():
    (host,) = World().hosts
    await made(host)
    first = await attach(host, ask(), "cni/blue/c1/eth0")
    assert (await attach(host, ask())).id == first.id
    with pytest.raises(InUse, match=r"already attached: cni/blue/c1/eth0$") as caught:
        await attach(host, ask(), "cni/blue/c2/eth0")
    assert caught.value.holders == (first.id,)


async def test_an_endpoint_of_a_network_that_is_not_known_is_named_with_that_networks_id():
    (host,) = World().hosts
    blue = await made(host)
    first = await attach(host, ask())
    await networks.create_network(host, NetworkRequest("red"))
    del host.networks[blue.id]
    with pytest.raises(InUse, match=f"of network {blue.id.hex()}$") as caught:
        await attach(host, AttachRequest("red", Netns(7, BOOT)))
    assert caught.value.holders == (first.id,)


async def test_an_attachment_without_an_endpoint_does_not_hide_the_one_in_its_place():
    (host,) = World().hosts
    await made(host)
    for _ in range(4):
        first = await attach(host, ask())
        assert await attach(host, ask()) == first._replace(created=False)
        del host.endpoints[first.id]


async def test_all_differences_are_named_also_where_one_of_two_addresses_is_the_same():
    (host,) = World().hosts
    await made(host)
    await attach(host, ask(name="web", ips=BOTH))
    with pytest.raises(InUse) as caught:
        await attach(host, ask(name="db", ips=("10.1.0.9", "fd00:1::8")))
    assert caught.value.what.endswith(
        ": name is web, not db; ip is 10.1.0.9, fd00:1::9, not 10.1.0.9, fd00:1::8"
    )
