"""Adoption where a host has several networks and containers, and where things change while it waits for its peers."""

import copy

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from meshd.core.plan import names, tunnel
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Conflict
from meshd.features.endpoints import adopt, hostaccess
from meshd.features.endpoints.detach import detach_in_batches
from meshd.features.networks import networks
from meshd.features.networks.update import NetworkUpdate
from meshd.model import MOVED, Item, Kind, Removed, Version, text_ip
from meshd.system.agent.tunnels import Tunnels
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
    lose_network,
    macs,
    run_on_both,
    told_by_peer,
)
from tests.support.operations import ensure_network, update_network
from tests.support.server import PEER, member

pytestmark = pytest.mark.usefixtures("inline_threads")


@pytest.fixture
def one(request):
    return request.getfixturevalue("host")


async def test_each_network_gets_its_name_back_by_any_of_its_subnets(one, autojump_clock):
    made = await lose_all(one, networks_too=True)
    async with one.up() as cluster:
        assert all(each.id.hex()[:8] in cluster.alarms["adopted"] for each in made)
        for request, on in sorted([(DUAL, made[0]), (RED, made[-1])], key=lambda it: it[1].network.id)[::-1]:
            assert (await ensure_network(cluster, request))[0].id == on.network.id


async def test_all_that_a_peer_knows_keep_their_records_and_who_ended_meanwhile_is_released(
    one, autojump_clock
):
    made = await lose_all(one, THERE)
    async with one.up() as cluster:
        await cluster.writer.commit([THERE, *map(told_by_peer, made)])
        assert adopt.adoption_pending(cluster, cluster.features.endpoints.adoption)
        end(one, made[1], made[3])
        await in_sync(cluster)
        assert {*cluster.endpoints} == {*cluster.attachments} == {made[0].id, made[2].id}
        assert (cluster.alarms, adopt.adoption_pending(cluster, cluster.features.endpoints.adoption)) == (
            {},
            False,
        )


async def test_unknown_networks_are_kept_each_until_its_last_container_ends(one, autojump_clock):
    made = await lose_all(one, THERE, networks_too=True)
    blue, red = made[0].network.id, made[-1].network.id
    async with one.up() as cluster:
        for ending, kept in (([], {blue, red}), (made[1:], {blue}), (made[:1], set())):
            end(one, *ending)
            await in_sync(cluster)
            assert cluster.kept == kept
            assert {id_ for id_ in (blue, red) if names.bridge(id_) in one.state.links} == kept
        assert cluster.alarms == {}


@pytest.mark.parametrize("which", [0, -1])
async def test_nothing_is_deleted_while_the_record_of_any_kept_network_is_new(one, autojump_clock, which):
    made = await lose_all(one, THERE, networks_too=True)
    async with one.up() as cluster:
        await in_sync(cluster)
        assert not adopt.adoption_pending(cluster, cluster.features.endpoints.adoption)
        await cluster.writer.commit([made[which].network])
        assert adopt.adoption_pending(cluster, cluster.features.endpoints.adoption)


async def test_all_of_the_backup_that_have_ended_since_are_released(one, autojump_clock):
    async with one.up() as cluster:
        for request in (DUAL, RED):
            await networks.create_network(cluster, request)
        stays, *old = await run_on_both(one, cluster)
        one.save()
        await detach_in_batches(cluster.features.endpoints.ctx, [each.id for each in old])
        web = await one.run(cluster, "web")
    one.restore()
    async with one.up() as cluster:
        assert macs(cluster) == {stays.endpoint.mac, web.endpoint.mac}


async def test_a_container_is_cut_off_where_any_of_its_addresses_is_anothers_or_none_is_given_out(
    one, autojump_clock
):
    made = await lose_all(one, THERE)
    theirs = told_by_peer(
        made[0], host=PEER, ips=made[0].endpoint.ips[1:], index=77, apart=(made[0].endpoint.index,)
    )
    red = made[-1].network
    excluded = tuple(map(text_ip, made[-1].endpoint.ips))
    narrower = replace(red, version=Version(0, 9, PEER), body=replace(red.body, exclude=excluded))
    async with one.up() as cluster:
        await cluster.writer.commit([THERE, replace(theirs, id=b"o" * 16), narrower])
        await in_sync(cluster)
        assert macs(cluster) == {made[1].endpoint.mac, made[2].endpoint.mac}


