"""Containers that no host has a record of. Real are the start, cluster, journal and reconciler; the kernel is in memory."""

import copy
import shutil

import pytest
import trio
from msgspec.structs import replace

from meshd.core.node.sync_status import ALONE_S
from meshd.core.plan import names
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Conflict, NotFound, Unavailable
from meshd.features.addresses.per_family import endpoints_with_address
from meshd.features.endpoints import adopt
from meshd.features.endpoints.abandoned import UnfinishedAttachTracker
from meshd.features.endpoints.detach import detach, detach_in_batches, write_endpoint_tombstones
from meshd.features.endpoints.records import next_record_version
from meshd.features.networks import networks
from meshd.features.networks.update import NetworkUpdate
from meshd.model import Item, Kind, Removed, Version, text_ip, text_mac
from meshd.runtimes.docker import binding
from meshd.runtimes.docker.cnm import driver as docker_driver
from meshd.runtimes.docker.cnm import ipam
from meshd.runtimes.docker.cnm.protocol import EndpointIdRequest, ReleaseAddress
from tests.support.lost_records import BLUE, THERE, host, in_sync, lose_endpoint, lose_network
from tests.support.operations import ensure_network, update_network
from tests.support.server import PEER

__all__ = ["host"]

pytestmark = pytest.mark.usefixtures("inline_threads")


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_a_host_alone_adopts_at_its_start_and_changes_nothing_in_the_kernel(
    host, autojump_clock, driver
):
    web = await lose_network(host, replace(BLUE, driver=driver))
    before = copy.deepcopy(host.state)
    async with host.up() as cluster:
        assert [each.ips for each in cluster.endpoints.values()] == [web.endpoint.ips]
        for id_ in (web.id, web.network.id):
            assert f"adopted-{id_.hex()[:8]}" in cluster.alarms["adopted"]
        await in_sync(cluster)
        assert host.state == before
    async with host.up() as cluster:
        assert (len(cluster.attachments), cluster.alarms) == (1, {}), "it is on disk"


async def test_a_network_gets_its_name_back_when_it_is_created_as_before(host, autojump_clock):
    asked = replace(BLUE, exclude=("10.1.0.3",), labels={"team": "a"}, options={"allow": "forwarding"})
    web = await lose_network(host, asked)
    async with host.up() as cluster:
        with pytest.raises(NotFound) as caught:
            networks.find_by_name_or_id(cluster, "blue")
        assert "(10.1.0.0/24), whose name was lost" in caught.value.hint
        with pytest.raises(Conflict, match="internal is no, not yes; nothing was changed"):
            await ensure_network(cluster, replace(asked, internal=True))
        with pytest.raises(Conflict, match="option encrypted is no, not yes; nothing was changed"):
            await ensure_network(cluster, replace(BLUE, options={"encrypted": "yes"}))
        with pytest.raises(Conflict, match="overlaps network adopted-"):
            await ensure_network(cluster, replace(BLUE, subnets=("10.1.0.0/25",)))
        named, new = await ensure_network(cluster, asked)
        assert (named.id, new) == (web.network.id, True)
        assert replace(named.body, created_ms=0, proof=b"", seen=()) == replace(
            web.network.body, created_ms=0, proof=b"", clear_text=""
        )
        assert text_ip((await host.run(cluster, "db")).endpoint.ips[0]) == "10.1.0.4"
        await in_sync(cluster)
        assert "networks" not in cluster.alarms["adopted"]


