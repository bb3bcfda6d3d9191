"""Docker's plugin methods over a cluster in memory (tests/support/world.py): each in the order in which dockerd
calls them, and each with what dockerd would never send."""

import ipaddress
import json

import msgspec
import pytest
import trio.testing

from meshd import config
from meshd.core.plan.changes.ops import PutElement
from meshd.core.plan.elements import build_element
from meshd.core.plan.publish import parse_all
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import KernelError
from meshd.features.endpoints import amend, reserved
from meshd.features.endpoints.abandoned import JOINED_GRACE_S, UnfinishedAttachTracker
from meshd.features.networks import networks
from meshd.features.networks.networks import create_network
from meshd.features.networks.removal import remove_network
from meshd.model import Kind, text_ip
from meshd.runtimes.docker.binding import reserve_all_aux_addresses
from meshd.runtimes.docker.cnm import plugin
from meshd.runtimes.docker.cnm.plugin import METHODS
from meshd.runtimes.docker.cnm.ports import PORTS
from meshd.system.http.credentials import PeerCredentials
from meshd.system.kernel.host.sockets import Listener
from tests.support.lan import OTHERS
from tests.support.world import World, free_counts
from tests.unit.runtimes.docker.dockerd import (
    EP,
    EP2,
    EP3,
    GATEWAY,
    NET,
    NET2,
    OWN,
    Engine,
    blue,
    site,
)


# --- activation -----------------------------------------------------------------------------------------------
async def test_activation_may_come_twice_and_has_no_body():
    engine = Engine(World().hosts[0])
    for _ in range(2):
        assert await engine.well("Plugin.Activate") == {"Implements": ["NetworkDriver", "IpamDriver"]}
        assert await engine.well("NetworkDriver.GetCapabilities") == {
            "Scope": "local",
            "ConnectivityScope": "global",
        }
        assert await engine.well("IpamDriver.GetCapabilities") == {
            "RequiresMACAddress": False,
            "RequiresRequestReplay": False,
        }
        spaces = await engine.well("IpamDriver.GetDefaultAddressSpaces")
        assert spaces == {"LocalDefaultAddressSpace": "meshd", "GlobalDefaultAddressSpace": "meshd"}
    assert engine.log.lines == []


async def test_what_swarm_tells_and_asks():
    engine = Engine(World().hosts[0])
    peer = {"DiscoveryType": 1, "DiscoveryData": {"Address": "192.0.2.2", "Self": False}}
    assert await engine.well("NetworkDriver.DiscoverNew", peer) == {}
    assert await engine.well("NetworkDriver.DiscoverDelete", peer) == {}
    for method in ("AllocateNetwork", "FreeNetwork"):
        assert "scope local" in await engine.refused(f"NetworkDriver.{method}", {"NetworkID": NET})


async def test_a_method_that_is_not_here_is_said_to_be_so_in_dockers_words():
    engine = Engine(World().hosts[0])
    answer = await engine.post("VolumeDriver.Create", {})
    assert engine.status == 404
    assert answer["Err"].startswith("404 page not found")


async def test_only_root_and_the_daemons_own_user_may_call():
    engine = Engine(World().hosts[0])
    for method in METHODS:
        answer = await engine.post(method[1:], {}, peer=PeerCredentials(1000, 1000, 7))
        assert "uid 1000 may not use this socket" in answer["Err"]
    assert {line["result"] for line in engine.log.lines} == {"forbidden"}
    assert "Implements" in await engine.post("Plugin.Activate", peer=PeerCredentials(OWN, OWN, 7))


# --- bad input ------------------------------------------------------------------------------------------------
WITH_BODY = {path[1:]: method for path, method in METHODS.items() if method.form is not plugin.cnm.EmptyBody}


BAD_BODIES = [
    (b"", "the request has no body"),
    (b"{", "not JSON"),
    (b"\xff\xfe", "not JSON"),
    (b"[]", "expected `object`"),
    (b"null", "expected `object`"),
    (b'{"a":' * 40 + b"1" + b"}" * 40, "nested deeper"),
    (b"{}", "missing"),
    (b'{"NetworkID": 7, "PoolID": 7}', "expected `str`"),
    (b'{"NetworkID": "", "PoolID": ""}', ""),
    (b'{"NetworkID": "../../etc", "EndpointID": "e", "PoolID": "../etc", "Address": ""}', ""),
]


@pytest.mark.parametrize("method", WITH_BODY)
async def test_every_method_refuses_what_is_not_a_request_of_dockers(method):
    engine = await site()
    for body, words in BAD_BODIES:
        before = len(engine.cluster.disk.batches)
        answer = await engine.post(method, body)
        if method == "IpamDriver.RequestPool" and words in ("missing", "expected `str`", ""):
            assert answer["Pool"], body  # each of its fields may be missing
        elif method == "IpamDriver.ReleasePool" and not words:
            assert answer == {}, body  # pools are not kept
        else:
            assert words in answer["Err"], body
            assert "\n" not in answer["Err"], body
            assert len(engine.cluster.disk.batches) == before, body


@pytest.mark.parametrize("method", [m for m in WITH_BODY if m.startswith("NetworkDriver")])
async def test_of_a_docker_network_that_is_not_known_what_ends_succeeds_and_what_begins_says_what_to_do(
    method,
):
    engine = Engine(World().hosts[0])
    body = {
        "NetworkID": NET,
        "EndpointID": EP,
        "Options": {"com.docker.network.portmap": [{"Proto": 6, "Port": 80}]},
    }
    answer = await engine.post(method, body)
    begins = {
        "NetworkDriver.CreateEndpoint": "docker network rm a1b2c3d4e5f6",
        "NetworkDriver.Join": "restart the container with docker restart",
        "NetworkDriver.ProgramExternalConnectivity": "restart the container with docker restart",
    }
    if method == "NetworkDriver.CreateNetwork":
        assert answer == {}  # without options: a network of its own
    elif method in begins:
        assert begins[method] in answer["Err"]
    else:
        assert answer in ({}, {"Value": {}})


