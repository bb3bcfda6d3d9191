"""A host that is asked for a name that it does not know catches up with its peers before it refuses."""

import pytest
import trio

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import NotFound
from meshd.features.networks import networks
from meshd.system.agent.peers import CATCH_UP_PEERS, CATCH_UP_S, CATCH_UPS_PER_S
from tests.support.api_site import WEB, Site
from tests.support.world import World
from tests.unit.runtimes.cni.cni_calls import Runtime
from tests.unit.runtimes.docker.dockerd import Engine


async def create_unheard(world, creator=-1):
    """Create the network blue on one host, and lose its gossip."""
    world.gossip = False
    await networks.create_network(world.hosts[creator], NetworkRequest(name="blue", subnets=("10.1.0.0/20",)))
    world.gossip = True


def count_syncs(host):
    """Return a list that gets the peer of each sync that ``host`` opens."""
    peers = []
    exchange = host.peers.streams.exchange

    async def counted(peer, address):
        peers.append(peer)
        return await exchange(peer, address)

    host.peers.streams.exchange = counted
    return peers


@pytest.mark.parametrize(("hosts", "creator"), [(2, 1), (3, 1), (3, 2)])
async def test_api_attaches_to_a_network_whose_gossip_was_lost(hosts, creator):
    site = Site(hosts)
    await create_unheard(site.world, creator)
    status, _ = await site.ask("POST", "/v1/endpoints", WEB)
    assert status == 201
    assert [line["result"] for line in site.log.lines] == ["ok"]


async def test_cni_attaches_to_a_network_whose_gossip_was_lost(tmp_path):
    world = World(2)
    await create_unheard(world)
    assert await Runtime(world.hosts[0], tmp_path).code("ADD") == (0, "")


async def test_docker_binds_to_a_network_whose_gossip_was_lost():
    world = World(2)
    await create_unheard(world)
    assert await Engine(world.hosts[0]).create(options={"network": "blue"}, ipam={"network": "blue"}) == {}


async def test_known_name_causes_no_sync_and_unknown_name_few():
    site = Site(6)
    synced = count_syncs(site.cluster)
    assert (await site.ask("POST", "/v1/networks", {"name": "blue"}))[0] == 201
    synced.clear()
    assert (await site.ask("GET", "/v1/networks/blue"))[0] == 200
    assert not synced
    assert (await site.ask("GET", "/v1/networks/red"))[0] == 404
    assert len(synced) == CATCH_UP_PEERS


async def test_flood_of_unknown_names_causes_a_limited_number_of_syncs():
    site = Site(2)
    synced = count_syncs(site.cluster)
    for _ in range(2 * int(CATCH_UPS_PER_S)):
        assert (await site.ask("GET", "/v1/networks/red"))[0] == 404
    assert len(synced) == CATCH_UPS_PER_S


async def test_silent_peer_does_not_hold_up_the_refusal(autojump_clock):
    async def unanswered(*_):
        await trio.sleep_forever()

    site = Site(2)
    site.cluster.peers.streams.exchange = unanswered
    with trio.fail_after(2 * CATCH_UP_S):
        assert (await site.ask("GET", "/v1/networks/red"))[0] == 404


@pytest.mark.parametrize(
    ("behind", "partial", "attempts"), [(True, False, 2), (False, False, 1), (True, True, 1)]
)
async def test_request_is_repeated_once_if_records_came_and_it_changed_nothing(behind, partial, attempts):
    world = World(2)
    if behind:
        await create_unheard(world)
    errors = []

    async def attempt():
        errors.append(NotFound("no network 'red'"))
        errors[-1].partial = partial
        raise errors[-1]

    with pytest.raises(NotFound):
        await world.hosts[0].peers.retry_if_behind(attempt)
    assert len(errors) == attempts