@pytest.mark.parametrize(("others", "named"), [(0, True), (1, False)])
async def test_the_default_bridge_is_known_again_unless_another_looks_the_same(
    host, autojump_clock, others, named
):
    async with host.up() as cluster:
        host.save()
        default = await networks.ensure_default_bridge(cluster)
        await networks.create_network(cluster, replace(BLUE, driver="bridge"))
        for _ in range(others):
            await networks.create_network(cluster, NetworkRequest("red", "bridge"))
    host.restore()
    async with host.up() as cluster:
        assert len(cluster.networks) == 2 + others
        assert cluster.networks.named("bridge") == (default.id if named else None)


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
@pytest.mark.parametrize("damaged", [False, True])
async def test_a_subnet_that_was_added_since_the_backup_is_added_again(host, autojump_clock, driver, damaged):
    async with host.up() as cluster:
        await networks.create_network(cluster, replace(BLUE, driver=driver))
        host.save()
        wider = await update_network(cluster, "blue", NetworkUpdate(add_subnets=("10.2.0.0/24",)))
        web = await host.run(cluster, "web", ips=("10.2.0.9",))
    host.restore()
    if damaged:  # in its first record
        journal = bytearray((host.state_dir / "journal").read_bytes())
        journal[30] ^= 1
        (host.state_dir / "journal").write_bytes(journal)
    async with host.up() as cluster:
        assert ("rolled-back" in cluster.alarms) == damaged
        assert cluster.networks[wider.id] == wider.body
        assert [each.index for each in cluster.endpoints.values()] == [web.endpoint.index]


async def test_a_subnet_that_others_may_know_is_kept_and_used_once_its_record_comes(host, autojump_clock):
    async with host.up() as cluster:
        await networks.create_network(cluster, BLUE)
        await host.run(cluster, "db")
        host.save()
        await cluster.writer.commit([THERE])
        await update_network(cluster, "blue", NetworkUpdate(add_subnets=("10.2.0.0/24",)))
        grants = [*cluster.store.all(Kind.GRANT)]
        web = await host.run(cluster, "web", ips=("10.2.0.9",))
    host.restore()
    before = copy.deepcopy(host.state)
    async with host.up() as cluster:
        await in_sync(cluster)
        await in_sync(cluster)
        assert (host.state, [*cluster.alarms]) == (before, ["unknown-networks"])
        await cluster.writer.commit([THERE, *grants])
        await in_sync(cluster)
        assert web.endpoint.ips in [each.ips for each in cluster.endpoints.values()]
        assert (host.state, [*cluster.alarms]) == (before, ["adopted"])


async def test_an_endpoint_of_the_backup_that_has_ended_since_does_not_keep_its_address(host, autojump_clock):
    async with host.up() as cluster:
        await networks.create_network(cluster, replace(BLUE, subnets=("10.1.0.0/30",)))
        old = await host.run(cluster, "old")
        host.save()
        await detach(cluster.features.endpoints.ctx, old.id)
        await trio.sleep(3600)
        web = await host.run(cluster, "web")
    assert (web.endpoint.ips, web.id != old.id) == (old.endpoint.ips, True)
    host.restore()
    async with host.up() as cluster:
        assert [each.mac for each in cluster.endpoints.values()] == [web.endpoint.mac]


async def test_what_a_detach_left_that_was_cut_short_is_deleted_without_an_alarm(host, autojump_clock):
    async with host.up() as cluster:
        await networks.create_network(cluster, BLUE)
        web = await host.run(cluster, "web")
        before = copy.deepcopy(host.state)
        await write_endpoint_tombstones(cluster, cluster.features.addresses.former_addresses, [web.id])
        await cluster.reconciler.settled()
    host.state = before
    async with host.up() as cluster:
        assert not cluster.alarms.allocation_stop_reason
        await in_sync(cluster)
        assert (host.state.links, len(cluster.endpoints), cluster.alarms) == ({}, 0, {})


@pytest.mark.parametrize("others", [(), (THERE,)])
async def test_a_container_that_was_attached_again_since_the_backup_outlives_its_tombstone(
    host, autojump_clock, others
):
    async with host.up() as cluster:
        await networks.create_network(cluster, BLUE)
        old = await host.run(cluster, "web", ips=("10.1.0.9",))
        await detach(cluster.features.endpoints.ctx, old.id)
    for _ in range(2):  # the second tombstone is of the adopted endpoint
        host.save()
        async with host.up() as cluster:
            await cluster.writer.commit(others)
            web = await host.run(cluster, "web", ips=("10.1.0.9",))
        assert web.attachment.host_if == old.attachment.host_if
        host.restore()
        shutil.rmtree(host.folder / "backup")
        async with host.up() as cluster:
            await in_sync(cluster)
            assert [each.mac for each in cluster.endpoints.values()] == [web.endpoint.mac]
            assert web.attachment.host_if in host.state.links
            await detach(cluster.features.endpoints.ctx, *cluster.endpoints)