# --- networks -------------------------------------------------------------------------------------------------
async def test_a_docker_network_joins_the_network_that_it_names_and_that_is_kept_on_disk():
    engine = await site()
    (item,) = engine.cluster.store.live(Kind.DOCKER_NETWORK)
    assert (item.body.docker_id, item.body.name) == (NET, "blue")
    assert engine.cluster.disk.batches[-1] == [item]
    assert engine.log.lines[-1]["verb"] == "docker-network-create"
    assert await engine.create(options={"network": "blue"}, ipam={"network": "blue"}) == {}  # the same again
    assert len(list(engine.cluster.store.live(Kind.DOCKER_NETWORK))) == 1
    assert await engine.well("NetworkDriver.DeleteNetwork", {"NetworkID": NET}) == {}
    assert await engine.well("NetworkDriver.DeleteNetwork", {"NetworkID": NET}) == {}
    assert list(engine.cluster.store.live(Kind.DOCKER_NETWORK)) == []
    assert [network.name for network in engine.cluster.networks.values()] == ["blue"]  # it is not Docker's


async def test_the_pool_and_the_gateway_are_the_networks():
    engine = await site(gateways=("10.1.0.9",))
    body = {"AddressSpace": "meshd", "Pool": "", "SubPool": "", "Options": {"network": "blue"}, "V6": False}
    got = await engine.well("IpamDriver.RequestPool", body)
    assert got["Pool"] == "10.1.0.0/20"
    assert got["Data"] == {"com.docker.network.gateway": "10.1.0.9/20"}
    assert await engine.well("IpamDriver.RequestPool", body) == got
    asked = {"PoolID": got["PoolID"], "Address": "10.1.0.9", "Options": GATEWAY}
    assert (await engine.well("IpamDriver.RequestAddress", asked))["Address"] == "10.1.0.9/20"
    assert "--gateway 10.1.0.9" in await engine.refused(
        "IpamDriver.RequestAddress", {**asked, "Address": "10.1.0.1"}
    )
    assert await engine.well("IpamDriver.ReleaseAddress", asked) == {}
    assert await engine.well("IpamDriver.ReleasePool", {"PoolID": got["PoolID"]}) == {}


@pytest.mark.parametrize(
    "options, kw, words",
    [
        ({"network": "nosuch"}, {}, "no network 'nosuch'"),
        ({"network": "none"}, {}, "nothing to attach to"),
        ({"network": "host"}, {}, "host's own namespace"),
        ({"network": "blue", "driver": "overlay"}, {}, "option driver does not apply to network blue"),
        ({"network": "blue"}, {"pool": "172.18.0.0/16"}, "--ipam-opt network=blue"),
        ({"network": "blue"}, {"gateway": "10.1.0.2/20"}, "use --gateway 10.1.0.1"),
        ({"network": "blue"}, {"com.docker.network.internal": True}, "omit --internal"),
        ({"network": "blue"}, {"v6": ""}, "omit --ipv6"),
        ({"colour": "red"}, {}, "option colour is not a meshd option; known: network, driver, parent, mode"),
        ({"encrypted": "aes"}, {"pool": "10.9.0.0/24"}, "option encrypted cannot be 'aes'"),
        ({"driver": "nosuch"}, {"pool": "10.9.0.0/24"}, "unknown driver 'nosuch'; one of overlay"),
        ({"mode": "bridge"}, {"pool": "10.9.0.0/24"}, "an overlay network has no mode"),
        (
            {"driver": "macvlan", "mode": "l2"},
            {"pool": "10.9.0.0/24", "ipam": {}},
            "macvlan has no mode 'l2'",
        ),
        (
            {"broadcast": "maybe"},
            {"pool": "10.9.0.0/24"},
            "option broadcast cannot be 'maybe'; use yes or no",
        ),
        ({"mtu": "big"}, {"pool": "10.9.0.0/24"}, "option mtu cannot be 'big'; use a whole number"),
        ({"driver": "bridge"}, {}, "driver is overlay, not bridge; choose another --subnet"),
        ({}, {"pool": "10.1.0.0/24"}, "overlaps network blue"),
        ({}, {"pool": "10.9.0.0"}, "host bits|prefix"),
        ({}, {"pool": "10.9.0.0/24", "aux": {"x": "10.8.0.1/24"}}, "outside the subnets"),
        ({"network": 7}, {}, "-o: expected `str`"),
    ],
)
async def test_a_docker_network_that_cannot_be_is_refused_and_nothing_is_kept(options, kw, words):
    engine = Engine(World().hosts[0])
    await blue(engine.cluster)
    before = len(engine.cluster.disk.batches)
    answer = await engine.create(**{"options": options, "pool": "10.1.0.0/20", **kw})
    assert any(part in answer["Err"] for part in words.split("|")), answer["Err"]
    assert len(engine.cluster.disk.batches) == before
    assert [network.name for network in engine.cluster.networks.values()] == ["blue"]


async def test_without_a_name_it_is_a_network_of_its_own_which_the_other_engine_joins_by_its_subnet():
    world = World(2)
    one, two = map(Engine, world.hosts)
    options = {"mtu": "1400"}
    assert await one.create(NET, ipam={}, pool="10.9.0.0/24", options=options, aux={"r": "10.9.0.9"}) == {}
    (network,) = one.cluster.networks.values()
    assert (network.name, network.driver, network.mtu) == (NET[:12], "overlay", 1400)
    assert await two.create(NET2, ipam={}, pool="10.9.0.0/24", aux={"r": "10.9.0.9"}) == {}
    assert len(two.cluster.networks) == 1
    await one.run(EP, NET)
    await two.run(EP2, NET2)
    addresses = {ip for _, (ip,) in two.endpoints()}
    assert len(addresses) == 2
    # who made it removes its own: the other still has an endpoint, and makes it anew when it has none
    await one.stop(EP, NET)
    assert await one.well("NetworkDriver.DeleteNetwork", {"NetworkID": NET}) == {}
    assert len(two.cluster.networks) == 1
    await two.stop(EP2, NET2)
    assert await one.create(NET, ipam={}, pool="10.9.0.0/24") == {}
    assert await one.well("NetworkDriver.DeleteNetwork", {"NetworkID": NET}) == {}
    assert len(two.cluster.networks) == 0
    assert "Err" not in await two.run(EP2, NET2)
    (network,) = one.cluster.networks.values()
    assert (network.name, network.mtu) == (NET2[:12], 1450)
    await two.stop(EP2, NET2)
    assert await two.well("NetworkDriver.DeleteNetwork", {"NetworkID": NET2}) == {}
    assert len(one.cluster.networks) == 0


async def test_a_network_that_an_operator_made_outlives_the_docker_network_that_joined_it_by_its_subnet():
    engine = Engine(World().hosts[0])
    await blue(engine.cluster)
    assert await engine.create(ipam={}, pool="10.1.0.0/20") == {}
    await engine.well("NetworkDriver.DeleteNetwork", {"NetworkID": NET})
    assert [network.name for network in engine.cluster.networks.values()] == ["blue"]


