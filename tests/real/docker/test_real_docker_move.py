"""Docker's networks follow a network that moves to another subnet, without being recreated."""

import re
from contextlib import ExitStack

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.real.rigs.realdocker import IMAGE, Engine
from tests.support import advice
from tests.support.moves import follow_actions, remaining, update_words, wait_remaining, wait_well

pytestmark = [pytest.mark.long, pytest.mark.every_docker, pytest.mark.timeout(600)]

OLD, NEW, NEW6 = "10.70.0.0/24", "10.71.0.0/24", "fd71::/64"
CREATE = ("network", "create", "-d", "meshd")
OUR_IPAM = ("--ipam-driver", "meshd")


@pytest.fixture
def lab(tmp_path):
    made = Lab.up(2, tmp_path / "lab")
    yield made
    made.down()


@pytest.fixture
def bare(lab, tmp_path):
    """An engine on each host, without the helper."""
    with ExitStack() as stack:
        made = [Engine(host, tmp_path / host.name) for host in lab.hosts]
        for engine in made:
            stack.callback(engine.down)
            engine.up()
        yield made


@pytest.fixture
def pair(bare):
    with bare[0].names_are_read(), bare[1].names_are_read():
        yield bare


def create(engines, name, subnet, *flags):
    engines[0].host.json("network", "create", name, "--subnet", subnet, *flags)
    for engine in engines:
        engine.host.wait_network(name)
        engine.join(name)


def run(engine, name, network, *flags):
    engine.run(name, network, "--init", *flags)


def reaches(engine, name, target, family=4):
    command = ("exec", name, "ping", f"-{family}", "-c1", "-W1", target)
    wait_for(f"{name} reaches {target}", 30, lambda: not engine.docker(*command).returncode)


def routes(engine, name):
    return engine.well("exec", name, "ip", "route")


def assert_records_are_true(engines):
    """Assert that each endpoint, and so its name in DNS, has only addresses that its container has."""
    for engine in engines:
        for each in engine.endpoints():
            shown = engine.well("exec", each["name"], "ip", "-o", "address")
            assert {*each["ips"]} <= {*re.findall(r"inet6? (\S+)", shown)}


def test_containers_move_and_gain_ipv6_as_they_restart(lab, pair):
    one, two = pair
    create(pair, "blue", OLD)
    create(pair, "back", "10.72.0.0/24", "--internal")
    run(one, "web", "blue")
    run(one, "idle", "blue")
    run(two, "api", "blue", "--restart=always")
    two.well("network", "connect", "back", "api")
    run(one, "db", "back")
    wait_remaining(lab.hosts, "blue")
    reaches(two, "api", "idle")
    one.well("stop", "idle")
    one.host.json(*update_words("blue", OLD, NEW, NEW6))
    one.host.json(*update_words("back", "10.72.0.0/24", "10.73.0.0/24"))
    wait_remaining(lab.hosts, "blue", "web", "api")

    follow_actions(lab, "blue", "web")
    follow_actions(lab, "back", "db")
    assert one.ip("web", "blue").startswith("10.71.")
    assert one.ip("db", "back").startswith("10.73.")
    for name, network in (("web", "blue"), ("db", "back")):
        reaches(two, "api", one.ip(name, network))
        reaches(one, name, "api")
    assert two.host.json("docker", "sync") == {"removed": [], "created": []}
    two.join("blue")

    two.stop()
    two.start()
    wait_remaining(lab.hosts, "blue")
    reaches(one, "web", "api", 6)
    reaches(two, "api", "web", 6)
    reaches(one, "db", "api")
    for name, old in (("web", "10.70."), ("db", "10.72.")):
        wait_for(f"{name} has no old route", 30, lambda name=name, old=old: old not in routes(one, name))
    assert one.host.json("docker", "sync") == {"removed": [], "created": []}

    create(pair, "green", OLD)
    run(one, "other", "green")
    one.well("start", "idle")
    assert one.ip("idle", "blue").startswith("10.71.")
    assert one.ip("other", "green").startswith("10.70.")
    one.well("network", "connect", "green", "web")
    reaches(one, "web", "other")
    two.join("blue", "--name=later")
    run(two, "late", "later")
    reaches(two, "late", "idle", 6)
    assert_records_are_true(pair)
    wait_well(lab.hosts)