async def test_a_host_that_had_peers_gives_no_address_and_deletes_nothing_until_it_has_decided(
    host, autojump_clock
):
    web = await lose_endpoint(host, THERE)
    async with host.up() as cluster:
        with pytest.raises(Unavailable, match="containers that it has no record of"):
            await host.run(cluster, "early")
        await in_sync(cluster)
        assert web.attachment.host_if in host.state.links
        assert [*cluster.alarms] == ["adopted"]
        assert (await host.run(cluster, "db")).endpoint.ips != web.endpoint.ips


@pytest.mark.parametrize("record", ["address", "moved", "network"])
async def test_a_record_that_contradicts_wins_and_who_is_cut_off_is_told(host, autojump_clock, record):
    web = await lose_endpoint(host, THERE)
    theirs, version = replace(web.endpoint, host=PEER), Version(9, 0, PEER)
    told = {
        "address": Item(Kind.ENDPOINT, b"o" * 16, version, theirs, origin=PEER, seq=1),
        "moved": Item(Kind.ENDPOINT, web.id, version, theirs, origin=PEER, seq=1),
        "network": Item(Kind.NETWORK, web.network.id, version, Removed("blue"), dead=True),
    }
    async with host.up() as cluster:
        await cluster.writer.commit([THERE, told[record]])
        await in_sync(cluster)
        assert (host.state.links, len(cluster.attachments)) == ({}, 0)
        assert web.attachment.host_if in cluster.alarms["cut-off"]


async def test_a_container_that_stops_right_after_its_adoption_is_not_reported_as_cut_off(
    host, autojump_clock, monkeypatch
):
    """A busy reconciler gets both changes at once, so it never sees a record for the device."""
    await lose_endpoint(host, THERE)
    async with host.up() as cluster:
        detached, apply_changes = trio.Event(), cluster.reconciler._apply_changes

        async def busy():
            if cluster.attachments:
                await detached.wait()
            await apply_changes()

        monkeypatch.setattr(cluster.reconciler, "_apply_changes", busy)
        await in_sync(cluster)
        [adopted] = cluster.attachments
        await detach(cluster.features.endpoints.ctx, adopted, ended=detached.set)
        await in_sync(cluster)
        assert (host.state.links, cluster.alarms) == ({}, {})


async def test_a_peer_that_comes_back_late_gives_an_adopted_endpoint_its_name(host, autojump_clock):
    web = await lose_endpoint(host, THERE)
    async with host.up() as cluster:
        await in_sync(cluster)
        before = copy.deepcopy(host.state)
        await cluster.writer.commit(
            [Item(Kind.ENDPOINT, web.id, Version(9, 0, PEER), web.endpoint, origin=PEER, seq=1)]
        )
        await in_sync(cluster)
        assert [each.name for each in cluster.endpoints.values()] == ["web"]
        assert (host.state, cluster.alarms) == (before, {})


async def test_a_network_that_others_may_know_is_kept_and_used_once_its_record_comes(host, autojump_clock):
    web = await lose_network(host, BLUE, THERE)
    before = copy.deepcopy(host.state)
    async with host.up() as cluster:
        await in_sync(cluster)
        assert web.network.id.hex() in cluster.alarms["unknown-networks"]
        assert ([*cluster.store.all(Kind.GRANT)], cluster.alarms.allocation_stop_reason) == ([], "")
        assert host.state.links == before.links
        assert {of.set for of in before.elements.keys() - host.state.elements.keys()} == {
            "hosts4",
            "members4",
        }
        await cluster.writer.commit([THERE, web.network])
        await in_sync(cluster)
        assert (host.state, [*cluster.alarms]) == (before, ["adopted"])


