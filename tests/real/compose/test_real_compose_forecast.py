"""Compares the forecast of `compose up --dry-run` with the containers that the next `up` recreates.

host2 has Compose 2.26, whatever the other hosts have.
"""

import re

import pytest

from meshctl.lab import docker
from tests.support import composefolders, dockers
from tests.support.composefolders import UP, place, write

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("sshd")]
folders = composefolders.folders
sshd = composefolders.sshd

ALL = f"{UP} --all --no-build"  # the result of a build cannot be forecast
BOTH = ["host1", "host2"]
PROJECT = """
x-idle: &idle {image: busybox, init: true, command: sleep 9999}
services:
  db:
    <<: *idle
    env_file: db.env
    environment: {PRICE: "$$5 é 😀", UNSET: null}
    healthcheck: {test: "true", interval: 1s}
    volumes: [rows:/data]
    ulimits: {nofile: 1000}
    mem_limit: 64m
  api:
    <<: *idle
    command: httpd -f -h /tmp
    environment: [VERSION=$VERSION, TOKEN]
    ports: ["8080:80"]
    secrets: [key]
    volumes: ["./conf:/conf:ro"]
    depends_on: {db: {condition: service_healthy}}
  worker:
    build: .
    init: true
    deploy: {replicas: 2}
    secrets: [{source: word, mode: 0440}]
    configs: [text, setting]
    depends_on: {db: {condition: service_started, restart: true}, api: {condition: service_started}}
  sidecar: {<<: *idle, network_mode: "service:api"}
  debug: {<<: *idle, profiles: [debug]}
volumes: {rows: {}}
secrets: {key: {file: key}, word: {environment: WORD}}
configs: {text: {content: "$$a ${TEXT}"}, setting: {environment: TEXT}}
"""
API = {f"{host} {name}": "recreate" for host in BOTH for name in ("api", "sidecar")}


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with dockers.lab_up(
        tmp_path_factory.mktemp("forecast") / "lab", version=max(dockers.default(), 26)
    ) as made:
        dockers.install(made.hosts[1], 26)
        docker.start(made.hosts)
        yield made


def write_project(folder):
    write([folder], "compose.yaml", PROJECT)
    write([folder], "Dockerfile", 'FROM busybox\nCMD ["sleep", "9999"]\n')
    write([folder], ".env", "VERSION=1\nWORD='hunter$2'\nTEXT=1\n")
    folder("mkdir conf; echo A=1 | tee key conf/a db.env")
    folder(f"DOCKER_BUILDKIT=0 docker build -qt {folder.project}-worker .")


def containers(folders):
    """Return the id and the start time of a container of each "HOST SERVICE"."""
    fields = '{{index .Config.Labels "com.docker.compose.service"}} {{.Id}} {{.State.StartedAt}}'
    return {
        f"{each.host.name} {name}": details
        for each in folders
        for line in each(f"docker ps -aq | xargs -r docker inspect -f '{fields}' | sort").splitlines()
        for name, *details in [line.split()]
    }


def check(folders, typed_in, line, expected):
    """Check that the dry run of a line forecasts the ``expected`` changes, and that the line makes them."""
    before = containers(folders)
    said = typed_in(f"{line} --dry-run")
    steps = re.sub(r"run (\S+)\n  (re\w+)", rf"{typed_in.host.name}: \2 \1", said)
    lines = re.findall(r"(?m)^(\S+): (recreate|restart) (\S+): ", steps)
    forecast = {f"{host} {name}": verb for host, verb, name in lines}
    assert forecast == expected, said
    assert not re.search("recreate.* may |hunter", said), said
    assert containers(folders) == before
    typed_in(line)
    changed = {
        key: "restart" if now[0] == before[key][0] else "recreate"
        for key, now in containers(folders).items()
        if before.get(key, now) != now
    }
    assert changed == expected, said
    return said


def test_the_forecast_for_all_hosts_comes_true_with_different_versions_of_compose(folders):
    one, two, _ = folders
    write_project(one)
    place([one], api=BOTH, sidecar=BOTH, worker=BOTH)
    one(ALL)
    assert "host2: keep api" in check(folders, one, ALL, {})
    check(folders, two, ALL, {})
    workers = {f"{host} worker": "restart" for host in BOTH}
    two("echo A=2 >db.env")
    assert "its settings have changed" in check(folders, two, ALL, {"host1 db": "recreate"} | workers)
    one("sed -i s/hunter/other/ .env")
    said = check(folders, one, ALL, dict.fromkeys(workers, "recreate"))
    assert "worker: its configs, secrets or mounted files have changed" in said
    check(folders, one, f"TOKEN=t {ALL}", API)
    check(folders, one, f"echo 2 >conf/a; TOKEN=t {ALL}", API)
    place([one], 'balance = {api = "80 81"}', api=BOTH, sidecar=BOTH, worker=BOTH)
    assert "its load balancing has changed" in check(folders, one, f"TOKEN=t {ALL}", API)


def test_the_forecast_covers_a_takeover_a_move_and_files_on_the_origin(folders):
    one = folders[0]
    write_project(one)
    place([one], worker="host2")
    one("docker compose up -d")
    check(folders, one, ALL, {f"host1 {name}": "recreate" for name in ("db", "api", "sidecar")})
    one("echo 2 >conf/a")
    check(folders, one, ALL, {"host1 api": "recreate", "host1 sidecar": "recreate"})
    one("echo 'ENV A=1' >>Dockerfile")
    assert "recreate worker: its image may change" in one(f"{UP} --all --dry-run")
    one(f"{UP} --all")
    check(folders, one, "meshctl compose rollback 2", {"host2 worker": "recreate"})
    check(folders, one, f"{ALL} --recreate db", {"host1 db": "recreate", "host2 worker": "restart"})
    one("cp -r conf same; rm -r conf; mv same conf")
    assert "recreate api: it has a former" in one(f"{ALL} --dry-run")
    one(ALL)
    assert one.inside("api", "cat /conf/a") == "2"
    write([one], "compose.override.yaml", "networks: {default: {name: renamed}}")
    assert "recreate db: it has the network" in one(f"{ALL} --dry-run")
    write([one], "compose.override.yaml", "services: {db: {memswap_limit: -1}}")
    assert "recreate db: its settings have changed" in one(f"{ALL} --dry-run")
    one("rm compose.override.yaml")


@pytest.mark.parametrize("number", [0, 1])
def test_the_forecast_for_one_host_comes_true(folders, number):
    own = folders[number]
    host = own.host.name
    write_project(own)
    write([own], "placement.toml", f'default = "{host}"')
    assert "run api\n  start" in own(f"{UP} --dry-run")
    own(UP)
    assert "run api\n  keep" in check([own], own, UP, {})
    own("echo 2 >key; echo A=2 >db.env")
    expected = {f"{host} {name}": "recreate" for name in ("db", "api", "sidecar")}
    check([own], own, UP, expected | {f"{host} worker": "restart"})
    own(f"echo 'ENV A=1' >>Dockerfile; DOCKER_BUILDKIT=0 docker build -qt {own.project}-worker .")
    assert "its image has changed" in check([own], own, UP, {f"{host} worker": "recreate"})
    assert "run worker\n  recreate: its image may change" in own(f"{UP} --build --dry-run")
