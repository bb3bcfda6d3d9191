"""Docker Compose on two hosts, with the file and the network of docs/runtimes/docker.md."""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.real.rigs.realdocker import IMAGE, Engine
from tests.support import manual

pytestmark = pytest.mark.long

SOON_S = 25.0
SECTION = manual.sections(manual.page("docs/runtimes/docker.md"))["Docker Compose"]
(CREATE_NETWORK,) = manual.lines(SECTION, "host1# meshctl network create")
COMPOSE_FILE = re.sub(r"image: \w+", f"image: {IMAGE}", manual.example(SECTION, "services:"))


class Compose:
    """``docker-compose`` with one file and one engine."""

    def __init__(self, engine: Engine, file: Path) -> None:
        self.engine, self.file = engine, file

    def __call__(self, *args: str) -> str:
        command = [self.engine.compose, "--project-name", "shop", "--file", str(self.file), *args]
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=120,
            env={**os.environ, "DOCKER_HOST": f"unix://{self.engine.socket}"},
        )  # fmt: skip
        assert done.returncode == 0, f"{command}: {done.stderr}\n{self.engine.tail()}"
        return done.stdout.strip()

    def up(self, service: str, *flags: str) -> list[str]:
        """Bring a service up, and return its containers."""
        self("up", "-d", "--no-deps", *flags, service)
        return self("ps", "-q", service).split()


def aliases(compose: Compose) -> list[str]:
    """List what endpoints are called besides their names, as a host knows it."""
    return [alias for endpoint in compose.engine.host.get("endpoints") for alias in endpoint["aliases"]]


@pytest.fixture
def composed(tmp_path: Path) -> Iterator[list[Compose]]:
    """Two engines that both know network blue."""
    file = tmp_path / "compose.yaml"
    file.write_text(COMPOSE_FILE)
    with ExitStack() as stack:
        lab = Lab.up(2, tmp_path / "lab")
        stack.callback(lab.down)
        lab.hosts[0].json(*CREATE_NETWORK.split()[2:])
        lab.hosts[1].wait_network("blue")
        engines = [Engine(host, tmp_path / "docker" / host.name) for host in lab.hosts]
        for engine in engines:
            stack.callback(engine.down)
            engine.up()
            engine.join("blue")
            stack.enter_context(engine.names_are_read())
        yield [Compose(engine, file) for engine in engines]


@pytest.mark.conforms(
    "compose", "up", "recreate", "restart", "scale", "down", "ipv4_address and ipv6_address"
)
@pytest.mark.ci
@pytest.mark.every_docker
def test_services_of_one_file_meet_across_hosts(composed: list[Compose], record_property) -> None:
    here, there = composed
    docker = here.engine.well("version", "--format", "{{.Server.Version}}")
    record_property("figure", f"Docker {docker} with Compose {here('version', '--short')}")
    (web,) = here.up("web")
    wait_for("the service is known by its name", SOON_S, lambda: "web" in aliases(there))
    (shop,) = there.up("shop")

    def meet(web: str, shop: str) -> None:
        here.engine.host.wait_rows(there.engine.networks(shop)["blue"]["MacAddress"])
        there.engine.host.wait_rows(here.engine.networks(web)["blue"]["MacAddress"])
        for address in ("web", "fd00:238::10"):
            assert there.engine.pings(shop, address)
        for family in (4, 6):
            assert here.engine.pings(web, there.engine.ip(shop, "blue", family))

    meet(web, shop)
    wait_for("the log shows replies", SOON_S, lambda: " bytes from " in there("logs", "shop"))
    assert here.up("web") == [web], "nothing changed, so nothing is made anew"
    (again,) = here.up("web", "--force-recreate")
    assert again != web
    there("restart", "shop")
    meet(again, shop)

    three = there.up("shop", "--scale", "shop=3")
    assert len({there.engine.ip(each, "blue") for each in three}) == 3
    there.engine.host.wait_rows(here.engine.networks(again)["blue"]["MacAddress"])
    assert all(there.engine.pings(each, "web") for each in three)
    wait_for("every copy has the service's name", SOON_S, lambda: aliases(here).count("shop") == 3)
    assert here.engine.pings(again, "shop")

    for compose in composed:
        compose("down")
        assert "blue" in compose.engine.well("network", "ls", "--format", "{{.Name}}").split()
    for compose in composed:
        host = compose.engine.host
        wait_for(f"{host.name} knows of no endpoint", SOON_S, lambda host=host: host.get("endpoints") == [])
        host.wait_in_sync()