async def test_a_docker_network_of_a_later_version_is_made_anew_unless_it_was_asked_for_what_is_not_known():
    engine = Engine(World().hosts[0])
    cluster = engine.cluster
    await engine.create(NET, ipam={}, pool="10.9.0.0/24")
    (kept,) = cluster.store.live(Kind.DOCKER_NETWORK)
    request = json.loads(kept.body.request)
    assert {*request} == {"name", "subnets", "gateways", "labels"}, "another version may know other fields"
    await remove_network(cluster, NET[:12])
    version = kept.version._replace(counter=1)
    body = msgspec.structs.replace(kept.body, request=json.dumps({**request, "speed": 9}))
    await cluster.writer.commit([msgspec.structs.replace(kept, version=version, body=body)])
    body = {"NetworkID": NET, "EndpointID": EP, "Interface": {"Address": "10.9.0.2/24"}}
    said = await engine.refused("NetworkDriver.CreateEndpoint", body)
    assert "this version of meshd cannot recreate it: Object contains unknown field `speed`" in said


async def test_two_networks_made_at_once_for_one_subnet_become_one_when_the_hosts_know_both():
    world = World(2)
    one, two = map(Engine, world.hosts)
    world.gossip = False
    await one.create(NET, ipam={}, pool="10.9.0.0/24")
    await two.create(NET2, ipam={}, pool="10.9.0.0/24")
    world.heal()
    await one.run(EP, NET)
    await two.run(EP2, NET2)
    assert len({endpoint.network for endpoint in one.cluster.endpoints.values()}) == 1


async def test_a_free_subnet_is_drawn_where_none_is_given():
    engine = Engine(World().hosts[0])
    await blue(engine.cluster)
    assert await engine.create(ipam={}, v6="") == {}
    made = next(n for n in engine.cluster.networks.values() if n.name == NET[:12])
    assert [subnet.cidr.partition("/")[2] for subnet in made.subnets] == ["20", "64"]
    await engine.run(families=(4, 6))


async def test_dockers_own_ipam_gives_an_address_twice_and_the_error_says_what_to_do():
    world = World(2)
    one, two = map(Engine, world.hosts)
    for engine, docker_id in ((one, NET), (two, NET2)):
        assert await engine.create(docker_id, pool="10.9.0.0/24", gateway="10.9.0.1/24") == {}
    interface = {"Address": "10.9.0.2/24", "AddressIPv6": "", "MacAddress": ""}
    body = {"NetworkID": NET, "EndpointID": EP, "Interface": interface, "Options": {}}
    assert set((await one.well("NetworkDriver.CreateEndpoint", body))["Interface"]) >= {"MacAddress"}
    said = await two.refused("NetworkDriver.CreateEndpoint", {**body, "NetworkID": NET2, "EndpointID": EP2})
    assert "10.9.0.2 of network" in said
    assert "--ipam-driver meshd" in said


async def test_an_address_that_the_network_leaves_out_is_no_containers():
    engine = await site(exclude=("10.1.0.9",))
    assert "it is excluded" in (await engine.run(ip="10.1.0.9"))["Err"]


async def test_aux_addresses_are_given_to_nobody_as_long_as_the_docker_network_is_there():
    engine = Engine(World().hosts[0])
    await blue(engine.cluster)
    said = {"options": {"network": "blue"}, "ipam": {"network": "blue"}, "aux": {"router": "10.1.0.2"}}
    assert await engine.create(**said) == {}
    assert engine.cluster.locks.reserved == {}
    await engine.run()
    assert engine.endpoints() == [("e" * 12, ["10.1.0.3"])]
    engine.cluster.usage.unreserve(
        next(iter(engine.cluster.usage.of(next(iter(engine.cluster.networks))).holders[2]))
    )
    reserve_all_aux_addresses(engine.cluster)  # as after a restart
    await engine.run(EP2)
    assert engine.endpoints()[-1][1] == ["10.1.0.4"]
    await engine.stop(EP, release=False)
    await engine.stop(EP2)
    await engine.well("NetworkDriver.DeleteNetwork", {"NetworkID": NET})
    assert free_counts(engine.cluster) == {}


async def test_an_aux_address_is_kept_in_its_own_family_alone_on_all_hosts():
    world = World(2)
    await blue(world.hosts[0], subnets=("10.1.0.0/20", "fd00:1::/64"))
    one, two = map(Engine, world.hosts)
    both = {"options": {"network": "blue"}, "ipam": {"network": "blue"}, "v6": ""}
    assert await one.create(**both, aux={"router": "fd00:1::10"}) == {}
    assert await two.create(**both) == {}
    for _ in range(2):
        for engine, ip, end in ((two, "10.1.0.16", EP), (one, "10.1.0.17", EP2)):
            made = await engine.run(end, ip=ip, families=(4, 6))
            assert "Err" not in made, made
            body = {"PoolID": engine.pools[NET, 6], "Address": "fd00:1::10"}
            assert "in use" in await engine.refused("IpamDriver.RequestAddress", body)
            await engine.stop(end)
        reserve_all_aux_addresses(one.cluster)


async def test_a_docker_network_whose_twin_was_merged_is_refused_with_the_way_out():
    engine = await site()
    keeper = await create_network(engine.cluster, NetworkRequest("keeper", subnets=("10.9.0.0/20",)))
    await remove_network(engine.cluster, "blue", into=keeper.id)
    body = {"NetworkID": NET, "EndpointID": EP, "Interface": {"Address": "10.1.0.2/20"}}
    refusal = await engine.refused("NetworkDriver.CreateEndpoint", body)
    assert "docker network rm a1b2c3d4e5f6, then meshctl docker create blue" in refusal


async def test_a_network_removed_under_dockers_hands_is_said_to_be_and_one_made_anew_is_found():
    engine = await site()
    await remove_network(engine.cluster, "blue")
    body = {"NetworkID": NET, "EndpointID": EP, "Interface": {"Address": "10.1.0.2/20"}}
    assert (
        "network blue, which backs this Docker network, was removed; create it again with "
        "subnet 10.1.0.0/20 (gateway 10.1.0.1), or run: docker network rm a1b2c3d4e5f6"
        in await engine.refused("NetworkDriver.CreateEndpoint", body)
    )
    await blue(engine.cluster, subnets=("10.9.0.0/20",))
    assert "the new one does not fit" in await engine.refused("NetworkDriver.CreateEndpoint", body)
    await remove_network(engine.cluster, "blue")
    await blue(engine.cluster)
    assert "Err" not in await engine.post("NetworkDriver.CreateEndpoint", body)


