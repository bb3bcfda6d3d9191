"""CNI by the specification's tables, over a cluster in memory (tests/support/world.py): what an ADD
answers in each version, and each error's code. Nothing is plumbed here; tests/lab/runtimes/test_lab_cni.py does that."""

import json
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace
from structlog.testing import CapturingLogger

from meshcni import plugin
from meshd.core.plan.firewall_elements import link_local_from_mac
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, Conflict, KernelError, NotFound, Unavailable
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.model import Key, Kind
from meshd.runtimes.cni import records
from meshd.runtimes.cni.config import VERSIONS
from meshd.runtimes.cni.operations import CniRequestHandler
from meshd.system.http.exchange import Request
from meshd.system.kernel.devices import inside
from meshd.system.kernel.devices.links import VethPeerSpec
from meshd.system.kernel.host.sockets import Listener
from tests.support.cluster import BOOT
from tests.support.cni import configured, host, mine, runtime, world
from tests.support.lan import FakeLan, make
from tests.support.world import attach, free_counts
from tests.unit.interleave import waits_for
from tests.unit.runtimes.cni.cni_calls import NETNS, ROOT, address_dump, default_dump, link_answer

__all__ = ["host", "runtime", "world"]


# --- ADD --------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("version", VERSIONS[2:])
async def test_a_result_has_its_versions_shape(host, runtime, version):
    told = await runtime.call("ADD", version=version)
    (endpoint,) = mine(host)
    assert told["cniVersion"] == version
    outside, inside = told["interfaces"]
    assert "sandbox" not in outside
    assert outside["name"].startswith("mh")
    assert (inside["name"], inside["sandbox"], inside["mac"]) == ("eth0", NETNS, endpoint.mac.hex(":"))
    assert [("mtu" in one) for one in (outside, inside)] == [version == "1.1.0"] * 2
    v4, v6 = told["ips"]
    assert (v4["address"], v4["gateway"], v4["interface"]) == ("10.1.0.2/24", "10.1.0.1", 1)
    assert (v6["address"], v6["gateway"], v6["interface"]) == ("fd00:1::2/64", "fd00:1::1", 1)
    families = ("4", "6") if version in ("0.3.0", "0.3.1", "0.4.0") else (None, None)
    assert (v4.get("version"), v6.get("version")) == families
    assert told["routes"] == [{"dst": "0.0.0.0/0", "gw": "10.1.0.1"}, {"dst": "::/0", "gw": "fd00:1::1"}]
    assert told["dns"] == {}


async def test_the_network_is_the_configurations_unless_it_names_another(host, runtime):
    await networks.create_network(host, NetworkRequest("green", "overlay", ("10.2.0.0/24",)))
    assert (await runtime.call("ADD", {"network": "green"}))["ips"][0]["address"] == "10.2.0.2/24"


async def test_a_networks_other_subnets_are_reached_without_a_gateway(host, runtime):
    await networks.create_network(host, NetworkRequest("wide", "overlay", ("10.3.0.0/24", "10.4.0.0/24")))
    told = await runtime.call("ADD", {"network": "wide"})
    assert [one["gateway"] for one in told["ips"]] == ["10.3.0.1"]
    assert sorted(told["routes"], key=str) == [
        {"dst": "0.0.0.0/0", "gw": "10.3.0.1"},
        {"dst": "10.4.0.0/24"},
    ]


async def test_a_repeated_add_that_publishes_less_is_another_one(runtime):
    """Ports of the container's other endpoints are left out, its own are compared."""

    def ports(*numbers):
        mappings = [{"hostPort": number, "containerPort": 80} for number in numbers]
        return {"runtimeConfig": {"portMappings": mappings}}

    await runtime.call("ADD", ports(8080, 8081))
    await runtime.call("ADD", ports(8080, 8081))
    code, said = await runtime.code("ADD", ports(8080))
    assert code
    assert "publish is 8080:80/tcp, 8081:80/tcp, not 8080:80/tcp" in said


async def test_an_add_is_repeatable_and_gives_the_same(host, runtime):
    first = await runtime.call("ADD")
    (endpoint,) = mine(host)
    again = await runtime.call("ADD")  # its link waits outside: the first one's caller died
    runtime.link = link_answer(endpoint.mac)
    third = await runtime.call("ADD")
    assert first == again == third
    assert len(mine(host)) == 1


