"""Fixtures for CNI operations on hosts in memory."""

import json

import pytest

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.networks import networks
from tests.support.world import World
from tests.unit.runtimes.cni.cni_calls import Runtime, address_dump, default_dump, link_answer

V4, V6 = "10.1.0.0/24", "fd00:1::/64"


@pytest.fixture
async def world(nursery):
    world = World()
    world.nursery = nursery
    (host,) = world.hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", (V4, V6)))
    return world


@pytest.fixture
def host(world):
    return world.hosts[0]


@pytest.fixture
def runtime(host, tmp_path):
    (tmp_path / "cni-del").mkdir()
    return Runtime(host, tmp_path)


def mine(host):
    return [endpoint for endpoint in host.endpoints.values() if endpoint.host == host.me]


def configured(**said):
    return json.dumps({"cniVersion": "1.1.0", "name": "blue"} | said).encode()


async def attached(host, runtime):
    told = await runtime.call("ADD")
    (endpoint,) = mine(host)
    runtime.link = link_answer(endpoint.mac)
    runtime.addresses = address_dump((endpoint.ips[0], 24), (endpoint.ips[1], 64))
    v6 = bytes.fromhex("fd000001") + bytes(11) + b"\1"
    runtime.routes = default_dump((bytes((10, 1, 0, 1)), 4, 0), (v6, 4, 1024))
    host.kernel.moved = {a.peer_if for a in host.attachments.values()}
    return told, endpoint
