"""The calls of Docker 28 and 29, shaped as moby's remote driver makes them."""

import pytest

from meshd.runtimes.docker.cnm import protocol as cnm
from tests.unit.runtimes.docker.dockerd import EP, EP2, NET, NET2, blue, site


@pytest.mark.parametrize(
    ("container", "options", "name"),
    [("web", {}, "web"), ("web", {"name": "own"}, "own"), ("w" * 300, {}, EP[:12])],
)
async def test_an_endpoint_is_named_after_the_container_that_asked_for_its_address(container, options, name):
    engine = await site(subnets=("10.1.0.0/24", "fd00:1::/64"))
    interface = {}
    for family, field in ((4, "Address"), (6, "AddressIPv6")):
        ask = {"PoolID": engine.pools[NET, family], "Options": {cnm.CONTAINER_NAME: container}}
        interface[field] = (await engine.well("IpamDriver.RequestAddress", ask))["Address"]
    create = {"NetworkID": NET, "EndpointID": EP, "Interface": interface, "Options": options}
    for _ in range(2):
        await engine.well("NetworkDriver.CreateEndpoint", create)
    assert [each for each, _ in engine.endpoints()] == [name]


async def test_an_interface_name_is_refused_since_docker_would_not_apply_it():
    engine = await site()
    assert "interface_name" in (await engine.run(**{cnm.IFNAME: "lan0"}))["Err"]
    assert engine.endpoints() == []


@pytest.mark.parametrize("order", [(4, 6), (6, 4)])
async def test_two_gateways_of_a_container_publish_a_port_each_in_its_family(order):
    engine = await site()
    await blue(engine.cluster, "six", subnets=("fd00:6::/64",))
    await engine.create(NET2, {"network": "six"}, {"network": "six"}, pool=None, v6="")
    ids = {4: {"NetworkID": NET, "EndpointID": EP}, 6: {"NetworkID": NET2, "EndpointID": EP2}}
    for family in order:
        await engine.run(
            ids[family]["EndpointID"], ids[family]["NetworkID"], families=(family,), name=f"v{family}"
        )
        options = {cnm.PORTMAP: [{"Proto": 6, "Port": 80, "HostPort": 8080}]}
        if family == order[1] == 4:
            options[cnm.IPV4_GATEWAY_ONLY] = True
        await engine.well("NetworkDriver.ProgramExternalConnectivity", ids[family] | {"Options": options})

    def published():
        return {each.name: each.published for each in engine.cluster.endpoints.values()}

    assert published() == {"v4": ("0.0.0.0:8080:80/tcp",), "v6": ("[::]:8080:80/tcp",)}
    await engine.well("NetworkDriver.RevokeExternalConnectivity", ids[6])
    assert published() == {"v4": ("0.0.0.0:8080:80/tcp", "[::]:8080:80/tcp"), "v6": ()}
    await engine.well("NetworkDriver.RevokeExternalConnectivity", ids[4])
    assert published() == {"v4": (), "v6": ()}
