"""What Docker does with a pool that overlaps a route of its host: it asks for another, as long as it is given one."""

from ipaddress import ip_address, ip_network

import pytest
from msgspec.structs import replace

from meshd.errors import Conflict
from meshd.features.networks.removal import remove_network
from meshd.model import text_ip
from meshd.runtimes.docker.binding import ensure_bound_network
from meshd.runtimes.docker.cnm.plugin import PoolRequestLoopDetector
from meshd.runtimes.docker.cnm.protocol import RequestPool, RequestPoolResponse
from meshd.system.kernel.host.underlay import DefaultRoute, HostRoute
from tests.support.lan import STRANGER
from tests.support.world import World
from tests.unit.runtimes.docker.dockerd import EP, EP2, GATEWAY, NET, NET2, Engine, blue, site


@pytest.mark.parametrize(("v6", "subnet"), [(False, "10.1.0.0/20"), (True, "fd00:1::/64")])
async def test_docker_that_wants_another_pool_for_ever_is_told_to_name_the_one_there_is(v6, subnet):
    engine = await site(subnets=("10.1.0.0/20", "fd00:1::/64"))
    asked = {"AddressSpace": "meshd", "Pool": "", "Options": {"network": "blue"}, "V6": v6}
    for _ in range(2):  # a command that failed is tried again
        pools = [await engine.well("IpamDriver.RequestPool", asked) for _ in range(2)]
        said = await engine.refused("IpamDriver.RequestPool", asked)
        assert f"add --subnet {subnet}" in said
        assert "meshctl docker create blue" in said
        for pool in pools:
            await engine.well("IpamDriver.ReleasePool", {"PoolID": pool["PoolID"]})


async def test_a_pool_that_is_named_or_used_is_given_as_often_as_it_is_asked_for():
    engine = await site()
    asked = {"AddressSpace": "meshd", "Pool": "", "Options": {"network": "blue"}}
    for _ in range(5):
        await engine.well("IpamDriver.RequestPool", {**asked, "Pool": "10.1.0.0/20"})
    for _ in range(5):
        pool = await engine.well("IpamDriver.RequestPool", asked)
        await engine.well("IpamDriver.RequestAddress", {"PoolID": pool["PoolID"]})


async def test_another_pool_is_drawn_as_often_as_docker_wants_one():
    engine = await site()
    drawn = [(await engine.well("IpamDriver.RequestPool", {"Pool": ""}))["Pool"] for _ in range(6)]
    assert len(set(drawn)) > 1


async def test_dockers_own_ipam_can_join_a_lan_network_but_not_create_one():
    engine = Engine(World().hosts[0])
    cluster, pool = engine.cluster, "10.44.0.0/24"
    lan = {"pool": pool, "gateway": "10.44.0.1/24", "options": {"driver": "macvlan", "parent": "eth0"}}
    assert "--ipam-driver meshd" in (await engine.create(**lan))["Err"]
    assert not cluster.networks

    await blue(cluster, "yard", "macvlan", (pool,), parent="eth0", ip_range=("10.44.0.128/25",))
    assert await engine.create(**lan) == {}
    await remove_network(cluster, "yard")
    recreated = await ensure_bound_network(cluster, cluster.features.networks.cluster_lock, NET)
    assert recreated.body.ip_range == ("10.44.0.128/25",)


async def test_of_lans_with_one_subnet_docker_keeps_its_own_and_has_to_name_another():
    engine = Engine(World().hosts[0])
    cluster, pool = engine.cluster, "10.44.0.0/24"
    options = {"driver": "macvlan", "parent": "eth0"}
    assert await engine.create(ipam={}, pool=pool, ip_range=pool, options=options) == {}
    other = await engine.create(NET2, ipam={}, pool=pool, options={**options, "parent": "eth1"})
    assert "parent is eth0, not eth1" in other["Err"]
    for number in range(10, 18):  # ids are drawn: some of these come before that of Docker's network
        await blue(cluster, f"yard{number}", "macvlan", (pool,), parent=f"eth0.{number}")
    unnamed = {"AddressSpace": "meshd", "Pool": pool, "Options": {}}
    assert "meshctl docker create" in await engine.refused("IpamDriver.RequestPool", unnamed)
    assert await engine.create(NET2, {"network": "yard13"}, {"network": "yard13"}) == {}
    for endpoint, docker_id, parent in ((EP, NET, "eth0"), (EP2, NET2, "eth0.13")):
        before = set(cluster.endpoints)
        await engine.run(endpoint, docker_id)
        (made,) = cluster.endpoints.keys() - before
        assert cluster.networks[cluster.endpoints[made].network].options["parent"] == parent
        assert text_ip(cluster.endpoints[made].ips[0]) == "10.44.0.2", "each LAN has its own"


