"""`meshctl compose` keeps a service with its data, with the real Docker and Compose on three lab hosts."""

import json
import re
import sys

import pytest

from meshctl.lab.host import wait_for
from tests.lab.labtools import released_package
from tests.support import composefolders
from tests.support.composefolders import UP, place, write
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
lab = composefolders.lab
folders = composefolders.folders

SOON_S = 60
SHOP = """
services:
  db:
    image: busybox
    init: true
    command: sh -c 'test -e /data/rows || echo empty >/data/rows; exec httpd -f -h /data'
    ports: ["8090:80"]
    volumes: ["db:/data"]
  app: {image: busybox, init: true, command: sleep 999}
volumes: {db: {}}
"""


def fill(folder, rows="real"):
    folder.inside("db", f"sleep 1; echo {rows} >/data/rows")


def answers(folder, name="db", calls=10):
    script = f"for i in $(seq {calls}); do timeout 2 wget -qO- {name}/rows 2>/dev/null; done; true"
    return {*folder(f"docker exec {folder.project}-app-1 sh -c '{script}'").split()}


def restore(folder):
    folder(
        f"docker run --rm --network none -v {folder.project}_db:/data busybox sh -c 'echo restored >/data/rows'"
    )


def data_hosts(folder):
    return {each["data_host"] for each in json.loads(folder("meshctl compose ps --json 2>/dev/null"))} - {""}


def status(folder):
    return " ".join(folder.run("meshctl status").stdout.split())


def remove_second_copy(folder):
    wait_for("the alarm", SOON_S, lambda: "second copy" in status(folder))
    folder(re.search(r"docker stop \S+ && docker rm \S+", status(folder))[0])
    wait_for("the alarm's end", SOON_S, lambda: "second copy" not in status(folder))


@pytest.mark.remedy("compose-second-copy")
@pytest.mark.parametrize("settings", [(), ("balance.db = true",)], ids=["plain", "balanced"])
def test_a_returning_hosts_old_database_gets_no_calls(folders, settings):
    first, second, third = folders
    write(folders, "compose.yaml", SHOP)
    place(folders, *settings, db="host3", app=["host1", "host3"])
    third(UP)
    first(UP)
    fill(third, "stale")
    address = third.inside("db", "hostname -i").removeprefix("::ffff:")
    assert answers(third, address) == {"stale"}

    third("ip link set eth0 down")
    try:
        wait_for("host3 has failed", SOON_S, lambda: "failed" in second("meshctl members"))
        place([first, second], *settings, db="host2", app=["host1", "host3"])
        assert "the data of volume db is on host3" in second.refuses(UP)
        restore(second)
        second(f"{UP} --copied db")
        third(UP)
    finally:
        third("ip link set eth0 up")
    for each in (first, third):
        wait_for("the alarm", SOON_S, lambda each=each: "second copy" in status(each))
        wait_for("db answers", SOON_S, lambda each=each: "restored" in answers(each, calls=1))
    third.host.stop()
    third.host.start()
    with promise("a second copy gets no calls"):
        assert "stale" not in answers(first) | answers(third) | answers(third, address, 1)
        assert "stale" not in first.run("curl -sm2 192.0.2.3:8090/rows").stdout
    assert "second copy" in third.refuses(f"meshctl trace app {address} --port 80")
    third("meshctl trace app db --port 80")
    assert "is on host2" in third.refuses(UP)
    remove_second_copy(third)
    wait_for("the rules are removed", SOON_S, lambda: "copies" not in third("nft list tables"))


@pytest.mark.parametrize("external", [False, True])
def test_a_database_that_plain_compose_starts_beside_its_caller_gets_no_calls(folders, external):
    first, second, _ = folders
    network = ""
    if external:
        second("meshctl network create shared")
        network = "networks: {default: {name: shared, external: true}}"
    write(folders, "compose.yaml", SHOP + network)
    place(folders, db="host2")
    second(UP)
    first(UP)
    fill(second)

    said = first.run("rm compose.override.yml; docker compose up -d").stdout
    assert "db" in first.containers() or "incorrect label" in said  # Compose before 5.4 checks its networks
    assert answers(first) == {"real"}
    second("docker compose stop db")
    assert not answers(first, calls=2)
    first(UP)
    assert "db" not in first.containers()