async def test_only_an_absolute_path_of_a_namespace_is_remembered(host, runtime):
    for container, netns, kept in (("c1", "/run/netns/c", "/run/netns/c"), ("c2", "c", "")):
        await runtime.call("ADD", container=container, netns=netns)
        runtime.cookie += 1
        assert [a.netns_path for a in host.attachments.values()][-1] == kept


async def test_a_repeated_add_tells_that_it_made_nothing_and_moves_no_link_that_is_there(host, runtime):
    config = b'{"cniVersion":"1.1.0","name":"blue","type":"meshd"}'
    tags = [tag for tag, _ in await runtime.raw("ADD", config)]
    assert tags[:3] == [b"h", b"h", b"i"]
    assert [tag for tag, _ in await runtime.raw("ADD", config)][:2] == [b"n", b"h"]
    (endpoint,) = mine(host)
    runtime.link = link_answer(endpoint.mac)
    assert b"h" not in [tag for tag, _ in await runtime.raw("ADD", config)]


async def test_a_link_is_born_in_the_namespace_of_the_executable_where_its_process_is_seen(host, runtime):
    runtime.pid = 4711
    config = b'{"cniVersion":"1.1.0","name":"blue","type":"meshd"}'
    assert b"h" not in [tag for tag, _ in await runtime.raw("ADD", config)]
    ((peer, mac, *_),) = host.kernel.links.values()
    assert (peer, host.kernel.moved) == ("eth0", {"eth0"})
    runtime.link = link_answer(mac)
    assert (await runtime.raw("ADD", config))[0] == (b"n", b"")
    assert len(mine(host)) == 1


async def test_a_container_that_comes_back_in_another_namespace_is_attached_anew(host, runtime):
    before = await runtime.call("ADD")
    runtime.cookie = 8
    after = await runtime.call("ADD")
    assert len(mine(host)) == 1
    assert before["ips"] == after["ips"]
    assert [a.netns_cookie for a in host.attachments.values()] == [8]


async def test_an_interface_that_is_not_ours_is_looked_at_twice_and_then_an_error(host, runtime):
    runtime.link = link_answer(b"\2strng")
    config = b'{"cniVersion":"1.1.0","name":"blue","type":"meshd"}'
    assert await runtime.raw("ADD", config) == [(b"a", b""), (b".", b"")]
    runtime.turn = 2
    code, said = await runtime.code("ADD")
    assert (code, mine(host)) == (101, [])
    assert "the container has an interface eth0 already" in said


async def test_what_a_killed_daemon_had_made_is_cleared_away_and_what_is_attached_is_not(host, runtime):
    runtime.pid, runtime.link = 4711, link_answer(b"\2ours..")
    host.kernel.links["mh0badf00d"] = VethPeerSpec("eth0", b"", 1450, 4711)
    config = b'{"cniVersion":"1.1.0","name":"blue","type":"meshd"}'
    assert await runtime.raw("ADD", config) == [(b"a", b""), (b".", b"")]
    assert host.kernel.links == {}
    await attach(host, AttachRequest("blue", Netns(7, BOOT, pid=4711), name="web"))
    assert await runtime.raw("ADD", config) == [(b"a", b""), (b".", b"")]
    assert len(host.kernel.links) == 1


async def test_what_an_attach_by_hand_holds_is_not_given_away(host, runtime):
    await attach(host, AttachRequest("blue", Netns(7, BOOT), name="web"))
    code, said = await runtime.code("ADD")
    assert code == 101
    assert "endpoint web, created by meshctl attach" in said
    assert len(mine(host)) == 1


async def test_a_port_that_a_socket_has_is_published_only_if_the_socket_is_the_containers_own(host, runtime):
    host.kernel.sockets = [Listener(6, (4, 6), None, 8080, 0, 55), Listener(17, (4, 6), None, 53, 0, 0)]
    config = {
        "runtimeConfig": {
            "portMappings": [{"hostPort": p, "containerPort": 80, "protocol": "tcp"} for p in (8080, 80)]
        }
    }
    said = json.dumps({"cniVersion": "1.1.0", "name": "blue", "type": "meshd", **config}).encode()
    assert await runtime.raw("ADD", said) == [(b"s", b"55"), (b".", b"")]
    assert mine(host) == []
    runtime.own_sockets = b"-"
    code, told = await runtime.code("ADD", config)
    assert (code, mine(host)) == (101, [])
    assert "port 8080/tcp of this host is taken by a socket of uid 0" in told
    runtime.own_sockets = b"55"
    await runtime.call("ADD", config)
    assert mine(host)[0].published == ("8080:80/tcp", "80:80/tcp")


