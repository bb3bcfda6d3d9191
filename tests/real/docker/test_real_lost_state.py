"""A host loses its state and the copy of it under running containers. Their runtimes notice nothing, and go on."""

import json
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshctl.lab.ping import ping
from tests.lab import wireguard
from tests.lab.cnitools import CniError, Runtime
from tests.lab.labtools import (
    Attached,
    lose_state,
    no_ping_is_lost,
    pings_between,
    put_back,
)
from tests.real.rigs.realdocker import Engine

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

CASES = ("alone", "with a peer", "older backup", "encrypted")
SERVE = ("sh", "-c", "echo hello > /tmp/index.html; httpd -f -h /tmp")


class Accident:
    """One of CASES: a lab with network blue, and what happens to the state of its first host."""

    def __init__(self, lab: Lab, case: str, stack: ExitStack) -> None:
        self.lab, self.case, self.host = lab, case, lab.hosts[0]
        self.blue = ["network", "create", "blue", "--subnet", "10.1.0.0/24"]
        if case == "encrypted":
            stack.enter_context(wireguard.on_hosts(*lab.hosts))
            self.blue.append("--encrypted")
        self.host.json(*self.blue)
        lab.hosts[-1].wait_network("blue")

    def back_up(self) -> None:
        """Save the state, for the case that restores it."""
        shutil.copytree(self.host.dir / "state", self.lab.dir / "backup")

    def far(self) -> Attached:
        """Attach a container to blue, on the peer if there is one."""
        host, ns = self.lab.hosts[-1], self.lab.container("far")
        result = host.meshctl("-o", "json", "attach", "blue", "--netns", f"/run/netns/{ns}")
        assert result.returncode == 0, result.stderr
        return Attached(host, ns, json.loads(result.stdout))

    def happen(self) -> None:
        """Lose the state, start again, and wait until all endpoints are back."""
        before = addresses(self.host)
        self.host.kill()
        lose_state(self.host)
        if self.case == "older backup":
            put_back(self.lab.dir / "backup", self.host.dir / "state")
        self.host.start()
        wait_for(
            "addresses are given again", 90, lambda: not any(map(is_waiting, self.host.status()["health"]))
        )
        wait_for("all is adopted", 25, lambda: addresses(self.host) == before)
        self.host.wait_in_sync()


@pytest.fixture(params=CASES)
def accident(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Accident]:
    lab = Lab.up(2 if request.param in ("with a peer", "encrypted") else 1, tmp_path / "lab")
    with ExitStack() as stack:
        stack.callback(lab.down)
        yield Accident(lab, request.param, stack)


@pytest.fixture
def engine(accident: Accident, tmp_path: Path) -> Iterator[Engine]:
    made = Engine(accident.host, tmp_path / "docker" / "host1")
    try:
        made.up()
        yield made
    finally:
        made.down()


def is_waiting(alarm: str) -> bool:
    return "its state was lost" in alarm or "is asking the other hosts" in alarm


def addresses(host: Host) -> set[str]:
    return {ip.partition("/")[0] for each in host.get("endpoints", host=host.name) for ip in each["ips"]}


def page(host: Host, port: int) -> str:
    return host.run(
        "timeout", "5", "busybox", "wget", "-qO-", f"http://{host.address}:{port}/"
    ).stdout.strip()


@contextmanager
def pinging(engine: Engine, name: str, address: str) -> Iterator[None]:
    """Ping from a container while the body runs; no reply may be missing."""

    def replies() -> list[int]:
        said = engine.docker("exec", name, "cat", "/tmp/ping").stdout
        return sorted(int(part.split()[0]) for part in said.split(" seq=")[1:])

    engine.well("exec", "-d", name, "sh", "-c", f"ping -c 3000 -i 0.05 {address} > /tmp/ping")
    wait_for("the ping runs", 25, lambda: bool(replies()))
    yield
    so_far = len(replies())
    wait_for("the ping goes on", 25, lambda: len(replies()) > so_far)
    got = replies()
    assert got == list(range(got[0], got[-1] + 1))


