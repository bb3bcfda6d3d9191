"""How endpoints end, over hosts in memory (tests/support/world.py)."""

from functools import partial

import msgspec
import pytest
import trio
import trio.testing

from meshd.errors import Conflict, MeshdError, NotFound, Unavailable
from meshd.features.endpoints import hostaccess
from meshd.features.endpoints.detach import (
    detach,
    detach_all_nowait,
    detach_in_batches,
    detach_nowait,
    detach_vanished_endpoints,
    find_endpoint_by_hex_id,
    release_from_earlier_boots,
)
from meshd.features.networks import networks
from meshd.model import Attachment, Endpoint, Key, Kind, Released
from tests.support.attaching import ask, made
from tests.support.kernel import REFUSED_BY_KERNEL
from tests.support.world import World, attach
from tests.unit.interleave import waits_for


async def test_detach_ends_the_record_the_link_and_the_attachment_and_is_idempotent():
    world = World(2)
    one, two = world.hosts
    network = await made(one)
    found = await attach(one, ask())
    assert found.id in two.endpoints
    assert await detach(one.features.endpoints.ctx, found.id)
    assert (one.kernel.links, one.attachments, one.endpoints, two.endpoints) == ({}, {}, {}, {})
    dead = two.store.get(Kind.ENDPOINT, found.id)
    assert dead.body == Released(network.id, found.endpoint.index)
    assert dead.seq == 2
    assert one.store.get(Kind.ATTACHMENT, found.id) is None
    assert not await detach(one.features.endpoints.ctx, found.id)
    again = await attach(one, ask())
    assert again.created
    assert again.endpoint.index != found.endpoint.index  # released addresses rest


@pytest.mark.parametrize("end", [detach_in_batches, detach_all_nowait])
async def test_many_that_end_together_are_one_record_each_turn_and_the_links_go_too(
    end, monkeypatch, nursery
):
    monkeypatch.setattr("meshd.features.endpoints.detach.DETACHED_TOGETHER", 4)
    (host,) = World().hosts
    host.world.nursery = nursery
    await made(host, host_access=True)
    ids = [(await attach(host, ask(cookie=cookie))).id for cookie in range(1, 10)]
    await hostaccess.reconcile_endpoint(
        host.features.endpoints.ctx, host.store.get(Kind.NETWORK, host.networks.named("blue"))
    )
    assert len(host.attachments) == 10
    before = len(host.disk.batches)
    async with trio.open_nursery() as others:
        others.start_soon(end, host.features.endpoints.ctx, [*host.attachments])
        others.start_soon(
            end, host.features.endpoints.ctx, reversed(ids)
        )  # neither waits for the other for ever
    assert len(host.disk.batches) - before <= 6
    await trio.testing.wait_all_tasks_blocked()
    assert (host.attachments, host.endpoints, host.kernel.links) == ({}, {}, {})


async def test_an_endpoint_that_was_written_anew_during_its_detach_is_gone_all_the_same(monkeypatch):
    (host,) = World().hosts
    await made(host)
    found = await attach(host, ask())
    item = host.store.get(Kind.ENDPOINT, found.id)
    anew = msgspec.structs.replace(item, version=item.version._replace(counter=1), seq=99)
    commit = host.writer.commit

    async def overtaken(items, forget=()):
        host.take(anew)  # as collecting tombstones does
        await commit(items, forget)

    monkeypatch.setattr(host.writer, "commit", overtaken)
    assert await detach(host.features.endpoints.ctx, found.id)
    assert host.endpoints == {}
    assert host.store.get(Kind.ENDPOINT, found.id).dead


async def test_an_endpoint_of_another_host_is_detached_there():
    world = World(2)
    one, two = world.hosts
    await made(one)
    found = await attach(one, ask(name="web"))
    with pytest.raises(Conflict, match="endpoint web is on host1"):
        await detach(two.features.endpoints.ctx, found.id)
    assert found.id in two.endpoints


async def test_detach_frees_the_address_even_if_the_kernel_keeps_the_link():
    (host,) = World().hosts
    await made(host)
    found = await attach(host, ask())
    host.kernel.fail_delete = REFUSED_BY_KERNEL
    assert await detach(host.features.endpoints.ctx, found.id)
    assert host.endpoints == {}


