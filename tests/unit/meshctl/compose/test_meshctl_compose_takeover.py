"""Creating a project's network while its subnet is taken. A daemon in memory gives the errors."""

from types import SimpleNamespace

import pytest
import trio

from meshctl import dockercli
from meshctl.compose.local import takeover, waiting
from meshctl.compose.model.networks import Network
from meshctl.errors import Failed, InvalidRequest
from meshd.model import HostFacts
from tests.support.composehosts import MemoryClient
from tests.support.world import World

SUBNET = "10.1.0.0/24"


@pytest.fixture
async def world(monkeypatch):
    """host2 has a route to SUBNET, and Docker has the project's network already."""
    world = World(3)
    world.hosts[0].hosts[world.hosts[1].me] = HostFacts("host2", bytes(4), 4789, 1500, routes=(SUBNET,))
    monkeypatch.setattr(dockercli, "meshd_networks", lambda _: [{"Name": "shop"}])
    monkeypatch.setattr(waiting, "POLL_S", 0)
    return world


async def set_up(world, *subnets):
    network = Network("shop", {"name": "shop", "subnets": subnets}, {}, {})
    before = SimpleNamespace(containers=lambda _: [], running=lambda _: set())
    plan = SimpleNamespace(
        me="host1", networks={"default": network}, before=before, project=SimpleNamespace(services={})
    )
    await trio.to_thread.run_sync(takeover.set_up_networks, MemoryClient(world.hosts[0]), None, plan, 0.05)


async def test_up_waits_for_the_host_whose_old_network_has_the_subnet(world, monkeypatch):
    monkeypatch.setattr(takeover, "unmigrated_hosts", lambda *_: ["host3", "host2"])
    with pytest.raises(Failed, match=r"gave up .* waits for meshctl compose up on host2"):
        await set_up(world, SUBNET)


async def test_up_does_not_wait_for_an_unrelated_route(world, monkeypatch):
    monkeypatch.setattr(takeover, "unmigrated_hosts", lambda *_: ["host3"])
    with pytest.raises(Failed, match=r"shop cannot be created: .* of host2"):
        await set_up(world, SUBNET)


async def test_subnets_that_overlap_each_other_are_not_blamed_on_a_host(world):
    with pytest.raises(InvalidRequest) as refused:
        await set_up(world, "10.2.0.0/24", "10.2.0.0/25")
    assert refused.value.hint == "use subnets that do not overlap"