async def test_a_kept_network_that_is_encrypted_keeps_the_tunnel_until_the_host_leaves(host, autojump_clock):
    web = await lose_network(host, BLUE, THERE)
    vxlan = host.state.links[names.vxlan(web.network.id)]
    in_tunnel = replace(vxlan.vxlan, local=bytes.fromhex("fd6d65736864") + bytes(10))
    host.state.links[vxlan.name] = replace(vxlan, vxlan=in_tunnel)
    async with host.up() as cluster:
        assert cluster.tunnel() is None
        await adopt.finish_adoptions(cluster.features.endpoints.ctx)
        assert cluster.tunnel() is not None
        adopt.stop_adoption(cluster, cluster.features.endpoints.adoption)
        assert (cluster.tunnel(), cluster.kept) == (None, frozenset())


async def test_docker_finds_an_adopted_network_and_what_it_puts_back_is_released(host, autojump_clock):
    web = await lose_network(host)
    async with host.up() as cluster:
        await binding.rebuild_binding(cluster, "d0c", "10.9.0.3")
        assert binding.binding_of(cluster, "d0c") is None
        await binding.rebuild_binding(cluster, "d0c", "10.1.0.3")
        assert binding.network_of(cluster, "d0c").id == web.network.id
    async with host.up() as cluster:
        abandoned = UnfinishedAttachTracker(cluster.features.endpoints.ctx)
        for _ in range(2):
            assert await abandoned.find() == []
            await trio.sleep(ALONE_S)
        host.returned.add(web.attachment.peer_if)
        assert await abandoned.find() == [*cluster.attachments] != []


@pytest.mark.parametrize("put_back", [False, True])
async def test_docker_gets_an_adopted_address_again_once_it_has_put_the_device_back(
    host, autojump_clock, put_back
):
    web = await lose_network(host)
    async with host.up() as cluster:
        host.returned |= {web.attachment.peer_if} if put_back else set()
        docker = cluster.features.docker.load()
        await ipam.release_address(docker, ReleaseAddress("|10.1.0.0/24|", text_ip(web.endpoint.ips[0])))
        assert len(cluster.endpoints) == (0 if put_back else 1)


@pytest.mark.parametrize("taken", [False, True])
async def test_an_adopted_container_that_restarts_with_its_address_keeps_its_mac(host, autojump_clock, taken):
    web = await lose_endpoint(host)
    async with host.up() as cluster:
        if taken:
            await detach(cluster.features.endpoints.ctx, *cluster.endpoints)
            await host.run(cluster, "other", mac=text_mac(web.endpoint.mac))
        for _ in range(2):
            await detach_in_batches(
                cluster.features.endpoints.ctx,
                endpoints_with_address(cluster, web.network, web.endpoint.ips[0]),
            )
            again = await host.run(cluster, "web", ips=(text_ip(web.endpoint.ips[0]),))
            assert (again.endpoint.mac == web.endpoint.mac) != taken


@pytest.mark.parametrize("in_backup", [False, True])
async def test_an_endpoint_that_docker_deletes_by_a_lost_id_is_known_by_its_device(
    host, autojump_clock, in_backup
):
    async with host.up() as cluster:
        await networks.create_network(cluster, BLUE)
        await host.run(cluster, "db")
        if not in_backup:
            host.save()
        web = await host.run(cluster, "web")
        plugged = cluster.store.get(Kind.ATTACHMENT, web.id)
        joined = replace(
            web.attachment, owner=binding.attachment_owner("d0c", "earlier"), netns_path="docker:/x"
        )
        await cluster.writer.commit([next_record_version(cluster, plugged, joined)])
        if in_backup:
            host.save()
    host.restore()
    async with host.up() as cluster:
        docker = cluster.features.docker.load()
        await docker_driver.delete_endpoint(docker, EndpointIdRequest("d0c", "lost"))
        assert len(cluster.endpoints) == 2
        host.returned.add(web.attachment.peer_if)
        await docker_driver.delete_endpoint(docker, EndpointIdRequest("d0c", "lost"))
        assert [each.name for each in cluster.endpoints.values()] == ["db"]