def test_a_copy_outside_the_clusters_networks_is_reported_until_the_project_is_forgotten(folders):
    first, second, third = folders
    write(folders, "compose.yaml", SHOP)
    place(folders, db="host2")
    second(UP)
    assert "still runs on host2" in first.refuses("meshctl compose forget")
    assert "meshctl compose forget" in second("meshctl compose down")
    assert data_hosts(third) == {"host2"}

    first("docker compose up -d")
    assert "plain Compose has also run it on host1" in second.refuses(UP)
    remove_second_copy(first)
    assert third(f"cd /; meshctl compose -p {third.project} forget") == "db"
    assert not data_hosts(third)


@pytest.mark.parametrize(
    ("mount", "mishap", "reason"),
    [
        ("${ROWS:-}/run/rows:/data", "unset ROWS", "would now get /run/rows"),
        ("db:/data", "docker compose down -v", "now missing"),
        ("./rows:/data", "docker compose stop && rm rows/*", "now empty"),
        ("db:/data", "meshctl compose down && export COMPOSE_PROJECT_NAME=other", "would not get that data"),
        ("/data", "meshctl compose down", "a new one does not get its data"),
        ("db:/data", "docker compose stop && export COMPOSE_PROJECT_NAME=renamed", "would not get that data"),
    ],
)
def test_a_database_starts_empty_only_after_the_printed_confirmation(folders, mount, mishap, reason):
    first = folders[0]
    write(folders, "compose.yaml", SHOP.replace("db:/data", mount))
    place(folders)
    first(f"export ROWS=$PWD; docker compose up -d && {UP} && {UP} --recreate db")
    fill(first)

    said = first.refuses(f"{mishap} >/dev/null 2>&1; {UP} --dry-run")
    assert re.search(reason, said)
    option = re.search(r"--abandon \S+", said)[0]
    again = f"{UP} {option} && {UP} && sleep 1 && docker compose exec -T db cat /data/rows"
    assert first(f"{mishap}; {again}").endswith("empty")


def test_files_that_were_left_on_the_first_host_are_named(folders):
    first, second, _ = folders
    write(folders, "compose.yaml", SHOP.replace('"db:/data"', "./rows:/data, ./init.sh:/init.sh"))
    first("echo true >init.sh && docker compose up -d && sleep 1 && docker compose down")
    place(folders, db="host2")

    assert "host1 has files in ./rows" in second.refuses(UP)
    write([second], "rows/rows", "real\n")
    assert "host1 has files in ./init.sh" in second.refuses(f"{UP} --copied ./rows")
    second(f"echo true >init.sh && {UP} --copied ./rows")
    first(UP)
    assert answers(first) == {"real"}


def test_a_proxys_bridge_is_refused_with_steps_that_work(folders):
    first, second, _ = folders
    front = composefolders.Folder(first.host, "front")
    network = "networks: {default: {name: proxy, external: true}}"
    write(
        [front],
        "compose.yaml",
        f"services: {{app: {{image: busybox, init: true, command: sleep 999}}}}\n{network}",
    )
    write(folders, "compose.yaml", SHOP + network)
    front("docker network create proxy && docker compose up -d")
    place(folders, db="host2", app="host2")

    create, replace, restart = re.findall(r"run: (.*)", second.refuses(UP))
    first(create)
    assert "local bridge on host1" in second.refuses(UP)
    first(replace)
    front(restart)
    second(UP)
    fill(second)
    assert answers(front) == {"real"}


def test_a_project_of_0_2_1987_is_adopted_and_its_data_stays_protected_during_the_upgrade(lab, folders):
    first, second, third = folders
    write(folders, "compose.yaml", SHOP.replace("db:/data", "./rows:/data"))
    place(folders, db="host2")

    def run_version(package, *on):
        for each in on:
            each.host.stop()
            each.host.start(package)
        for each in folders:
            wait_for(
                "all hosts answer",
                SOON_S,
                lambda each=each: not any(one["error"] for one in each.host.get("compose", "x")["hosts"]),
            )

    with released_package(lab, "0.2.1987") as old:
        old_up = f"PYTHONPATH={old.parent}/cli {sys.executable} -m {UP}"
        try:
            run_version(old, *folders)
            second(old_up)
            first(old_up)
            fill(second)
            running = second.containers()

            run_version(None, second)
            assert not data_hosts(second)
            second(UP)
            assert second.containers() == running
            assert answers(first) == {"real"}

            second("meshctl compose down")
            place([first])
            assert "is on host2" in first.refuses(old_up)
            run_version(None, third)
            assert data_hosts(third) == {"host2"}, "the older hosts have kept the record"
        finally:
            run_version(None, *folders)
