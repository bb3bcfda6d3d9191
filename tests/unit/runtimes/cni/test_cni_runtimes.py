"""Calls shaped as podman, Nomad, Mesos and Cloud Foundry make them, against a cluster in memory."""

import itertools
import json

import pytest

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Unavailable
from meshd.features.networks import networks
from meshd.runtimes.cni.config import NETAVARK
from tests.support.world import World
from tests.unit.runtimes.cni.cni_calls import Runtime, default_dump, link_answer

PORT = {"hostPort": 8080, "containerPort": 80}
GATEWAY = bytes((192, 0, 2, 1))


@pytest.fixture
async def host(nursery):
    world = World()
    world.nursery = nursery
    (host,) = world.hosts
    for request in (
        NetworkRequest("blue", subnets=("10.1.0.0/24", "fd00:1::/64")),
        NetworkRequest("four", subnets=("10.2.0.0/24",)),
        NetworkRequest("six", subnets=("fd00:3::/64",)),
        NetworkRequest("den", subnets=("10.4.0.0/24",), internal=True),
    ):
        await networks.create_network(host, request)
    return host


@pytest.fixture
def runtime(host, tmp_path):
    return Runtime(host, tmp_path)


def published(host):
    return {each.ifname: each.published for each in host.endpoints.values() if each.published}


async def warnings(runtime, **config):
    answer = await runtime.raw("ADD", json.dumps({"cniVersion": "1.0.0", "name": "blue", **config}).encode())
    assert b"O" in dict(answer), answer
    return [value.decode() for tag, value in answer if tag == b"w"]


def podman(network, *ports):
    return {"name": network, NETAVARK: {}, "runtimeConfig": {"portMappings": ports}}


@pytest.mark.parametrize("order", [*itertools.permutations(range(3))])
async def test_ports_go_to_the_lowest_interface_that_can_have_them_in_any_order(host, runtime, order):
    for number in (*order, *order):
        await runtime.call("ADD", podman(("den", "four", "blue")[number], PORT), ifname=f"eth{number}")
    assert published(host) == {"eth1": ("8080:80/tcp",)}


async def test_podmans_ports_outlast_a_disconnect_if_another_network_has_their_family(host, runtime):
    ports = PORT, {"hostPort": 81, "containerPort": 81, "hostIP": "0.0.0.0"}
    for number, network in enumerate(("blue", "den")):
        await runtime.call("ADD", podman(network, *ports), ifname=f"eth{number}")
    await runtime.call("ADD", podman("six", *ports), ifname="eth2")
    await runtime.call("DEL", podman("blue", *ports))
    assert published(host) == {"eth2": ("8080:80/tcp",)}


async def test_a_disconnect_succeeds_even_if_the_ports_cannot_be_moved(host, runtime, monkeypatch):
    async def disk_full(*_):
        raise Unavailable("the disk is full")

    for number, network in enumerate(("blue", "four")):
        await runtime.call("ADD", podman(network, PORT), ifname=f"eth{number}")
    monkeypatch.setattr("meshd.features.endpoints.amend.replace_container_ports", disk_full)
    await runtime.call("DEL", podman("blue", PORT))
    assert [each.ifname for each in host.endpoints.values()] == ["eth1"]


async def test_the_ports_of_other_runtimes_end_with_their_network(host, runtime):
    await runtime.call("ADD", {"runtimeConfig": {"portMappings": [PORT]}})
    await runtime.call("ADD", {"name": "four"}, ifname="net1")
    await runtime.call("DEL")
    assert published(host) == {}


@pytest.mark.parametrize(
    ("config", "ifname", "metrics"),
    [
        ({}, "eth0", [None, None]),
        ({}, "eth2", [1027, 1027]),
        ({}, "net1", [1026, 1026]),
        ({NETAVARK: {}}, "eth0", [1, 1]),
        ({NETAVARK: {"metric": 50}}, "eth3", [50, 50]),
        ({NETAVARK: {"metric": 100}}, "eth0", [101, 100]),
    ],
)
async def test_a_default_routes_metric_follows_from_the_interface_name(runtime, config, ifname, metrics):
    runtime.routes = default_dump((GATEWAY, 3, 100))
    told = await runtime.call("ADD", config, ifname=ifname)
    assert [route.get("priority") for route in told["routes"]] == metrics


async def test_a_repeated_add_reports_the_metric_that_the_route_has(host, runtime):
    runtime.routes = default_dump((GATEWAY, 3, 0))
    first = await runtime.call("ADD", {"name": "four"})
    (endpoint,) = host.endpoints.values()
    runtime.link = link_answer(endpoint.mac, index=4)
    runtime.routes += default_dump((bytes((10, 2, 0, 1)), 4, first["routes"][0]["priority"]))
    assert await runtime.call("ADD", {"name": "four"}) == first


