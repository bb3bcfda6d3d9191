"""Addresses stay usable when their owners go, or else `status` says why not."""

import msgspec
import pytest
import trio

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Conflict, Unavailable
from meshd.features.endpoints.request import AttachRequest
from meshd.features.hosts.forget import ForgetRequest, forget
from meshd.features.hosts.leave import leave as leave_cluster
from meshd.features.hosts.succession import TAKEOVER_USUAL_S, UnusableBlockWatch, take_over_inherited_blocks
from meshd.features.networks import peer_waits
from meshd.features.networks.networks import create_network
from meshd.features.services import manage
from meshd.model import Key, Kind, Rank, text_ip
from tests.support.api_site import WEB
from tests.support.operations import hand_over
from tests.support.world import World, attach


@pytest.fixture
async def hosts():
    world = World(3)
    await create_network(world.hosts[0], NetworkRequest("blue", subnets=["10.1.0.0/24"]))
    return world.hosts


async def attach_at(host, ip):
    made = await attach(host, msgspec.convert(WEB | {"ips": [ip]}, AttachRequest))
    return text_ip(made.endpoint.ips[0])


def announce_leave(host):
    host.world.down.add(host.me)
    for other in host.world.hosts:
        other.sees(host, Rank.LEFT)


async def leave(host):
    await hand_over(host)
    announce_leave(host)


async def die(host):
    host.world.down.add(host.me)
    await forget(host.world.hosts[-1], ForgetRequest(host.name, fenced=True))


def alarms(host, watch=None):
    (watch or UnusableBlockWatch(host)).check()
    return [alarm.text for alarm in host.alarms.active()]


@pytest.mark.parametrize("first", [leave, die])
@pytest.mark.parametrize("second", [leave, die])
async def test_address_of_a_service_that_outlived_its_creator_is_free_after_its_removal(hosts, first, second):
    one, two, three = hosts
    await manage.create(one.features.services.ctx, manage.ServiceRequest("blue", "api", ports=("80",)))
    await first(one)
    await second(two)
    await take_over_inherited_blocks(three)
    with pytest.raises(Conflict, match="the address of service api"):
        await attach_at(three, "10.1.0.2")
    await manage.remove(three.features.services.ctx, "api")
    await take_over_inherited_blocks(three)
    assert await attach_at(three, "10.1.0.2") == "10.1.0.2"
    assert alarms(three) == []


async def test_heir_spares_a_grant_that_its_comparison_has_brought(hosts, monkeypatch):
    one, two, three = hosts
    (network,) = one.networks
    heir = one.world.named(one.grants.successors(network)[0])
    taker = three if heir is two else two
    one.world.cut_off.add(heir.me)
    await attach_at(taker, "10.1.0.2")

    async def compare(_):
        one.world.heal()
        return []

    monkeypatch.setattr(peer_waits, "members_blocking_takeover", compare)
    one.world.down.add(one.me)
    heir.sees(one, Rank.FAILED)
    await forget(heir, ForgetRequest("host1", fenced=True))
    await take_over_inherited_blocks(heir)
    assert [heir.grants.owner_of(network, index) for index in (2, 3)] == [taker.me, heir.me]


async def test_host_that_left_with_addresses_is_reported_until_it_is_forgotten(hosts):
    one, two, three = hosts
    announce_leave(one)
    for host in (two, three):
        (text,) = alarms(host)
        assert text.startswith("host1 has left the cluster, but still owns addresses")
        assert text.endswith("meshctl forget host1 --fenced")
    await forget(two, ForgetRequest("host1", fenced=True))
    for host in (two, three):
        await take_over_inherited_blocks(host)
    assert await attach_at(three, "10.1.0.2") == "10.1.0.2"
    assert alarms(two) == alarms(three) == []


async def test_all_hosts_that_left_with_addresses_are_named_in_one_alarm(hosts):
    one, two, three = hosts
    await attach_at(two, "10.1.0.3")
    for host in (one, two):
        announce_leave(host)
    (text,) = alarms(three)
    assert "host1 has left the cluster" in text
    assert "(likewise: host2)" in text


async def test_leave_releases_an_endpoint_that_a_restored_host_knows_only_from_its_peers(hosts):
    one, two, _ = hosts
    await attach_at(one, "10.1.0.9")
    await one.writer.commit([], [Key(Kind.ATTACHMENT, id_) for id_ in one.attachments])
    await leave_cluster(one, one.features.endpoints.ctx, one.features.hosts.heirs)
    assert await attach_at(two, "10.1.0.9") == "10.1.0.9"


async def test_host_that_left_an_endpoint_behind_is_reported_until_it_is_forgotten(hosts):
    one, two, _ = hosts
    await attach_at(one, "10.1.0.9")
    await leave(one)
    assert alarms(two)[0].endswith("meshctl forget host1 --fenced")
    await forget(two, ForgetRequest("host1", fenced=True))
    assert await attach_at(two, "10.1.0.9") == "10.1.0.9"
    assert alarms(two) == []


async def test_heir_that_does_not_act_is_named_by_an_attach_and_later_by_status(hosts):
    one, two, three = hosts
    (network,) = one.networks
    ip = f"10.1.0.{one.grants.owned(network, two.me)[0].start + 1}"
    watch = UnusableBlockWatch(three)
    await die(two)
    assert alarms(three, watch) == []
    with pytest.raises(Unavailable, match="host1 inherits its addresses, but has not taken them over yet"):
        await attach_at(three, ip)
    one.world.time += TAKEOVER_USUAL_S + 1
    assert "upgrade meshd on host1" in alarms(three, watch)[0]
    await take_over_inherited_blocks(one)
    assert alarms(three, watch) == []


async def test_host_that_syncs_while_the_heir_waits_for_its_disk_learns_of_the_takeover(
    hosts, autojump_clock
):
    one, two, three = hosts
    (network,) = one.networks
    await die(two)
    written = trio.Event()
    one.disk.commit = lambda *_: written.wait()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(take_over_inherited_blocks, one)
        await trio.sleep(5)
        three.peers.streams.sync(one.me, None)
        written.set()
    assert three.grants.owned(network, two.me) == []