async def test_a_full_disk_leaves_neither_docker_network_nor_network():
    engine = Engine(World().hosts[0])
    commit, calls = engine.cluster.writer.commit, []

    async def second_fails(items, forget=()):
        calls.append(items)
        engine.cluster.disk.full = len(calls) == 2
        await commit(items, forget)

    engine.cluster.writer.commit = second_fails
    answer = await engine.create(pool="10.9.0.0/24")
    assert "the disk is full" in answer["Err"]
    assert engine.cluster.networks == {}
    assert list(engine.cluster.store.live(Kind.DOCKER_NETWORK)) == []


# --- endpoints ------------------------------------------------------------------------------------------------
async def test_a_container_from_run_to_stop():
    engine = await site()
    made = await engine.run()
    ((id_, endpoint),) = engine.cluster.endpoints.items()
    attachment = engine.cluster.attachments[id_]
    assert made["Interface"] == {"Address": "", "AddressIPv6": "", "MacAddress": endpoint.mac.hex(":")}
    assert engine.given["Address"] == f"{text_ip(endpoint.ips[0])}/20"
    assert made["InterfaceName"] == {"SrcName": attachment.peer_if, "DstPrefix": "eth"}
    assert made["Gateway"] == "10.1.0.1"
    assert "DisableGatewayService" not in made
    assert attachment.owner == f"docker/{NET}/{EP}"
    assert endpoint.name == EP[:12]
    ids = {"NetworkID": NET, "EndpointID": EP}
    assert (await engine.well("NetworkDriver.EndpointOperInfo", ids))["Value"] == {
        "meshd.endpoint": id_.hex(),
        "meshd.network": "blue",
    }
    again = await engine.well(
        "NetworkDriver.CreateEndpoint", {**ids, "Interface": {"Address": engine.given["Address"]}}
    )
    assert again["Interface"]["MacAddress"] == endpoint.mac.hex(":")  # the same endpoint
    await engine.stop()
    await engine.stop()  # each of these may come twice
    assert engine.cluster.endpoints == {}
    await trio.testing.wait_all_tasks_blocked()
    assert engine.cluster.kernel.links == {}
    assert free_counts(engine.cluster) == {}
    assert engine.cluster.locks.reserved == {}


async def test_an_endpoint_that_was_renamed_meanwhile_is_the_same_when_docker_asks_again():
    engine = await site()
    await engine.run()
    (id_,) = engine.cluster.endpoints
    await amend.update_endpoint_record(
        engine.cluster, id_, lambda old: msgspec.structs.replace(old, name="web", aliases=("www",))
    )
    body = {
        "NetworkID": NET,
        "EndpointID": EP,
        "Interface": {"Address": engine.given["Address"]},
        "Options": {},
    }
    await engine.well("NetworkDriver.CreateEndpoint", body)
    assert [name for name, _ in engine.endpoints()] == ["web"]


async def test_a_restarted_container_with_a_fixed_address_keeps_its_mac():
    engine = await site()
    first = await engine.run(EP, ip="10.1.0.77")
    await engine.stop(EP)
    second = await engine.run(EP2, ip="10.1.0.77")
    assert second["Interface"]["MacAddress"] == first["Interface"]["MacAddress"]
    assert engine.endpoints() == [(EP2[:12], ["10.1.0.77"])]


async def test_names_that_docker_does_not_tell_may_be_given_as_options():
    engine = await site()
    await engine.run(EP, name="web", alias="www,front", allow="forwarding")
    ((id_, endpoint),) = engine.cluster.endpoints.items()
    assert (endpoint.name, endpoint.aliases) == ("web", ("www", "front"))
    assert engine.cluster.attachments[id_].allow == ("forwarding",)


@pytest.mark.parametrize(
    "kw, words",
    [
        ({"colour": "red"}, "driver-opt colour is not a meshd option; known: name, alias, allow"),
        ({"allow": "all"}, "allow: 'all' is not a valid value"),
        ({"name": "-x"}, "name: not 1 to 63 of"),
        ({"name": 7}, "--driver-opt"),
        ({"mac": "03:00:00:00:00:01"}, "not a unicast address"),
        ({"mac": "no mac"}, "not of the form"),
    ],
)
async def test_an_endpoint_that_cannot_be_leaves_nothing_once_docker_gives_its_address_back(kw, words):
    engine = await site()
    before = len(engine.cluster.disk.batches)
    assert words in (await engine.run(**kw))["Err"]
    await engine.well(
        "IpamDriver.ReleaseAddress",
        {"PoolID": engine.pools[NET, 4], "Address": engine.given["Address"].partition("/")[0]},
    )
    assert free_counts(engine.cluster) == {}
    assert (len(engine.cluster.disk.batches), engine.cluster.kernel.links) == (before, {})


async def test_a_mac_that_is_given_is_used_and_not_answered():
    engine = await site()
    made = await engine.run(mac="02:42:ac:11:00:02")
    assert made["Interface"]["MacAddress"] == ""  # Docker takes an answer to what it said itself for an error
    (endpoint,) = engine.cluster.endpoints.values()
    assert endpoint.mac.hex(":") == "02:42:ac:11:00:02"


async def test_what_the_kernel_refuses_is_undone_and_told_in_its_words():
    engine = await site()
    engine.cluster.kernel.fail_create = KernelError("veth", errno=12, words="out of memory")
    assert "out of memory" in (await engine.run())["Err"]
    assert engine.cluster.endpoints == {}
    assert free_counts(engine.cluster) == {}


async def test_both_families_of_an_endpoint_are_one_index_also_when_two_ask_in_turn():
    engine = await site(subnets=("10.1.0.0/20", "fd00:1::/64"))
    await engine.run(EP, families=(4, 6))
    await engine.run(EP2, families=(4, 6))
    assert [ips for _, ips in engine.endpoints()] == [["10.1.0.2", "fd00:1::2"], ["10.1.0.3", "fd00:1::3"]]


