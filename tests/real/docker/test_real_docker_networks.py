"""meshctl docker create, rm and sync against a real engine."""

import re
from collections.abc import Iterator
from subprocess import CompletedProcess

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.lab.labtools import lose_state
from tests.real.rigs.realdocker import IMAGE, Engine

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def started(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    made = Engine(lab.hosts[0], tmp_path_factory.mktemp("docker") / "host1")
    try:
        made.up()
        yield made
    finally:
        made.down()


@pytest.fixture
def engine(started: Engine) -> Iterator[Engine]:
    """An engine without networks, in a cluster that has blue, green and red."""
    for name in ("blue", "green", "red"):
        started.host.json("network", "create", name)
    yield started
    started.docker("rm", "-f", "web")
    started.well("network", "prune", "-f")
    started.host.json("network", "rm", "blue", "green", "red")


def docker(engine: Engine, *args: str) -> CompletedProcess[str]:
    return engine.host.meshctl("docker", *args, "--host", f"unix://{engine.socket}")


def names(engine: Engine) -> set[str]:
    return set(engine.well("network", "ls", "--filter=driver=meshd", "--format={{.Name}}").split())


def test_several_networks_are_created_and_removed_although_one_is_unknown(engine: Engine) -> None:
    done = docker(engine, "create", "blue", "bleu", "red")
    assert (done.returncode, "bleu" in done.stderr, names(engine)) == (1, True, {"blue", "red"})
    done = docker(engine, "rm", "blue", "green", "red")
    assert (done.returncode, "green" in done.stderr, names(engine)) == (0, True, set())
    assert engine.host.get("networks", "blue")["state"] == "up"


def test_all_leaves_out_what_docker_has_under_another_name_or_made_itself(engine: Engine) -> None:
    engine.join("blue", "--name", "azure")
    engine.well("network", "create", "-d", "meshd", "--ipam-driver", "meshd", "own")
    for _ in range(2):
        assert docker(engine, "create", "--all").returncode == 0
        assert names(engine) == {"azure", "green", "red", "own"}
    assert docker(engine, "rm", "blue").returncode == 0
    assert names(engine) == {"green", "red", "own"}
    assert docker(engine, "rm", "--all").returncode == 0
    assert names(engine) == {"own"}


@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.every_docker
def test_a_network_stays_while_a_stopped_container_needs_it(engine: Engine, has_run: bool) -> None:
    engine.join("blue")
    engine.well("run" if has_run else "create", "--name", "web", "--network", "blue", IMAGE, "true")
    done = docker(engine, "rm", "blue")
    assert (done.returncode, "blue: web;" in done.stderr, names(engine)) == (1, True, {"blue"})
    engine.host.json("network", "rm", "blue")
    done = docker(engine, "sync")
    assert (done.returncode, "blue: web;" in done.stderr, names(engine)) == (
        1,
        True,
        {"blue", "green", "red"},
    )
    engine.well("network", "disconnect", "blue", "web")  # the hint
    assert docker(engine, "sync").stdout == "removed blue\n"


@pytest.mark.remedy("docker-sync")
def test_the_commands_printed_for_a_failed_sync_end_the_alarm(engine: Engine) -> None:
    host = engine.host

    def printed() -> list[str]:
        return re.findall("Docker's networks .*blue: web;.* run: (.*)", host.meshctl("status").stdout)

    def run(line: str) -> CompletedProcess[str]:
        return host.run("sh", "-c", line)

    engine.join("blue")
    engine.well("create", "--name", "web", "--network", "blue", IMAGE)
    host.json("network", "rm", "blue")
    host.json("network", "create", "blue", "--subnet", "10.78.0.0/24")
    with engine.networks_are_synced():
        wait_for("the alarm", 60, printed)
        (sync,) = printed()
        (disconnect,) = re.findall("disconnect each one: (.*)", run(sync).stderr)
        assert run(disconnect.replace("CONTAINER", "web")).returncode == 0
        run(sync)  # its status does not count: the daemon's own retry may be replacing the network too
        wait_for("the alarm to end", 90, lambda: "Docker's networks" not in host.meshctl("status").stdout)
        engine.well("network", "connect", "blue", "web")
        engine.well("start", "web")
        address = engine.ip("web", "blue")
        assert address.startswith("10.78.0.")
        engine.well("run", "--rm", "--network", "blue", IMAGE, "ping", "-c", "1", "-w", "20", address)


def test_the_printed_command_removes_another_network_of_that_name_from_the_same_engine(
    engine: Engine,
) -> None:
    engine.well("network", "create", "blue")
    (remove,) = re.findall("hint: (.*), or choose another name", docker(engine, "create", "blue").stderr)
    assert engine.host.run("sh", "-c", remove).returncode == 0
    engine.join("blue")
    engine.run("web", "blue")
    engine.well(
        "run", "--rm", "--network", "blue", IMAGE, "ping", "-c", "1", "-w", "20", engine.ip("web", "blue")
    )


def test_sync_replaces_a_network_that_was_recreated_with_another_subnet(engine: Engine) -> None:
    docker(engine, "sync")
    engine.host.json("network", "rm", "blue")
    engine.host.json("network", "create", "blue", "--subnet", "10.77.0.0/24")
    assert docker(engine, "sync").stdout == "removed blue\ncreated blue\n"
    assert docker(engine, "sync").stdout == ""
    engine.run("web", "blue")
    assert engine.ip("web", "blue").startswith("10.77.0.")


def recreate_blue(engine: Engine, *flags: str) -> None:
    engine.host.json("network", "rm", "blue")
    engine.host.json("network", "create", "blue", *flags)


@pytest.mark.every_docker
def test_containers_start_on_a_network_that_was_recreated_with_the_same_subnets(engine: Engine) -> None:
    subnets = ("--subnet", "10.79.0.0/24", "--subnet", "fd00:79::/64")
    recreate_blue(engine, *subnets)
    engine.join("blue")
    engine.run("web", "blue", "--ip", "10.79.0.50", "--ip6", "fd00:79::50")
    for mtu in ("1400", "1300"):
        engine.well("kill", "web")
        wait_for("blue has no endpoints", 60, lambda: not engine.endpoints())
        recreate_blue(engine, *subnets, "--mtu", mtu)
        if mtu == "1300":
            engine.host.stop()
            engine.host.start()
        done = docker(engine, "sync")
        assert (done.returncode, "blue" in done.stdout + done.stderr) == (0, False)
        engine.well("start", "web")
        assert engine.well("exec", "web", "cat", "/sys/class/net/eth0/mtu") == mtu
        for address in ("10.79.0.50", "fd00:79::50"):
            engine.well("run", "--rm", "--network", "blue", IMAGE, "ping", "-c", "1", "-w", "20", address)


def test_containers_start_on_a_recreated_network_after_the_host_has_lost_its_records(engine: Engine) -> None:
    """A host that moves to another cluster is in the same position."""
    host = engine.host
    recreate_blue(engine, "--subnet", "10.79.0.0/24")
    engine.join("blue")
    engine.well("create", "--name", "web", "--network", "blue", IMAGE)
    recreate_blue(engine, "--subnet", "10.79.0.0/24")
    host.stop()
    lose_state(host)
    host.start()
    wait_for("web starts", 150, lambda: not engine.docker("start", "web").returncode)
    assert [each["network"] for each in engine.endpoints()] == ["blue"]


@pytest.mark.every_docker
def test_containers_get_ipv6_from_a_network_that_was_recreated_with_it(engine: Engine) -> None:
    recreate_blue(engine, "--subnet", "10.79.0.0/24")
    engine.join("blue")
    recreate_blue(engine, "--subnet", "10.79.0.0/24", "--subnet", "fd00:79::/64")
    engine.run("web", "blue")
    assert "inet6 fd00:79::" in engine.well("exec", "web", "ip", "address")


@pytest.mark.parametrize(
    ("flags", "difference"),
    [
        ("--subnet fd00:79::/64 --gateway 10.79.0.9", "gateway is 10.79.0.1, not 10.79.0.9"),
        ("--subnet fd00:79::/64 --internal", "internal is no, not yes"),
        ("", "fd00:79::/64 is not a subnet of blue"),
    ],
)
def test_sync_and_create_name_the_difference_of_a_recreated_network(
    engine: Engine, flags: str, difference: str
) -> None:
    recreate_blue(engine, "--subnet", "10.79.0.0/24", "--subnet", "fd00:79::/64")
    engine.join("blue")
    engine.well("create", "--name", "web", "--network", "blue", IMAGE)
    recreate_blue(engine, "--subnet", "10.79.0.0/24", *flags.split())
    for command in (("sync",), ("create", "blue")):
        done = docker(engine, *command)
        assert (done.returncode, difference in done.stderr) == (1, True), done.stderr
    if "--internal" not in flags:
        assert "the new one does not fit this Docker network" in engine.refused("start", "web")
    engine.well("network", "disconnect", "blue", "web")
    assert "created blue" in docker(engine, "sync").stdout
    engine.well("network", "connect", "blue", "web")
    engine.well("start", "web")
