"""`meshctl compose` with the real Docker and Compose, on three lab hosts."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshctl.lab.host import wait_for
from tests.support import composefolders
from tests.support.composefolders import UP, at_once, place, write

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
lab = composefolders.lab
folders = composefolders.folders

# Each server answers with its variable SAYS.
HEAD = """
x-server: &server
  image: busybox
  init: true
  command: sh -c 'echo $$SAYS >/tmp/index.html; exec httpd -f -p 80 -h /tmp'
"""
SHOP = """
services:
  db:
    <<: *server
    environment: {SAYS: rows}
    healthcheck: {test: test -e /tmp/index.html, interval: 1s}
    volumes: [rows:/data]
    networks: [back]
  migrate:
    image: busybox
    command: sh -c 'test ${VERSION} != broken && wget -qO- db'
    depends_on: {db: {condition: service_healthy}}
    networks: [back]
  api:
    <<: *server
    environment: {SAYS: "api${VERSION}"}
    env_file: [.env]
    ports: ["8080:80"]
    depends_on: {migrate: {condition: service_completed_successfully}}
    networks: [default, back]
  web:
    image: busybox
    init: true
    command: sh -c 'wget -qO- api && exec sleep 999'
    depends_on: [api]
networks:
  back: {internal: true}
volumes: {rows: {}}
"""
FILTER = """
services:
  filter:
    <<: *server
    volumes: [lists:/lists, /anonymous, ./settings:/settings]
    networks: {default: {ipv4_address: 172.30.9.3}}
    depends_on: [upstream]
  upstream:
    <<: *server
    environment: {SAYS: upstream}
    networks: {default: {ipv4_address: 172.30.9.2}}
  automatic: *server
networks:
  default: {ipam: {config: [{subnet: 172.30.9.0/29}]}}
