"""What becomes of an attach when others change the same network or address while the kernel or the disk takes its time."""

import msgspec
import pytest
import trio
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.changes.ops import PutLink
from meshd.core.plan.objects import Link
from meshd.errors import Conflict, KernelError
from meshd.features.endpoints.detach import detach
from meshd.features.networks.removal import ROUND
from meshd.model import MOVED, Item, Kind, Removed, Version
from tests.support.attaching import ask, made
from tests.support.kernel import REFUSED_BY_KERNEL
from tests.support.world import World, attach, free_counts
from tests.unit.interleave import after, before


def removed(network):
    return Item(
        Kind.NETWORK, network.id, Version(0, ROUND, network.version.writer), Removed("blue"), dead=True
    )


def meanwhile(host, event):
    """Have something happen once, while the kernel makes an endpoint's devices."""
    settled = host.reconciler.settled

    async def settle():
        host.reconciler.settled = settled
        event()

    host.reconciler.settled = settle


def nothing_is_left(host):
    return (host.kernel.links, [*host.attachments], free_counts(host)) == ({}, [], {})


async def test_a_network_that_is_removed_meanwhile_gets_no_endpoint():
    (host,) = World().hosts
    network = await made(host)
    meanwhile(host, lambda: host.take(removed(network)))
    with pytest.raises(Conflict, match="network blue was removed during the attach"):
        await attach(host, ask())
    assert nothing_is_left(host)


async def test_an_address_that_another_host_attaches_meanwhile_is_that_hosts():
    one, two = World(2).hosts
    await made(one)
    before = await attach(one, ask(ips=("10.1.0.9",)))
    await detach(one.features.endpoints.ctx, before.id)
    ended = one.store.get(Kind.ENDPOINT, before.id)
    there = msgspec.structs.replace(before.endpoint, host=two.me)
    version = Version(ended.version.incarnation + 1, MOVED, two.me)
    meanwhile(one, lambda: one.take(Item(Kind.ENDPOINT, before.id, version, there, origin=two.me, seq=1)))
    with pytest.raises(Conflict, match="address was attached on host2 in the meantime"):
        await attach(one, ask(ips=("10.1.0.9",)))
    assert (one.kernel.links, [*one.attachments], one.endpoints[before.id]) == ({}, [], there)


async def test_what_the_kernel_refuses_after_the_records_were_written_ends_the_endpoint():
    """A network that is removed meanwhile is kept for it, and the host's devices on that are made anew."""
    (host,) = World().hosts
    network = await made(host)
    commit = host.writer.commit

    async def removed_then(items, forget=()):
        host.writer.commit = commit
        await commit(items, forget)
        host.take(removed(network))
        bridge = Link(names.bridge(network.id), "bridge", "", 1450)
        host.reconciler.refused = {PutLink(bridge): REFUSED_BY_KERNEL}

    host.writer.commit = removed_then
    with pytest.raises(KernelError):
        await attach(host, ask())
    assert (host.kernel.links, [*host.attachments], [*host.endpoints]) == ({}, [], [])


async def test_a_network_whose_removal_begins_meanwhile_gets_no_endpoint():
    (host,) = World().hosts
    network = await made(host)
    closing = replace(
        network, version=network.version._replace(counter=1), body=replace(network.body, removing=True)
    )
    meanwhile(host, lambda: host.take(closing))
    with pytest.raises(Conflict, match="network blue was removed during the attach"):
        await attach(host, ask())
    assert nothing_is_left(host)


async def test_a_bridge_network_whose_record_is_dropped_meanwhile_gets_no_endpoint():
    (host,) = World().hosts
    network = await made(host, driver="bridge")
    meanwhile(host, lambda: host.store.drop(network.key))
    with pytest.raises(Conflict, match="network blue was removed during the attach"):
        await attach(host, ask())


async def test_an_attach_under_a_former_id_can_be_waited_for_by_that_id(nursery):
    (host,) = World().hosts
    await made(host)
    former = await attach(host, ask(ips=("10.1.0.9",)))
    await detach(host.features.endpoints.ctx, former.id)
    goes_on = trio.Event()
    before(host.writer, "commit", goes_on.wait)
    nursery.start_soon(attach, host, ask(ips=("10.1.0.9",)))
    await trio.testing.wait_all_tasks_blocked()
    goes_on.set()
    assert await host.locks.attached([former.id])
    assert [*host.endpoints] == [former.id]


async def test_an_endpoint_that_is_on_disk_keeps_its_address_when_the_caller_goes():
    (host,) = World().hosts
    network = await made(host)
    with trio.CancelScope() as caller:
        after(host.writer, "commit", caller.cancel)
        after(host.writer, "commit", trio.lowlevel.checkpoint)
        await attach(host, ask())
    assert (len(host.endpoints), free_counts(host)) == (1, {network.id: 1})
