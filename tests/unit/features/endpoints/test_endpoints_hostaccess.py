"""When a host is an endpoint itself; fake are kernel, journal and gossip (tests/support/world.py)."""

import msgspec
import pytest
import trio

from meshd.core.plan import names
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Conflict, KernelError, Unavailable
from meshd.features.endpoints import hostaccess
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network, live
from meshd.model import HOST_NETNS, Attachment, Endpoint, Item, Kind, Version
from tests.support.cluster import BOOT
from tests.support.kernel import REFUSED_BY_KERNEL
from tests.support.world import World, attach, free_counts


def ask(cookie):
    return AttachRequest("blue", Netns(cookie, BOOT))


def own(host):
    return [id_ for id_, attachment in host.attachments.items() if attachment.netns_cookie == HOST_NETNS]


async def made(world, **more):
    return await create_network(world.hosts[0], NetworkRequest("blue", host_access=True, **more))


async def test_the_first_endpoint_brings_it_and_the_last_takes_it_along():
    world = World(2)
    one, two = world.hosts
    network = await made(world)
    first, second = await attach(one, ask(1)), await attach(one, ask(2))
    (mine,) = own(one)
    assert own(two) == []
    endpoint = two.endpoints[mine]
    assert (endpoint.host, endpoint.ifname) == (one.me, "mox" + network.id.hex()[:8])
    assert len({endpoint.index, first.endpoint.index, second.endpoint.index}) == 3
    await detach(one.features.endpoints.ctx, first.id)
    await hostaccess.reconcile_endpoint(one.features.endpoints.ctx, network)
    assert own(one) == [mine]
    await detach(one.features.endpoints.ctx, second.id)
    await hostaccess.reconcile_endpoint(one.features.endpoints.ctx, network)
    assert own(one) == []
    assert two.store.get(Kind.ENDPOINT, mine).dead


async def test_under_the_name_of_an_earlier_version_it_stays_who_it_is_and_is_called_anew():
    world = World(2)
    one, two = world.hosts
    network = await made(world)
    await attach(one, ask(1))
    (mine,) = own(one)
    before, former = one.endpoints[mine], "mx" + network.id.hex()[:8]
    told, plugged = one.store.get(Kind.ENDPOINT, mine), one.store.get(Kind.ATTACHMENT, mine)
    new = msgspec.structs.replace
    await one.writer.commit(
        [
            new(told, version=told.version._replace(counter=1), body=new(told.body, ifname=former), seq=one.writer.next_endpoint_sequence()),
            new(plugged, version=plugged.version._replace(counter=1),
                body=new(plugged.body, ifname=former, peer_if=former)),
        ]
    )  # fmt: skip
    assert one.endpoints[mine].ifname == former
    assert desired_kernel_state(one.view()).links.keys() >= {names.host(network.id)}
    await hostaccess.reconcile_endpoint(one.features.endpoints.ctx, network)
    assert own(one) == [mine]
    assert one.endpoints[mine] == two.endpoints[mine] == before
    assert one.attachments[mine] == plugged.body


async def test_nobody_detaches_it_by_hand_but_a_host_that_leaves_does():
    world = World(1)
    (one,) = world.hosts
    await made(world)
    await attach(one, ask(1))
    (mine,) = own(one)
    with pytest.raises(Conflict, match="the host's own endpoint"):
        await detach(one.features.endpoints.ctx, mine)
    assert await detach(one.features.endpoints.ctx, mine, force=True)


async def test_a_host_that_must_not_allocate_gives_itself_no_address_either():
    (one,) = World().hosts
    network = await made(one.world)
    await attach(one, ask(1))
    await detach(one.features.endpoints.ctx, *own(one), force=True)
    one.alarms.suspend_allocation("state lost")
    await hostaccess.reconcile_endpoint(one.features.endpoints.ctx, network)
    assert own(one) == []
    one.alarms.resume_allocation()
    await hostaccess.reconcile_endpoint(one.features.endpoints.ctx, network)
    assert len(own(one)) == 1


