"""What the daemon concludes from the records about the ends of tracked connections."""

import msgspec
import pytest

from meshd.core.plan import names
from meshd.core.state.networks import kubernetes
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import KernelError
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network
from meshd.features.policy.enforce import surroundings
from meshd.features.policy.enforce.surroundings import EndedEndpoint, collect_surroundings
from tests.support.world import World, attach

OTHER_ID = bytes(16)
OTHER_MAC = bytes(6)


@pytest.fixture
async def host():
    """A host in sync, with a local endpoint and a remote one that was created 1,000 seconds ago."""
    world = World(2)
    await create_network(world.hosts[0], NetworkRequest("blue"))
    for each in world.hosts:
        await attach(each, AttachRequest("blue", Netns(7, each.boot_id)))
    world.time += 1000
    world.hosts[0].may_delete_unrecorded = lambda: True
    return world.hosts[0]


def seconds_since_end(host, noticed_s, id_=None, **differences):
    """Return how long ago a former holder of the remote endpoint's address counts as ended."""
    holder, record = next(each for each in host.endpoints.items() if each[1].host != host.me)
    former = msgspec.structs.replace(record, **differences)
    ended = {former.ips[0]: EndedEndpoint(id_ or holder, former, host.clock.now() - noticed_s)}
    return collect_surroundings(host, (), ended).ended[former.ips[0]]


async def test_an_endpoint_counts_as_ended_before_its_successor_began_even_if_gossip_was_late(host):
    assert seconds_since_end(host, 2000, OTHER_ID, mac=OTHER_MAC) == pytest.approx(2000, abs=5)
    assert 1000 < seconds_since_end(host, 400, OTHER_ID, mac=OTHER_MAC) < 1005
    assert 1000 < seconds_since_end(host, 400, created_ms=1) < 1005


async def test_a_record_that_has_returned_or_was_rebuilt_ends_no_connection(host):
    assert seconds_since_end(host, 400) == float("inf")
    assert seconds_since_end(host, 400, OTHER_ID, created_ms=1) == float("inf")


async def test_a_host_that_may_lack_records_takes_no_peer_for_an_outsider(host):
    assert collect_surroundings(host, (), {}).routed
    host.may_delete_unrecorded = lambda: False
    assert not collect_surroundings(host, (), {}).routed


async def test_conntrack_is_no_evidence_on_a_network_with_a_routing_container(host):
    await attach(host, AttachRequest("blue", Netns(8, host.boot_id), allow=("forwarding",)))
    assert not collect_surroundings(host, (), {}).routed


@pytest.mark.parametrize("bridge_netfilter", [False, True])
async def test_conntrack_is_evidence_about_a_kubernetes_node_only_with_br_netfilter(host, bridge_netfilter):
    id_, node = next(each for each in host.endpoints.items() if each[1].host != host.me)
    host.endpoints[id_] = msgspec.structs.replace(node, ifname=names.host(node.network))
    network = host.networks[node.network]
    host.networks[node.network] = msgspec.structs.replace(network, options={kubernetes.OPTION: "yes"})
    host.bridge_netfilter = bridge_netfilter
    assert (node.ips[0] in collect_surroundings(host, (), {}).neighbours) != bridge_netfilter


def test_no_connection_counts_as_dead_if_conntrack_cannot_be_read(monkeypatch):
    def refuse(_take):
        raise KernelError("conntrack")

    monkeypatch.setattr(surroundings, "read_tcp_tuples", refuse)
    suspects = {b"key": None}
    surroundings.spare_tracked(suspects)
    assert suspects == {}
