"""Containers of a real Docker engine keep their addresses, however they are restarted."""

import json
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.real.rigs.realdocker import Engine
from tests.support import dockers
from tests.support.safety import promise

pytestmark = pytest.mark.long

NAMES = ("web", "db", "cache")
Addresses = dict[tuple[str, str], tuple[str, str, str]]


@pytest.fixture(params=["default", "vfs"])
def engine(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    folder = tmp_path_factory.mktemp("addresses")
    lab = Lab.up(1, folder / "lab")
    engine = Engine(lab.hosts[0], folder / "docker")
    try:
        engine.up(*(("--storage-driver", "vfs") if request.param == "vfs" else ()))
        for network, flags in (("blue", ["--ipv6"]), ("red", [])):
            engine.host.json("network", "create", network, *flags)
            engine.join(network)
        yield engine
    finally:
        engine.down()
        lab.down()


def start(engine: Engine) -> Addresses:
    for name in NAMES:
        engine.run(name, "blue", "--init", "--restart", "always")
        engine.well("network", "connect", "red", name)
    return addresses(engine)


def addresses(engine: Engine) -> Addresses:
    """Return the containers' addresses and MACs, once meshd knows which container has which."""
    wait_for("all are named", 60, lambda: sum(each["name"] in NAMES for each in engine.endpoints()) == 6)
    return {
        (name, network): (each["IPAddress"], each["GlobalIPv6Address"], each["MacAddress"])
        for name in NAMES
        for network, each in engine.networks(name).items()
    }


@pytest.mark.every_docker
def test_containers_keep_their_addresses_in_any_order_beside_a_new_one(engine: Engine) -> None:
    with engine.names_are_read():
        before = start(engine)
        engine.well("stop", *NAMES)
        engine.run("new", "blue", "--init")
        engine.well("start", *reversed(NAMES))
        assert addresses(engine) == before
        assert engine.pings("new", before["db", "blue"][0], count=1)
        engine.well("stop", "web")
        engine.well("restart", "db")
        assert engine.pings("new", before["db", "blue"][0], count=1), "the cached MAC is still right"
        engine.well("network", "disconnect", "red", "cache")
        engine.well("network", "connect", "red", "cache")
        engine.well("rm", "web")
        engine.well(
            "create", "--name", "web", "--network", "blue", "--init", "box"
        )  # as Compose recreates it
        engine.well("network", "connect", "red", "web")
        engine.well("start", "web")
        assert addresses(engine) == before


@pytest.mark.parametrize("engine", ["default"], indirect=True)
@pytest.mark.every_docker
def test_containers_that_start_together_keep_their_addresses_also_after_a_power_cut(engine: Engine) -> None:
    def together(verb: str) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name: engine.well(verb, name), NAMES))

    with engine.names_are_read():
        before = start(engine)
        for verbs in (["restart"], ["stop", "start"]):
            for verb in verbs:
                together(verb)
            assert addresses(engine) == before, verbs
        engine.host.kill()
        engine.crash()
        engine.begin(between=engine.host.start)
        assert addresses(engine) == before


class Project:
    """A Compose project whose services are on meshd's networks, on Compose's own network, or on both."""

    def __init__(self, engine, count):
        kinds = (["blue"], ["blue", "red"], ["default", "blue"], ["default"])
        services = {
            f"s{i}": {"image": "box", "init": True, "restart": "always", "networks": kinds[i % 4]}
            for i in range(count)
        }
        self.engine, self.file = engine, engine.dir / "compose.yaml"
        self.endpoints = sum(len({*each["networks"]} - {"default"}) for each in services.values())
        networks = {name: {"external": True} for name in ("blue", "red")}
        self.file.write_text(json.dumps({"services": services, "networks": networks}))

    def run(self, words):
        command = ["env", f"DOCKER_HOST=unix://{self.engine.socket}", self.engine.compose, "-p", "shop"]
        done = subprocess.run([*command, "-f", self.file, *words.split()], capture_output=True, check=False)
        assert done.returncode == 0, done.stderr.decode()

    def addresses(self):
        def named():
            return [each for each in self.engine.endpoints() if each["name"].startswith("shop")]

        wait_for("all are named", 60, lambda: len(named()) == self.endpoints)
        containers = json.loads(self.engine.well("inspect", *{each["name"] for each in named()}))
        return {
            (each["Name"], network): given["IPAddress"]
            for each in containers
            for network, given in each["NetworkSettings"]["Networks"].items()
            if network in ("blue", "red")
        }