async def test_a_link_that_vanished_releases_its_endpoint():
    (host,) = World().hosts
    await made(host)
    found, other = [await attach(host, ask(cookie=cookie)) for cookie in (7, 8)]
    host.kernel.links.clear()
    await detach_vanished_endpoints(host.features.endpoints.ctx, [b"?" * 16, found.id, other.id])
    assert (host.endpoints, host.attachments) == ({}, {})


async def test_an_endpoint_that_came_back_while_others_vanished_ones_were_released_stays():
    """It was restarted with its address, and so has the same id."""
    (host,) = World().hosts
    await made(host)
    first = await attach(host, ask(cookie=7))
    second = await attach(host, ask(cookie=8, ips=("10.1.0.7",)))
    host.kernel.links.clear()
    settled = host.reconciler.settled

    async def meanwhile():
        host.reconciler.settled = settled
        await detach(host.features.endpoints.ctx, second.id)
        assert (await attach(host, ask(cookie=9, ips=("10.1.0.7",)))).id == second.id

    host.reconciler.settled = meanwhile
    await detach_vanished_endpoints(host.features.endpoints.ctx, [first.id, second.id])
    assert [attachment.netns_cookie for attachment in host.attachments.values()] == [9]


async def test_what_another_boot_left_is_released_in_one_write_and_the_rest_stays():
    (host,) = World().hosts
    await made(host)
    for cookie in (1, 2, 3):
        await attach(host, ask(cookie=cookie))
    host.boot_id = "another boot"
    kept = await attach(host, ask(cookie=4, boot="another boot"))
    batches = len(host.disk.batches)
    assert await release_from_earlier_boots(host, host.features.addresses.former_addresses) == 3
    assert len(host.disk.batches) == batches + 1
    assert set(host.endpoints) == {kept.id}
    assert await release_from_earlier_boots(host, host.features.addresses.former_addresses) == 0


async def test_the_same_cookie_of_another_boot_is_another_namespace():
    (host,) = World().hosts
    await made(host)
    first = await attach(host, ask())
    host.boot_id = "another boot"
    second = await attach(host, ask(boot="another boot"))
    assert second.created
    assert second.id != first.id


async def test_local_tombstones_do_not_pile_up():
    (host,) = World().hosts
    await networks.ensure_default_bridge(host)
    for _ in range(200):
        found = await attach(host, ask("bridge"))
        await detach(host.features.endpoints.ctx, found.id)
    assert sum(item.dead for item in host.store.all(Kind.LOCAL_ENDPOINT)) < 70


async def test_find_wants_a_whole_id_of_a_live_endpoint():
    (host,) = World().hosts
    await made(host)
    found = await attach(host, ask())
    assert find_endpoint_by_hex_id(host, found.id.hex()) == found.id
    for text in ("", "zz", found.id.hex()[:8], "00" * 16):
        with pytest.raises(NotFound):
            find_endpoint_by_hex_id(host, text)
    assert isinstance(found.endpoint, Endpoint)
    assert isinstance(found.attachment, Attachment)
    assert Key(Kind.ATTACHMENT, found.id) == host.store.get(Kind.ATTACHMENT, found.id).key


async def one_attached():
    (host,) = World().hosts
    await made(host, driver="bridge")
    return host, await attach(host, ask())


async def test_a_detach_waits_for_whoever_works_on_the_same_interface():
    host, found = await one_attached()
    assert await waits_for(
        host.locks.interface_lock((7, "eth0")), detach, host.features.endpoints.ctx, found.id
    )


async def test_of_two_detaches_at_once_one_ends_the_record_and_says_so_before_the_link_goes():
    host, found = await one_attached()
    seen, answers = [], []

    def ended():
        seen.append((len(host.endpoints), len(host.kernel.links)))

    async def caller():
        answers.append(await detach(host.features.endpoints.ctx, found.id, ended=ended))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(caller)
        nursery.start_soon(caller)
    assert (seen, answers) == ([(0, 1)], [True, False])


