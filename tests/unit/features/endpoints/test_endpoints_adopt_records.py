"""Which record counts for a running container, and which containers are adopted without one."""

import copy

import pytest
import trio
from msgspec.structs import replace

from meshd import startup
from meshd.core.plan import names
from meshd.core.plan.objects import ContainerInterface, Link
from meshd.errors import Unavailable
from meshd.features.endpoints import adopt, hostaccess
from meshd.features.endpoints.detach import write_endpoint_tombstones
from meshd.features.networks import networks
from meshd.model import Item, Kind, Version
from meshd.system.agent.writer import RecordWriter
from tests.support.lost_records import (  # noqa: F401
    BLUE,
    DUAL,
    RED,
    THERE,
    end,
    host,
    in_sync,
    lose_all,
    lose_endpoint,
    macs,
    told_by_peer,
)
from tests.support.server import PEER, member

pytestmark = pytest.mark.usefixtures("inline_threads")


@pytest.fixture
def here(request):
    return request.getfixturevalue("host")


async def tombstones(cluster, made):
    """Release endpoints; return their tombstones."""
    await write_endpoint_tombstones(
        cluster, cluster.features.addresses.former_addresses, [each.id for each in made]
    )
    return [cluster.store.get(Kind.ENDPOINT, each.id) for each in made]


async def test_a_start_with_all_records_reads_no_more_than_the_devices(here, autojump_clock):
    async with here.up() as cluster:
        await networks.create_network(cluster, BLUE)
        await here.run(cluster, "web")
        await here.run(cluster, "db")
    here.state.links["other"] = Link("other", "bridge", "", 1500)
    here.state.links["stray"] = Link("stray", "vxlan", names.ownership_alias(cluster.mark, b"n" * 16), 1500)
    here.held_elements = lambda: pytest.fail("the firewall was read")
    async with here.up() as cluster:
        assert cluster.alarms == {}


async def test_after_another_start_the_adopted_endpoints_and_no_others_are_watched(here, autojump_clock):
    await lose_all(here)
    async with here.up() as cluster:
        adopted_ids = {*cluster.attachments}
        await here.run(cluster, "later")
    async with here.up() as cluster:
        assert (cluster.locks.left, len(adopted_ids)) == (adopted_ids, 4)


async def test_a_container_with_the_device_of_a_record_of_an_earlier_boot_is_plugged_in_anew(
    here, autojump_clock, monkeypatch
):
    async with here.up() as cluster:
        await networks.create_network(cluster, BLUE)
        web = await here.run(cluster, "web")
        before = cluster.store.get(Kind.ATTACHMENT, web.id).version
    here.save()
    here.restore()
    monkeypatch.setattr(startup, "read_text_or_empty", lambda path: "next" if "boot_id" in path else "b")
    async with here.up() as cluster:
        assert (cluster.endpoints[web.id].name, cluster.attachments[web.id].boot_id) == ("web", "next")
        assert cluster.store.get(Kind.ATTACHMENT, web.id).version > before


@pytest.mark.parametrize("which", [0, -1])
async def test_one_container_without_a_tombstone_is_enough_to_stop_giving_addresses(
    here, autojump_clock, which
):
    async with here.up() as cluster:
        await networks.create_network(cluster, BLUE)
        here.save()
        await cluster.writer.commit([THERE])
        made = sorted([await here.run(cluster, name) for name in ("db", "web")], key=lambda each: each.id)
    here.restore()
    kernel = here.state
    async with here.up() as cluster:
        here.state = replace(kernel, links=dict(kernel.links))
        await cluster.writer.commit([told_by_peer(made[which])])
        await tombstones(cluster, [made[which]])
    here.state = kernel
    async with here.up() as cluster:
        assert "no record of" in cluster.alarms.allocation_stop_reason


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_what_several_detaches_left_is_deleted(here, autojump_clock, driver):
    async with here.up() as cluster:
        await networks.create_network(cluster, replace(BLUE, driver=driver))
        made = [await here.run(cluster, name) for name in ("a", "b", "c")]
        before = copy.deepcopy(here.state)
        await write_endpoint_tombstones(
            cluster, cluster.features.addresses.former_addresses, [each.id for each in made]
        )
        await cluster.reconciler.settled()
    here.state = before
    async with here.up() as cluster:
        assert not cluster.alarms.allocation_stop_reason
        await in_sync(cluster)
        assert len(cluster.endpoints) == 0
        assert not {each.attachment.host_if for each in made} & here.state.links.keys()