async def test_an_address_may_be_named_twice(runtime):
    told = await runtime.call("ADD", {"runtimeConfig": {"ips": ["10.1.0.9", "10.1.0.9/24", "fd00:1::9"]}})
    assert [each["address"] for each in told["ips"]] == ["10.1.0.9/24", "fd00:1::9/64"]


async def test_an_alias_that_cannot_be_a_name_is_left_out_with_a_warning(host, runtime):
    (warning,) = await warnings(runtime, runtimeConfig={"aliases": ["a" * 64, "www"]})
    assert "is ignored" in warning
    assert [each.aliases for each in host.endpoints.values()] == [("www",)]


async def test_ports_that_a_network_cannot_publish_get_a_warning(runtime):
    (warning,) = await warnings(runtime, **podman("den", PORT))
    assert warning.startswith("ports are not published on this network: network den is internal")


def mesos(**info):
    return {"name": "blue", "type": "meshd", "args": {"org.apache.mesos": {"network_info": info}}}


def labels(**values):
    return {"labels": [{"key": key, "value": value} for key, value in values.items()]}


@pytest.mark.parametrize("version", [None, "0.1.0", "0.2.0", "1.0.0"])
async def test_mesos_gets_the_addresses_ports_and_names_that_it_asks_for(host, runtime, version):
    config = mesos(
        name="blue",
        ip_addresses=[{"protocol": "IPv4", "ip_address": "10.1.0.9"}, {"protocol": "IPv6"}],
        port_mappings=[{"host_port": 31000, "container_port": 53, "protocol": "udp"}],
        labels=labels(**{"app": "other", "meshd.name": "shop", "meshd.aliases": "www, till"}),
    )
    raw = json.dumps(config | ({"cniVersion": version} if version else {})).encode()
    told = json.loads(dict(await runtime.raw("ADD", raw))[b"O"])
    assert told["cniVersion"] == (version or "0.1.0")
    default = {"dst": "0.0.0.0/0", "gw": "10.1.0.1"}
    assert told["ip4"] == {"ip": "10.1.0.9/24", "gateway": "10.1.0.1", "routes": [default]}
    assert told["ip6"]["routes"] == [{"dst": "::/0", "gw": "fd00:1::1"}]
    assert ("ips" in told) == (version == "1.0.0")
    (endpoint,) = host.endpoints.values()
    assert (endpoint.name, endpoint.aliases) == ("shop", ("www", "till"))
    assert endpoint.published == ("31000:53/udp",)
    await runtime.raw("DEL", raw, netns="")
    assert not host.endpoints


@pytest.mark.parametrize(
    ("info", "says"),
    [
        ({"groups": ["front"]}, "no network groups"),
        ({"labels": labels(**{"meshd.nmae": "shop"})}, "unknown label 'meshd.nmae'"),
        ({"ip_addresses": [{"protocol": "IPv6"}]}, "network four has no IPv6 subnet"),
        ({"port_mappings": [{"host_port": 1}]}, "network_info.port_mappings[0]"),
        ({"labels": 5}, "network_info.labels"),
    ],
)
async def test_what_mesos_asks_in_vain_is_refused(host, runtime, info, says):
    code, said = await runtime.code("ADD", mesos(**info) | {"network": "four"})
    assert (code, len(host.endpoints)) == (7, 0)
    assert says in said


@pytest.mark.parametrize("rules", [None, [{"protocol": 1, "networks": [{"start": "192.0.2.0"}]}]])
async def test_cloud_foundry_gets_its_ports_and_a_warning_about_egress_rules(host, runtime, rules):
    app = "0f6c2a9e-5d1b-4c3a-9e7f-2b8d4a6c1e30"
    ports = [{"host_port": 61000, "container_port": 8080}]
    told = await warnings(
        runtime, metadata={"app_id": app}, runtimeConfig={"portMappings": ports, "netOutRules": rules}
    )
    assert ["netOutRules are not enforced" in each for each in told] == ([True] if rules else [])
    (endpoint,) = host.endpoints.values()
    assert (endpoint.aliases, endpoint.published) == ((app,), ("61000:8080/tcp",))


async def test_unknown_keys_of_a_runtime_get_a_warning_and_no_error(runtime):
    (warning,) = await warnings(runtime, deviceID="0000:03:02.3", tags=[], **{"x-note": 1})
    assert warning.endswith('have no effect: ["deviceID","tags"]')