async def test_a_new_identity_takes_over_the_endpoints_of_the_host_that_was_at_its_address(
    one, autojump_clock
):
    web = await lose_endpoint(one, THERE)
    former = b"f" * 16
    async with one.up() as cluster:
        before = Item(Kind.HOST, former, Version(0, 1, former), cluster.features.hosts.own_record.facts)
        await cluster.writer.commit([THERE, before, told_by_peer(web, host=former)])
        await in_sync(cluster)
        item = cluster.store.get(Kind.ENDPOINT, web.id)
        assert (item.body, item.origin, item.version) == (web.endpoint, cluster.me, (10, MOVED, cluster.me))
        assert [*cluster.attachments] == [web.id]


async def test_an_endpoint_that_a_peer_places_on_an_unknown_host_is_not_taken_over(one, autojump_clock):
    web = await lose_endpoint(one, THERE)
    async with one.up() as cluster:
        await cluster.writer.commit([THERE, told_by_peer(web, host=b"u" * 16)])
        await in_sync(cluster)
        assert len(cluster.attachments) == 0


@pytest.mark.parametrize("which", [0, -1])
async def test_the_tunnel_is_kept_for_as_long_as_the_encrypted_one_of_two_unknown_networks(
    one, autojump_clock, monkeypatch, which
):
    made = await lose_all(one, THERE, networks_too=True)
    network = made[which].network.id
    vxlan = one.state.links[names.vxlan(network)]
    one.state.links[vxlan.name] = replace(
        vxlan, vxlan=replace(vxlan.vxlan, local=tunnel.SITE.ljust(16, b"\0"))
    )
    monkeypatch.setattr(Tunnels, "ensure", lambda *_, **__: [])  # this kernel has no WireGuard
    monkeypatch.setattr(Tunnels, "drop", lambda *_, **__: None)
    async with one.up() as cluster:
        await adopt.finish_adoptions(cluster.features.endpoints.ctx)
        assert cluster.tunnel() is not None
        end(one, *(each for each in made if each.network.id == network))
        await adopt.finish_adoptions(cluster.features.endpoints.ctx)
        assert (cluster.tunnel(), len(cluster.kept)) == (None, 1)


async def test_the_hosts_own_endpoint_is_adopted_under_the_hosts_name(one, autojump_clock):
    async with one.up() as cluster:
        one.save()
        blue = await networks.create_network(cluster, replace(BLUE, host_access=True))
        await one.run(cluster, "web")
        await hostaccess.reconcile_endpoint(cluster.features.endpoints.ctx, blue)
        await cluster.reconciler.settled()
        had = {each.ips: each.name for each in cluster.endpoints.values() if each.name != "web"}
    one.restore()
    before = copy.deepcopy(one.state)
    async with one.up() as cluster:
        await in_sync(cluster)
        assert len(had) == 1
        assert had.items() < {each.ips: each.name for each in cluster.endpoints.values()}.items()
        assert one.state == before


async def test_an_overlay_is_not_written_anew_by_a_host_that_knows_of_a_member(one, autojump_clock):
    await lose_network(one)
    one.append_to_journal([Item(Kind.MEMBER, PEER, Version(1, 0, b"s" * 16), member("192.0.2.2"))])
    async with one.up() as cluster:
        assert [*cluster.store.all(Kind.NETWORK)] == []


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_a_network_whose_removal_was_cut_short_is_not_adopted(one, autojump_clock, driver):
    async with one.up() as cluster:
        blue = await networks.create_network(cluster, replace(BLUE, driver=driver))
        one.save()
        await one.run(cluster, "web")
    one.restore()
    one.append_to_journal([Item(blue.kind, blue.id, Version(9, 0, PEER), Removed("blue"), dead=True)])
    async with one.up() as cluster:
        await in_sync(cluster)
        assert (len(cluster.networks), one.state.links, [*cluster.alarms]) == (0, {}, ["cut-off"])


