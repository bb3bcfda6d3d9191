"""What the daemons report about Compose projects, on lab hosts with Docker and the helper program."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshd.config import COMPOSE_DIR
from tests.support.dockers import default, lab_up

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SOON_S = 60.0
SHOP = """
services:
  db:
    image: busybox
    command: sleep 1000
    healthcheck: {test: [CMD, "true"], interval: 1s}
    volumes: ["db:/data", "./library:/library", "./settings:/settings:ro", ".:/source"]
  job: {image: busybox, command: sh -c "exit 3", network_mode: host, volumes: [/scratch]}
volumes: {db: {}}
"""
WIKI = """
services:
  app: {image: busybox, command: sleep 1000, stop_signal: SIGKILL}
  db: {image: busybox, command: sleep 1000, stop_signal: SIGKILL}
networks:
  default: """


@pytest.fixture
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with lab_up(tmp_path_factory.mktemp("survey") / "lab", "--hosts", "2", "--docker") as made:
        yield made


def sh(host: Host, script: str) -> str:
    done = host.run("sh", "-euc", script, timeout=180)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.every_docker
def test_a_project_that_has_never_used_meshd_is_seen_from_another_host(lab: Lab, tmp_path: Path) -> None:
    one, two = lab.hosts
    (tmp_path / "compose.yaml").write_text(SHOP)
    sh(two, f"cd {tmp_path}; docker-compose -p shop up -d; docker-compose -p shop run -T job true")
    sh(two, "docker create --label com.docker.compose.project=shop busybox")
    sh(two, f"""umask 022; mkdir -p {COMPOSE_DIR}; echo '["shop_db"]' >{COMPOSE_DIR}/shop.data.json""")
    wait_for("db is healthy", SOON_S, lambda: "(healthy)" in sh(two, "docker ps"))

    here, there = one.get("compose", "shop", volumes="shop_db,shop,other")["hosts"]
    assert (here["error"], here["containers"], here["volumes"], here["data"]) == ("", [], [], [])
    assert (there["error"], there["volumes"], there["data"]) == ("", ["shop_db"], ["shop_db"])
    db, job = there["containers"]
    assert db == {
        "id": sh(two, "docker ps -q"),
        "name": sh(two, "docker ps --format {{.Names}}"),
        "service": "db",
        "state": "running",
        "health": "healthy",
        "exit_code": 0,
        "image": "busybox",
        "networks": ["shop_default"],
        "meshd": False,
        "variants": {},
        "mounts": [
            {"type": "volume", "source": "shop_db", "target": "/data", "path": ""},
            {"type": "bind", "source": "./library", "target": "/library", "path": f"{tmp_path}/library"},
            {"type": "bind", "source": ".", "target": "/source", "path": str(tmp_path)},
        ],
    }
    assert (job["state"], job["exit_code"], job["networks"]) == ("exited", 3, ["host"])
    assert [len(each["source"]) for each in job["mounts"]] == [64]

    sh(
        two,
        f"meshctl network create blue; meshctl docker create blue; docker network connect blue {db['id']}",
    )
    (there,) = one.get("compose", "shop", hosts="host2")["hosts"]
    assert [each["meshd"] for each in there["containers"]] == [True, False]

    two.stop()
    assert [each["error"] for each in one.get("compose", "shop")["hosts"]] == ["", "it is unreachable"]


@pytest.mark.remedy("compose-networks")
@pytest.mark.parametrize("by_hand", [False, pytest.param(True, marks=pytest.mark.every_docker)])
@pytest.mark.parametrize("network", ["{driver: meshd}", "{driver: meshd, ipam: {driver: meshd}}"])
def test_a_project_with_driver_meshd_is_connected_after_the_advice(
    lab: Lab, network: str, by_hand: bool
) -> None:
    one, two = lab.hosts
    if not by_hand and default() < 26:
        pytest.skip("meshctl compose needs Compose 2")
    compose = "env -C /opt/wiki docker-compose"  # each lab host has its own /opt

    def write(name: str, text: str) -> None:
        for host in lab.hosts:
            sh(host, f"mkdir -p /opt/wiki; echo '{text}' >/opt/wiki/{name}")

    def status(host: Host) -> str:
        return host.meshctl("status").stdout

    write("compose.yaml", WIKI + network)
    sh(one, f"{compose} up -d app")
    wait_for("host2 knows the endpoint", SOON_S, lambda: bool(two.get("endpoints")))
    advice = two.run(*compose.split(), "up", "-d", "db").stderr
    if "ipam" in network:
        wait_for(
            "the alarm", SOON_S, lambda: all("Compose project wiki" in status(each) for each in lab.hosts)
        )
        advice = " ".join(status(two).split())
    assert "meshctl compose up" in advice
    assert "meshctl network create NAME, then meshctl docker create NAME" in advice

    if by_hand:
        sh(one, "meshctl network create wiki")
        two.wait_network("wiki")
        write("compose.yaml", WIKI + "{name: wiki, external: true}")
        for host, service in ((one, "app"), (two, "db")):
            sh(host, f"meshctl docker create wiki; {compose} down; {compose} up -d {service}")
    else:
        write("placement.toml", 'default = "host1"\nservices.db = "host2"')
        for host in (two, one):
            sh(host, "cd /opt/wiki; meshctl compose up")
    ping = f"{compose} exec -T app ping -c1 -W1 db".split()
    wait_for("app reaches db", SOON_S, lambda: one.run(*ping).returncode == 0)
    wait_for(
        "the alarm's end", SOON_S, lambda: not any("Compose project" in status(each) for each in lab.hosts)
    )
