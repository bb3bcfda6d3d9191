"""Calls of dockerd that come late, twice or with fields left out, and what the audit log has of all."""

import json

import pytest
from msgspec.structs import replace

from meshd.core.state.addresses.usage import IndexUsageTracker
from meshd.errors import BadRequest
from meshd.features.endpoints import amend
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.removal import remove_network
from meshd.model import ContainerRef, Kind
from meshd.runtimes.docker.cnm import plugin
from tests.support.cluster import BOOT
from tests.support.world import World, attach, free_counts
from tests.unit.runtimes.docker.dockerd import EP, EP2, EP3, NET, NET2, Engine, blue, site

IDS = {"NetworkID": NET, "EndpointID": EP}
DUAL = ("10.1.0.0/20", "fd00:1::/64")


@pytest.mark.parametrize("ports", [[], [{}]])
async def test_changes_and_refusals_are_logged_and_calls_without_effect_are_not(ports):
    engine = await site()
    await engine.run(ip="10.1.0.7", ports=ports)
    await engine.well("NetworkDriver.ProgramExternalConnectivity", IDS)
    await engine.stop()
    await engine.stop()
    await engine.refused("NetworkDriver.Join", IDS | {"EndpointID": EP * 2})
    await engine.well("NetworkDriver.DeleteNetwork", {"NetworkID": NET})
    verbs = ["attach", "publish", "unpublish", "detach"] if ports else ["attach", "detach"]
    assert [(line["verb"], line["object"], line["result"]) for line in engine.log.lines] == [
        ("docker-network-create", NET, "ok"),
        ("docker-address", f"{engine.pools[NET, 4]} 10.1.0.7", "ok"),
        *((f"docker-{verb}", f"{NET} {EP}", "ok") for verb in verbs),
        ("NetworkDriver.Join", f"{NET} {EP}", "not-found"),
        ("docker-network-remove", NET, "ok"),
    ]
    detach = engine.log.lines[-3]
    assert (detach["network"], detach["name"]) == ("blue", EP[:12])
    assert engine.cluster.locks.left == set()


@pytest.mark.parametrize(("hint", "sentence"), [("", "no way"), ("try\nthis", "no way; try this")])
def test_a_refusal_is_one_sentence(hint, sentence):
    assert json.loads(plugin.response_for_error(BadRequest("no\nway", hint)).body) == {
        "Err": sentence,
        "Error": sentence,
    }


async def test_options_and_interface_may_be_null():
    engine = Engine(World().hosts[0])
    await engine.well(
        "NetworkDriver.CreateNetwork",
        {"NetworkID": NET, "IPv4Data": [{"Pool": DUAL[0]}], "IPv6Data": [{"Pool": "::/0"}, {"Pool": ""}]},
    )
    made = await engine.well("NetworkDriver.CreateEndpoint", IDS)
    assert (made["Interface"]["Address"], made["Interface"]["AddressIPv6"]) == ("10.1.0.2/20", "")


async def test_addresses_that_docker_gave_are_not_answered_and_its_namespace_is_recorded():
    engine = await site(subnets=DUAL)
    made = await engine.run(families=(4, 6))
    assert (made["Interface"]["Address"], made["Interface"]["AddressIPv6"]) == ("", "")
    assert [each.netns_path for each in engine.cluster.attachments.values()] == [
        "docker:/var/run/docker/netns/1"
    ]


async def test_an_attachment_without_its_endpoint_is_no_endpoint_to_docker():
    engine = await site()
    await engine.run(ports=[{}])
    engine.cluster.endpoints.pop(next(iter(engine.cluster.attachments)))
    assert await engine.well("NetworkDriver.EndpointOperInfo", IDS) == {"Value": {}}
    assert await engine.well("NetworkDriver.RevokeExternalConnectivity", IDS) == {}
    assert "meshd has no endpoint" in await engine.refused("NetworkDriver.Join", IDS)


async def test_an_address_is_free_again_where_the_host_began_to_drain_before_its_endpoint_came():
    engine = await site()
    given = await engine.well("IpamDriver.RequestAddress", {"PoolID": engine.pools[NET, 4]})
    await engine.cluster.features.hosts.own_record.drain(True)
    assert "draining" in await engine.refused("NetworkDriver.CreateEndpoint", IDS | {"Interface": given})
    assert free_counts(engine.cluster) == {}