@pytest.mark.parametrize(
    "asked",
    [{"internal": True}, {"options": {"isolate-ports": "yes"}}, {"ipv6": True}, {"driver": "overlay"}],
)
async def test_a_network_that_differs_from_the_default_bridge_does_not_get_its_name(
    one, autojump_clock, asked
):
    async with one.up() as cluster:
        one.save()
        await networks.create_network(cluster, NetworkRequest("blue", **{"driver": "bridge", **asked}))
        await one.run(cluster, "web")
    one.restore()
    async with one.up() as cluster:
        assert networks.nameless_networks(cluster) == [*cluster.networks] != []


async def test_a_second_plain_bridge_does_not_get_the_name_of_the_default_one(one, autojump_clock):
    async with one.up() as cluster:
        await networks.ensure_default_bridge(cluster)
        one.save()
        blue = await networks.create_network(cluster, NetworkRequest("blue", "bridge"))
    one.restore()
    async with one.up() as cluster:
        assert networks.nameless_networks(cluster) == [blue.id]


async def test_subnets_that_were_added_to_several_networks_are_added_again(one, autojump_clock):
    async with one.up() as cluster:
        for request in (DUAL, RED):
            await networks.create_network(cluster, replace(request, driver="bridge"))
        one.save()
        for n, name in enumerate(("blue", "red", "blue", "red"), 5):
            await update_network(
                cluster, name, NetworkUpdate(add_subnets=(f"10.{n}.0.0/24", f"fd00:{n}::/64"))
            )
        await one.run(cluster, "web")
        wider = {id_: network.subnets for id_, network in cluster.networks.items()}
    one.restore()
    async with one.up() as cluster:
        assert {id_: network.subnets for id_, network in cluster.networks.items()} == wider


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_networks_and_subnets_that_have_records_are_not_written_again(one, autojump_clock, driver):
    async with one.up() as cluster:
        await networks.create_network(cluster, replace(DUAL, driver=driver))
        one.save()
        await one.run(cluster, "web")
    one.restore()
    with capture_logs() as logs:
        async with one.up() as cluster:
            assert len(cluster.attachments) == 1
    assert [each["event"] for each in logs if "adopted" in each["event"]] == []


async def test_the_default_bridge_is_known_again_in_any_pool(one, autojump_clock):
    one.configure('[pools]\nv4 = ["10.8.0.0/16", "10.1.0.0/16"]\n')
    await lose_network(one, replace(BLUE, driver="bridge"))
    async with one.up() as cluster:
        assert [each.name for each in cluster.networks.values()] == ["bridge"]


async def test_a_subnet_that_a_network_of_the_backup_has_is_not_added_and_the_start_goes_on(
    one, autojump_clock
):
    async with one.up() as cluster:
        await networks.create_network(cluster, replace(BLUE, driver="bridge"))
        red = await networks.create_network(cluster, NetworkRequest("red", subnets=("10.2.0.0/24",)))
        one.save()
        await cluster.writer.commit([Item(red.kind, red.id, Version(9, 0, PEER), Removed("red"), dead=True)])
        await update_network(cluster, "blue", NetworkUpdate(add_subnets=("10.2.0.0/24",)))
        await one.run(cluster, "web")
    one.restore()
    async with one.up() as cluster:
        assert (len(cluster.attachments), len(networks.find_by_name_or_id(cluster, "blue").body.subnets)) == (
            1,
            1,
        )


async def test_a_network_gets_its_name_back_only_with_all_options_that_the_kernel_told(one, autojump_clock):
    asked = replace(BLUE, driver="bridge", options={"isolate-ports": "yes", "allow": "forwarding"})
    await lose_network(one, asked)
    async with one.up() as cluster:
        with pytest.raises(Conflict, match="option isolate-ports is yes, not no"):
            await ensure_network(cluster, replace(asked, options={"allow": "forwarding"}))
        assert (await ensure_network(cluster, asked))[0].body.options == asked.options


async def test_its_second_subnet_alone_gives_a_network_its_name_back(one, autojump_clock):
    web = await lose_network(one, DUAL)
    async with one.up() as cluster:
        named, _ = await ensure_network(cluster, replace(DUAL, subnets=DUAL.subnets[1:]))
        assert (named.id, named.body.subnets) == (web.network.id, web.network.body.subnets)