volumes: {lists: {}}
"""


@pytest.mark.ci
@pytest.mark.also_docker26
def test_a_running_project_is_taken_over_with_its_data_and_addresses_and_can_return(folders):
    first, second, _ = folders
    write(folders, "docker-compose.yml", HEAD + FILTER)
    place(folders, upstream="host2", automatic="host2")
    first("docker compose up -d filter && docker compose up -d")
    first.inside("filter", "touch /lists/a /anonymous/b /settings/c")
    before = first.containers(), first("ls -A; meshctl network ls")

    assert "wait for upstream on host2 to start" in first("meshctl compose up --dry-run")
    assert (first.containers(), first("ls -A; meshctl network ls")) == before
    at_once([second, first], UP)

    assert first.containers().keys() == {"filter"}
    assert (
        first.inside("filter", "cat /lists/a /anonymous/b /settings/c && wget -qO- 172.30.9.2") == "upstream"
    )
    for each in (first, second):
        running = each.containers()
        each("docker compose up -d && docker compose logs")
        assert each.containers() == running
    assert "no such service" in first.refuses("docker compose up -d upstream")

    second("meshctl compose down")
    first("meshctl compose down && docker compose up -d filter")
    assert first.inside("filter", "cat /lists/a /settings/c && wget -qO- upstream") == "upstream"
    assert first("ls -A; meshctl network ls") == before[1]


def test_replicas_start_in_order_are_balanced_and_are_updated_at_once_without_losing_a_request(folders):
    first, second, third = folders
    write(folders, "compose.yaml", HEAD + SHOP)
    write(folders, ".env", "VERSION=1")
    place(folders, 'balance.api = "publish-on=host1"', api=["host2", "host3"], migrate=["host2", "host3"])
    first("docker run -d --name other -p 8080:80 busybox sleep 999")
    assert "port 8080/tcp is taken on host1" in second.refuses(UP)
    first("docker rm -f other")

    assert "migrate waits for db on host1 to become healthy" in second.refuses(
        "meshctl compose up --timeout 1s"
    )
    assert not second.containers()
    at_once(folders, UP)

    assert third("meshctl compose ps --format '{{.Service}} {{.Host}} {{.State}}'").splitlines() == [
        *("api host2 running", "api host3 running", "db host1 healthy"),
        *("migrate host2 exited (0)", "migrate host3 exited (0)", "web host1 running"),
    ]
    assert first("busybox wget -qO- 192.0.2.1:8080") == "api1"
    assert "default" not in first.inside("db", "ip route")
    unchanged = second.containers()
    assert "draining" not in second(f"{UP} && docker compose up -d && {UP}")
    assert second.containers() == unchanged

    calls = "for i in $(seq 5000); do test -e /stop && break; wget -qO- api || echo lost; sleep .05; done"
    with ThreadPoolExecutor() as pool:
        answers = pool.submit(first.inside, "db", calls)
        try:
            assert "migrate did not complete" in second.refuses(f"VERSION=broken {UP}")
            write(folders, ".env", "VERSION=2")
            assert all(
                "draining" in said for said in at_once([second, third], f"COMPOSE_PROGRESS=quiet {UP}")
            )
            place(folders, api=["host1", "host3"], migrate=["host1", "host3"])
            at_once(folders, f"COMPOSE_REMOVE_ORPHANS=1 {UP}")
        finally:
            first.inside("db", "touch /stop")
    assert {*answers.result().split()} == {"api1", "api2"}
    assert not second.containers()

    first("docker compose stop api")
    assert "ready replica of api" in third.refuses("meshctl compose up --recreate api --timeout 1s")
    at_once(folders, "meshctl compose down")
    wait_for("the published port is free", 10, lambda: not first.host.get("services"))


def test_a_host_without_containers_joins_the_projects_network_and_stays_over_down_and_up(folders):
    first, second, third = folders
    services = "services:\n  db: {<<: *server, environment: {SAYS: rows}}\n  web: *server\n"
    write(folders, "compose.yaml", HEAD + services)
    place(folders, web="host2")
    at_once([first, second], UP)
    (network,) = [each["name"] for each in third.host.get("networks") if each["name"].endswith("_default")]
    attached = {each: each.host.json("attach", network, "--host") for each in (second, third)}

    def all_works():
        (db,) = [each for each in third.host.get("endpoints", network=network) if "db" in each["aliases"]]
        for each in attached:
            assert each(f"busybox wget -qO- {db['ips'][0].partition('/')[0]}") == "rows"
        for caller, service in ((first, "db"), (second, "web")):
            for own in attached.values():
                said = caller.inside(service, f"ping -c 1 -W 10 {own['name']}")
                assert f"from {own['ips'][0].partition('/')[0]}" in said

    try:
        all_works()
        second("meshctl compose down")
        assert f"network {network} is still attached to host2, host3" in first("meshctl compose down")
        at_once([first, second], UP)
        all_works()
    finally:
        for each in attached:
            each(f"meshctl detach {network} --host")


def test_a_service_moves_only_after_its_data(folders):
    first, second, _ = folders
    services = "services: {db: {<<: *server, volumes: [rows:/rows, ./logs:/logs]}}\nvolumes: {rows: {}}"
    write(folders, "compose.yaml", HEAD + services)
    first("docker compose up -d")
    place(folders, db="host2")
    copied = f"{UP} --copied rows --copied ./logs"

    for each in folders:
        assert "the data of volume rows is on host1" in each.refuses(UP)
    assert "still in use on host1" in second.refuses(copied)
    assert second.project not in second("meshctl network ls; docker volume ls; docker ps -a")

    place([first])
    first(f"{UP} && meshctl compose down")
    assert "the data of folder ./logs is on host1" in second.refuses(UP)
    assert "host2 has no copy" in second.refuses(copied)
    second(f"docker volume create {second.project}_rows && mkdir logs && {copied}")
    assert "the data of volume rows is on host2" in first.refuses(UP), "the old copy is outdated"
    assert f"{first.project}_rows" in first("docker volume ls")


@pytest.mark.also_docker26
def test_includes_overrides_profiles_and_sidecars_also_work_with_plain_commands(folders):
    first, second, _ = folders
    main = """
include: [parts/db.yaml]
services:
  app:
    <<: *server
    ports: ["8081:80"]
    links: ["db:database"]
    secrets: [word]
    configs: [word]
  sidecar: {image: busybox, init: true, command: sleep 999, network_mode: "service:app", volumes_from: [app]}
  tools: {<<: *server, profiles: [tools]}
secrets: {word: {environment: WORD}}
configs: {word: {environment: WORD}}
networks:
  default: {driver: overlay, enable_ipv6: true, ipam: {config: [{subnet: "fd00:9::/64"}]}}