async def test_an_address_that_docker_gave_up_halfway_is_not_half_of_the_next_endpoint():
    """dockerd asks for IPv4, then IPv6, and where the second is refused it does not give the first one back."""
    engine = await site(subnets=("10.1.0.0/20", "fd00:1::/64"))
    await engine.run(EP, families=(4, 6))
    await engine.well("IpamDriver.RequestAddress", {"PoolID": engine.pools[NET, 4]})
    taken = {"PoolID": engine.pools[NET, 6], "Address": "fd00:1::2"}
    assert "in use" in await engine.refused("IpamDriver.RequestAddress", taken)
    made = await engine.run(EP2, families=(4, 6))
    assert "Err" not in made, made
    assert [ips for _, ips in engine.endpoints()] == [["10.1.0.2", "fd00:1::2"], ["10.1.0.4", "fd00:1::4"]]


async def test_where_docker_asks_for_one_family_the_other_is_answered():
    engine = await site(subnets=("10.1.0.0/20", "fd00:1::/64"))
    made = await engine.run(EP)
    assert made["Interface"]["AddressIPv6"] == "fd00:1::2/64"
    assert made["GatewayIPv6"] == "fd00:1::1"


@pytest.mark.parametrize(
    "ip, ip6, given",
    [
        ("10.1.0.10", "fd00:1::10", ["10.1.0.10", "fd00:1::10"]),
        ("10.1.0.10", "", ["10.1.0.10", "fd00:1::a"]),
        ("", "fd00:1::10", [None, "fd00:1::10"]),
        ("10.1.0.5", "fd00:1::dead:beef", ["10.1.0.5", "fd00:1::dead:beef"]),
    ],
)
async def test_docker_run_chooses_the_address_of_each_family_by_itself(ip, ip6, given):
    engine = await site(subnets=("10.1.0.0/20", "fd00:1::/64"))
    grants = set()
    for _ in range(4):  # a restart keeps what was asked for
        made = await engine.run(EP, ip=ip, ip6=ip6, families=(4, 6))
        assert "Err" not in made, made
        ((_, ips),) = engine.endpoints()
        assert [want or has for want, has in zip(given, ips, strict=True)] == ips
        assert engine.cluster.locks.reserved == {}
        await engine.stop(EP)
        grants.add(len(engine.cluster.grants))
    assert free_counts(engine.cluster) == {}
    assert len(grants) == 1, "what stays for good is written once"


async def test_addresses_of_dockers_own_ipam_need_not_go_together():
    engine = Engine(World().hosts[0])
    assert await engine.create(pool="10.1.0.0/24", v6="fd00:1::/64") == {}
    ids = {"NetworkID": NET, "EndpointID": EP, "Options": {}}
    told = {"Address": "10.1.0.10/24", "AddressIPv6": "fd00:1::2/64", "MacAddress": ""}
    await engine.well("NetworkDriver.CreateEndpoint", {**ids, "Interface": told})
    assert [ips for _, ips in engine.endpoints()] == [["10.1.0.10", "fd00:1::2"]]


async def test_no_address_from_docker_is_an_address_from_meshd():
    engine = Engine(World().hosts[0])
    await blue(engine.cluster)
    assert await engine.create(options={"network": "blue"}, pool="0.0.0.0/0") == {}  # --ipam-driver null
    engine.pools = {}
    made = await engine.run(families=())
    assert made["Interface"]["Address"] == "10.1.0.2/20"


@pytest.mark.parametrize(
    "address, words",
    [
        ("10.2.0.1", "outside subnet 10.1.0.0/20"),
        ("10.1.0.1", "it is the gateway"),
        ("10.1.0.0", "subnet's own address"),
        ("fd00::1", "outside subnet"),
        ("no address", "not an IPv4 or IPv6 address"),
        ("10.1.0.2", "in use by endpoint"),
    ],
)
async def test_an_address_that_cannot_be_given_is_refused_in_words(address, words):
    engine = await site()
    await engine.run()
    body = {"PoolID": engine.pools[NET, 4], "Address": address, "Options": {}}
    assert words in await engine.refused("IpamDriver.RequestAddress", body)


async def test_a_full_subnet_is_followed_by_the_networks_next_with_its_gateway_and_the_way_to_the_first():
    engine = await site(subnets=("10.1.0.0/29", "10.2.0.0/24"))
    for number in range(5):
        await engine.run(f"{number:064x}")
    made = await engine.run(EP)
    assert engine.given["Address"] == "10.2.0.2/24"
    assert made["Gateway"] == "10.2.0.1"
    assert made["StaticRoutes"] == [{"Destination": "10.1.0.0/29", "RouteType": 1}]
    await engine.stop(EP)
    assert len(engine.endpoints()) == 5
    second = {"Options": {"network": "blue"}, "Pool": "10.2.0.0/24"}
    got = await engine.well("IpamDriver.RequestPool", second)
    assert got["Data"] == {"com.docker.network.gateway": "10.2.0.1/24"}
    given = await engine.well("IpamDriver.RequestAddress", {"PoolID": got["PoolID"]})
    assert given["Address"] == "10.2.0.2/24"


@pytest.mark.parametrize("pool", ["", "x", "||", "zz|10.1.0.0/20|", "|10.1.0.0/20|x", "|10.1.0.5/20|"])
async def test_a_pool_that_meshd_has_not_made_up_is_refused(pool):
    engine = await site()
    assert "no meshd pool" in await engine.refused("IpamDriver.RequestAddress", {"PoolID": pool})


@pytest.mark.parametrize(
    "body, words",
    [
        ({"Options": {"network": "nosuch"}}, "no network 'nosuch'"),
        ({"Options": {"colour": "red"}}, "ipam-opt colour is not a meshd option; known: network"),
        ({"Options": {"network": "blue"}, "Pool": "10.9.0.0/24"}, "network blue has subnet 10.1.0.0/20"),
        ({"Options": {"network": "blue"}, "V6": True}, "omit --ipv6"),
        ({"Options": {"network": "six"}}, "Docker 28 or later"),
        ({"Pool": "10.9.0.1/24"}, "host bits set"),
        ({"Pool": "10.9.0.0/24", "SubPool": "10.8.0.0/25"}, "outside subnet 10.9.0.0/24"),
        ({"Pool": "10.9.0.0/24", "SubPool": "fd00::/100"}, "outside subnet 10.9.0.0/24"),
    ],
)
async def test_a_pool_that_cannot_be_is_refused(body, words):
    engine = await site()
    await blue(engine.cluster, "six", subnets=("fd00:6::/64",))
    assert words in await engine.refused("IpamDriver.RequestPool", body)