async def test_a_port_leads_to_the_first_network_that_anything_leads_into(host, runtime):
    await networks.create_network(host, NetworkRequest("apart", subnets=("10.2.0.0/24",), internal=True))
    ports = {"runtimeConfig": {"portMappings": [{"hostPort": 8080, "containerPort": 80}]}}
    for _ in range(2):
        await runtime.call("ADD", {"network": "apart", **ports}, ifname="eth1")
    await runtime.call("ADD", ports)
    assert [each.published for each in mine(host)] == [(), ("8080:80/tcp",)]


async def test_a_container_on_two_networks_publishes_on_the_first(host, runtime):
    await networks.create_network(host, NetworkRequest("green", "overlay", ("10.2.0.0/24",)))
    ports = {"runtimeConfig": {"portMappings": [{"hostPort": 8080, "containerPort": 80}]}}
    await runtime.call("ADD", ports)
    for _ in range(2):
        await runtime.call("ADD", {"network": "green", **ports}, ifname="eth1")
    first, second = mine(host)
    assert (first.published, second.published) == (("8080:80/tcp",), ())
    runtime.cookie = 8
    assert (await runtime.code("ADD", ports, container="c2"))[0] == 101


async def test_each_network_of_a_container_publishes_what_none_of_the_others_does(host, runtime):
    for number, ports in enumerate([(80, 82), (82, 84), (80, 82, 84, 86)]):
        mappings = [{"hostPort": port, "containerPort": 1} for port in ports]
        await runtime.call("ADD", {"runtimeConfig": {"portMappings": mappings}}, ifname=f"eth{number}")
    assert [each.published for each in mine(host)] == [("80:1/tcp", "82:1/tcp"), ("84:1/tcp",), ("86:1/tcp",)]


async def test_what_comes_before_in_the_chain_is_passed_through_and_ours_is_behind_it(runtime):
    before = {
        "cniVersion": "1.0.0",
        "interfaces": [{"name": "x0", "sandbox": NETNS}],
        "ips": [{"address": "192.0.2.7/24", "interface": 0}],
        "routes": [{"dst": "192.0.2.0/24"}],
        "dns": {"nameservers": ["192.0.2.53"]},
        "extra": {"kept": True},
    }
    told = await runtime.call(
        "ADD", {"prevResult": before, "dns": {"nameservers": ["10.0.0.1"]}}, version="1.0.0"
    )
    assert told["interfaces"][0] == before["interfaces"][0]
    assert [one["interface"] for one in told["ips"]] == [0, 2, 2]
    assert told["interfaces"][2]["name"] == "eth0"
    assert told["routes"][0] == {"dst": "192.0.2.0/24"}
    assert (told["dns"], told["extra"]) == (before["dns"], before["extra"])


async def test_a_second_networks_default_route_comes_after_the_first_ones(host, runtime):
    runtime.routes = default_dump((bytes((192, 0, 2, 1)), 3, 0), (bytes(15) + b"\1", 3, 1024))
    told = await runtime.call("ADD")
    assert [route["priority"] for route in told["routes"]] == [1, 1025]


async def test_what_the_runtime_says_reaches_the_endpoint(host, runtime):
    asked = {
        "runtimeConfig": {
            "portMappings": [
                {"HostPort": 8080, "ContainerPort": 80, "Protocol": "TCP", "HostIP": ""},
                {"hostPort": 53, "containerPort": 5353, "protocol": "udp", "hostIP": "192.0.2.1"},
                {"hostPort": 0, "containerPort": 81, "protocol": "tcp"},
            ],
            "ips": ["10.1.0.9/24"],
            "mac": "02:00:00:00:00:09",
            "aliases": {"blue": ["web", "web1"], "green": ["other"]},
            "dns": {"Servers": ["10.0.0.53"], "Searches": ["a.test"], "Options": ["ndots:5"]},
        },
        "args": {"cni": {"ips": ["10.1.0.7"]}},
    }
    told = await runtime.call("ADD", asked, args="IgnoreUnknown=1;K8S_POD_NAME=web-0;IP=10.1.0.8;FOO=bar")
    (endpoint,) = mine(host)
    assert endpoint.name == "web-0"
    assert endpoint.aliases == ("web", "web1")
    assert endpoint.published == ("8080:80/tcp", "192.0.2.1:53:5353/udp")
    assert endpoint.mac.hex(":") == "02:00:00:00:00:09"
    assert told["ips"][0]["address"] == "10.1.0.9/24"
    assert told["dns"] == {"nameservers": ["10.0.0.53"], "search": ["a.test"], "options": ["ndots:5"]}