"""
    own = 'services: {app: {ports: !override ["8082:80"], environment: {SAYS: "${WORD}"}}}'
    write(folders, "compose.yaml", HEAD + main)
    write(folders, "parts/db.yaml", HEAD + "services: {db: {<<: *server, environment: {SAYS: rows}}}")
    write(folders, "compose.override.yaml", own)
    write(folders, ".env", "WORD=one")
    place(folders, app="host2", sidecar="host2")
    first(f"{UP} --profile tools")
    second(UP)

    assert first.containers().keys() == {"db", "tools"}
    assert second.inside("sidecar", "wget -qO- database").split() == ["rows"]
    assert len(second.host.get("networks", f"{second.project}_default")["subnets"]) == 2
    for word, command in (("two", "docker compose --profile tools up -d"), ("three", UP)):
        second(f"echo WORD={word} >.env && {command}")
        assert second.inside("sidecar", "sleep 1; wget -qO- 127.0.0.1") == word
        assert second.inside("app", "cat /run/secrets/word /word") == word * 2
        assert second.containers().keys() == {"app", "sidecar"}
    assert first("busybox wget -qO- 192.0.2.2:8082") == "three"

    write(folders, "compose.yaml", HEAD + main.replace("services:", "services:\n  added: *server"))
    assert "run-meshctl-compose-up" in second.refuses("docker compose up -d")
    first(UP)
    assert "added" in first.containers()
    assert "added" not in second.containers()
    assert second("meshctl compose down >/dev/null 2>&1 && cat compose.override.*") == own


@pytest.mark.parametrize(
    "obstacle", ["echo COMPOSE_FILE=compose.yaml >.env", "echo 'services: {}' >compose.override.yml"]
)
def test_a_folder_in_which_a_plain_up_would_ignore_the_placement_is_refused(folders, obstacle):
    first = folders[0]
    write(folders, "compose.yaml", HEAD + "services: {app: *server, db: *server}")
    place(folders, db="host2")
    hint = first.refuses(f"{obstacle} && {UP}").strip().rpartition(": ")[2]
    assert not first.containers()

    first(hint.replace("set ", ">.env echo "))
    first(f"{UP} && docker compose up -d")
    assert first.containers().keys() == {"app"}
    first("meshctl compose down && docker compose up -d")
    assert first.containers().keys() == {"app", "db"}


def test_files_and_the_project_name_are_remembered(folders):
    first = folders[0]
    write(folders, "stack.yml", HEAD + "services: {app: *server, db: *server}")
    place(folders, db="host2")
    started = json.loads(first("meshctl compose -f stack.yml -p other up -d --json 2>/dev/null"))
    assert started == {"project": "other", "host": "host1", "services": ["app"]}
    first(f"docker compose up -d && {UP}")
    assert first("docker ps -a --format '{{.Names}}'") == "other-app-1"
    (db,) = json.loads(first("meshctl compose ps --filter service=db --json"))
    assert (db["host"], db["state"]) == ("host2", "missing")
    assert first("meshctl compose down >/dev/null 2>&1; ls").split() == ["placement.toml", "stack.yml"]


def test_a_takeover_is_rolled_back_if_another_host_uses_the_subnet(folders):
    first, _, third = folders
    write(folders, "compose.yaml", HEAD + FILTER.replace("30.9", "30.8"))
    place(folders)
    third("docker network create --subnet 172.30.8.0/24 unrelated")
    probe = "meshctl network create probe --subnet 172.30.8.128/25 && meshctl network rm probe"
    wait_for("host1 knows the route", 60, lambda: first.run(probe).returncode != 0)
    first("docker compose up -d filter")
    first.inside("filter", "touch /anonymous/b")

    refusal = first.refuses(UP)
    assert "of host3; the project runs on this host alone again" in refusal
    assert "`ip route` on that host" in refusal
    assert first.inside("filter", "cat /anonymous/b && wget -qO- upstream") == "upstream"


def test_a_subnet_that_docker_holds_on_several_hosts_is_refused_before_anything_stops(folders):
    first, second, _ = folders
    network = "networks: {default: {driver: meshd, ipam: {driver: meshd, config: [{subnet: 172.30.7.0/24}]}}}"
    write(folders, "compose.yaml", f"{HEAD}services: {{app: *server, db: *server}}\n{network}")
    place(folders, db="host2")
    first("docker compose up -d app")
    second("docker compose up -d db")
    running = second.containers()

    assert "run docker compose down there" in second.refuses(UP)
    assert second.containers() == running
    first("docker compose down")
    second(UP)
    first(UP)
    first.inside("app", "wget -qO- db")


@pytest.mark.also_docker26
def test_optional_dependencies_and_restarts_work_as_in_compose(folders):
    first = folders[0]
    services = """
services:
  db: {<<: *server, environment: [SAYS]}
  cache: *server
  app:
    <<: *server
    depends_on:
      db: {condition: service_started, restart: true}
      cache: {condition: service_started, required: false}
"""
    write(folders, "compose.yaml", HEAD + services)
    place(folders, cache="host2")
    up, started = (
        "meshctl compose up --timeout 2s",
        f"docker inspect -f {{{{.State.StartedAt}}}} {first.project}-app-1",
    )
    first(up)
    before = first(started)
    first(up)
    assert first(started) == before
    first(f"SAYS=new {up}")
    assert first(started) != before
    assert first.inside("app", "wget -qO- db") == "new"
