"""The life of a --kubernetes network and of the hosts' own endpoints on it. Hosts are in memory."""

from types import SimpleNamespace

import pytest

from meshd.core.state.networks.matching import differences
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, InUse
from meshd.features.endpoints import hostaccess
from meshd.features.endpoints.detach import detach, release_from_earlier_boots
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network, settings_from_record
from meshd.features.networks.removal import finish_removals, keep_if_in_use, remove_network
from tests.support.cluster import BOOT
from tests.support.world import World, attach

OPTIONS = {"kubernetes": "yes"}
POD = AttachRequest("pods", Netns(1, BOOT))


async def housekeeping(*hosts):
    for host in hosts:
        await hostaccess.reconcile_all_endpoints(host.features.endpoints.ctx)
        await finish_removals(host)


async def cluster_of(count):
    hosts = World(count).hosts
    network = await create_network(hosts[0], NetworkRequest("pods", options=OPTIONS))
    await housekeeping(*hosts)
    return network, hosts


def endpoint_names(host):
    return sorted(endpoint.name for endpoint in host.endpoints.values())


@pytest.mark.parametrize(
    ("more", "words"),
    [({"driver": "bridge"}, "must be an overlay"), ({"internal": True}, "cannot be internal")],
)
async def test_a_pod_network_is_an_overlay_that_nodes_reach(more, words):
    with pytest.raises(BadRequest, match=words):
        await create_network(World().hosts[0], NetworkRequest("pods", options=OPTIONS, **more))


async def test_asking_again_compares_the_option():
    network, _ = await cluster_of(1)
    assert differences(settings_from_record(network), NetworkRequest("pods", options=OPTIONS)) == {}
    assert differences(settings_from_record(network), NetworkRequest("pods", host_access=True)) == {
        "option kubernetes": "option kubernetes is yes, not no"
    }


async def test_every_host_has_an_endpoint_before_its_first_pod_and_after_its_last():
    _, (one, two) = await cluster_of(2)
    before = dict(one.endpoints)
    assert endpoint_names(one) == ["host1", "host2"]
    pod = await attach(two, POD)
    assert [hostaccess.count_undrained_endpoints(host) for host in (one, two)] == [0, 1]
    await detach(two.features.endpoints.ctx, pod.id)
    await housekeeping(one, two)
    assert one.endpoints == before


async def test_a_node_keeps_its_endpoint_through_a_reboot_and_its_pods_do_not():
    _, (one, two) = await cluster_of(2)
    before = dict(one.endpoints)
    await attach(two, POD)
    two.boot_id = "the next boot"
    await hostaccess.resume_after_boot(two)
    await release_from_earlier_boots(two, two.features.addresses.former_addresses)
    await housekeeping(one, two)
    assert one.endpoints == before


async def test_only_pods_keep_the_network_from_being_removed():
    _, (one, two) = await cluster_of(2)
    pod = await attach(two, POD)
    with pytest.raises(InUse, match=r"has 1 endpoint, on host2 \(1\)"):
        await remove_network(one, "pods")
    await detach(two.features.endpoints.ctx, pod.id)
    network = await remove_network(one, "pods")
    assert not await keep_if_in_use(two, network)
    await housekeeping(one, two)
    assert (one.endpoints, one.networks, two.attachments) == ({}, {}, {})


async def test_a_pod_that_the_remover_missed_keeps_the_network_until_it_ends():
    network, (one, two) = await cluster_of(2)
    one.world.gossip = False
    pod = await attach(two, POD)
    await remove_network(one, "pods")
    one.world.heal()
    await hostaccess.handle_network_change(two.features.endpoints.ctx, network.id)
    assert await keep_if_in_use(two, network)
    await housekeeping(one, two)
    assert endpoint_names(one) == [pod.endpoint.name, "host2"]
    await detach(two.features.endpoints.ctx, pod.id)
    await housekeeping(one, two)
    assert (one.endpoints, one.networks) == ({}, {})


async def test_a_host_takes_no_second_address_while_its_first_may_be_adopted():
    network, (host,) = await cluster_of(1)
    (own,) = host.attachments
    attachment = host.attachments.pop(own)  # a peer still had the endpoint's record
    await housekeeping(host)
    assert list(host.endpoints) == [own]

    host.attachments[own] = attachment
    await detach(host.features.endpoints.ctx, own, force=True)
    host.features.endpoints.adoption.waiting[attachment.host_if] = SimpleNamespace(network=network.id)
    await housekeeping(host)
    assert not host.endpoints

    host.features.endpoints.adoption.waiting.clear()
    await housekeeping(host)
    assert endpoint_names(host) == ["host1"]
