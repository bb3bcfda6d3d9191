"""A project's policy outlasts `down`, with the real Docker and Compose."""

import json

import pytest

from meshctl.lab.host import wait_for
from tests.support import composefolders
from tests.support.composefolders import UP, place, write
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
lab = composefolders.lab
folders = composefolders.folders

PROJECT = """
x-server: &server {image: busybox, command: httpd -f -p 80 -h /etc, stop_signal: SIGKILL}
services: {db: *server, web: *server, intern: *server}
networks:
  default: """
CALL = "timeout 2 wget -qO- db/hostname"


def check_isolated(folder):
    wait_for("web reaches db", 30, lambda: not folder.run(f"docker compose exec -T web {CALL}").returncode)
    with promise("an isolation outlasts its project"):
        folder.refuses(f"docker compose exec -T intern {CALL}")


@pytest.mark.parametrize("network", ["{driver: meshd}", "{driver: meshd, ipam: {driver: meshd}}"])
def test_policy_outlasts_plain_down_whichever_subnet_docker_picks(folders, network):
    first, second, _ = folders
    write(folders, "compose.yaml", PROJECT + network)
    first("docker compose up -d")
    name = first.host.get("endpoints")[0]["network"]
    first(f"meshctl policy allow {name} --from web --to db --port 80")
    first(f"meshctl policy isolate {name} --select db")
    first("docker compose down; docker network create taken && docker compose up -d")
    check_isolated(first)
    (subnet,) = json.loads(first(f"meshctl -o json network inspect {name}"))["subnets"]

    first("docker compose down; docker compose -p other up -d")  # it gets the kept network's subnet
    first(f"docker compose -p other exec -T intern {CALL}")
    first("docker compose up -d")
    check_isolated(first)
    assert subnet not in first(f"docker network inspect {first.project}_default")

    first("docker compose down; docker compose -p other down; docker network rm taken")
    second("docker compose up -d")
    check_isolated(second)

    refusal = first.refuses("docker network create taken; docker compose up -d")  # while host2 uses it
    assert f"meshctl docker create {name}" in refusal
    place(folders)
    first("docker compose down; docker network rm taken")
    second("docker compose down")
    assert f"network: {name}" in first.refuses(UP)
    write(folders, "compose.yaml", PROJECT + f"{{driver: meshd, driver_opts: {{network: {name}}}}}")
    first(UP)
    check_isolated(first)
    first(f"meshctl compose down; meshctl network rm {name}")


def test_network_returns_more_often_than_it_can_change_its_subnet(folders):
    first = folders[0]
    create = "docker network create -d meshd --ipam-driver meshd barn"
    short_id = first(create)[:12]
    first(f"meshctl policy isolate {short_id}")
    for _ in range(10):
        first(f"docker network rm barn && {create} && docker run --rm --network barn busybox true")
    assert [each["network"] for each in first.host.get("policy")] == [short_id]
    first(f"docker network rm barn && meshctl network rm {short_id}")


def test_network_that_never_had_a_container_is_found_by_its_name(folders):
    first = folders[0]
    short_id = first("docker network create -d meshd --subnet 172.30.1.0/24 yard")[:12]
    first(f"meshctl policy isolate {short_id} && docker network rm yard")
    first("docker network create -d meshd --subnet 172.30.2.0/24 yard")
    first("docker run -d --network yard busybox sleep 99")
    assert [each["network"] for each in first.host.get("endpoints")] == [short_id]
