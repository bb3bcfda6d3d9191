"""Which network a Docker network is, while networks come and go and calls overlap."""

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from meshd.core.state.addresses.usage import IndexUsageTracker
from meshd.core.state.networks.docker import CreateArguments
from meshd.errors import Conflict, NotFound, Unavailable
from meshd.features.networks.removal import remove_network
from meshd.model import DockerNetwork, Subnet
from meshd.runtimes.docker import binding
from meshd.runtimes.docker.binding import (
    binding_of,
    ensure_bound_network,
    find_network_by_subnets,
    find_or_recreate_by_subnet,
    network_of,
    reserve_all_aux_addresses,
    unbind,
)
from tests.support.world import World, free_counts, unsigned
from tests.unit.runtimes.docker.dockerd import EP, EP2, NET, NET2, Engine, blue, site

V4, V6 = Subnet("10.1.0.0/20", "10.1.0.1"), Subnet("fd00:1::/64", "fd00:1::1")
BOTH = (V4.cidr, V6.cidr)
NAMED, BY_SUBNET = CreateArguments(NET, {"network": "blue"}, ()), CreateArguments(NET, {}, (V4,))


async def bind(host, wanted):
    return await binding.bind_docker_network(
        host.features.endpoints.ctx, host.features.networks.cluster_lock, wanted
    )


@pytest.fixture
def host():
    return World().hosts[0]


@pytest.mark.parametrize(("told", "kept"), [((), (V4, V6)), ((V4,), (V4,))])
async def test_the_record_has_dockers_subnets_or_else_the_networks_and_is_written_once(host, told, kept):
    item = await blue(host, subnets=BOTH)
    wanted = replace(NAMED, subnets=told, aux=("10.1.0.9", "10.1.0.1", "10.1.0.8"), ours=False)
    await bind(host, wanted)
    aux = (bytes((10, 1, 0, 9)), bytes((10, 1, 0, 8)))
    assert binding_of(host, NET) == DockerNetwork(NET, item.id, "blue", kept, "", (8, 9), False, aux)
    host.disk.full = True
    assert unsigned(await bind(host, wanted)) == item


async def test_a_network_is_known_by_its_id_before_its_name(host):
    await blue(host, "other", subnets=("10.9.0.0/24",))
    item = await blue(host)
    await bind(host, NAMED)
    host.take(replace(item, version=item.version._replace(counter=9), body=replace(item.body, name="red")))
    assert network_of(host, NET).id == item.id


@pytest.mark.parametrize("other", [{"name": "red"}, {"gateways": ("10.1.0.9",)}, {"subnets": BOTH[:1]}])
async def test_a_network_that_differs_takes_a_removed_ones_place_only_when_docker_asks(host, other):
    await blue(host, subnets=BOTH)
    await bind(host, replace(NAMED, aux=("10.1.0.8",)))
    await remove_network(host, "blue")
    new = await blue(host, **{"subnets": BOTH} | other)
    reserve_all_aux_addresses(host)
    assert (
        unsigned(await find_or_recreate_by_subnet(host, host.features.networks.cluster_lock, V4.cidr)) == new
    )
    with pytest.raises(NotFound, match="was removed"):
        network_of(host, NET)
    await bind(host, replace(NAMED, options={"network": new.body.name}))
    assert unsigned(network_of(host, NET)) == new


async def test_a_network_that_has_the_subnet_stays_when_the_docker_network_is_refused(host):
    item, commit = await blue(host), host.writer.commit

    async def fails_once(*_):
        host.writer.commit = commit
        raise Unavailable("the disk is full")

    with pytest.raises(Conflict, match="internal is no, not yes"):
        await bind(host, replace(BY_SUBNET, internal=True))
    host.writer.commit = fails_once
    with pytest.raises(Unavailable):
        await bind(host, BY_SUBNET)
    assert [*host.networks] == [item.id]


async def test_a_network_goes_with_a_call_that_is_cancelled_before_its_record(host):
    commit = host.writer.commit

    async def cancelled(items, forget=()):
        if any(isinstance(item.body, DockerNetwork) for item in items):
            scope.cancel()
        await trio.lowlevel.checkpoint()
        await commit(items, forget)

    host.writer.commit = cancelled
    with trio.CancelScope() as scope:
        await bind(host, BY_SUBNET)
    assert (scope.cancelled_caught, host.networks) == (True, {})


async def test_docker_networks_of_one_subnet_share_a_network_that_goes_with_the_last(host):
    apart = await blue(host, subnets=("10.9.0.0/24",))
    own = await bind(host, CreateArguments("c" * 64, {}, ()))
    async with trio.open_nursery() as nursery:
        for docker_id in (NET, NET2):
            nursery.start_soon(bind, host, replace(BY_SUBNET, docker_id=docker_id))
    shared = network_of(host, NET)
    assert (
        binding_of(host, NET).network,
        unsigned(await find_or_recreate_by_subnet(host, host.features.networks.cluster_lock, "10.9.0.0/24")),
    ) == (b"", apart)
    await unbind(host.features.endpoints.ctx, NET)
    assert [*host.networks] == [apart.id, own.id, shared.id]
    await unbind(host.features.endpoints.ctx, NET2)
    assert [*host.networks] == [apart.id, own.id]


