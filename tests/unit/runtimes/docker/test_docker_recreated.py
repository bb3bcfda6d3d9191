"""A Docker network whose meshd network was removed and created again."""

import pytest
import trio

from meshd.features.networks.removal import remove_network
from meshd.features.networks.update import write_encrypted_record
from meshd.runtimes.docker.binding import reserve_all_aux_addresses
from tests.support.world import World, free_counts
from tests.unit.runtimes.docker.dockerd import EP, EP2, NET, Engine, blue, site

NAME = {"network": "blue"}
BOTH = ("10.1.0.0/20", "fd00:1::/64")


async def recreate(host, **settings):
    await remove_network(host, "blue")
    return await blue(host, **settings)


@pytest.mark.parametrize(("options", "ipam"), [(NAME, NAME), (NAME, {}), ({}, NAME), ({}, {})])
async def test_containers_start_on_every_host_after_each_recreation(options, ipam):
    world = World(2)
    await blue(world.hosts[0], subnets=BOTH)
    engines = [Engine(host) for host in world.hosts]
    for engine in engines:
        assert await engine.create(options=options, ipam=ipam, pool=BOTH[0], v6=BOTH[1]) == {}
    for creator in world.hosts:
        new = await recreate(creator, subnets=BOTH)
        for engine in engines:
            assert "Err" not in await engine.run(EP, families=(4, 6))
            assert "Err" not in await engine.run(EP2, ip="10.1.0.77", ip6="fd00:1::77", families=(4, 6))
            assert ("f" * 12, ["10.1.0.77", "fd00:1::77"]) in engine.endpoints()
            assert [each.network for each in engine.cluster.endpoints.values()] == [new.id] * 2
            await engine.stop(EP2)
            await engine.stop(EP, release=False)


async def test_an_unused_address_of_the_new_network_is_released():
    engine = await site()
    await recreate(engine.cluster)
    body = {"PoolID": engine.pools[NET, 4], "Address": "10.1.0.7"}
    await engine.well("IpamDriver.RequestAddress", body)
    assert engine.cluster.locks.reserved
    await engine.well("IpamDriver.ReleaseAddress", body)
    assert not engine.cluster.locks.reserved


async def test_containers_start_in_another_cluster_that_has_the_subnet():
    pools = (await site()).pools
    moved = Engine(World().hosts[0])
    moved.pools = pools
    moved.cluster.entropy(1)  # or both worlds would draw the same id for blue
    body = {"PoolID": pools[NET, 4], "Address": "10.1.0.7"}
    assert "no network has subnet 10.1.0.0/20" in await moved.refused("IpamDriver.RequestAddress", body)
    assert (await blue(moved.cluster)).id.hex() not in pools[NET, 4]
    for _ in range(2):
        assert "Err" not in await moved.run()
        await moved.stop()
        await recreate(moved.cluster)


@pytest.mark.parametrize(
    "other", [{"subnets": ("10.2.0.0/20", BOTH[1])}, {"gateways": ("10.1.0.9",)}, {"subnets": BOTH[:1]}]
)
async def test_a_new_network_that_does_not_fit_is_refused_with_dockers_subnets(other):
    engine = await site(subnets=BOTH)
    await recreate(engine.cluster, **{"subnets": BOTH} | other)
    refusal = await engine.refused("IpamDriver.RequestAddress", {"PoolID": engine.pools[NET, 4]})
    assert "does not fit this Docker network, which has subnet 10.1.0.0/20 (gateway 10.1.0.1) and" in refusal
    assert "meshctl docker sync" in refusal


async def test_aux_addresses_are_reserved_on_the_new_network_for_all_hosts():
    world = World(2)
    await blue(world.hosts[0])
    one, two = map(Engine, world.hosts)
    assert await one.create(options=NAME, ipam=NAME, aux={"near": "10.1.0.2", "far": "10.1.15.2"}) == {}
    assert await two.create(options=NAME, ipam=NAME) == {}
    await recreate(two.cluster)
    for _ in range(2):
        assert "Err" not in await one.run()
        for engine in (one, two):
            for address in ("10.1.0.2", "10.1.15.2"):
                body = {"PoolID": engine.pools[NET, 4], "Address": address}
                assert "in use" in await engine.refused("IpamDriver.RequestAddress", body)
        await one.stop()
        reserve_all_aux_addresses(one.cluster)
    await one.well("NetworkDriver.DeleteNetwork", {"NetworkID": NET})
    assert free_counts(one.cluster) == {}


async def test_an_internal_docker_network_follows_only_an_internal_network():
    engine = Engine(World().hosts[0])
    await blue(engine.cluster, internal=True)
    assert await engine.create(options=NAME, ipam=NAME, **{"com.docker.network.internal": True}) == {}
    await recreate(engine.cluster)
    refusal = await engine.refused("IpamDriver.RequestAddress", {"PoolID": engine.pools[NET, 4]})
    assert "the new one is not internal" in refusal
    await recreate(engine.cluster, internal=True)
    assert "Err" not in await engine.run()


async def test_a_network_that_was_encrypted_later_is_recreated_encrypted(nursery):
    world = World(2)
    early, late = map(Engine, world.hosts)
    assert await early.create(options={}, ipam={}, pool=BOTH[0]) == {}
    (id_,) = early.cluster.networks
    await early.cluster.features.docker.ctx.kept_networks.match(NET, "shop")  # as after Docker's event
    world.nursery = nursery
    await write_encrypted_record(late.cluster, id_)
    assert await late.create(options={}, ipam={}, pool=BOTH[0]) == {}
    await late.cluster.features.docker.ctx.kept_networks.match(NET, "shop")
    await trio.testing.wait_all_tasks_blocked(0.2)
    for engine in (early, late):
        await remove_network(engine.cluster, next(iter(engine.cluster.networks)).hex())
        assert "Err" not in await engine.run()
        assert [each.options for each in engine.cluster.networks.values()] == [{"encrypted": "yes"}]
        await engine.stop()
