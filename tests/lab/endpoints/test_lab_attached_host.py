"""`meshctl attach --host` with real packets. Reboots, names and the manual: tests/real/systemd/test_real_systemd_hosts.py."""

import json
import re
from contextlib import closing
from pathlib import Path

import pytest

from meshctl.lab import wires
from meshctl.lab.host import SETTLE_S, wait_for
from tests.lab import wireguard
from tests.lab.labtools import Attached, long_except, lose_state, reinstall, released_package
from tests.support import advice, releases
from tests.support.acceleration import is_fast, skip_unless_supported, wait_fast
from tests.support.lab_services import PROTOCOLS, PUBLISHED, br_netfilter_modes, site_in
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, Server, answers, ask, connect, exchange

long = pytest.mark.long
LAN = [wires.address(wires.GATEWAY_NUMBER, family) for family in (4, 6)]
LARGE = 5000  # bytes, so that UDP needs fragments


@pytest.fixture
def join(stack, new_network):
    """``join(host, network, *flags)`` attaches a host, which then answers on port 8000."""

    def attach_host(host, network, *flags):
        stack.enter_context(closing(Server(host.ns, host.name)))
        stack.callback(host.meshctl, "detach", network, "--host")
        return Attached(host, host.ns, host.json("attach", network, "--host", *flags))

    return attach_host


@pytest.fixture(scope="module")
def tunnels(lab2):
    with wireguard.on_hosts(*lab2.hosts):
        yield


def attach_host(stack, host, network="blue"):
    stack.enter_context(closing(Server(host.ns, host.name)))
    return Attached(host, host.ns, host.json("attach", network, "--host"))


def assert_talk(one, other):
    """Each reaches the other in all families and protocols, from its own address."""
    for caller, callee in ((one, other), (other, one)):
        for own, ip in zip(caller.ips, callee.ips, strict=True):
            wait_for(f"{ip} answers", 60, lambda ns=caller.ns, ip=ip: answers(ns, ip, 8000))
            for protocol in PROTOCOLS:
                assert ask(caller.ns, ip, 8000, protocol, size=LARGE) == (callee.name, own), (ip, protocol)


@pytest.mark.guest
@pytest.mark.parametrize("kind", long_except(["plain", "encrypted"], "plain"))
def test_host_reaches_containers_and_services_and_is_reached(
    lab2, new_network, attach, stack, join, tunnels, kind
):
    one, two = lab2.hosts
    network = new_network("--ipv6", *["--encrypted"] * (kind == "encrypted"))
    site = stack.enter_context(site_in(lab2, attach))
    web = site.backend(one, network)
    service = site.create(network, published=PUBLISHED)
    host = join(two, network, "--alias", "pg")
    assert "8000/tcp" in host.endpoint["listening"]

    for _ in br_netfilter_modes(lab2):
        assert_talk(host, web)
        for family, ip, own, client in zip((4, 6), service["ips"], host.ips, LAN, strict=True):
            for protocol in PROTOCOLS:
                assert ask(two.ns, ip, 80, protocol) == (web.name, own)
                assert ask(lab2.lan, wires.address(2, family), 8080, protocol) == (web.name, client)
    assert one.json("trace", web.name, "pg", "--port", "8000")["ok"]
    closed = one.meshctl("trace", web.name, "pg", "--port", "8001").stdout
    assert "connections to port 8001 of host2 are refused" in closed
    assert two.meshctl("detach", network, "--host").stdout == f"{host.endpoint['id']}\n"
    assert two.json("detach", network, "--host") == {"removed": False, "endpoints": [], "kept": False}
    assert ask(lab2.lan, wires.address(2), 8080) == (web.name, LAN[0])
    assert "meshd_host" not in two.run("nft", "list", "tables").stdout


@long
@pytest.mark.guest
@pytest.mark.parametrize("flags", [(), ("--encrypted",), ("--host-access",)], ids=str)
def test_attach_and_detach_keep_the_connections_of_the_hosts_containers(
    lab2, new_network, attach, stack, tunnels, flags
):
    one, two = lab2.hosts
    network = new_network("--ipv6", *flags)
    site = stack.enter_context(site_in(lab2, attach))
    web, far = site.backend(two, network, "--publish", "8081:8000"), attach(one, network)
    service = site.create(network, published=PUBLISHED)
    stack.enter_context(closing(Server(lab2.lan, web.name)))
    ways = [(far.ns, ip, 8000) for ip in web.ips] + [(far.ns, ip, 80) for ip in service["ips"]]
    ways += [(two.ns, ip, 8000) for ip in web.ips] + [(web.ns, ip, 8000) for ip in LAN]
    for family in (4, 6):
        ways += [(lab2.lan, wires.address(n, family), port) for n, port in ((1, 8080), (2, 8080), (2, 8081))]
    wait_for("the hosts to connect", 60, lambda: answers(*ways[0]))
    for _ in br_netfilter_modes(lab2):
        connections = {way: stack.enter_context(connect(*way)) for way in ways}
        for command in ("attach", "detach"):
            two.json(command, network, "--host")
            assert two.get("diff")["in_sync"]
            for way, connection in connections.items():
                assert exchange(connection)[0] == ask(*way)[0] == web.name, (command, way)
    assert two.status()["health"] == []