async def test_an_ip_range_is_this_engines_part_of_the_network_wherever_its_addresses_are_owned():
    world = World(2)
    await blue(world.hosts[0])
    engine = Engine(world.hosts[1])
    for part in ("10.1.0.128/25", "10.1.15.0/28"):
        body = {"SubPool": part, "Pool": "10.1.0.0/20", "Options": {"network": "blue"}}
        pool = (await engine.well("IpamDriver.RequestPool", body))["PoolID"]
        for _ in range(3):
            given = (await engine.well("IpamDriver.RequestAddress", {"PoolID": pool}))["Address"]
            assert ipaddress.ip_interface(given).ip in ipaddress.ip_network(part)
    assert len(engine.cluster.locks.reserved) == 6


async def test_an_address_whose_endpoint_never_comes_is_free_again():
    engine = await site()
    pool = engine.pools[NET, 4]
    first = await engine.well("IpamDriver.RequestAddress", {"PoolID": pool})
    assert first["Address"] == "10.1.0.2/20"
    reserved.expire_reservations(
        engine.cluster, engine.cluster.features.endpoints.adoption, engine.cluster.clock.now()
    )
    assert len(engine.cluster.locks.reserved) == 1
    engine.cluster.world.time += reserved.RESERVED_S
    reserved.expire_reservations(
        engine.cluster, engine.cluster.features.endpoints.adoption, engine.cluster.clock.now()
    )
    assert engine.cluster.locks.reserved == {}
    assert free_counts(engine.cluster) == {}
    assert (await engine.well("IpamDriver.RequestAddress", {"PoolID": pool}))["Address"] == "10.1.0.2/20"


async def test_an_address_given_to_a_dockerd_that_was_killed_is_free_for_the_next():
    engine = await site()
    body = {"PoolID": engine.pools[NET, 4], "Address": "10.1.0.7"}
    await engine.well("IpamDriver.RequestAddress", body)
    assert "in use" in await engine.refused("IpamDriver.RequestAddress", body)
    await engine.well("Plugin.Activate", {})
    await engine.run(EP, ip="10.1.0.7")
    assert engine.endpoints() == [(EP[:12], ["10.1.0.7"])]


# --- what dockerd forgets -------------------------------------------------------------------------------------
async def test_a_new_endpoint_with_the_address_of_one_that_docker_forgot_takes_its_place():
    """dockerd with its own IPAM was killed: no Leave, no DeleteEndpoint, the same address again."""
    engine = Engine(World().hosts[0])
    await engine.create(pool="10.9.0.0/24", gateway="10.9.0.1/24")
    body = {"NetworkID": NET, "EndpointID": EP, "Interface": {"Address": "10.9.0.2/24"}, "Options": {}}
    first = await engine.well("NetworkDriver.CreateEndpoint", body)
    second = await engine.well("NetworkDriver.CreateEndpoint", {**body, "EndpointID": EP2})
    assert first == second  # with the address goes the MAC
    assert engine.endpoints() == [(EP2[:12], ["10.9.0.2"])]
    assert len(engine.cluster.kernel.links) == 1
    assert await engine.well("NetworkDriver.DeleteEndpoint", {"NetworkID": NET, "EndpointID": EP}) == {}
    assert engine.endpoints() == [(EP2[:12], ["10.9.0.2"])]


async def test_another_docker_networks_endpoint_is_replaced_only_once_its_container_is_gone():
    engine = await site()
    await engine.run(EP, ip="10.1.0.7")
    await engine.create(NET2, options={"network": "blue"}, pool="10.1.0.0/20")
    body = {"NetworkID": NET2, "EndpointID": EP2, "Interface": {"Address": "10.1.0.7/20"}, "Options": {}}
    assert "in use" in await engine.refused("NetworkDriver.CreateEndpoint", body)
    assert engine.endpoints() == [(EP[:12], ["10.1.0.7"])]
    engine.cluster.kernel.links.clear()
    await engine.well("NetworkDriver.CreateEndpoint", body)
    assert engine.endpoints() == [(EP2[:12], ["10.1.0.7"])]


async def test_an_address_is_given_again_when_the_link_of_who_had_it_is_gone_and_not_before():
    engine = await site()
    await engine.run(EP, ip="10.1.0.7")
    body = {"PoolID": engine.pools[NET, 4], "Address": "10.1.0.7"}
    assert "in use" in await engine.refused("IpamDriver.RequestAddress", body)
    await engine.well(
        "IpamDriver.ReleaseAddress", body
    )  # of an endpoint long gone: this one is somebody else's
    assert len(engine.endpoints()) == 1
    engine.cluster.kernel.links.clear()
    await engine.run(EP2, ip="10.1.0.7")
    assert engine.endpoints() == [(EP2[:12], ["10.1.0.7"])]


async def test_a_peer_that_was_put_back_and_an_address_that_was_given_up_end_the_endpoint():
    engine = await site()
    await engine.run(EP, ip="10.1.0.7")
    await engine.well("NetworkDriver.Leave", {"NetworkID": NET, "EndpointID": EP})
    (id_,) = engine.cluster.endpoints
    assert engine.cluster.locks.left == {id_}
    await engine.well("IpamDriver.ReleaseAddress", {"PoolID": engine.pools[NET, 4], "Address": "10.1.0.7"})
    assert engine.endpoints() == []


async def test_an_endpoint_that_was_left_and_joined_again_keeps_its_address_whoever_asks_for_it():
    engine = await site()
    await engine.run(EP, ip="10.1.0.7")
    for method in ("Leave", "Join"):
        await engine.well(f"NetworkDriver.{method}", {"NetworkID": NET, "EndpointID": EP})
    body = {"PoolID": engine.pools[NET, 4], "Address": "10.1.0.7"}
    assert "in use" in await engine.refused("IpamDriver.RequestAddress", body)
    assert engine.endpoints() == [(EP[:12], ["10.1.0.7"])]


async def test_housekeeping_asks_for_a_peer_again_once_its_runtime_has_said_that_it_leaves():
    """dockerd was killed between Leave and DeleteEndpoint: the peer lies in the host's namespace again."""
    engine = await site()
    await engine.run(EP)
    (id_,), here = engine.cluster.endpoints, set()
    abandoned = UnfinishedAttachTracker(engine.cluster.features.endpoints.ctx)
    (attachment,) = engine.cluster.attachments.values()
    engine.cluster.kernel.links_exist = lambda names: {name for name in names if name in here}
    assert await abandoned.find() == []
    engine.cluster.world.time += JOINED_GRACE_S
    assert await abandoned.find() == []
    here.add(attachment.peer_if)
    assert await abandoned.find() == []  # it was seen to be gone: asked for no more
    await engine.well("NetworkDriver.Leave", {"NetworkID": NET, "EndpointID": EP})
    assert await abandoned.find() == [id_]