@pytest.mark.long
async def test_a_media_server_publishes_all_its_ports(host, runtime):
    ports = [{"hostPort": port, "containerPort": port, "protocol": "udp"} for port in range(10_000, 26_384)]
    await runtime.call("ADD", {"runtimeConfig": {"portMappings": ports}})
    (endpoint,) = mine(host)
    assert len(endpoint.published) == 16


async def test_one_port_too_many_is_told_with_the_limit(host, runtime):
    ports = [{"hostPort": port, "containerPort": 80} for port in range(1, 16_386)]
    code, told = await runtime.code("ADD", {"runtimeConfig": {"portMappings": ports}})
    assert (code, mine(host)) == (7, [])
    assert "16385 ports on one endpoint exceed the limit of 16384" in told


@pytest.mark.parametrize(
    "container, pod, name",
    [
        ("default-web", "", "web"),
        ("prod-web", "", "prod-web"),
        ("default-web", "shop", "shop"),
        ("3f" * 32, "", "ep-"),
        ("default-" + "3f" * 16, "", "ep-"),
    ],
)
async def test_an_endpoint_is_called_like_its_pod_or_like_a_container_that_a_person_named(
    host, runtime, container, pod, name
):
    await runtime.call("ADD", container=container, args=f"K8S_POD_NAME={pod}" if pod else "")
    (endpoint,) = host.endpoints.values()
    assert endpoint.name.startswith(name)
    assert (name == "ep-") == endpoint.name.startswith("ep-")


async def test_only_the_operator_s_configuration_allows_a_container_to_send_what_is_not_its_own(
    host, runtime
):
    """A pod's author may write args."""
    await runtime.call("ADD", {"allow": ["forwarding"]}, container="vpn")
    await runtime.call("ADD", {"args": {"cni": {"allow": ["forwarding"]}}}, container="pod", ifname="eth1")
    allowed = {each.ifname: each.allow for each in host.attachments.values()}
    assert allowed == {"eth0": ("forwarding",), "eth1": ()}
    assert (await runtime.code("ADD", {"allow": ["all"]}, container="any", ifname="eth2"))[0] == 7


async def test_bandwidth_becomes_two_limits(runtime):
    limits = {
        "runtimeConfig": {"bandwidth": {"IngressRate": 8_000_000, "IngressBurst": 0, "EgressRate": 4_000_000}}
    }
    config = b'{"cniVersion":"1.1.0","name":"blue","type":"meshd"}'
    plain = await runtime.raw("ADD", config)
    await runtime.call("DEL")
    shaped = await runtime.raw("ADD", json.dumps({**json.loads(config), **limits}).encode())
    assert len(shaped) == len(plain) + 3
    assert sum(b"tbf\0" in said for _, said in shaped) == 2


@pytest.mark.parametrize(
    ("runtime_ips", "args_ips", "cni_args", "index"),
    [
        (["10.1.0.9"], ["10.1.0.8"], "IP=10.1.0.7", 9),
        ([], ["10.1.0.8"], "IP=10.1.0.7", 8),
        ([], [], "IP=10.1.0.7/24", 7),
        ([], [], "MAC=02:00:00:00:00:01;IP=10.1.0.6", 6),
    ],
)
async def test_who_may_say_an_address_first(runtime, runtime_ips, args_ips, cni_args, index):
    asked = {"runtimeConfig": {"ips": runtime_ips}, "args": {"cni": {"ips": args_ips}}}
    told = await runtime.call("ADD", asked, args=cni_args)
    assert told["ips"][0]["address"] == f"10.1.0.{index}/24"


async def test_the_address_of_each_family_is_said_by_itself(runtime):
    said = ["fd00:1::dead:beef/64", "10.1.0.10/24"]
    for _ in range(2):
        told = await runtime.call("ADD", {"runtimeConfig": {"ips": said}})
        assert [one["address"] for one in told["ips"]] == said[::-1]
        await runtime.call("DEL")


