"""The one case of real Docker that every run of the tests has: two engines, from network create to network rm."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshd.core.plan.names import NAME_SERVERS
from tests.real.rigs.realdocker import Engine
from tests.support.safety import promise


def check_names_beside_a_bridge_network(engine: Engine) -> None:
    """A container on two meshd networks finds ``db`` although Docker's bridge has its default route."""
    engine.host.json("network", "create", "red")
    engine.join("red")
    engine.well("network", "create", "--ipv6", "--subnet", "fd00:aaaa::/64", "aaa")  # Docker prefers this one
    engine.run("both", "aaa", "--dns", NAME_SERVERS[0])
    for network in ("red", "blue"):
        engine.well("network", "connect", network, "both")
    for restart in (False, True):
        if restart:
            engine.well("restart", "-t", "0", "both")
        gateway = engine.networks("both")["aaa"]["Gateway"]
        assert f"default via {gateway} " in engine.well("exec", "both", "ip", "route")
        wait_for("db is found", 10, lambda: engine.pings("both", "db", count=1))
    engine.well("rm", "-f", "both")
    engine.run("plain", "aaa")
    engine.well("network", "connect", "blue", "plain")
    wait_for("db is found without --dns", 5, lambda: engine.pings("plain", "db", count=1))
    engine.well("restart", "-t", "0", "plain")
    assert "default via " + engine.networks("plain")["aaa"]["Gateway"] in engine.well(
        "exec", "plain", "ip", "route"
    )
    wait_for("db is found after a restart", 5, lambda: engine.pings("plain", "db", count=1))
    address = engine.ip("plain", "aaa")
    engine.well("network", "disconnect", "aaa", "plain")
    engine.run("heir", "aaa")
    assert engine.ip("heir", "aaa") == address
    with promise("a container outside meshd's networks is told no name"):
        assert "bad address" in engine.refused("exec", "heir", "ping", "-c", "1", "db")
    engine.well("rm", "-f", "plain", "heir")
    engine.well("network", "rm", "aaa", "red")


@pytest.mark.conforms("docker", "network create", "run", "rm", "network rm")
@pytest.mark.parametrize("beside_a_bridge", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.every_docker
def test_containers_of_two_engines_ping_each_other_and_leave_nothing(
    tmp_path: Path, beside_a_bridge: bool
) -> None:
    lab = Lab.up(2, tmp_path / "lab")
    engines = [Engine(host, tmp_path / "docker" / host.name) for host in lab.hosts]
    helpers = ExitStack()
    try:
        one, two = lab.hosts
        one.json("network", "create", "blue", "--ipv6")
        two.wait_network("blue")
        for engine in engines:
            engine.up()
            if (
                engine.version >= 28
            ):  # it forwards queries from the host, where only the helper can prevent that
                helpers.enter_context(engine.names_are_read())
            engine.join("blue")
            engine.join("blue")  # as a configuration manager does
        for engine, name in zip(engines, ("web", "db"), strict=True):
            engine.run(name, f"name=blue,driver-opt=name={name}")
        first, second = engines
        for host, engine, name in ((two, first, "web"), (one, second, "db")):
            host.wait_rows(engine.networks(name)["blue"]["MacAddress"])
        for family in (4, 6):
            assert first.pings("web", second.ip("db", "blue", family))
            assert second.pings("db", first.ip("web", "blue", family))
        assert first.pings("web", "db"), "Docker asks the site for what it does not know, and meshd answers"
        assert second.pings("db", "web.blue")
        by_hand = (
            "-d",
            "meshd",
            "--ipam-driver",
            "meshd",
            "--ipam-opt",
            "network=blue",
            "-o",
            "network=blue",
        )
        if (
            first.version < 28
        ):  # it wants no subnet that the host has a route to, and asks for another for ever
            assert "meshctl docker create blue" in first.refused("network", "create", *by_hand, "again")
            first.join("blue", "--name", "again")
        else:
            first.well("network", "create", *by_hand, "again")
        first.well("network", "rm", "again")
        (shown,) = first.endpoints()
        assert shown["runtime_id"] == first.networks("web")["blue"]["EndpointID"]
        if beside_a_bridge:
            check_names_beside_a_bridge_network(first)
        for engine, name in zip(engines, ("web", "db"), strict=True):
            engine.well("rm", "-f", name)
            engine.well("network", "rm", "blue")
        for host in lab.hosts:
            wait_for(f"{host.name} knows of none", 25, lambda host=host: host.get("endpoints") == [])
            host.wait_in_sync()
    finally:
        helpers.close()
        for engine in engines:
            engine.down()
        lab.down()