async def test_who_detaches_ahead_hears_of_errors_until_the_end_is_on_disk_and_the_log_of_later_ones(nursery):
    host, found = await one_attached()
    logged = []

    async def guarded(job, *args):
        try:
            await job(*args)
        except MeshdError as error:
            logged.append(error)

    async def refuse():
        raise REFUSED_BY_KERNEL

    host.tasks.background, host.reconciler.settled = partial(nursery.start_soon, guarded), refuse
    host.disk.full = True
    with pytest.raises(Unavailable):
        await detach_nowait(host.features.endpoints.ctx, found.id)
    assert len(host.kernel.links) == 1
    host.disk.full = False
    assert [await detach_nowait(host.features.endpoints.ctx, found.id) for _ in range(2)] == [True, False]
    assert logged == [REFUSED_BY_KERNEL]


async def test_an_attachment_without_an_endpoint_is_forgotten_and_nothing_is_written_for_neither():
    host, found = await one_attached()
    host.store.drop(Key(Kind.LOCAL_ENDPOINT, found.id))
    del host.endpoints[found.id]
    host.disk.batches.clear()
    assert [await detach(host.features.endpoints.ctx, found.id) for _ in range(2)] == [False, False]
    await detach_in_batches(host.features.endpoints.ctx, [found.id])
    assert (host.disk.batches, host.kernel.links) == ([[Key(Kind.ATTACHMENT, found.id)]], {})


async def test_fifty_endpoints_end_in_one_record():
    (host,) = World().hosts
    await made(host)
    ids = [(await attach(host, ask(cookie=cookie))).id for cookie in range(1, 52)]
    host.disk.batches.clear()
    await detach_in_batches(host.features.endpoints.ctx, ids)
    assert [len(batch) for batch in host.disk.batches] == [100, 2]


async def test_the_last_local_tombstones_are_kept(monkeypatch):
    monkeypatch.setattr("meshd.features.endpoints.detach.TOMBSTONES_MIN", 2)
    (host,), kept = World().hosts, []
    await made(host, driver="bridge")
    for _ in range(5):
        await detach(host.features.endpoints.ctx, (await attach(host, ask())).id)
        kept.append(len(host.store.local_tombstones()))
    assert kept == [1, 2, 3, 1, 2]


async def several_attached(count):
    (host,) = World().hosts
    await made(host)
    return host, [
        (await attach(host, ask(cookie=n, ips=(f"10.1.0.{n + 1}",)))).id for n in range(1, count + 1)
    ]


async def test_all_places_are_locked_and_then_all_ids_each_in_ascending_order():
    host, ids = await several_attached(6)
    locked, place, plugging = [], host.locks.interface_lock, host.locks.endpoint_lock
    host.locks.interface_lock = lambda key: locked.append(key) or place(key)
    host.locks.endpoint_lock = lambda key: locked.append(key) or plugging(key)
    await detach_in_batches(host.features.endpoints.ctx, sorted(ids, reverse=True))
    assert locked == [(cookie, "eth0") for cookie in range(1, 7)] + sorted(ids)


async def test_one_of_many_that_moves_to_another_namespace_meanwhile_keeps_its_link():
    host, ids = await several_attached(2)
    async with trio.open_nursery() as nursery, host.locks.interface_lock((1, "eth0")):
        nursery.start_soon(detach_in_batches, host.features.endpoints.ctx, ids)
        await trio.testing.wait_all_tasks_blocked()
        await detach(host.features.endpoints.ctx, ids[1])
        moved = await attach(host, ask(cookie=9, ips=("10.1.0.3",)))
    assert ([*host.endpoints], [*host.kernel.links]) == (ids[1:], [moved.attachment.host_if])


async def test_endpoints_are_ended_together_as_often_as_they_are_written_anew():
    host, ids = await several_attached(2)
    commit, live = host.writer.commit, [*host.store.live(Kind.ENDPOINT)]
    host.disk.batches.clear()

    async def overtaken_twice(items, forget=()):
        for item in live if len(host.disk.batches) < 2 else ():
            version = item.version._replace(counter=items[0].version.counter + 1)
            host.take(
                msgspec.structs.replace(item, version=version, seq=host.writer.next_endpoint_sequence())
            )
        await commit(items, forget)

    host.writer.commit = overtaken_twice
    await detach_in_batches(host.features.endpoints.ctx, ids)
    assert (host.endpoints, [len(batch) for batch in host.disk.batches]) == ({}, [4, 2, 2])