ERRORS = [
    ({"cniVersion": "2.0.0"}, {}, 1, "cniVersion: '2.0.0' is not one of 0.1.0"),
    ({"cniVersion": None}, {}, 1, "cniVersion"),
    ({"ipam": {"type": "host-local"}}, {}, 2, 'ipam: {"type":"host-local"}'),
    ({"nework": "blue"}, {}, 2, "nework: 'blue'"),
    ({"ipMasq": False}, {}, 2, "ipMasq: false"),
    ({}, {"container": ""}, 4, "CNI_CONTAINERID"),
    ({}, {"container": "../x"}, 4, "CNI_CONTAINERID"),
    ({}, {"container": "a/b"}, 4, "CNI_CONTAINERID"),
    ({}, {"container": "x" * 256}, 4, "CNI_CONTAINERID"),
    ({}, {"ifname": ""}, 4, "CNI_IFNAME"),
    ({}, {"ifname": "eth/0"}, 4, "CNI_IFNAME"),
    ({}, {"ifname": "lo"}, 4, "CNI_IFNAME"),
    ({}, {"ifname": "e" * 16}, 4, "CNI_IFNAME"),
    ({}, {"args": "IP"}, 4, "CNI_ARGS"),
    ({}, {"args": "FOO=bar"}, 4, "FOO is unknown"),
    ({}, {"args": "IgnoreUnknown=1;=x"}, 4, "is not of the form KEY=VALUE"),
    ({}, {"args": "IgnoreUnknown=0;FOO=bar"}, 4, "FOO is unknown"),
    ({"name": 5}, {}, 7, "name: 5"),
    ({"name": "n" * 256}, {}, 7, "is not the name of a network configuration"),
    ({"network": ""}, {}, 7, "is not a valid network name"),
    ({"args": {"cni": 5}}, {}, 7, "args.cni: 5"),
    ({"prevResult": {"routes": [{}, 5]}}, {}, 7, "prevResult.routes"),
    ({"prevResult": {"interfaces": 5}}, {}, 7, "prevResult.interfaces"),
    ({"name": ""}, {}, 7, "name"),
    ({"name": "a/b"}, {}, 7, "is not the name of a network configuration"),
    ({"network": "nowhere"}, {}, 7, "nowhere"),
    ({"network": "none"}, {}, 7, "network none"),
    ({"network": "host"}, {}, 7, "network host"),
    ({"network": 5}, {}, 7, "network: 5"),
    ({"network": None}, {}, 7, "network: null"),
    ({"runtimeConfig": []}, {}, 7, "runtimeConfig"),
    ({"runtimeConfig": {"ips": ["10.9.9.9"]}}, {}, 7, "10.9.9.9"),
    ({"runtimeConfig": {"ips": ["ten"]}}, {}, 7, "'ten' is not an address"),
    ({"runtimeConfig": {"ips": "10.1.0.9"}}, {}, 7, "runtimeConfig.ips"),
    ({"runtimeConfig": {"mac": "01:00:00:00:00:01"}}, {}, 7, "unicast"),
    ({"runtimeConfig": {"portMappings": [{"hostPort": 70000, "containerPort": 1}]}}, {}, 7, "runtimeConfig.portMappings[0]"),
    ({"runtimeConfig": {"portMappings": [{"hostPort": 1, "containerPort": 1, "protocol": "icmp"}]}}, {}, 7, "icmp"),
    ({"runtimeConfig": {"portMappings": {}}}, {}, 7, "runtimeConfig.portMappings"),
    ({"runtimeConfig": {"aliases": [5]}}, {}, 7, "runtimeConfig.aliases[0]"),
    ({"runtimeConfig": {"bandwidth": {"ingressRate": -1}}}, {}, 7, "runtimeConfig.bandwidth"),
    ({"prevResult": []}, {}, 7, "prevResult"),
    ({"prevResult": {"ips": {}}}, {}, 7, "prevResult.ips"),
]  # fmt: skip


@pytest.mark.parametrize(("config", "where", "code", "says"), ERRORS)
async def test_what_the_caller_gets_wrong_has_the_specifications_code(
    host, runtime, config, where, code, says
):
    found, said = await runtime.code("ADD", config, **where)
    assert found == code, said
    assert says in said
    assert (mine(host), free_counts(host), host.kernel.links) == ([], {}, {})


@pytest.mark.parametrize(
    ("raw", "code"),
    [
        (b"", 6),
        (b"{", 6),
        (b"[]", 6),
        (b'"x"', 6),
        (b"\xff", 6),
        (b'{"name":"\xff"}', 6),
        (b'{"a":' + b"[" * 40 + b"]" * 40 + b"}", 7),
    ],
)
async def test_what_is_no_configuration_is_told_apart_from_a_wrong_one(runtime, raw, code):
    with pytest.raises(plugin.CniError) as caught:
        plugin.stdout_from_response(await runtime.raw("ADD", raw))
    assert caught.value.code == code