def test_docker_stops_starts_and_removes_adopted_containers_and_runs_new_ones(
    accident: Accident, engine: Engine
) -> None:
    """Docker's network blue is the cluster's; it has made "made" by itself, and gives the addresses of "own" too."""
    host, far = accident.host, accident.far()
    engine.join("blue")
    engine.run("fixed", "blue", "--ip", "10.1.0.20")
    accident.back_up()
    engine.well("restart", "-t", "0", "fixed")
    engine.well(
        "network", "create", "-d", "meshd", "--ipam-driver", "meshd", "--subnet", "10.2.0.0/24", "made"
    )
    engine.well("network", "create", "-d", "meshd", "--subnet", "10.3.0.0/24", "own")
    ports = {"blue": 8081, "made": 8082, "own": 8083}
    for network, port in ports.items():
        engine.run(f"web-{network}", network, "-p", f"{port}:80", command=SERVE)
        engine.run(f"db-{network}", network)
        engine.run(f"idle-{network}", network)
    others = addresses(host) & {far.v4}
    with pinging(engine, "db-blue", far.v4):
        accident.happen()
    for network, port in ports.items():
        web, db, new = (f"{name}-{network}" for name in ("web", "db", "new"))
        assert page(host, port) == "hello"
        engine.well("restart", "-t", "0", web)
        wait_for(f"{web} answers", 25, lambda port=port: page(host, port) == "hello")
        engine.run(new, network)
        assert engine.pings(new, engine.ip(db, network))
        engine.well("stop", "-t", "0", db)
        engine.well("start", db)
        assert engine.pings(db, engine.ip(web, network))
    assert engine.pings("new-blue", far.v4)
    assert engine.pings("new-blue", "10.1.0.20")
    engine.well("restart", "-t", "0", "fixed")
    assert engine.pings("new-blue", "10.1.0.20")
    engine.well("network", "disconnect", "blue", "idle-blue")
    engine.well("network", "connect", "blue", "idle-blue")
    engine.well("rm", "-f", *engine.well("ps", "-aq").split())
    engine.well("network", "rm", *ports)
    wait_for("all addresses are free", 60, lambda: addresses(host) == others)
    engine.well(
        "network", "create", "-d", "meshd", "--ipam-driver", "meshd", "--subnet", "10.2.0.0/24", "made"
    )
    engine.run("again", "made", "-p", "8082:80")
    host.wait_in_sync()


def test_a_cni_runtime_checks_and_deletes_adopted_containers_and_adds_new_ones(accident: Accident) -> None:
    host, far = accident.host, accident.far()
    runtime = Runtime(host, "blue", [{"type": "meshd", "capabilities": {"portMappings": True}}], "1.1.0")
    port = {"portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]}

    def add(name: str, ns: str = "", **wanted: object) -> Attached:
        ns = ns or accident.lab.container(name)
        result = runtime.add(name, f"/run/netns/{ns}", **wanted)
        if far.host is not host:  # ADD returns before other hosts have programmed the endpoint
            far.host.wait_rows(next(each["mac"] for each in result["interfaces"] if each.get("sandbox")))
        return Attached(host, ns, {"name": name, "ips": [each["address"] for each in result["ips"]]})

    accident.back_up()
    web, db, ended = add("web", **port), add("db"), add("ended")
    wait_for("far answers", 25, lambda: ping(web.ns, far.v4).lost == 0)
    with pings_between(web, far):
        accident.happen()
        runtime.check("db")
        host.json(*accident.blue)
        new = add("new")
        runtime.gc(*((name, "eth0") for name in ("web", "db", "ended", "new")))
        other = Runtime(host, "bridge")
        with pytest.raises(CniError, match="has an interface eth0 already"):
            other.add("web", web.path)
        other.delete("web", CNI_NETNS=web.path)
    no_ping_is_lost([(new, db), (new, far)])
    runtime.delete("web")
    assert web.v4 not in addresses(host)
    web = add("web", web.ns, **port)
    no_ping_is_lost([(web, far)])
    wires.ip("netns", "del", ended.ns)
    runtime.delete("ended")
    runtime.gc(("web", "eth0"))
    wait_for("the others' addresses are free", 60, lambda: addresses(host) - {far.v4} == {web.v4})
    host.wait_in_sync()