@pytest.mark.parametrize(
    ("spaces", "interface", "blamed"),
    [
        (("meshd", "meshd"), {"Address": "10.1.0.7/20"}, False),
        (("LocalDefault", "meshd"), {"Address": "10.1.0.7/20"}, True),
        (("meshd", "LocalDefault"), {"AddressIPv6": "fd00:1::7/64"}, True),
        (("LocalDefault", "meshd"), {"MacAddress": "02:00:00:00:00:07"}, False),
    ],
)
async def test_dockers_own_ipam_is_blamed_only_for_an_address_that_it_gave(spaces, interface, blamed):
    engine = await site(subnets=DUAL)
    await engine.run(ip="10.1.0.7", mac="02:00:00:00:00:07")
    v4, v6 = ([{"AddressSpace": space, "Pool": pool}] for space, pool in zip(spaces, DUAL, strict=True))
    await engine.well("NetworkDriver.CreateNetwork", {"NetworkID": NET2, "IPv4Data": v4, "IPv6Data": v6})
    body = {"NetworkID": NET2, "EndpointID": EP2, "Interface": interface}
    assert ("Docker's own IPAM" in await engine.refused("NetworkDriver.CreateEndpoint", body)) == blamed


async def test_too_many_ports_are_refused_before_any_is_chosen(monkeypatch):
    monkeypatch.setattr("meshd.core.plan.publish.PUBLISHED_PORTS_MAX", 2)
    engine, anywhere = await site(), {"HostPort": 0, "HostPortEnd": 0}
    assert "3 ports on one endpoint exceed the limit of 2" in (await engine.run(ports=[anywhere] * 3))["Err"]
    assert "Err" not in await engine.run(EP2, ports=[anywhere, {"HostPortEnd": 0}])
    named, drawn = sorted(
        int(text.split(":")[0]) for each in engine.cluster.endpoints.values() for text in each.published
    )
    assert (named, drawn >= 49153) == (8080, True)


async def test_the_pool_of_a_removed_network_gives_no_address_and_takes_any_back():
    engine = await site()
    await remove_network(engine.cluster, "blue")
    await blue(engine.cluster, "red")
    for pool, words in (
        (engine.pools[NET, 4], "network blue, which backs this Docker network, was removed"),
        ("|10.9.0.0/24|", "no network has subnet 10.9.0.0/24"),
        ("", "no meshd pool"),
    ):
        assert words in await engine.refused("IpamDriver.RequestAddress", {"PoolID": pool})
        assert await engine.well("IpamDriver.ReleaseAddress", {"PoolID": pool, "Address": "10.1.0.7"}) == {}


async def test_docker_ends_no_endpoint_of_another_runtime_or_host_by_releasing_its_address():
    engine = await site(2)
    for host, ip in zip(engine.cluster.world.hosts, ("10.1.0.7", "10.1.0.8"), strict=True):
        await attach(host, AttachRequest("blue", Netns(7, BOOT), ips=(ip,)))
        host.kernel.links.clear()
        await engine.well("IpamDriver.ReleaseAddress", {"PoolID": engine.pools[NET, 4], "Address": ip})
    assert len(engine.endpoints()) == 2


@pytest.mark.parametrize(
    ("kind", "left", "call", "stays"),
    [
        ("overlay", False, "ReleaseAddress", False),
        ("macvlan", False, "ReleaseAddress", True),
        ("macvlan", True, "ReleaseAddress", False),
        ("overlay", True, "RequestAddress", False),
    ],
)
async def test_a_device_that_is_not_here_ends_its_endpoint_unless_it_may_be_in_the_container(
    autojump_clock, kind, left, call, stays
):
    engine = Engine(World().hosts[0])
    await engine.create(ipam={}, pool="10.44.0.0/24", ip_range="10.44.0.0/24", options={"driver": kind})
    await engine.run(ip="10.44.0.7")
    engine.cluster.kernel.links_exist = lambda _: set()
    if left:
        await engine.well("NetworkDriver.Leave", IDS)
    await engine.well(f"IpamDriver.{call}", {"PoolID": engine.pools[NET, 4], "Address": "10.44.0.7"})
    assert len(engine.endpoints()) == stays


async def test_a_network_is_made_of_all_pools_with_their_gateways_and_aux_addresses():
    engine = Engine(World().hosts[0])
    await engine.well(
        "NetworkDriver.CreateNetwork",
        {
            "NetworkID": NET,
            "Options": {"com.docker.network.internal": True},
            "IPv4Data": [
                {
                    "Pool": DUAL[0],
                    "Gateway": "10.1.0.9",
                    "AuxAddresses": {"a": "10.1.0.7/20", "b": "10.1.0.8"},
                }
            ],
            "IPv6Data": [{"Pool": DUAL[1], "Gateway": "fd00:1::9/64", "AuxAddresses": {"c": "fd00:1::5/64"}}],
        },
    )
    (made,) = engine.cluster.networks.values()
    assert [(each.cidr, each.gateway) for each in made.subnets] == [
        (DUAL[0], "10.1.0.9"),
        (DUAL[1], "fd00:1::9"),
    ]
    assert (made.internal, made.exclude) == (True, ("10.1.0.7", "10.1.0.8", "fd00:1::5"))