async def test_keys_that_runtimes_add_are_no_error(runtime):
    await runtime.call(
        "ADD", {"cni.dev/attachments": [], "x-note": 1, "capabilities": {"ips": True}, "disableCheck": True}
    )


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (Unavailable("no address is free"), 11),
        (KernelError("device", errno=95, words="not supported"), 100),
        (Conflict("taken"), 101),
        (RuntimeError("a fault"), 102),
    ],
)
async def test_what_is_not_the_callers_fault_has_its_code_and_leaves_nothing(host, runtime, error, code):
    host.kernel.fail_create = error
    found, said = await runtime.code("ADD")
    assert found == code, said
    assert (mine(host), free_counts(host), host.kernel.links) == ([], {}, {})


async def test_a_published_port_that_is_taken_is_a_sentence(runtime):
    ports = {"runtimeConfig": {"portMappings": [{"hostPort": 80, "containerPort": 80}]}}
    await runtime.call("ADD", ports)
    runtime.cookie = 8
    code, said = await runtime.code("ADD", ports, container="c2")
    assert code == 101
    assert "port 80/tcp of this host is already used by endpoint" in said


async def test_nothing_is_left_where_the_answer_cannot_be_made(host, runtime, monkeypatch):
    def broken(*_):
        raise ValueError("a fault")

    monkeypatch.setattr("meshd.runtimes.cni.add.encode_add_result", broken)
    assert (await runtime.code("ADD"))[0] == 102
    assert (mine(host), host.kernel.links) == ([], {})


async def test_a_fault_is_no_success_in_the_audit(runtime, monkeypatch):
    results = []
    monkeypatch.setattr(
        "meshd.runtimes.cni.operations.write_audit_entry", lambda *said: results.append(said[-2])
    )
    await runtime.call("ADD")
    monkeypatch.setattr("meshd.runtimes.cni.add.encode_add_result", lambda *_: 1 / 0)
    await runtime.code("ADD")
    assert results == ["ok", 102]


async def test_an_endpoint_that_was_there_stays_where_the_answer_to_a_repeated_add_cannot_be_made(
    host, runtime, monkeypatch
):
    def broken(*_):
        raise ValueError("a fault")

    await runtime.call("ADD")
    before = dict(host.attachments)
    monkeypatch.setattr("meshd.runtimes.cni.add.encode_add_result", broken)
    assert (await runtime.code("ADD"))[0] == 102
    assert host.attachments == before


async def test_an_add_waits_for_a_daemon_that_is_starting(host, runtime, autojump_clock):
    host.ready = False
    async with trio.open_nursery() as nursery:
        nursery.start_soon(runtime.call, "ADD")
        await trio.sleep(5)
        assert mine(host) == []
        host.ready = True
    assert len(mine(host)) == 1


async def test_if_the_start_takes_long_add_and_check_are_to_be_tried_again_and_a_del_is_done(
    host, runtime, autojump_clock
):
    told = await runtime.call("ADD")
    host.ready = False
    assert (await runtime.code("ADD", container="c2"))[0] == 11
    assert (await runtime.code("CHECK", {"prevResult": told}))[0] == 11
    assert (await runtime.code("STATUS"))[0] == 50
    await runtime.call("DEL")
    assert mine(host) == []


# --- the records ------------------------------------------------------------------------------------------------
async def test_another_protocol_or_path_is_refused(runtime):
    for newer in ([(b"V", b"2")], [(b"V", b"1"), (b"Z", b"what the next version sends")]):
        with pytest.raises(BadRequest, match="different versions") as different:
            records.parse_request(plugin.pack_records([*newer, (b"E", b""), (b"C", b"")]))
        assert different.value.hint == "run meshctl cni install again"
    for cut in (b"V", b"V\0\0\0\5a"):
        with pytest.raises(Exception, match="truncated"):
            records.parse_request(cut)
    with pytest.raises(plugin.CniError) as caught:
        plugin.stdout_from_response(await runtime.raw("FOO", b"{}"))
    assert caught.value.code == 4


async def test_the_journal_keeps_whose_endpoint_it_is(host, runtime):
    await runtime.call("ADD")
    (record,) = [item for item in host.disk.batches[-1] if item.kind == Kind.ATTACHMENT]
    assert record.body.owner == "cni/blue/c1/eth0"


