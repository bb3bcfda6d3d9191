"""WireGuard clients on a network with attached hosts."""

import json
from contextlib import closing, suppress

import pytest

from meshctl.lab import wires
from meshctl.lab.host import SETTLE_S, wait_for
from meshd.config import GOSSIP_PORT
from tests.lab.labtools import Attached, released_package
from tests.support import advice, releases
from tests.support.lab_services import br_netfilter_modes
from tests.support.laptop import laptop_on
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, Server, answers, ask, connect, exchange, socket_in

long = pytest.mark.long
BEFORE_HOST_CLIENTS = "0.2.2314"  # the last release in which clients and attached hosts share no network
SINK_PORT = 8002
NO_GOSSIP = f"""
    table inet cut {{
        chain arriving {{ type filter hook input priority 0; th dport {GOSSIP_PORT} drop; }}
        chain leaving {{ type filter hook output priority 0; th dport {GOSSIP_PORT} drop; }}
    }}
"""


@pytest.fixture
def hosts(operator, stack):
    """Two hosts with the dual-stack network blue. Each answers on port 8000."""
    made = operator.hosts(2, "--ipv6")
    for host in made:
        stack.enter_context(closing(Server(host.ns, host.name)))
    return made


@pytest.fixture
def new_laptop(operator, stack, tmp_path):
    """``new_laptop(host, name)`` returns a connected client of that host."""

    def add(host, name="laptop"):
        laptop = stack.enter_context(laptop_on(operator.lab.id, tmp_path))
        laptop.up(host.json("client", "add", "blue", name)["config"])
        return laptop

    return add


def attach_host(host, *flags):
    return Attached(host, host.ns, host.json("attach", "blue", "--host", *flags))


def delivers(laptop, host, ip):
    """Return whether a datagram reaches the host. Unlike a call, this needs no way back."""
    with socket_in(host.ns, ip, "udp") as sink, connect(laptop.ns, ip, SINK_PORT, "udp") as sender:
        sink.bind((ip, SINK_PORT))
        sink.settimeout(SILENCE_S)
        sender.send(b"?")
        with suppress(TimeoutError):
            return bool(sink.recv(1))
    return False


def assert_closed(laptop, host):
    with promise("a WireGuard client reaches only the hosts that admit it"):
        assert not any(delivers(laptop, host, ip) for ip in host.ips)


def assert_open(laptop, host):
    laptop.reaches(*host.ips)
    for ip in host.ips:
        wait_for("the datagram", SETTLE_S, lambda ip=ip: delivers(laptop, host, ip))
        assert ask(laptop.ns, ip, 8000)[0] == host.host.name


def trace(host, *arguments):
    return json.loads(host.meshctl("-o", "json", "trace", *arguments).stdout)


@pytest.mark.guest
def test_client_reaches_only_the_host_that_admits_it(operator, hosts, new_laptop):
    one, two = hosts
    web, far = operator.attach(one, "web"), attach_host(two)
    laptop = new_laptop(one)
    near = attach_host(one)
    laptop.reaches(*web.ips)
    for host in (near, far):
        assert_closed(laptop, host)
        assert all(answers(web.ns, ip, 8000) for ip in host.ips)

    verdict = trace(one, "laptop", "host2", "--port", "8000")
    assert "it was attached without --clients" in verdict["verdict"]
    advice.run(two, verdict["remedy"])
    assert_open(laptop, far)
    assert_closed(laptop, near)
    assert laptop.resolves("host2") == {*far.ips}

    with connect(laptop.ns, far.v4, 8000) as connection:
        exchange(connection)
        assert "clients no longer reach this host" in two.meshctl("attach", "blue", "--host").stderr
        connection.settimeout(SILENCE_S)
        with promise("closing a host also ends clients' connections"), pytest.raises(TimeoutError):
            exchange(connection)
    assert_closed(laptop, far)
    for host in hosts:
        assert host.get("diff")["in_sync"]
        assert host.status()["health"] == []


@long
@pytest.mark.parametrize("owner", [0, 1], ids=["client of another host", "client of the same host"])
def test_host_stays_closed_without_its_daemon_and_its_rules(operator, hosts, new_laptop, owner):
    two = hosts[1]
    web, host = operator.attach(hosts[owner], "web"), attach_host(two, "--clients")
    laptop = new_laptop(hosts[owner])
    assert_open(laptop, host)
    attach_host(two)
    for removal in ("flush ruleset", "delete table bridge meshd_host"):
        two.stop()
        assert_closed(laptop, host)
        assert all(answers(web.ns, ip, 8000) for ip in host.ips)
        wires.nft(two.ns, removal)
        laptop.reaches(*web.ips)
        assert_closed(laptop, host)
        two.start()
        wait_for("the repair", 60, lambda: all(answers(web.ns, ip, 8000) for ip in host.ips))
        assert_closed(laptop, host)

    attach_host(two, "--clients")
    two.stop()
    wires.nft(two.ns, "flush ruleset")
    assert_open(laptop, host)