async def test_published_ports_are_read_also_from_tables_that_another_version_made(host, autojump_clock):
    web = await lose_network(host)
    held, host.state.elements = host.state.elements, {}  # a dump leaves the elements of other rules out
    host.held_elements = lambda: held
    async with host.up() as cluster:
        assert [each.published for each in cluster.endpoints.values()] == [web.endpoint.published]


async def test_a_bridge_network_is_adopted_at_once_also_by_a_host_that_had_peers(host, autojump_clock):
    await lose_network(host, replace(BLUE, driver="bridge"), THERE)
    async with host.up() as cluster:
        assert (len(cluster.attachments), [*cluster.alarms]) == (1, ["adopted"])


async def test_what_was_adopted_at_the_start_is_still_told_after_what_waited(host, autojump_clock):
    async with host.up() as cluster:
        await networks.create_network(cluster, BLUE)
        host.save()
        await cluster.writer.commit([THERE])
        red = await networks.create_network(
            cluster, NetworkRequest("red", "bridge", subnets=("10.9.0.0/24",))
        )
        web = await host.run(cluster, "web")
    host.restore()
    async with host.up() as cluster:
        await in_sync(cluster)
        assert all(id_.hex()[:8] in cluster.alarms["adopted"] for id_ in (red.id, web.id))


async def test_all_containers_that_a_peer_knows_keep_their_names(host, autojump_clock):
    async with host.up() as cluster:
        await networks.create_network(cluster, BLUE)
        host.save()
        await cluster.writer.commit([THERE])
        made = [await host.run(cluster, name) for name in ("db", "web")]
    host.restore()
    async with host.up() as cluster:
        version = Version(9, 0, PEER)
        await cluster.writer.commit(
            [Item(Kind.ENDPOINT, one.id, version, one.endpoint, origin=PEER, seq=1) for one in made]
        )
        await in_sync(cluster)
        assert ({*cluster.attachments}, cluster.alarms) == ({one.id for one in made}, {})


async def test_all_containers_that_were_attached_again_outlive_their_tombstones(host, autojump_clock):
    ips = ("10.1.0.8", "10.1.0.9")
    async with host.up() as cluster:
        await networks.create_network(cluster, BLUE)
        await detach_in_batches(
            cluster.features.endpoints.ctx, [(await host.run(cluster, f"a{ip}", ips=(ip,))).id for ip in ips]
        )
        host.save()
        for ip in ips:
            await host.run(cluster, f"a{ip}", ips=(ip,))
    host.restore()
    async with host.up() as cluster:
        assert len(cluster.attachments) == len(ips)


async def test_subnets_of_both_families_are_added_again_with_their_gateways(host, autojump_clock):
    async with host.up() as cluster:
        await networks.create_network(cluster, replace(BLUE, subnets=("10.1.0.0/24", "fd00:1::/64")))
        host.save()
        for n in (2, 3):
            more = (f"10.{n}.0.0/24", f"fd00:{n}::/64")
            gateways = (f"10.{n}.0.9", f"fd00:{n}::9")
            wider = await update_network(cluster, "blue", NetworkUpdate(add_subnets=more, gateways=gateways))
        await host.run(cluster, "web")
    host.restore()
    async with host.up() as cluster:
        assert cluster.networks[wider.id] == wider.body


async def test_labels_that_an_adopted_network_was_given_stay_when_it_gets_its_name(host, autojump_clock):
    web = await lose_network(host)
    async with host.up() as cluster:
        await update_network(cluster, web.network.id.hex(), NetworkUpdate(labels={"seen": "yes"}))
        named, _ = await ensure_network(cluster, replace(BLUE, labels={"team": "a"}))
        assert named.body.labels == {"seen": "yes", "team": "a"}