@pytest.mark.parametrize("first", [ensure_bound_network, unbind])
async def test_a_network_is_made_anew_once_and_not_after_docker_has_removed_it(host, first):
    async def second():
        if first is unbind:
            with pytest.raises(NotFound):
                await ensure_bound_network(host, host.features.networks.cluster_lock, NET)
        else:
            await ensure_bound_network(host, host.features.networks.cluster_lock, NET)

    await remove_network(host, (await bind(host, BY_SUBNET)).id.hex())
    written = len(host.disk.batches)
    async with trio.open_nursery() as nursery, host.locks.docker_network_lock:
        for call in (
            (lambda: ensure_bound_network(host, host.features.networks.cluster_lock, NET))
            if first is ensure_bound_network
            else (lambda: unbind(host.features.endpoints.ctx, NET)),
            second,
        ):
            nursery.start_soon(call)
            await trio.testing.wait_all_tasks_blocked()
        assert len(host.disk.batches) == written
    assert len(host.networks) == (first is ensure_bound_network)


async def test_a_container_does_not_wait_for_another_docker_network(host):
    item = await bind(host, BY_SUBNET)
    async with host.locks.docker_network_lock:
        assert unsigned(await ensure_bound_network(host, host.features.networks.cluster_lock, NET)) == item


async def test_of_networks_with_one_subnet_the_one_in_use_here_is_taken_or_else_the_lower_id():
    world = World(2)
    world.gossip = False
    engines = [*map(Engine, world.hosts)]
    for engine, docker_id in zip(engines, (NET, NET2), strict=True):
        await engine.create(docker_id, ipam={}, pool=V4.cidr)
    ids = [next(iter(host.networks)) for host in world.hosts]
    higher = ids.index(max(ids))
    engine, docker_id = engines[higher], (NET, NET2)[higher]
    await engine.run(docker_id=docker_id)
    world.heal()
    assert network_of(engine.cluster, docker_id).id == max(ids)
    await engine.stop(docker_id=docker_id)
    assert (
        network_of(engine.cluster, docker_id).id
        == find_network_by_subnets(engine.cluster, [V4.cidr]).id
        == min(ids)
    )


async def test_an_aux_address_of_dockers_own_ipam_is_refused_where_it_is_in_use(host):
    await blue(host)
    await bind(host, replace(NAMED, aux=("10.1.0.8",)))
    with pytest.raises(Conflict, match="in use"):
        await bind(host, replace(NAMED, docker_id=NET2, aux=("10.1.0.7", "10.1.0.8")))
    assert binding_of(host, NET2) is None


async def test_a_network_made_anew_is_found_among_others_and_needs_only_the_gateways_that_docker_has(host):
    await blue(host, "other", subnets=("10.9.0.0/24",))
    await blue(host, subnets=BOTH)
    await bind(host, replace(NAMED, subnets=(V4, Subnet(V6.cidr, ""))))
    await remove_network(host, "blue")
    new = await blue(host, subnets=BOTH)
    assert unsigned(network_of(host, NET)) == new


async def test_any_subnet_of_any_docker_network_has_it_made_anew_and_a_part_does_not_stand_for_it(host):
    await bind(host, CreateArguments(NET2, {}, (Subnet("10.9.0.0/24", "10.9.0.1"),)))
    await bind(host, replace(BY_SUBNET, subnets=(V4, V6), ipv6=True))
    await remove_network(host, NET[:12])
    await blue(host)
    assert network_of(host, NET) is None
    await remove_network(host, "blue")
    assert (
        await find_or_recreate_by_subnet(host, host.features.networks.cluster_lock, V6.cidr)
    ).body.subnets == (V4, V6)


async def test_all_lans_that_have_a_subnet_are_named(host):
    Engine(host)
    for number in (3, 1, 2):
        await blue(host, f"lan{number}", "macvlan", parent=f"eth0.{number}")
    with pytest.raises(Conflict, match="networks lan1 and lan2 and lan3 have subnet"):
        find_network_by_subnets(host, [V4.cidr])


async def test_all_aux_addresses_of_all_docker_networks_are_kept_over_a_restart_and_freed_with_them(host):
    await blue(host, subnets=BOTH)
    aux = {NET: ("10.1.0.7", "10.1.0.8"), NET2: ("10.1.0.9", "fd00:1::dead:beef")}
    for docker_id, ips in aux.items():
        await bind(host, replace(NAMED, docker_id=docker_id, aux=ips))
    assert host.locks.reserved == {}
    host.usage = IndexUsageTracker()
    reserve_all_aux_addresses(host)
    for docker_id, kept in ((NET, 4), (NET2, 2)):
        assert [*free_counts(host).values()] == [kept, kept], "as indices and as single addresses"
        await unbind(host.features.endpoints.ctx, docker_id)
    assert free_counts(host) == {}


async def test_all_that_docker_forgot_goes_with_its_network():
    engine = await site()
    for endpoint in (EP, EP2):
        await engine.run(endpoint)
    await unbind(engine.cluster.features.endpoints.ctx, NET)
    assert engine.endpoints() == []