@long
@pytest.mark.parametrize("away", ["stopped", "cut off"])
def test_host_is_closed_to_a_client_that_it_has_not_heard_of(operator, hosts, new_laptop, away):
    one, two = hosts
    web = operator.attach(one, "web", "--label", "app=web")
    db, host = operator.attach(two, "db"), attach_host(two)
    one.json(
        "service",
        "create",
        "blue",
        "site",
        "--select",
        "app=web",
        "--port",
        "80:8000",
        "--publish",
        "8080:80",
    )
    wait_for("the service", SETTLE_S, lambda: answers(operator.lab.lan, wires.address(2), 8080))
    if away == "stopped":
        two.stop()
    else:
        wires.nft(two.ns, NO_GOSSIP)
    laptop = new_laptop(one)
    laptop.reaches(*web.ips)
    assert all(answers(web.ns, ip, 8000) for ip in host.ips)
    assert_closed(laptop, host)
    if away == "stopped":
        wires.nft(two.ns, "flush ruleset")
        assert_closed(laptop, host)
        two.start()
    else:
        wires.nft(two.ns, "delete table inet cut")
    laptop.reaches(*db.ips)
    assert_closed(laptop, host)


@long
def test_services_published_ports_and_policy_work_beside_clients(operator, hosts, new_laptop):
    one, two = hosts
    web = operator.attach(one, "web", "--label", "app=web")
    operator.attach(two, "db", "--publish", "8081:8000")
    service = one.json(
        "service",
        "create",
        "blue",
        "site",
        "--select",
        "app=web",
        "--port",
        "80:8000",
        "--publish",
        "8080:80",
    )
    host = attach_host(two)
    laptops = [new_laptop(each, f"laptop-{each.name}") for each in hosts]
    for _ in br_netfilter_modes(operator.lab):
        for laptop in laptops:
            laptop.reaches(*web.ips)
            assert_closed(laptop, host)
            for ip in service["ips"]:
                assert ask(laptop.ns, ip, 80)[0] == ask(two.ns, ip, 80)[0] == "web"
            with promise("a closed host's published ports are closed too"):
                for port in (8080, 8081):
                    assert {ask(laptop.ns, ip, port, seconds=SILENCE_S) for ip in host.ips} == {
                        "TimeoutError"
                    }
        for family in (4, 6):
            assert ask(operator.lab.lan, wires.address(2, family), 8080)[0] == "web"

    attach_host(two, "--clients")
    for laptop in laptops:
        assert_open(laptop, host)
        assert ask(laptop.ns, host.v4, 8081)[0] == "db"
    assert trace(one, "laptop-host1", "host2", "--port", "8000")["ok"]
    one.json("policy", "isolate", "blue", "--select", "laptop-host1", "--egress")
    assert_closed(laptops[0], host)
    assert_open(laptops[1], host)
    one.json("policy", "allow", "blue", "--from", "laptop-host1", "--to", "host", "--port", "8000")
    wait_for("the rule", SETTLE_S, lambda: all(answers(laptops[0].ns, ip, 8000) for ip in host.ips))
    assert_closed(laptops[0], host)


@long
@pytest.mark.parametrize("release", [BEFORE_HOST_CLIENTS, releases.PREVIOUS])
def test_client_of_an_earlier_release_obeys_the_hosts_option(operator, stack, hosts, new_laptop, release):
    one, two = hosts
    one.stop()
    one.start(stack.enter_context(released_package(operator.lab, release)))
    web, laptop = operator.attach(one, "web"), new_laptop(one)
    host = attach_host(two)
    laptop.reaches(*web.ips)
    assert_closed(laptop, host)
    attach_host(two, "--clients")
    assert_open(laptop, host)


@long
def test_client_is_refused_until_an_attached_host_is_upgraded(operator, stack, hosts, new_laptop):
    one, two = hosts
    two.stop()
    two.start(stack.enter_context(released_package(operator.lab, BEFORE_HOST_CLIENTS)))
    web, host = operator.attach(one, "web"), attach_host(two)
    assert "upgrade meshd on host2" in one.meshctl("client", "add", "blue", "phone").stderr

    two.stop()
    two.start()
    wait_for("a client", SETTLE_S, lambda: one.meshctl("client", "add", "blue", "phone").returncode == 0)
    laptop = new_laptop(one)
    laptop.reaches(*web.ips)
    assert_closed(laptop, host)


@long
@pytest.mark.parametrize("flags", [(), ("--clients",)], ids=["closed", "open"])
def test_hosts_option_survives_a_rollback_and_the_next_upgrade(operator, stack, hosts, new_laptop, flags):
    one, two = hosts
    web, host, laptop = operator.attach(one, "web"), attach_host(two, *flags), new_laptop(one)
    laptop.reaches(*web.ips)
    for package in (stack.enter_context(released_package(operator.lab, releases.PREVIOUS)), None):
        two.stop()
        two.start(package)
        wait_for("containers reach the host", 90, lambda: all(answers(web.ns, ip, 8000) for ip in host.ips))
        (assert_open if flags else assert_closed)(laptop, host)
