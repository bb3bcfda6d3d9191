"""A Docker network whose meshd network moves to another subnet."""

import pytest

from meshd.errors import Conflict
from meshd.features.networks.removal import remove_network
from meshd.features.networks.update import NetworkUpdate, update_network
from tests.support.api_site import Site
from tests.support.policy_site import PolicySite, file
from tests.support.world import World
from tests.unit.runtimes.docker.dockerd import EP, EP2, NET, NET2, Engine, blue, site

NAME = {"network": "blue"}
OLD, OLD6 = "10.1.0.0/20", "fd00:1::/64"
NEW, NEW6 = "10.2.0.0/20", "fd00:2::/64"


async def move(host, name="blue", old=(OLD,), new=(NEW,)):
    wanted = NetworkUpdate(add_subnets=new, retire_subnets=old)
    return await update_network(host, host.features.networks.grant_requests, name, wanted)


def placed(engine):
    """Return the network's name and the first address of the only endpoint."""
    (endpoint,) = engine.cluster.endpoints.values()
    return engine.cluster.network_name(endpoint.network), engine.endpoints()[0][1][0]


@pytest.mark.parametrize(("options", "ipam"), [(NAME, NAME), (NAME, {}), ({}, NAME), ({}, {})])
async def test_container_stays_on_its_network_after_another_takes_the_old_subnet(options, ipam):
    engine = Engine(World().hosts[0])
    await blue(engine.cluster)
    assert await engine.create(options=options, ipam=ipam, pool=OLD) == {}
    await move(engine.cluster)
    await blue(engine.cluster, "green")
    assert await engine.create(NET2, {"network": "green"}, {"network": "green"}) == {}
    for docker_id, expected in ((NET, ("blue", "10.2.0.2")), (NET2, ("green", "10.1.0.2"))):
        assert "Err" not in await engine.run(docker_id=docker_id)
        assert placed(engine) == expected
        await engine.stop(docker_id=docker_id, release=False)


async def test_network_that_was_recreated_under_another_name_is_followed():
    engine = Engine(World().hosts[0])
    assert await engine.create(ipam={}, pool=OLD) == {}
    await remove_network(engine.cluster, NET[:12])
    await blue(engine.cluster)
    await move(engine.cluster)
    await blue(engine.cluster, "green")
    assert "Err" not in await engine.run()
    assert placed(engine) == ("blue", "10.2.0.2")


async def test_old_subnet_is_refused_for_a_pool_that_names_no_network():
    engine = await site()
    await move(engine.cluster)
    body = {"AddressSpace": "meshd", "Pool": OLD, "Options": {}}
    assert "still has subnet 10.1.0.0/20" in await engine.refused("IpamDriver.RequestPool", body)


async def test_dockers_own_ipam_on_another_host_blocks_the_move():
    one, two = World(2).hosts
    item = await blue(one)
    assert await Engine(two).create(options=NAME, pool=OLD, gateway="10.1.0.1") == {}
    with pytest.raises(Conflict, match="uses Docker's own IPAM"):
        await move(one)
    assert [each.cidr for each in one.networks[item.id].subnets] == [OLD]


@pytest.mark.parametrize("dry_run", [True, False])
async def test_dockers_own_ipam_blocks_a_file_before_any_of_its_changes(dry_run):
    cluster = PolicySite()
    one, two = cluster.world.hosts
    await blue(one)
    assert await Engine(two).create(options=NAME, pool=OLD, gateway="10.1.0.1") == {}
    text = f"[network.blue]\nsubnets = '{NEW}'\nisolate = {{}}"
    error = await cluster.refused("POST", "apply", file(text, dry_run=dry_run))
    assert error["what"].endswith("own IPAM, which cannot move to another subnet")
    assert error["unchanged"]


async def test_dockers_own_ipam_on_a_host_that_was_away_is_refused_with_advice():
    world = World(2)
    one, two = world.hosts
    await blue(one)
    engine = Engine(two)
    assert await engine.create(options=NAME, pool=OLD, gateway="10.1.0.1") == {}
    world.down = {two.me}
    await move(one)
    world.down = set()
    world.heal()
    body = {"NetworkID": NET, "EndpointID": EP, "Interface": {"Address": "10.1.0.2/20"}}
    assert "meshctl docker create blue" in await engine.refused("NetworkDriver.CreateEndpoint", body)


async def test_family_that_docker_asks_for_cannot_be_given_up():
    engine = Engine(World().hosts[0])
    await blue(engine.cluster)
    await move(engine.cluster, new=(NEW, NEW6))
    assert await engine.create(options=NAME, ipam=NAME, v6="") == {}
    with pytest.raises(Conflict, match="needs an IPv6 subnet"):
        await move(engine.cluster, old=(NEW, NEW6), new=(OLD,))


@pytest.mark.parametrize("fixed", [{"ip": "10.1.0.77"}, {"ip6": "fd00:1::77"}, {"ip6": "fd00:1::2"}])
async def test_fixed_address_survives_a_restart_without_the_helper(fixed):
    engine = await site(subnets=(OLD, OLD6))
    await move(engine.cluster, old=(), new=(NEW, NEW6))  # so that the container starts with their routes
    assert "Err" not in await engine.run(families=(4, 6), **fixed)
    (warning,) = await move(engine.cluster, old=(OLD, OLD6), new=(NEW, NEW6))
    assert f"with a fixed address: {EP[:12]};" in warning
    await engine.stop()
    assert "Err" not in await engine.run(EP2, families=(4, 6), **fixed)
    assert {*fixed.values()} <= {*engine.endpoints()[0][1]}


async def test_address_that_was_automatic_is_refused_with_advice_for_docker():
    engine = await site()
    await move(engine.cluster, old=())
    await engine.run()
    assert await move(engine.cluster) == []
    await engine.stop()
    body = {"PoolID": engine.pools[NET, 4], "Address": "10.1.0.2"}
    assert "meshctl docker create blue --name blue-new" in await engine.refused(
        "IpamDriver.RequestAddress", body
    )


@pytest.mark.parametrize(
    ("has", "asked", "families"),
    [
        ((OLD,), {"subnets": [NEW], "gateways": ["10.2.0.9"]}, [4]),
        ((OLD,), {"ipv6": True}, [4, 6]),
        ((OLD,), {"subnets": [OLD, NEW6], "ipv6": True}, [4, 6]),
        ((OLD, OLD6), {"subnets": [NEW]}, [4, 6]),
    ],
)
async def test_advised_command_gives_the_network_what_a_compose_file_asks(has, asked, families):
    api = Site(1)
    item = await blue(api.cluster, subnets=has)
    request = {"name": "blue", **asked}
    _, advice = await api.ask("POST", "/v1/compose/subnets/blue", request)
    body = {"add-subnet": [], "gateway": [], "retire-subnet": []}
    for word in advice["command"].removeprefix("meshctl network update blue ").split():
        option, value = word.removeprefix("--").split("=")
        body[option].append(value)
    change = {f"{option.replace('-', '_')}s": values for option, values in body.items()}
    assert (await api.ask("PATCH", "/v1/networks/blue", change))[0] == 200

    assert [6 if ":" in each.cidr else 4 for each in api.cluster.networks[item.id].subnets] == families
    comparison = {"request": request, "only": ["subnet", "gateway"]}
    assert await api.ask("POST", "/v1/networks/compare/blue", comparison) == (200, [])
    assert await api.ask("POST", "/v1/compose/subnets/blue", request) == (200, {"command": ""})