def test_the_only_free_pool_is_to_be_named_too_and_the_count_begins_anew():
    pools, call = PoolRequestLoopDetector(), (RequestPool(), RequestPoolResponse("id", "10.9.0.0/24", {}))
    for _ in range(2):
        pools.answered(*call)
        pools.answered(*call)
        with pytest.raises(Conflict) as refused:
            pools.answered(*call)
        assert refused.value.hint == "add --subnet 10.9.0.0/24"


async def test_the_id_that_docker_keeps_of_a_pool_has_the_network_only_where_that_was_named():
    engine = await site()
    (network,) = engine.cluster.networks
    for asked, id_ in (
        ({"Options": {"network": "blue"}}, f"{network.hex()}|10.1.0.0/20|"),
        ({"Pool": "10.1.0.0/20", "SubPool": "10.1.1.0/24"}, "|10.1.0.0/20|10.1.1.0/24"),
    ):
        assert (await engine.well("IpamDriver.RequestPool", asked))["PoolID"] == id_


async def test_a_range_that_is_wider_than_its_subnet_is_refused():
    asked = {"Pool": "10.9.0.0/24", "SubPool": "10.9.0.0/23"}
    assert "outside subnet" in await Engine(World().hosts[0]).refused("IpamDriver.RequestPool", asked)


async def test_who_names_no_gateway_gets_the_networks():
    engine = await site(gateways=("10.1.0.9",))
    asked = {"PoolID": engine.pools[NET, 4], "Options": GATEWAY}
    assert (await engine.well("IpamDriver.RequestAddress", asked))["Address"] == "10.1.0.9/20"


@pytest.mark.parametrize(
    ("subnet", "gateway"),
    [("10.44.0.0/24", "10.44.0.254/24"), ("10.45.0.0/24", "10.45.0.1/24"), ("10.46.0.0/24", "10.46.0.1/24")],
)
async def test_a_new_pool_gets_the_hosts_router_as_gateway_only_on_its_lan(subnet, gateway):
    engine = Engine(World().hosts[0])
    kernel = engine.cluster.kernel
    kernel.host_routes = [HostRoute(ip_network("10.44.0.0/24"), "eth0", connected=True)]
    on_lan, onlink = ip_address("10.44.0.254"), ip_address("10.46.0.254")
    kernel.default_hops = [DefaultRoute(4, 2, on_lan), DefaultRoute(4, 2, onlink)]
    pool = await engine.well("IpamDriver.RequestPool", {"Pool": subnet})
    asked = {"PoolID": pool["PoolID"], "Options": GATEWAY}
    assert (await engine.well("IpamDriver.RequestAddress", asked))["Address"] == gateway


@pytest.mark.parametrize(("v6", "free"), [(False, "10.1.16.0/20"), (True, "fd00:1:0:1::/64")])
async def test_a_drawn_pool_is_a_free_part_of_the_configured_ones(v6, free):
    engine = await site(subnets=("10.1.0.0/20", "fd00:1::/64"))
    settings = engine.cluster.settings
    engine.cluster.settings = replace(
        settings, pools=replace(settings.pools, v4=("10.1.0.0/19",), v6=("fd00:1::/63",))
    )
    for _ in range(6):
        pool = await engine.well("IpamDriver.RequestPool", {"V6": v6})
        assert pool["Pool"] == free
        await engine.well("IpamDriver.ReleasePool", pool)


async def test_a_macvlan_pool_assigns_unused_addresses_from_its_ip_range(autojump_clock):
    engine = Engine(World().hosts[0])
    await blue(engine.cluster, "yard", "macvlan", ("10.44.0.0/24",))
    engine.cluster.kernel.lan.held[ip_address("10.44.0.64").packed] = STRANGER
    pool = await engine.well("IpamDriver.RequestPool", {"Pool": "10.44.0.0/24", "SubPool": "10.44.0.64/26"})
    given = await engine.well("IpamDriver.RequestAddress", {"PoolID": pool["PoolID"]})
    assert given["Address"] == "10.44.0.65/24"
