"""A subnet that appears on a host and overlaps an overlay: status, doctor and trace name it, and their advice works."""

import subprocess
from collections.abc import Iterator

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.real.rigs.realdocker import Engine

pytestmark = [pytest.mark.long, pytest.mark.remedy("subnet-overlap")]

SOON_S = 90.0  # a new static route sends meshd no event, and is found within 35 s
WEB = "10.1.8.5"


@pytest.fixture(scope="module")
def engine(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    """Docker with the container cli on host1. On host2, web is a service's backend, so host1 routes its packets."""
    one, two = lab.hosts
    made = Engine(one, tmp_path_factory.mktemp("docker") / "engine")
    one.stop()
    one.configure(docker={"socket": str(made.socket)})
    one.start()
    one.json("network", "create", "blue", "--subnet", "10.1.0.0/20")
    one.json("service", "create", "blue", "shop", "--select", "app=web", "--port", "80:8000")
    two.wait_network("blue")
    run = ("meshctl", "run", "blue", "--name", "web", "--ip", WEB, "--label", "app=web")
    web = subprocess.Popen(
        two.argv(*run, "--", "busybox", "httpd", "-f", "-p", "8000"),
        env=two.environment(),
        stdin=subprocess.DEVNULL,
    )
    try:
        made.up()
        made.join("blue")
        made.run("cli", "blue")
        wait_for("cli reaches web", SOON_S, lambda: made.pings("cli", WEB))
        yield made
    finally:
        web.terminate()
        web.wait()
        made.down()


def warning(host: Host) -> str:
    return next((line for line in host.meshctl("status").stdout.splitlines() if "overlaps" in line), "")


def overlap(engine: Engine) -> str:
    """Create a Docker network that cuts cli off from web, and return the words that must name it."""
    id_ = engine.well("network", "create", "--subnet", "10.1.8.0/24", "legacy")
    assert not engine.pings("cli", WEB, 1)
    return f"the route 10.1.8.0/24 dev br-{id_[:12]} overlaps the subnet 10.1.0.0/20 of network blue"


def follow(engine: Engine, advice: str) -> None:
    """Run the Docker command at the end of ``advice``, and see the warning end and traffic flow."""
    command = advice.rpartition(": ")[2]
    assert command.startswith(f"docker --host unix://{engine.socket} network rm ")
    assert engine.host.run("sh", "-c", command).returncode == 0
    wait_for("the warning ends", SOON_S, lambda: not warning(engine.host))
    assert engine.pings("cli", WEB)


def test_doctor_and_status_name_a_docker_network_that_overlaps(engine: Engine) -> None:
    host, named = engine.host, overlap(engine)
    assert named in host.meshctl("doctor").stdout
    wait_for("status warns", SOON_S, lambda: named in warning(host))
    assert host.meshctl("doctor").stdout.count(named) == 1
    follow(engine, warning(host))


def test_an_interface_and_a_route_that_overlap_are_named_and_moved(engine: Engine) -> None:
    host, cli = engine.host, engine.ip("cli", "blue")

    def run(line: str) -> bool:
        return host.run("sh", "-ec", line).returncode == 0

    assert run("ip link add vpn0 up type veth peer name vpn1; ip link set vpn1 up")
    assert run(f"ip route add {cli}/32 dev vpn0; ip address add 10.200.0.1/24 dev vpn0")
    assert (
        "overlaps route 10.200.0.0/24"
        in host.meshctl("network", "create", "red", "--subnet", "10.200.0.0/20").stderr
    )
    wait_for("status names the route", SOON_S, lambda: f"the route {cli}/32 dev vpn0" in warning(host))
    assert not run(f"busybox ping -c 1 -W 1 {cli}")
    assert run(warning(host).rpartition(": ")[2])
    wait_for("the warning ends", SOON_S, lambda: not warning(host))
    assert run(f"busybox ping -c 1 -W 5 {cli}")

    assert run(f"ip address add {cli.rpartition('.')[0]}.254/24 dev vpn0")
    wait_for("status names it", SOON_S, lambda: "give vpn0 a subnet outside 10.1.0.0/20" in warning(host))
    assert not run(f"busybox ping -c 1 -W 1 {cli}")
    assert run("ip -4 address flush dev vpn0; ip address add 10.201.0.1/24 dev vpn0")
    wait_for("the warning ends", SOON_S, lambda: not warning(host))
    assert run(f"busybox ping -c 1 -W 5 {cli}")
    assert engine.pings("cli", WEB)


def test_trace_names_a_docker_network_that_overlaps(engine: Engine) -> None:
    named = overlap(engine)
    said = engine.host.meshctl("trace", engine.ip("cli", "blue"), "web", "--port", "8000").stdout
    verdict, advice = said.splitlines()[-2:]
    assert named in verdict, said
    follow(engine, advice)
