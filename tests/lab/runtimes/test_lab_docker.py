"""Docker's plugin socket of real daemons, driven in the order in which dockerd calls it, the peer moved and configured by
the test as dockerd does. Real dockerds are in tests/real."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.lab.labtools import Attach, NewNetwork, no_ping_is_lost, undisturbed
from tests.support.lab_engine import Engine
from tests.support.safety import promise

NewEngine = Callable[..., Engine]


@pytest.fixture
def engine_on(lab3: Lab) -> Iterator[NewEngine]:
    """Make a Docker network on a host: ``engine_on(host, network, ipv6=False)``; removed after the test."""
    made: list[Engine] = []

    def make(host: Host, network: str, *, ipv6: bool = False) -> Engine:
        engine = Engine(lab3, host)
        engine.create(network, ipv6=ipv6)
        made.append(engine)
        return engine

    yield make
    for engine in made:
        engine.well("NetworkDriver.DeleteNetwork", {"NetworkID": engine.network})


@pytest.fixture
def blue(new_network: NewNetwork) -> str:
    return new_network("--ipv6")


def test_containers_of_two_engines_and_a_namespace_meet_on_one_network(
    lab3: Lab, blue: str, engine_on: NewEngine, attach: Attach
) -> None:
    one, two, three = lab3.hosts
    first, second = engine_on(one, blue).run(), engine_on(two, blue).run()
    third = attach(three, blue)
    everybody = [first.attached, second.attached, third]
    for host in lab3.hosts:
        host.wait_rows(*(each.mac for each in everybody))
    no_ping_is_lost([(a, b) for a in everybody for b in everybody if a is not b])
    shown = first.endpoint
    assert shown["runtime"] == "docker"
    assert shown["runtime_id"] == first.ids["EndpointID"]
    first.stop()
    second.stop()
    wait_for("the others know", 25, lambda: len(three.get("endpoints", network=blue)) == 1)
    assert [each["name"] for each in three.get("endpoints", network=blue)] == [third.name]
    three.wait_rows(everybody[0].mac, everybody[1].mac, there=False)


@pytest.mark.long
def test_a_daemon_that_was_killed_knows_docker_networks_and_endpoints_again(
    lab3: Lab, blue: str, engine_on: NewEngine
) -> None:
    """Docker never says again what it has created, and goes on where it was."""
    one, two, _ = lab3.hosts
    engine = engine_on(one, blue)
    first, second = engine.run(ip=""), engine_on(two, blue).run()
    pair = [first.attached, second.attached]
    for host in (one, two):
        host.wait_rows(*(each.mac for each in pair))
    with undisturbed([one, two], *pair):
        one.kill()
        one.start()
        third = engine.run()
    with promise("no address is given twice"):
        assert third.address != first.address
    two.wait_rows(third.attached.mac)
    no_ping_is_lost([(third.attached, pair[1])])
    for container in (first, second, third):
        container.stop()
    wait_for("nothing is left", 25, lambda: one.get("endpoints", network=blue) == [])


@pytest.mark.long
def test_docker_run_ip_and_ip6_are_what_was_said_also_after_a_restart(
    lab3: Lab, new_network: NewNetwork, engine_on: NewEngine
) -> None:
    """As Compose's ipv4_address and ipv6_address: Docker asks for each by a call of its own."""
    one, two, _ = lab3.hosts
    app = new_network("--subnet", "172.16.238.0/24", "--subnet", "fd00:3989::/64")
    here, there = (engine_on(host, app, ipv6=True) for host in (one, two))
    for _ in range(2):
        web = here.run(ip="172.16.238.10", ip6="fd00:3989::10")
        db = there.run(ip="172.16.238.16", ip6="fd00:3989::dead:beef")
        assert web.attached.ips == ["172.16.238.10", "fd00:3989::10"]
        assert db.attached.ips == ["172.16.238.16", "fd00:3989::dead:beef"]
        for host, other in ((one, db), (two, web)):
            host.wait_rows(other.attached.mac)
        no_ping_is_lost([(web.attached, db.attached), (db.attached, web.attached)])
        web.stop()
        db.stop()
        for host in (one, two):
            wait_for("nothing is left", 25, lambda at=host: at.get("endpoints", network=app) == [])


def test_a_published_port_leads_to_the_container_until_docker_revokes_it(
    lab3: Lab, blue: str, engine_on: NewEngine
) -> None:
    one, two, _ = lab3.hosts
    port = {"Proto": 6, "IP": "", "Port": 80, "HostIP": "", "HostPort": 8080, "HostPortEnd": 8080}
    container = engine_on(one, blue).run(ports=(port,))
    assert container.endpoint["published"] == ["8080:80/tcp"]
    script = "import socket; s = socket.create_server(('', 80)); c, a = s.accept(); c.send(a[0].encode()); c.close()"
    server = subprocess.Popen(["ip", "netns", "exec", container.ns, sys.executable, "-c", script])
    try:
        ask = f"import socket; print(socket.create_connection(('{one.address}', 8080), 5).recv(99).decode())"
        wait_for(
            "the port answers", 25, lambda: two.run(sys.executable, "-c", ask).stdout.strip() == two.address
        )
    finally:
        server.kill()
        server.wait()
    container.engine.well("NetworkDriver.RevokeExternalConnectivity", container.ids)
    assert container.endpoint["published"] == []
    container.stop()


def test_what_docker_would_never_send_is_refused_in_its_own_form(lab3: Lab) -> None:
    engine = Engine(lab3, lab3.hosts[0])
    for body, words in (({}, "missing"), ({"NetworkID": "x" * (9 << 20)}, "larger than")):
        assert words in engine.post("NetworkDriver.DeleteNetwork", body)["Err"]
    assert "no network" in engine.post("IpamDriver.RequestPool", {"Options": {"network": "nosuch"}})["Err"]
    other = os.stat(engine.host.plugin)
    assert other.st_mode & 0o777 == 0o600