async def test_without_an_address_for_the_host_there_is_none_for_the_container():
    world = World(1)
    (one,) = world.hosts
    network = await made(world, subnets=("10.1.0.0/30",))
    with pytest.raises(Unavailable, match="full"):
        await attach(one, ask(1))
    await hostaccess.reconcile_endpoint(one.features.endpoints.ctx, network)
    assert (one.attachments, one.endpoints) == ({}, {})


async def test_a_network_without_an_address_for_the_host_keeps_housekeeping_from_no_other(monkeypatch):
    world = World(1)
    (one,) = world.hosts
    for name in ("blue", "green"):
        await create_network(one, NetworkRequest(name, host_access=True))
    full, other = live(one)
    for cookie, network in enumerate((full, other), 1):
        found = await attach(one, AttachRequest(network.id.hex(), Netns(cookie, BOOT)))
    await detach(
        one.features.endpoints.ctx, found.id
    )  # the last on ``other``, from which the host has not gone yet
    (mine,) = {*own(one)} & {*one.endpoints.on(full.id)}
    await detach(one.features.endpoints.ctx, mine, force=True)

    async def refuse(_cluster, _network):
        raise Unavailable("network is full")

    monkeypatch.setattr(hostaccess, "_create_host_endpoint", refuse)
    with pytest.raises(Unavailable, match="full"):
        await hostaccess.reconcile_all_endpoints(one.features.endpoints.ctx)
    assert own(one) == []


async def test_other_networks_have_none():
    world = World(1)
    (one,) = world.hosts
    await create_network(one, NetworkRequest("blue"))
    await attach(one, ask(1))
    await hostaccess.reconcile_all_endpoints(one.features.endpoints.ctx)
    assert own(one) == []


async def without_its_own():
    """A host with a container, whose own endpoint is due."""
    (host,) = World().hosts
    network = await made(host.world, subnets=("10.1.0.0/24",))
    await attach(host, ask(1))
    await detach(host.features.endpoints.ctx, *own(host), force=True)
    return host, network


async def test_it_is_made_once_however_many_see_to_it_and_is_called_after_the_host():
    host, network = await without_its_own()
    host.bare_name = lambda _: "rack 1/a.b"
    host.disk.batches.clear()
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(hostaccess.reconcile_endpoint, host.features.endpoints.ctx, network)
    (id_,), device, now = own(host), names.host(network.id), host.clock.wall_ms()
    ips, mac, version = (bytes((10, 1, 0, 4)),), names.endpoint_mac(id_), Version(now, 0, host.me)
    endpoint = Endpoint(network.id, host.me, "rack-1-a.b", 4, ips, mac, device, created_ms=now)
    attachment = Attachment(BOOT, HOST_NETNS, "", device, names.veth(id_), device)
    assert host.disk.batches == [
        [
            Item(Kind.ENDPOINT, id_, version, endpoint, origin=host.me, seq=4),
            Item(Kind.ATTACHMENT, id_, version, attachment),
        ]
    ]


async def test_its_address_is_free_again_where_the_disk_refuses():
    host, network = await without_its_own()
    host.disk.full = True
    with pytest.raises(Unavailable):
        await hostaccess.reconcile_endpoint(host.features.endpoints.ctx, network)
    assert free_counts(host) == {network.id: 1}


async def test_it_goes_again_with_an_attach_that_fails():
    (host,) = World().hosts
    await made(host.world)
    host.kernel.fail_create = REFUSED_BY_KERNEL
    async with trio.open_nursery() as host.world.nursery:
        with pytest.raises(KernelError):
            await attach(host, ask(1))
    assert (host.attachments, free_counts(host)) == ({}, {})


async def test_an_endpoint_without_an_attachment_does_not_keep_it():
    (host,) = World().hosts
    network = await made(host.world)
    del host.attachments[(await attach(host, ask(1))).id]
    for _ in range(2):
        await hostaccess.reconcile_endpoint(host.features.endpoints.ctx, network)
        assert own(host) == []


async def test_a_host_has_one_on_each_such_network():
    (host,) = World().hosts
    for cookie, name in enumerate(("blue", "green"), 1):
        await create_network(host, NetworkRequest(name, host_access=True))
        await attach(host, AttachRequest(name, Netns(cookie, BOOT)))
    assert sorted(host.endpoints[id_].network for id_ in own(host)) == sorted(host.networks)