def test_fixed_addresses_stay_until_they_are_changed(lab, pair):
    one, two = pair
    create(pair, "blue", OLD)
    run(one, "db", "blue", "--ip=10.70.0.200", "--restart=always")
    run(two, "web", "blue")
    reaches(two, "web", "db")
    done = two.host.meshctl(*update_words("blue", OLD, NEW, NEW6))
    assert "on host1, a restart does not move the containers with a fixed address: db;" in done.stderr
    two.well("restart", "web")
    one.well("restart", "db")
    reaches(two, "web", "db")

    one.host.kill()
    one.crash()
    one.begin(between=one.host.start)
    wait_for("db runs again", 60, lambda: one.running("db"))
    assert one.ip("db", "blue") == "10.70.0.200"
    reaches(two, "web", "db")
    assert_records_are_true(pair)

    said = one.refused("run", "--rm", "--network=blue", "--ip=10.70.0.201", IMAGE, "true")
    assert "belongs to a retired subnet" in said
    advice.run(one.host, re.search(r"`(.*?)`", said)[1])
    one.well("network", "disconnect", "blue", "db")
    one.well("network", "connect", "--ip=10.71.0.200", "blue-new", "db")
    wait_remaining(lab.hosts, "blue")
    one.well("restart", "db")
    assert one.ip("db", "blue-new") == "10.71.0.200"
    reaches(two, "web", "db", 6)
    reaches(one, "db", "web")

    back = one.host.meshctl(*update_words("blue", NEW, OLD), f"--retire-subnet={NEW6}")
    assert "needs an IPv6 subnet; nothing was changed" in back.stderr


def test_networks_that_docker_has_created_move_too(lab, pair):
    one, two = pair
    flags = (*OUR_IPAM, f"--subnet={OLD}", "--ip-range=10.70.0.128/25", "--aux-address=router=10.70.0.130")
    name = one.well(*CREATE, *flags, "ranged")[:12]
    two.host.wait_network(name)
    two.well(*CREATE, *flags, "ranged")
    two.well(*CREATE, "--ipam-driver=null", "-o", f"network={name}", "null")
    own = two.well(*CREATE, f"--subnet={OLD}", "--ip-range=10.70.0.64/26", "--gateway=10.70.0.1", "own")[:12]
    placed = {"first": (one, "ranged"), "second": (two, "ranged"), "third": (two, "null")}
    for container, (engine, network) in placed.items():
        run(engine, container, network)
    run(two, "fourth", "own")

    move = update_words(name, OLD, NEW, NEW6)
    said = one.host.meshctl(*move).stderr
    assert f"on host2, Docker's network {own} uses Docker's own IPAM" in said
    assert one.host.get("networks", name)["subnets"] == [OLD]
    replace, remove = re.findall(r"`(.*?)`", said)
    advice.run(two.host, replace)
    two.well("rm", "-f", "fourth")
    run(two, "fourth", f"{name}-new")
    advice.run(two.host, remove)
    one.host.json(*move)
    wait_remaining(lab.hosts, name, *placed, "fourth")
    follow_actions(lab, name, *placed, "fourth")
    wait_remaining(lab.hosts, name)

    assert "still has subnet" in one.refused(*CREATE, *OUR_IPAM, f"--subnet={OLD}", "again")
    create(pair, "green", OLD)
    run(two, "other", "green")
    for container, (engine, network) in placed.items():
        engine.well("restart", container)
        assert engine.ip(container, network).startswith("10.71.")
        reaches(engine, container, "fourth", 6)
    assert [each["network"] for each in two.endpoints()].count("green") == 1
    assert_records_are_true(pair)
    wait_well(lab.hosts)


def test_without_the_helper_reroute_changes_the_routes(lab, bare):
    one, two = bare
    create(bare, "back", OLD, "--internal")
    run(one, "db", "back", "--ip=10.70.0.200")
    run(two, "api", "back")
    said = one.host.meshctl(*update_words("back", OLD, NEW)).stderr
    for host in lab.hosts:
        advice.run(host, re.search(r"`(.*?)`", said)[1])
    one.host.json(*update_words("back", OLD, NEW))
    two.well("restart", "api")
    reaches(one, "db", two.ip("api", "back"))
    one.well("restart", "db")
    reaches(two, "api", "10.70.0.200")
    assert len(remaining(one.host, "back")) == 1

    one.well("rm", "-f", "db")
    wait_for("status asks for it", 30, lambda: "network reroute back" in two.host.meshctl("status").stdout)
    two.host.json("network", "reroute", "back")
    assert "10.70." not in routes(two, "api")