async def test_a_peer_is_looked_for_also_where_the_disk_refused_the_end_of_its_endpoint():
    """Docker forgets an endpoint whatever DeleteEndpoint answers: nobody asks for its end again."""
    engine = await site()
    await engine.run(EP)
    (id_,), abandoned = (
        engine.cluster.endpoints,
        UnfinishedAttachTracker(engine.cluster.features.endpoints.ctx),
    )
    engine.cluster.kernel.links_exist = lambda _names: set()
    await abandoned.find()
    engine.cluster.world.time += config.VANISHED_GRACE_S
    assert await abandoned.find() == []
    ids = {"NetworkID": NET, "EndpointID": EP}
    await engine.well("NetworkDriver.Leave", ids)
    engine.cluster.kernel.links_exist = set
    engine.cluster.disk.full = True
    assert "disk" in await engine.refused("NetworkDriver.DeleteEndpoint", ids)
    engine.cluster.disk.full = False
    assert await abandoned.find() == [id_]


async def test_a_container_that_starts_slowly_keeps_its_veth_until_docker_gives_up():
    engine = await site()
    await engine.run(EP)
    (id_,), abandoned = (
        engine.cluster.endpoints,
        UnfinishedAttachTracker(engine.cluster.features.endpoints.ctx),
    )
    engine.cluster.kernel.links_exist = set  # Docker has not moved it yet
    await abandoned.find()
    engine.cluster.world.time += 2 * config.VANISHED_GRACE_S
    assert await abandoned.find() == []
    await engine.well("NetworkDriver.Leave", {"NetworkID": NET, "EndpointID": EP})
    assert await abandoned.find() == [id_]


@pytest.mark.parametrize("jump_ms", [-(10**12), 10**12])
async def test_a_peer_that_nobody_took_is_found_after_the_grace_however_the_wall_clock_jumps(jump_ms):
    engine = await site()
    await engine.run(EP)
    (id_,), cluster, abandoned = (
        engine.cluster.endpoints,
        engine.cluster,
        UnfinishedAttachTracker(engine.cluster.features.endpoints.ctx),
    )
    cluster.kernel.links_exist = set
    wall_ms = cluster.clock.wall_ms
    cluster.clock.wall_ms = lambda: wall_ms() + jump_ms
    assert await abandoned.find() == []
    cluster.world.time += JOINED_GRACE_S - 1
    assert await abandoned.find() == []
    cluster.world.time += 1
    assert await abandoned.find() == [id_]


async def test_a_host_that_drains_gives_docker_no_address():
    engine = await site()
    await engine.cluster.features.hosts.own_record.drain(True)
    assert "draining" in await engine.refused("IpamDriver.RequestAddress", {"PoolID": engine.pools[NET, 4]})
    assert free_counts(engine.cluster) == {}


async def test_deleting_a_docker_network_ends_what_docker_forgot_on_it_and_nothing_else():
    engine = await site()
    await engine.run(EP)
    await engine.create(NET2, options={"network": "blue"}, ipam={"network": "blue"})
    await engine.run(EP2, NET2)
    await engine.well("NetworkDriver.DeleteNetwork", {"NetworkID": NET})
    assert [name for name, _ in engine.endpoints()] == [EP2[:12]]


# --- the way out and published ports --------------------------------------------------------------------------
@pytest.mark.parametrize(
    "more, way",
    [
        ({"internal": True}, {"DisableGatewayService": True}),
        ({"options": {"default-route": "no"}}, {"DisableGatewayService": True}),
        ({}, {"Gateway": "10.1.0.1"}),
    ],
)
async def test_a_network_without_a_way_out_gets_no_hidden_second_one(more, way):
    engine = await site(**more)
    made = await engine.run()
    assert {key: made[key] for key in ("Gateway", "DisableGatewayService") if key in made} == way


async def test_a_container_on_two_internal_networks_gets_one_route_to_the_name_server():
    """Docker starts no container that gets a route twice."""
    engine = await site(internal=True)
    await networks.create_network(engine.cluster, NetworkRequest("back", internal=True))
    await engine.create(NET2, options={"network": "back"}, ipam={"network": "back"})
    assert (await engine.run())["StaticRoutes"] == [{"Destination": "169.254.53.53/32", "RouteType": 1}]
    assert "StaticRoutes" not in await engine.run(EP2, NET2)


async def test_ports_are_published_once_the_network_is_the_way_out():
    engine = await site()
    ports = [
        {"HostPort": 8080, "Port": 80},
        {"HostPort": 8000, "HostPortEnd": 8000, "Port": 90},
        {"HostPort": 8001, "HostPortEnd": 8001, "Port": 91},
        {"HostPort": 53, "HostPortEnd": 53, "Port": 53, "Proto": 17, "HostIP": "192.0.2.1"},
    ]
    assert "Err" not in await engine.run(ports=ports)
    (endpoint,) = engine.cluster.endpoints.values()
    assert endpoint.published == ("8000-8001:90-91/tcp", "8080:80/tcp", "192.0.2.1:53:53/udp")
    again = {
        "NetworkID": NET,
        "EndpointID": EP,
        "Options": {"com.docker.network.portmap": [{"Proto": 6, "Port": 80, "HostPort": 8080}]},
    }
    before = len(engine.cluster.disk.batches)
    assert await engine.well("NetworkDriver.ProgramExternalConnectivity", again) == {}
    assert len(engine.cluster.disk.batches) == before
    await engine.well("NetworkDriver.RevokeExternalConnectivity", {"NetworkID": NET, "EndpointID": EP})
    (endpoint,) = engine.cluster.endpoints.values()
    assert endpoint.published == ()


async def test_a_port_may_be_published_on_an_address_that_comes_later():
    engine = await site()
    assert "Err" not in await engine.run(ports=[{"HostIP": "198.51.100.1"}])
    (endpoint,) = engine.cluster.endpoints.values()
    assert endpoint.published == ("198.51.100.1:8080:80/tcp",)


@pytest.mark.long
async def test_a_media_server_publishes_all_its_ports():
    engine = await site()
    ports = [
        {"HostPort": port, "HostPortEnd": port, "Port": port, "Proto": 17} for port in range(10_000, 26_384)
    ]
    assert "Err" not in await engine.run(ports=ports)
    (endpoint,) = engine.cluster.endpoints.values()
    assert len(endpoint.published) == 16


