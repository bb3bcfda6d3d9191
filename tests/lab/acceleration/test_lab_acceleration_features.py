"""Acceleration together with policy, published ports, encryption and CNI plugins."""

import json
import socket
from contextlib import closing

import pytest

from meshctl.lab import wires
from meshctl.lab.host import SETTLE_S, wait_for
from tests.lab import wireguard
from tests.lab.cnitools import REFERENCE, Runtime
from tests.support.acceleration import is_fast, is_silent, ok, state, talk, wait_fast
from tests.support.safety import promise
from tests.support.sockets import ANSWER_S, Server, ask, connect, exchange, socket_in

pytestmark = pytest.mark.long


def test_an_endpoint_that_starts_isolated_is_accelerated_only_after_its_isolation(
    hosts, overlay, attach, stack
):
    one, two = hosts
    one.json("policy", "isolate", overlay, "--select", "db")
    web, db = attach(one, overlay), attach(two, overlay, "--name", "db")
    stack.enter_context(closing(Server(db.ns, "db")))
    flow = stack.enter_context(connect(web.ns, db.v4, 8000, "udp"))
    with promise("the policy drops what it does not allow"):
        assert all(is_silent(flow) for _ in range(3))
    ok(two, "nft", "flush", "ruleset")
    with promise("the policy drops what it does not allow"):
        assert all(is_silent(flow) for _ in range(3))
    two.wait_in_sync()
    one.json("policy", "rm", one.json("policy", "ls", "--network", overlay)[0]["id"])
    wait_fast(*hosts)
    assert is_fast(two, stack.enter_context(connect(web.ns, db.v4, 8000, "udp")))


def test_one_port_calls_a_neighbour_directly_and_through_its_published_port(
    hosts, overlay, web_and_db, attach, stack
):
    one, (web, db) = hosts[0], web_and_db
    proxy = attach(one, overlay, "--publish", "8081:8000")
    stack.enter_context(closing(Server(proxy.ns, "proxy")))
    source = web.v4, 40_000
    direct = stack.enter_context(connect(web.ns, proxy.v4, 8000, source=source))
    talk(direct)
    talk(stack.enter_context(connect(web.ns, one.address, 8081, source=source)))
    talk(direct)
    assert is_fast(one, stack.enter_context(connect(proxy.ns, db.v4, 8000)))
    assert ask(db.ns, one.address, 8081)[0] == "proxy"


@pytest.mark.parametrize("flag", ["--encrypted", "--kubernetes"])
@pytest.mark.usefixtures("web_and_db")  # so the programs are loaded
def test_some_networks_stay_on_the_bridge(hosts, new_network, attach, stack, flag):
    if flag == "--encrypted":
        stack.enter_context(wireguard.on_hosts(*hosts))
    network = new_network(flag)
    web, db = (attach(host, network) for host in hosts)
    stack.enter_context(closing(Server(db.ns, "db")))
    wait_for("the path works", SETTLE_S, lambda: ask(web.ns, db.v4, 8000, seconds=1) == ("db", web.v4))
    connection = stack.enter_context(connect(web.ns, db.v4, 8000))
    assert not any(is_fast(host, connection) for host in hosts)
    assert [*state(hosts[0])["excluded"]] == [flag.removeprefix("--")]
    for each in (web, db):
        each.host.json("detach", network, "--netns", each.path)
    hosts[0].json("network", "rm", network)
    for host in hosts:
        host.wait_in_sync()


def test_a_forged_source_and_another_network_get_nothing_through(
    hosts, new_network, overlay, web_and_db, attach, stack
):
    one, (web, db) = hosts[0], web_and_db
    neighbour, stranger = attach(one, overlay), attach(one, new_network())
    listener = stack.enter_context(socket_in(db.ns, db.v4, "udp"))
    listener.bind((db.v4, 9000))
    listener.settimeout(ANSWER_S)
    for sender, source in ((neighbour, web.v4), (stranger, stranger.v4), (stranger, web.v4), (web, web.v4)):
        with socket_in(sender.ns, source, "udp") as sock:
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
            sock.bind((source, 9000))
            for _ in range(3):
                sock.sendto(sender.name.encode(), (db.v4, 9000))
    first = listener.recv(99)
    with promise("neither a forged source nor another network reaches an endpoint"):
        assert first == b"web"


def test_another_programs_filter_keeps_its_port_on_the_bridge(hosts, web_and_db, stack):
    one, (web, db) = hosts[0], web_and_db
    ok(
        one,
        "tc",
        "filter",
        "add",
        "dev",
        web.port,
        "ingress",
        "u32",
        "match",
        "u32",
        "0",
        "0",
        "flowid",
        "1:1",
    )
    one.json("reload")
    wait_for("meshd sees the filter", SETTLE_S, lambda: state(one)["excluded"] == {"tc-filter": 1})
    assert not is_fast(one, stack.enter_context(connect(web.ns, db.v4, 8000)))


@pytest.mark.skipif(not (REFERENCE / "bandwidth").exists(), reason="needs containernetworking-plugins")
def test_cnis_bandwidth_plugin_can_still_limit_a_container(lab2, hosts, overlay, stack):
    one, plugins = hosts[0], [{"type": "meshd"}, {"type": "bandwidth", "capabilities": {"bandwidth": True}}]
    runtime = Runtime(one, overlay, plugins)
    write = 'umask 022; mkdir -p /opt/cni/config && echo "$0" >/opt/cni/config/10.conflist'
    ok(one, "sh", "-c", write, json.dumps({"name": runtime.name, "plugins": plugins}))
    limit = {"egressRate": 800_000_000, "egressBurst": 8_000_000}
    for name, more in (("limited", {"bandwidth": limit}), ("free", {})):
        runtime.add(name, f"/run/netns/{lab2.container(name)}", **more)
        stack.callback(runtime.delete, name)
    wait_for("the free container is accelerated", SETTLE_S, lambda: state(one)["endpoints"] == 1)
    assert state(one)["excluded"] == {"tc-filter": 1}


def test_a_narrow_path_returns_its_endpoints_to_the_bridge(lab2, hosts, web_and_db, stack):
    one, (web, db) = hosts[0], web_and_db

    def set_path_mtu(mtu):
        wires.ip("-n", lab2.lan, "link", "set", "p2", "mtu", str(mtu))
        for host in hosts:
            host.json("reload")  # which measures the paths

    def accelerates():
        with connect(web.ns, db.v4, 8000) as connection:
            return is_fast(one, connection)

    older = stack.enter_context(connect(web.ns, db.v4, 8000))
    assert is_fast(one, older)
    stack.callback(wait_for, "the wide path is accelerated", 120, accelerates)
    stack.callback(set_path_mtu, wires.UNDERLAY_MTU)
    set_path_mtu(1400)
    wait_for("the narrow path is not accelerated", 90, lambda: not accelerates())
    assert exchange(older, 100_000) == ("db", web.v4)