async def test_the_documented_list_is_one_that_works(host, runtime):
    said = json.loads((Path(__file__).parents[4] / "configs" / "10-meshd.conflist").read_text())
    (ours,) = said["plugins"]
    assert ours.pop("type") == "meshd"
    assert ours["socket"] == plugin.SOCKET
    assert (await runtime.call("ADD", ours, version=said["cniVersion"]))["ips"]


@pytest.mark.parametrize(("method", "path"), [("GET", "/cni"), ("POST", "/v1/endpoints")])
async def test_the_socket_answers_nothing_but_the_executables_request(runtime, method, path):
    with pytest.raises(NotFound, match="this socket is for the CNI executable"):
        await runtime.cni.handle(Request(ROOT, method, path, {}, b""))


async def test_changes_refusals_faults_and_queued_requests_are_logged(host, runtime, tmp_path):
    log = CapturingLogger()
    runtime.cni = CniRequestHandler(host.features.cni.ctx, tmp_path, log=log)
    (tmp_path / "cni-del/1").write_bytes(b"rubbish")
    for command in ("ADD", "STATUS", "DEL", "CHECK", "GC"):
        await runtime.code(command, {"cni.dev/valid-attachments": []})
    host.kernel.fail_create = RuntimeError("a fault")
    await runtime.code("ADD")
    assert [(call.kwargs.get("verb", call.args[0]), call.kwargs.get("result")) for call in log.calls] == [
        ("queued request done", 7),
        ("cni-add", "ok"),
        ("cni-del", "ok"),
        ("cni-check", 3),
        ("cni-gc", "ok"),
        ("cni request failed", None),
        ("cni-add", 102),
    ]
    assert log.calls[1].kwargs["object"] == "c1 eth0"
    assert log.calls[-2].kwargs["exc_info"] is host.kernel.fail_create


async def test_the_interface_gets_name_mtu_and_address_and_route_of_both_families(host, runtime):
    told = await runtime.raw("ADD", configured())
    (attachment,) = host.attachments.values()
    addresses = [(ip_address("10.1.0.2").packed, 24), (ip_address("fd00:1::2").packed, 64)]
    addresses += [(link_local_from_mac(endpoint.mac), 64) for endpoint in host.endpoints.values()]
    routes = [
        inside.Route(ip_network(dst), ip_address(via).packed)
        for dst, via in (("0.0.0.0/0", "10.1.0.1"), ("::/0", "fd00:1::1"))
    ]
    steps = inside.move_and_configure_steps(attachment.peer_if, "eth0", 1450, addresses, routes, moved=False)
    assert told[:-2] == plugin.unpack_records(records.success_response(b"result", steps))[:-2]


async def test_each_direction_is_limited_at_its_own_end(host, runtime):
    limits = {
        "ingressRate": 8_000_000,
        "ingressBurst": 800_000,
        "egressRate": 4_000_000,
        "egressBurst": 400_000,
    }
    told = await runtime.raw("ADD", configured(runtimeConfig={"bandwidth": limits}))
    steps = inside.rate_limit_steps(
        *host.kernel.links, "eth0", ingress=(8_000_000, 800_000), egress=(4_000_000, 400_000)
    )
    assert told[-5:-2] == plugin.unpack_records(records.success_response(steps=steps))[:3]


async def test_a_container_with_another_way_out_gets_rules_for_its_addresses(runtime):
    alone = await runtime.raw("ADD", configured())
    runtime.cookie, runtime.routes = 8, default_dump((bytes((192, 0, 2, 1)), 3, 0))
    assert len(await runtime.raw("ADD", configured())) > len(alone)


async def test_a_link_that_waits_on_the_host_is_moved_also_by_an_executable_that_is_seen(runtime):
    await runtime.call("ADD")
    runtime.pid = 4711
    assert [tag for tag, _ in await runtime.raw("ADD", configured())][:3] == [b"n", b"h", b"h"]