@pytest.mark.guest
def test_container_cannot_route_through_the_host(lab2, overlay, attach, stack, join):
    one, two = lab2.hosts
    web, host = attach(one, overlay), join(two, overlay)
    stack.enter_context(closing(Server(lab2.lan, "lan")))
    for family, via, lan in zip((4, 6), host.ips, LAN, strict=True):
        assert answers(web.ns, via, 8000)
        for ip in (lan, wires.address(2, family)):
            wires.ip("-n", web.ns, "route", "add", ip, "via", via)
            with promise("an attached host offers only its overlay addresses"):
                assert ask(web.ns, ip, 8000, seconds=SILENCE_S) == "TimeoutError"


@long
def test_policy_trace_flows_and_the_map_know_the_host(lab2, overlay, attach, stack, join, tmp_path):
    one, two = lab2.hosts
    db = attach(one, overlay, "--name", "db")
    stack.enter_context(closing(Server(db.ns, "db")))
    assert "meshctl attach NETWORK --host" in two.meshctl("trace", "host2", "db").stderr
    host = join(two, overlay, "--alias", "pg")
    page = tmp_path / "map.html"
    assert len(re.findall(r'"kind": ?"host"', advice.run(one, f"meshctl map {page}; cat {page}"))) == 1
    one.json("policy", "isolate", overlay, "--select", "db")
    note = one.meshctl("policy", "allow", overlay, "--from", "pg", "--to", "db").stderr
    assert f"write host for all hosts, or {host.v4} for this one" in note
    with promise("an isolated endpoint gets only what a rule allows"):
        assert not any(answers(two.ns, ip, 8000) for ip in db.ips)
    one.json("policy", "allow", overlay, "--from", host.v4, "--to", "db", "--port", "8000")
    wait_for("the rule", SETTLE_S, lambda: answers(two.ns, db.v4, 8000))

    verdict = json.loads(two.meshctl("-o", "json", "trace", "host2", "db", "--port", "8001").stdout)
    advice.run(two, verdict["remedy"].replace("8001", "8000"))
    wait_for("the advised rule", SETTLE_S, lambda: answers(two.ns, db.v6, 8000))
    verdict = two.json("trace", "host2", "db", "--port", "8000")
    (name,) = [each for each in verdict["steps"] if each["step"] == "name"]
    assert verdict["ok"]
    assert name["remedy"] == advice.found(two, "programs cannot resolve")["remedy"] != ""
    with connect(two.ns, db.v4, 8000) as connection:
        exchange(connection)
        for known_as in ("host2", "pg", host.v4):
            (flow,) = [
                each
                for each in one.get("flows", endpoint=known_as)["flows"]
                if each["open"] and each["port"] == "8000/tcp"
            ]
            assert (flow["from"]["kind"], flow["from"]["name"], flow["to"]["name"]) == ("host", "host2", "db")


@long
def test_accelerated_containers_and_an_attached_host_reach_each_other(operator, stack):
    skip_unless_supported()
    one, two = operator.hosts(2, "--ipv6")
    db, web = operator.attach(one, "db"), operator.attach(two, "web")
    wait_fast(one, two)
    with connect(web.ns, db.v4, 8000) as connection:
        assert is_fast(two, connection)
        host = attach_host(stack, two)
        assert_talk(host, db)
        assert_talk(host, web)
        assert is_fast(two, connection)
        two.json("detach", "blue", "--host")
        assert is_fast(two, connection)


@long
@pytest.mark.parametrize("loss", [lose_state, reinstall])
def test_host_without_containers_keeps_its_endpoint_when_it_loses_its_state(operator, stack, loss):
    one, two = operator.hosts(2, "--ipv6")
    db, host = operator.attach(one, "db"), attach_host(stack, two)
    two.stop()
    loss(two)
    two.start()
    wait_for("the adoption", 90, lambda: two.get("endpoints", netns_cookie="0"))
    assert two.json("attach", "blue", "--host")["ips"] == host.endpoint["ips"]
    assert_talk(host, db)
    assert not any("keeps changing" in each for each in two.status()["health"])
    assert two.json("detach", "blue", "--host")["removed"]


@long
@pytest.mark.guest
def test_host_has_its_address_on_an_encrypted_network_again_after_a_reboot(operator, stack, tmp_path):
    one, two = operator.hosts(2)
    stack.enter_context(wireguard.on_hosts(one, two))
    one.json("network", "create", "safe", "--ipv6", "--encrypted")
    db, host = operator.attach(one, "db", network="safe"), attach_host(stack, two, "safe")
    two.kill()
    for device in re.findall(r"(?m)^m[ohv][0-9a-f]{8}", two.run("ip", "-br", "link").stdout):
        wires.ip("-n", two.ns, "link", "delete", device)
    two.run("nft", "flush", "ruleset")
    boot_id = tmp_path / "boot_id"
    boot_id.write_text("99999999-8888-7777-6666-555555555555\n")
    boot_id.chmod(0o644)
    operator.lab.mounts[boot_id] = Path("/proc/sys/kernel/random/boot_id")
    two.start()
    assert_talk(host, db)
    assert two.json("attach", "safe", "--host")["id"] == host.endpoint["id"]


@long
def test_endpoint_survives_a_rollback_and_the_next_upgrade(operator, stack):
    one, two = operator.hosts(2, "--ipv6")
    db, host = operator.attach(one, "db"), attach_host(stack, two)
    with connect(two.ns, db.v4, 8000) as connection:
        for release in (releases.PREVIOUS, None):
            two.stop()
            two.start(release and stack.enter_context(released_package(operator.lab, release)))
            two.wait_in_sync()
            assert exchange(connection) == ("db", host.v4)
            assert_talk(host, db)
    assert two.json("detach", "blue", "--host")["endpoints"] == [host.endpoint["id"]]
    two.wait_in_sync()
