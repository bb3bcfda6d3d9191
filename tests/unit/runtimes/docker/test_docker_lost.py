"""Docker's requests about networks and endpoints whose ids were lost with this host's state."""

import pytest
from msgspec.structs import replace

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network
from meshd.runtimes.docker import binding
from meshd.runtimes.docker.cnm import driver
from meshd.runtimes.docker.cnm.protocol import CreateEndpoint, EndpointIdRequest, InterfaceAddresses
from tests.support.cluster import BOOT
from tests.support.world import World, attach


@pytest.fixture
async def host():
    (made,) = World().hosts
    for number, name in enumerate(("blue", "red"), 1):
        await create_network(
            made, NetworkRequest(name, subnets=(f"10.{number}.0.0/24", f"fd00:{number}::/64"))
        )
    return made


@pytest.mark.parametrize("given", [{"Address": "10.2.0.9/24"}, {"AddressIPv6": "fd00:2::9/64"}], ids=str)
async def test_a_new_container_finds_its_network_again_by_an_address_of_either_family(host, given):
    await driver.create_endpoint(
        host.features.docker.ctx, CreateEndpoint("d0c", "e1", InterfaceAddresses(**given))
    )
    assert binding.network_of(host, "d0c").body.name == "red"
    assert [host.networks[each.network].name for each in host.endpoints.values()] == ["red"]


@pytest.mark.parametrize("spared", ["", "another network's", "not joined", "attached since the start"])
async def test_of_a_backups_endpoints_all_are_released_that_docker_has_put_back(host, spared):
    ids = [(await attach(host, AttachRequest("blue", Netns(cookie, BOOT)))).id for cookie in (1, 2)]
    for id_ in ids:  # their devices are in the host's namespace
        host.attachments[id_] = replace(
            host.attachments[id_],
            owner=binding.attachment_owner("other" if spared == "another network's" else "d0c", id_.hex()),
            netns_path="" if spared == "not joined" else "docker:/x",
        )
    host.features.endpoints.adoption.inherited = (
        {} if spared == "attached since the start" else dict(host.attachments)
    )
    await driver.delete_endpoint(host.features.docker.ctx, EndpointIdRequest("d0c", "lost"))
    assert [*host.endpoints] == (ids if spared else [])