@pytest.mark.long
async def test_thousands_of_ports_that_are_left_to_meshd_lie_side_by_side():
    engine = await site()
    engine.cluster.kernel.sockets.append(Listener(6, (4, 6), None, 55_555, 0))
    ports = [{"HostPort": 0, "HostPortEnd": 0, "Port": port} for port in range(1, 10_001)]
    assert "Err" not in await engine.run(ports=ports)
    (endpoint,) = engine.cluster.endpoints.values()
    assert len(endpoint.published) <= 13
    assert sum(one.count for one in parse_all(endpoint.published)) == 10_000


async def test_a_port_that_is_left_to_meshd_is_a_free_one():
    engine = await site()
    engine.cluster.kernel.sockets.append(Listener(6, (4, 6), None, 8001, 0))
    await engine.run(EP, ports=[{"HostPort": 8000, "HostPortEnd": 8002}])
    await engine.run(EP2, ports=[{"HostPort": 8000, "HostPortEnd": 8002}])
    await engine.run(EP3, ports=[{"HostPort": 0, "HostPortEnd": 0}])
    published = {endpoint.name: endpoint.published for endpoint in engine.cluster.endpoints.values()}
    assert published[EP[:12]] == ("8000:80/tcp",)
    assert published[EP2[:12]] == ("8002:80/tcp",)
    low, high = PORTS
    assert low <= int(published[EP3[:12]][0].partition(":")[0]) <= high


@pytest.mark.parametrize(
    "port, words",
    [
        ({"HostPort": 22, "HostPortEnd": 22}, "port 22/tcp of this host is taken by a socket of uid 0"),
        ({"HostPort": 8000, "HostPortEnd": 8000}, "port 8000/tcp of this host is already used by endpoint"),
        ({"Proto": 47}, "protocol 47 is not one of tcp, udp, sctp"),
        ({"Port": 0}, "-p[0].Port: expected"),
        ({"HostIP": "::1"}, "publish on 127.0.0.1 instead"),
    ],
)
async def test_a_port_that_cannot_be_published_is_told_and_the_endpoint_goes_with_its_container(port, words):
    engine = await site()
    engine.cluster.kernel.sockets.append(Listener(6, (4, 6), None, 22, 0))
    await engine.run(EP3, ports=[{"HostPort": 8000, "HostPortEnd": 8000}])
    assert words in (await engine.run(EP, ports=[port]))["Err"]
    await engine.stop(EP)
    assert [name for name, _ in engine.endpoints()] == [EP3[:12]]


async def test_ports_that_the_firewall_refuses_are_not_published():
    engine = await site()
    await engine.run()
    full = KernelError("set", errno=28, words="no room")
    engine.cluster.reconciler.refused = {
        PutElement(build_element("everywhere4", b"\x06", b"\x1f\x90"), b""): full
    }
    port = {"Proto": 6, "Port": 80, "HostPort": 8080}
    body = {"NetworkID": NET, "EndpointID": EP, "Options": {"com.docker.network.portmap": [port]}}
    assert "no room" in await engine.refused("NetworkDriver.ProgramExternalConnectivity", body)
    (endpoint,) = engine.cluster.endpoints.values()
    assert endpoint.published == ()


async def test_an_internal_network_publishes_nothing():
    engine = await site(internal=True)
    assert "cannot be reached from outside" in (await engine.run(ports=[{}]))["Err"]


# --- the LAN itself -------------------------------------------------------------------------------------------


async def test_on_a_macvlan_network_an_address_that_a_stranger_has_is_passed_over_before_docker_hears_it(
    autojump_clock,
):
    engine = Engine(World().hosts[0])
    options = {"driver": "macvlan", "parent": "eth0", "mode": "private"}
    assert (
        await engine.create(
            ipam={}, pool="10.44.0.0/24", gateway="10.44.0.254", ip_range="10.44.0.0/24", options=options
        )
        == {}
    )
    engine.cluster.kernel.lan.held = {bytes((10, 44, 0, last)): mac for last, mac in OTHERS}
    made = await engine.run()
    assert engine.endpoints() == [(EP[:12], ["10.44.0.2"])]
    assert made["Gateway"] == "10.44.0.254"
    assert set(engine.cluster.kernel.links) == {made["InterfaceName"]["SrcName"]}
    assert (await engine.run(EP2))["InterfaceName"] != made["InterfaceName"]
    assert [ips for _, ips in engine.endpoints()] == [
        ["10.44.0.2"],
        ["10.44.0.5"],
    ]  # .3 and .4 are strangers'
    assert "is directly on the LAN" in (await engine.run(EP3, ports=[{}]))["Err"]
    for endpoint in (EP, EP2, EP3):
        await engine.stop(endpoint)
    await trio.testing.wait_all_tasks_blocked()
    assert engine.cluster.kernel.links == {}


async def test_a_vlan_sub_interface_goes_with_the_address_whose_endpoint_never_came(autojump_clock):
    engine = Engine(World().hosts[0])
    options = {"driver": "macvlan", "parent": "eth0.10"}
    await engine.create(
        ipam={}, pool="10.44.0.0/24", gateway="10.44.0.254", ip_range="10.44.0.0/24", options=options
    )
    ask = {"PoolID": engine.pools[NET, 4], "Address": ""}
    given = (await engine.well("IpamDriver.RequestAddress", ask))["Address"].partition("/")[0]
    assert set(engine.cluster.kernel.links) == {"eth0.10"}
    await engine.well("IpamDriver.ReleaseAddress", {**ask, "Address": given})
    await trio.testing.wait_all_tasks_blocked()
    assert engine.cluster.kernel.links == {}
    engine.cluster.kernel.lan.refuse = KernelError("macvlan device", errno=16, words="busy")
    assert "busy" in (await engine.run(EP))["Err"]
    await trio.testing.wait_all_tasks_blocked()
    assert engine.cluster.kernel.links == {}


async def test_an_ipvlan_network_in_a_routed_mode_names_a_gateway_and_no_mac(autojump_clock):
    engine = Engine(World().hosts[0])
    await engine.create(ipam={}, pool="10.44.0.0/24", options={"driver": "ipvlan", "mode": "l3"})
    made = await engine.run(ip="10.44.0.9")
    assert (made["Gateway"], made.get("StaticRoutes", [])) == ("10.44.0.1", [])
    assert not made.get("MacAddress")
