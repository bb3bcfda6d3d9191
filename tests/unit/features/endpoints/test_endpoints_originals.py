"""An adopted endpoint gets its whole record back when a host that has the original returns."""

import copy

import pytest
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.objects import Link
from meshd.features.endpoints import amend
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.records import next_record_version
from meshd.features.networks import networks
from meshd.model import Item, Kind, Released, Version
from tests.support.lost_records import BLUE, THERE, end, host, in_sync, lose_endpoint, told_by_peer  # noqa: F401
from tests.support.server import PEER

pytestmark = pytest.mark.usefixtures("inline_threads")

LOST = {
    "labels": ("app=web",),
    "aliases": ("www",),
    "draining": True,
    "health": "healthy",
    "declares": "web:80",
    "check_details": (),
}


@pytest.fixture
def here(request):
    return request.getfixturevalue("host")


def adopted_id(cluster):
    (id_,) = cluster.attachments
    return id_


async def test_a_late_original_restores_every_field(here, autojump_clock):
    original = told_by_peer(await lose_endpoint(here, THERE), **LOST)
    async with here.up() as cluster:
        await in_sync(cluster)
        assert cluster.endpoints[adopted_id(cluster)].labels_pending
        await cluster.writer.commit([original])
        await in_sync(cluster)
        assert [*cluster.endpoints.values()] == [original.body]


async def test_what_docker_has_reported_meanwhile_is_kept(here, autojump_clock):
    original = told_by_peer(await lose_endpoint(here, THERE), **LOST)
    reported = {"name": "renamed", "labels": ("tier=front",), "health": "unhealthy", "aliases": ()}
    async with here.up() as cluster:
        await in_sync(cluster)
        await amend.update_endpoint_record(cluster, adopted_id(cluster), lambda old: replace(old, **reported))
        await cluster.writer.commit([original])
        await in_sync(cluster)
        both = reported | {"labels": ("app=web", "tier=front")}
        assert [*cluster.endpoints.values()] == [replace(original.body, **both)]


async def test_a_later_container_with_the_same_address_gets_nothing(here, autojump_clock):
    web = await lose_endpoint(here, THERE)
    async with here.up() as cluster:
        await in_sync(cluster)
        await detach(cluster.features.endpoints.ctx, id_ := adopted_id(cluster))
        later = await here.run(cluster, "later", ips=("10.1.0.2",))
        assert later.id == id_
        await cluster.writer.commit([told_by_peer(web, **LOST)])
        await in_sync(cluster)
        assert [*cluster.endpoints.values()] == [later.endpoint]


async def test_the_original_of_a_former_identity_is_copied_once(here, autojump_clock):
    web = await lose_endpoint(here, THERE)
    async with here.up() as cluster:
        await in_sync(cluster)
        former = replace(THERE, body=replace(THERE.body, vtep=cluster.members[cluster.me].facts.address))
        await cluster.writer.commit([former, told_by_peer(web, host=PEER, **LOST)])
        await in_sync(cluster)
        id_ = adopted_id(cluster)
        assert cluster.endpoints[id_] == replace(web.endpoint, **LOST)
        await amend.update_endpoint_record(cluster, id_, lambda old: replace(old, draining=False))
        await in_sync(cluster)
        assert not cluster.endpoints[id_].draining


async def lose_macvlan(here):
    """Like ``lose_endpoint``, for a device that shows its endpoint's whole id."""
    web = await lose_endpoint(here, THERE)
    mark = here.state.links[web.attachment.host_if].alias.split(":")[1]
    end(here, web)
    device = names.container_device(web.id)
    here.state.links[device] = Link(
        device, "macvlan", names.container_device_alias(mark, web.network.id, web.id), 1500
    )
    here.configured[device] = here.configured[web.attachment.host_if]
    return web


async def test_the_original_of_a_macvlan_outranks_the_rebuilt_record(here, autojump_clock):
    web = await lose_macvlan(here)
    async with here.up() as cluster:
        await in_sync(cluster)
        assert cluster.endpoints[web.id].labels_pending
        await cluster.writer.commit([original := told_by_peer(web, **LOST)])
        assert cluster.endpoints[web.id] == original.body


async def test_the_tombstone_of_an_earlier_container_does_not_disconnect_an_adopted_one(here, autojump_clock):
    web = await lose_endpoint(here, THERE)
    async with here.up() as cluster:
        await in_sync(cluster)
        id_, links = adopted_id(cluster), copy.deepcopy(here.state.links)
        adopted, ended = cluster.endpoints[id_], Released(web.network.id, web.endpoint.index)
        cluster.node.merge(
            Item(Kind.ENDPOINT, id_, Version(9, 1, cluster.me), ended, True, cluster.me, 99),
            PEER,
            cluster.clock.now(),
        )
        cluster.gossip.pump()
        assert cluster.store.get(Kind.ENDPOINT, id_).dead
        await cluster.reconciler.settled()
        await cluster.features.endpoints.voided.rewrite_records()
        await in_sync(cluster)
        assert (cluster.endpoints[id_], here.state.links) == (adopted, links)


async def test_a_floor_from_after_the_backup_deletes_nothing_in_the_kernel(here, autojump_clock):
    async with here.up() as cluster:
        await networks.create_network(cluster, BLUE)
        web = await here.run(cluster, "web", published=("8080:80",))
        await cluster.reconciler.settled()
        before, own = copy.deepcopy(here.state), cluster.store.get(Kind.HOST, cluster.me)
        raised = replace(
            own, version=own.version._replace(incarnation=500), body=replace(own.body, floor=500)
        )
        cluster.node.merge(raised, PEER, cluster.clock.now())
        cluster.gossip.pump()
        await cluster.reconciler.settled()
        assert here.state == before
        await cluster.features.endpoints.voided.rewrite_records()
        await in_sync(cluster)
        assert (cluster.store.body(Kind.ENDPOINT, web.id), here.state) == (web.endpoint, before)


async def test_a_change_after_a_restore_never_repeats_a_version(here, autojump_clock):
    await lose_endpoint(here)
    versions = set()
    for _ in range(2):
        async with here.up() as cluster:
            item = cluster.store.get(Kind.ENDPOINT, adopted_id(cluster))
            versions.add(next_record_version(cluster, item, item.body).version)
    assert len(versions) == 2