@pytest.mark.parametrize("other", [bytes(12), b"\xff" * 12])
@pytest.mark.parametrize("dead_first", [False, True])
async def test_of_two_records_that_give_one_device_the_live_one_counts(
    here, autojump_clock, other, dead_first
):
    async with here.up() as cluster:
        await networks.create_network(cluster, BLUE)
        here.save()
        await cluster.writer.commit([THERE])
        web = await here.run(cluster, "web", allow=("forwarding",))
        before = copy.deepcopy(here.state)
        (dead,) = await tombstones(cluster, [web])
    here.restore()
    here.state = before
    both = [told_by_peer(web), replace(dead, id=web.id[:4] + other, origin=PEER)]
    async with here.up() as cluster:
        await cluster.writer.commit([THERE, *(both[::-1] if dead_first else both)])
        await in_sync(cluster)
        assert {id_: at.allow for id_, at in cluster.attachments.items()} == {web.id: ("forwarding",)}


async def test_a_device_that_goes_while_the_kernel_is_read_is_passed_over(here, autojump_clock):
    made = await lose_all(here)
    own_links = here.own_links
    here.own_links = lambda mark: (own_links(mark), end(here, made[0]))[0]
    async with here.up() as cluster:
        assert macs(cluster) == {each.endpoint.mac for each in made[1:]}


async def test_a_network_that_the_disk_refused_at_the_start_is_written_later(
    here, autojump_clock, monkeypatch
):
    async with here.up() as cluster:
        here.save()
        blue = await networks.create_network(cluster, replace(BLUE, driver="bridge"))
    here.restore()

    async def full(*_):
        raise Unavailable("the disk is full")

    async with here.started() as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(RecordWriter, "commit", full)
            with pytest.raises(Unavailable):
                await adopt.adopt_at_startup(cluster.features.endpoints.ctx)
        async with trio.open_nursery() as nursery:
            cluster.tasks.start(nursery)
            nursery.start_soon(cluster.disk.run, cluster.store.everything)
            await adopt.finish_adoptions(cluster.features.endpoints.ctx)
            nursery.cancel_scope.cancel()
        assert [*cluster.networks] == [blue.id]


@pytest.mark.parametrize(("has", "adopted_"), [(("192.168.9.9", "10.1.0.2"), 1), ((), 0)])
async def test_without_the_firewall_no_address_of_a_containers_own_has_its_network_kept(
    here, autojump_clock, has, adopted_
):
    web = await lose_endpoint(here)
    device = web.attachment.host_if
    here.state.elements, here.configured[device] = {}, replace(here.configured[device], ips=has)
    async with here.up() as cluster:
        await in_sync(cluster)
        assert (len(cluster.attachments), cluster.kept) == (adopted_, frozenset())


@pytest.mark.parametrize("known", [False, True])
async def test_the_hosts_own_endpoint_outlives_the_containers_only_on_a_known_network(
    here, autojump_clock, known
):
    async with here.up() as cluster:
        here.save()
        await cluster.writer.commit([THERE])
        both = [
            await networks.create_network(cluster, replace(each, host_access=True)) for each in (DUAL, RED)
        ]
        made = [await here.run(cluster, "web", network=each.body.name) for each in both]
        for each in both:
            await hostaccess.reconcile_endpoint(cluster.features.endpoints.ctx, each)
        await cluster.reconciler.settled()
    here.restore()
    async with here.up() as cluster:
        await cluster.writer.commit(both if known else [])
        end(here, *made)
        await adopt.finish_adoptions(cluster.features.endpoints.ctx)
        assert (len(cluster.attachments), cluster.kept) == (2 if known else 0, frozenset())