async def test_one_endpoint_replaces_two_that_docker_forgot_and_goes_without_a_leave():
    engine = Engine(World().hosts[0])
    await engine.create(pool=DUAL[0], v6=DUAL[1])
    for endpoint, v4, v6 in ((EP2, 2, 2), (EP3, 3, 3), (EP, 2, 3)):
        given = {"Address": f"10.1.0.{v4}/20", "AddressIPv6": f"fd00:1::{v6}/64"}
        await engine.well("NetworkDriver.CreateEndpoint", IDS | {"EndpointID": endpoint, "Interface": given})
    assert engine.endpoints() == [(EP[:12], ["10.1.0.2", "fd00:1::3"])]
    await engine.well("NetworkDriver.DeleteEndpoint", IDS)
    assert engine.endpoints() == []


async def test_a_container_gets_each_route_that_none_of_its_other_endpoints_has():
    engine = Engine(World().hosts[0])

    async def routes(name, *subnets):
        await blue(engine.cluster, name, subnets=subnets, internal=True)
        await engine.create(name, {"network": name}, pool="0.0.0.0/0")
        joined = await engine.run(name, name, families=())
        return [route["Destination"] for route in joined.get("StaticRoutes", ())]

    assert await routes("a", "10.1.0.0/24", "10.2.0.0/24") == ["10.2.0.0/24", "169.254.53.53/32"]
    assert await routes("b", "fd02::/64") == ["fd53::53/128"]
    assert await routes("c", "10.3.0.0/24", "fd03::/64") == []
    for id_ in engine.cluster.attachments:
        engine.cluster.endpoints.pop(id_)
    assert await routes("d", "10.4.0.0/24") == ["169.254.53.53/32"]


async def test_each_range_gives_a_port_that_no_other_of_the_container_names():
    engine, some = await site(), {"HostPort": 8080, "HostPortEnd": 8082}
    await engine.run(ports=[some | {"Port": 1}, {}, some | {"Port": 9}])
    (endpoint,) = engine.cluster.endpoints.values()
    assert {*endpoint.published} == {"8080:80/tcp", "8081:1/tcp", "8082:9/tcp"}


async def test_a_network_without_ipv4_gets_no_hidden_second_one_either():
    engine = Engine(World().hosts[0])
    await engine.create(pool=None, v6=DUAL[1])
    joined = await engine.run(families=())
    assert (joined["GatewayIPv6"], joined["DisableGatewayService"]) == ("fd00:1::1", True)


@pytest.mark.parametrize("method", ["IpamDriver.ReleaseAddress", "NetworkDriver.CreateEndpoint"])
async def test_a_forgotten_endpoint_ends_although_another_hosts_has_its_address_too(method):
    engine = await site(2)
    here, there = engine.cluster.world.hosts
    await engine.run(EP2, ip="10.1.0.7")
    (item,) = here.store.live(Kind.ENDPOINT)
    here.usage = IndexUsageTracker()  # as at a start that reads the other's record first
    here.take(replace(item, id=bytes(16), body=replace(item.body, host=there.me, name="far")))
    here.usage.observe(item, here.clock.now())
    await engine.well("NetworkDriver.Leave", IDS | {"EndpointID": EP2})
    given = {"Address": "10.1.0.7/20"}
    await engine.post(method, IDS | given | {"PoolID": engine.pools[NET, 4], "Interface": given})
    assert engine.endpoints() == [("far", ["10.1.0.7"])]


async def test_the_error_for_a_fixed_address_names_its_holder_at_each_stage_of_a_start():
    engine = await site()
    cluster, fixed = engine.cluster, {"PoolID": engine.pools[NET, 4], "Address": "10.1.0.2"}
    given = await engine.well("IpamDriver.RequestAddress", fixed)
    assert "by a container that is starting" in await engine.refused("IpamDriver.RequestAddress", fixed)
    await engine.well("NetworkDriver.CreateEndpoint", IDS | {"Interface": given})
    (id_,) = cluster.endpoints
    await amend.update_attachment(cluster, id_, container=ContainerRef("docker", "c1", "dns"))
    error = await engine.refused("IpamDriver.RequestAddress", fixed)
    assert "10.1.0.2 of network blue is in use by endpoint dns on host1" in error
    assert "--ip-range" in error