@pytest.mark.timeout(900)
@pytest.mark.parametrize("engine", ["default"], indirect=True)
@pytest.mark.every_docker
def test_a_compose_project_keeps_its_addresses_through_every_kind_of_update(engine: Engine) -> None:
    project = Project(engine, 12)
    with engine.names_are_read(), ThreadPoolExecutor() as pool:
        project.run("up -d")
        before = project.addresses()
        engine.well("create", "--name", "next", "box")
        engine.well("commit", "next", "box")  # a new image
        for commands in (["up -d"], ["up -d --force-recreate"], ["restart"], ["down", "up -d"]):
            for words in commands:
                stranger = pool.submit(engine.well, "run", "--rm", "--network", "blue", "box", "true")
                project.run(words)
                stranger.result()
            assert project.addresses() == before, commands
        engine.stop()
        # The containerd image store, which is the default from Docker 29 on, has no folder overlay2.
        layers = "overlay2" if (engine.dir / "data/overlay2").exists() else "rootfs"
        restore = 'cd "$0"/data; for d; do cp -a $d new; rm -r $d; mv new $d; done'
        assert engine.inside("sh", "-ec", restore, str(engine.dir), "containers", layers) == 0
        engine.start()
        assert project.addresses() == before, "Docker's files were restored from a backup"
        engine.host.kill()
        engine.crash()
        engine.begin(between=engine.host.start)
        assert project.addresses() == before, "a power cut"


@pytest.mark.remedy("address-changed")
@pytest.mark.parametrize("engine", ["default"], indirect=True)
def test_containers_that_cannot_be_identified_get_fresh_addresses_and_status_says_so(engine: Engine) -> None:
    project = Project(engine, 3)
    with engine.names_are_read():
        project.run("up -d")
        before = project.addresses()
        once = (
            "ip=$(ping -c1 s0 | busybox grep -om1 '[0-9a-f][0-9a-f.:]\\{6,\\}'); echo $ip >/peer; sleep 9999"
        )
        engine.run("client", "blue", "--init", command=("sh", "-c", once))

        def is_served():
            return engine.docker("exec", "client", "sh", "-c", "ping -c1 -W1 $(cat /peer)").returncode == 0

        wait_for("the client reaches s0", 30, is_served)
    project.run("up -d --force-recreate")
    with engine.names_are_read():
        after = project.addresses()
        if dockers.reported(engine.version) >= 29:  # its requests name the container, so no helper is needed
            assert after == before
            return
        with promise("a former address never leads to another container"):
            assert {*after.values()}.isdisjoint(before.values())
        wait_for("the alarm", 90, lambda: "could not keep their addresses" in str(engine.host.get("status")))
        assert not is_served()
        engine.well("restart", "client")
        wait_for("the client reaches s0 again", 30, is_served)
        assert "could not keep their addresses" not in engine.host.meshctl("status", "--dismiss").stdout


@pytest.mark.parametrize("engine", ["default"], indirect=True)
@pytest.mark.every_docker
def test_stopped_containers_can_be_archived_and_started_even_if_the_helper_hangs(engine: Engine) -> None:
    def archive():
        return engine.inside("timeout", "90", "tar", "-cf", f"{engine.dir}/backup.tar", f"{engine.dir}/data")

    with engine.names_are_read() as helpers:
        before = start(engine)
        engine.well("stop", *NAMES)
        assert archive() == 0
        (helper,) = helpers
        helper.send_signal(signal.SIGSTOP)
        assert archive() == 0
        if dockers.reported(engine.version) >= 29:  # the helper watches no files, so it blocks no reader
            assert helper.poll() is None
            helper.kill()
        assert helper.wait(60) == -signal.SIGKILL
        wait_for("a new helper", 60, lambda: len(helpers) > 1)
        engine.well("start", *NAMES)
        assert addresses(engine) == before