async def test_addresses_of_all_that_a_peer_places_here_and_that_have_ended_are_free_for_adoption(
    here, autojump_clock
):
    made = await lose_all(here, THERE)
    earlier = [replace(told_by_peer(each), id=bytes([n]) * 16) for n, each in enumerate(made)]
    async with here.up() as cluster:
        await cluster.writer.commit([THERE, *earlier])
        await in_sync(cluster)
        assert {id_[:4] for id_ in cluster.endpoints} == {each.id[:4] for each in made}


async def test_a_late_peer_gives_each_adopted_endpoint_its_own_name(here, autojump_clock):
    made = await lose_all(here, THERE)
    async with here.up() as cluster:
        await in_sync(cluster)
        await cluster.writer.commit([THERE, *map(told_by_peer, made)])
        await in_sync(cluster)
        assert {of.mac: of.name for of in cluster.endpoints.values()} == {
            each.endpoint.mac: each.endpoint.name for each in made
        }


async def test_on_a_kept_network_a_record_without_a_veth_stays_since_it_may_be_a_macvlan(
    here, autojump_clock
):
    made = await lose_all(here, THERE, networks_too=True)
    kept, ended = (replace(told_by_peer(made[0]), id=bytes([n]) * 16) for n in (1, 2))
    ended = replace(ended, body=replace(ended.body, network=b"n" * 16))
    async with here.up() as cluster:
        await cluster.writer.commit([THERE, kept, ended])
        await in_sync(cluster)
        assert [*cluster.endpoints] == [kept.id]


async def test_macvlans_hold_their_parents_while_they_wait_and_an_address_of_their_own_keeps_no_network(
    here, autojump_clock
):
    ids = [bytes([n]) * 16 for n in (1, 2)]
    async with here.up() as cluster:
        blue = await networks.create_network(cluster, BLUE)
    here.append_to_journal([Item(Kind.MEMBER, PEER, Version(1, 0, b"s" * 16), member("192.0.2.2"))])
    here.devices = {7: "eth1", 8: "eth2"}
    for id_, parent in zip(ids, here.devices, strict=True):
        device, mark = names.container_device(id_), names.container_device_alias(cluster.mark, blue.id, id_)
        here.state.links[device] = Link(device, "macvlan", mark, 1500)
        here.configured[device] = ContainerInterface("eth0", True, ("192.168.9.9",), id_[:6], parent)
    here.save()
    here.restore()
    async with here.up() as cluster:
        assert [
            *map(cluster.features.endpoints.adoption.has_pending_on_parent, ("eth1", "eth2", "eth3"))
        ] == [
            True,
            True,
            False,
        ]
        await adopt.finish_adoptions(cluster.features.endpoints.ctx)
        assert cluster.kept == frozenset()


async def test_running_macvlans_keep_the_records_that_a_peer_has(here, autojump_clock):
    async with here.up() as cluster:
        await networks.create_network(cluster, BLUE)
        here.save()
        made = [await here.run(cluster, name) for name in ("db", "web")]
    here.restore()
    here.append_to_journal([Item(Kind.MEMBER, PEER, Version(1, 0, b"s" * 16), member("192.0.2.2"))])
    end(here, *made)
    for each in made:
        device = names.container_device(each.id)
        mark = names.container_device_alias(cluster.mark, each.network.id, each.id)
        here.state.links[device] = Link(device, "macvlan", mark, 1500)
        here.configured[device] = here.configured[each.attachment.host_if]
    async with here.up() as cluster:
        await cluster.writer.commit([THERE, *map(told_by_peer, made)])
        await adopt.finish_adoptions(cluster.features.endpoints.ctx)
        assert {cluster.endpoints[id_].name for id_ in cluster.attachments} == {"db", "web"}