async def test_an_endpoint_on_the_lan_has_no_end_on_the_host_and_is_moved_by_its_caller(
    autojump_clock, host, runtime
):
    host.kernel.lan, runtime.pid = FakeLan(host), 4711
    await make(host)
    assert (await runtime.code("ADD", {"name": "yard", "runtimeConfig": {"bandwidth": {"ingressRate": 1}}}))[
        0
    ] == 2
    answer = await runtime.raw(
        "ADD", configured(name="yard", runtimeConfig={"bandwidth": {"egressRate": 8000}})
    )
    told, (endpoint,) = json.loads(dict(answer)[b"O"]), mine(host)
    assert (answer[0][0], [*host.locks.callers.values()]) == (b"h", [4711])
    assert told["interfaces"] == [
        {"name": "eth0", "mac": endpoint.mac.hex(":"), "mtu": 1500, "sandbox": NETNS}
    ]
    host.kernel.links.clear()  # the device is in the container by now
    runtime.link, runtime.addresses = link_answer(endpoint.mac), address_dump((endpoint.ips[0], 24))
    assert await runtime.code("CHECK", {"name": "yard", "prevResult": told | {"routes": []}}) == (0, "")


async def test_an_ipvlan_endpoint_passes_check_and_a_repeated_add_after_its_parents_mac_changed(
    autojump_clock, host, runtime
):
    host.kernel.lan = lan = FakeLan(host)
    await make(host, "ipvlan")
    told, mac = await runtime.call("ADD", {"name": "yard"}), b"\x02other"
    (endpoint,), attachments = mine(host), dict(host.attachments)
    lan.devices["eth0"] = replace(lan.devices["eth0"], mac=mac)
    runtime.link, runtime.addresses = link_answer(mac), address_dump((endpoint.ips[0], 24))
    assert await runtime.code("CHECK", {"name": "yard", "prevResult": told | {"routes": []}}) == (0, "")
    assert (await runtime.call("ADD", {"name": "yard"}))["interfaces"][0]["mac"] == mac.hex(":")
    assert host.attachments == attachments


async def test_on_an_internal_network_meshd_is_the_name_server_unless_another_is_named(host, runtime):
    await networks.create_network(host, NetworkRequest("apart", subnets=("10.2.0.0/24",), internal=True))
    for said in ({"search": ["test"]}, {"nameservers": ["10.2.0.53"]}):
        told = await runtime.call("ADD", {"name": "apart", "dns": said})
        assert told["dns"] == {"nameservers": ["169.254.53.53"]} | said


@pytest.mark.parametrize("change", ["boot", "record", "interface"])
async def test_an_endpoint_that_is_not_what_the_container_has_is_detached_first(host, runtime, change):
    await runtime.call("ADD")
    (former,) = host.attachments
    if change == "boot":
        host.boot_id = "another"
    elif change == "record":
        del host.endpoints[former]
    else:
        runtime.link = link_answer(b"\2other")
    (tag, _), *_ = await runtime.raw("ADD", configured())
    assert any(Key(Kind.ATTACHMENT, former) in batch for batch in host.disk.batches)
    assert tag == (b"a" if change == "interface" else b"h")


async def test_an_interface_is_looked_at_again_only_once_its_detach_has_ended(host, runtime):
    runtime.link = link_answer(b"\2other")
    host.kernel.ends_at = None  # no process is known in the namespace
    assert await waits_for(host.locks.interface_lock((7, "eth0")), runtime.raw, "ADD", configured())
    assert (await runtime.raw("ADD", configured()))[0] == (b"a", b"")


async def test_a_port_of_a_container_that_is_gone_goes_to_the_next(host, runtime):
    ports = {"runtimeConfig": {"portMappings": [{"hostPort": 80, "containerPort": 80}]}}
    for runtime.cookie in (1, 2):
        await runtime.call("ADD", ports, container=f"c{runtime.cookie}")
        host.kernel.links.clear()
    assert [endpoint.name for endpoint in mine(host)] == ["c2"]


async def test_an_attachment_without_an_endpoint_is_unknown_and_publishes_nothing(host, runtime):
    told = await runtime.call("ADD")
    del host.endpoints[next(iter(host.attachments))]
    assert (await runtime.code("CHECK", {"prevResult": told}))[0] == 3
    await runtime.call(
        "ADD", {"runtimeConfig": {"portMappings": [{"hostPort": 80, "containerPort": 80}]}}, ifname="eth1"
    )


async def test_an_add_that_fails_as_its_caller_goes_leaves_no_link(host, runtime, monkeypatch):
    runtime.cni.log = CapturingLogger()
    with trio.CancelScope() as caller:
        monkeypatch.setattr("meshd.runtimes.cni.add.encode_add_result", lambda *_: caller.cancel() or 1 / 0)
        await runtime.code("ADD")
    assert (mine(host), host.kernel.links) == ([], {})
