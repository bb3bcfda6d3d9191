"""`meshctl compose up --all` and `down --all`, with the real Docker, sshd and sudo on three lab hosts."""

import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from meshctl.lab.host import wait_for
from tests.lab.labtools import released_package
from tests.support import composefolders, dockers, openssh
from tests.support.composefolders import as_deploy, place, replaced_meshctl, rolled_back, write

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("sshd")]
lab = composefolders.lab
folders = composefolders.folders
sshd = composefolders.sshd

UP = "meshctl compose up --all --timeout 90s"
BOTH = ["host2", "host3"]
ALL = ["host1", *BOTH]
# Each server answers with its variable SAYS, unless that is "deaf".
HEAD = """
x-server: &server
  image: busybox
  init: true
  command: sh -c 'echo "$$SAYS" >/tmp/index.html; test "$$SAYS" = deaf && exec sleep 999; exec httpd -f -h /tmp'
"""
SHOP = """
services:
  db:
    <<: *server
    healthcheck: {test: test -e /tmp/index.html, interval: 1s}
    volumes: [rows:/data]
  migrate:
    image: busybox
    init: true
    command: >
      sh -c 'echo ${VERSION} >>/data/runs; while test -e /data/hold; do sleep .2; done;
      test ${VERSION} != broken && echo done >>/data/runs'
    volumes: [rows:/data]
    depends_on: {db: {condition: service_healthy}}
  api:
    <<: *server
    environment: {SAYS: "${VERSION}"}
    ports: ["8080:80"]
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes: {rows: {}}
"""


@pytest.fixture
def first(folders):
    """The folder in which the commands are typed."""
    yield folders[0]
    folders[0].run("meshctl compose down --all")


def write_project(folder, services, *settings, **placed):
    write([folder], "compose.yaml", HEAD + services)
    write([folder], ".env", "VERSION=1")
    place([folder], *settings, **placed)


def snapshot(folders):
    return [(each.containers(), each("find . -type f | sort | xargs -r md5sum")) for each in folders]


def versions(folders):
    return [each.inside("api", "cat /tmp/index.html") for each in folders]


def runs(folder):
    return folder.inside("db", "cat /data/runs").split()


def reported(said, service):
    """Return the version by host, from the table that a failed deployment prints."""
    return dict(re.findall(rf"(?m)^note: +{service} +(host\d) .* (\S+)$", said))


@contextmanager
def answered_only_by(folder, *expected):
    calls = "for i in $(seq 9000); do rm /stop && break; wget -qO- api || echo lost; sleep .05; done"
    with ThreadPoolExecutor() as pool:
        answers = pool.submit(folder.inside, "db", calls)
        try:
            yield
        finally:
            folder.inside("db", "touch /stop")
    assert {*answers.result().split()} == {*expected}


@contextmanager
def in_background(folder, line):
    """Start a line in a process group of its own, as a terminal does. Its output goes to the file `said`."""
    folder(": >said")
    script = f"setsid -w sh -c 'echo $$ >pid; exec env --default-signal {line} >said 2>&1'"
    with ThreadPoolExecutor() as pool:
        yield pool.submit(folder.run, script)


def wait_until_said(folder, words):
    wait_for(f"the command says {words!r}", 120, lambda: words in folder("cat said"))


@pytest.mark.ci
@pytest.mark.also_docker26
def test_one_command_deploys_updates_and_removes_a_project(first, folders):
    write_project(first, SHOP, "[ssh]", 'host2 = "deploy@host2"', api=BOTH)
    deployed = json.loads(first(f"{UP} --json 2>/dev/null"))
    assert [each["services"] for each in deployed["hosts"]] == [["db", "migrate"], ["api"], ["api"]]

    with answered_only_by(first, "1", "2"):
        folders[2](f"VERSION=2 {UP}")
    assert versions(folders[1:]) == ["2", "2"]
    assert runs(first) == ["1", "done", "2", "done"]

    first("meshctl compose down --all")
    assert not any(each.containers() for each in folders)
    assert first.project not in first("meshctl network ls; meshctl service ls")
    assert f"{first.project}_rows" in first("docker volume ls")


def test_an_ordinary_user_takes_over_a_project_and_moves_its_replicas(first, folders):
    network = "networks: {default: {ipam: {config: [{subnet: 172.30.6.0/24}]}}}"
    write_project(first, SHOP + network, api=["host1", "host2"])
    first("docker compose up -d")
    before = snapshot(folders)
    plan = first(as_deploy(f"{UP} --dry-run"))
    assert re.search(
        r"(?s)host2: copy \.env.*host1: recreate db.*host1: run the job migrate.*host2: start api", plan
    )
    assert snapshot(folders) == before

    first(as_deploy(UP))
    assert runs(first) == ["1", "done"] * 2
    with answered_only_by(first, "1"):
        before = snapshot(folders)
        assert "draining" not in first(as_deploy(f"sudo {UP}"))
        assert snapshot(folders) == before
        place([first], api=["host1", "host3"])
        first(as_deploy(UP))
    assert not folders[1].containers()
    assert versions(folders[::2]) == ["1", "1"]


def test_a_refusal_on_one_host_changes_nothing_on_any(first, folders):
    third = folders[2]
    write_project(first, SHOP, api=BOTH)
    first(UP)

    def refusal(services, *settings, **placed):
        write_project(first, services, *settings, api=BOTH, **placed)
        before = snapshot(folders)
        said = first.refuses(f"VERSION=2 {UP}")
        assert snapshot(folders) == before
        assert "nothing was changed" in said
        return said

    assert "destination of host3 leads to host2" in refusal(SHOP, "[ssh]", 'host3 = "host2"')
    assert "invalid ssh destination" in refusal(SHOP, "[ssh]", 'host3 = "-p 22 host3"')
    assert "unknown host: host9" in refusal(SHOP, "[ssh]", 'host9 = "host3"')
    assert "the data of volume rows is on host1" in refusal(SHOP, db="host3", migrate="host3")
    tool = "  tool: {<<: *server, volumes: [gone:/gone]}\nvolumes: {rows: {}, gone: {external: true}}"
    said = refusal(SHOP.replace("volumes: {rows: {}}", tool), tool="host3")
    assert "host3: this host lacks the external volume gone" in said
    openssh.stop(third.host)
    try:
        assert "host3 cannot be reached by ssh" in refusal(SHOP)
    finally:
        openssh.start(third.host)
    assert runs(first) == ["1", "done"]


def test_a_failed_migration_or_replica_leaves_the_others_serving(first, folders):
    write_project(first, SHOP, api=ALL)
    first(UP)
    with answered_only_by(first, "1", "2"):
        said = first.refuses(f"VERSION=broken {UP}")
        assert "migrate did not complete" in said
        assert reported(said, "api") == dict.fromkeys(ALL, "previous")
        for state in ("new", "current"):  # repeating the command must not take another replica
            said = first.refuses(f"VERSION=deaf {UP} --timeout 10s")
            assert reported(said, "api") == {"host1": state, "host2": "previous", "host3": "previous"}
            assert versions(folders) == ["deaf", "1", "1"]
        first(f"VERSION=2 {UP}")
    assert versions(folders) == ["2"] * 3


def test_a_crashing_worker_without_a_check_stops_the_update(first, folders):
    worker = "{image: busybox, init: true, restart: always, command: 'sleep ${LIFE:-999}'}"
    write_project(first, f"services: {{worker: {worker}}}", worker=BOTH)
    first(UP)
    before = folders[2].containers()
    assert "keeps restarting" in first.refuses(f"LIFE=1 {UP} --timeout 20s")
    assert folders[2].containers() == before


@pytest.mark.parametrize("signal", ["INT", "KILL"])
def test_an_interrupted_update_keeps_serving_and_is_finished_by_the_next(first, folders, signal):
    write_project(first, SHOP, api=BOTH)
    first(UP)
    with answered_only_by(first, "1", "2"):
        for moment in ("draining", "api-1 *Recreate"):
            with in_background(first, f"VERSION=2 {UP}") as command:
                first(f"timeout 90 sh -c 'until grep -q \"{moment}\" said; do sleep .02; done'")
                first(f"kill -{signal} -$(cat pid)")
            if signal == "INT":
                assert command.result().returncode == 130
                assert [*reported(first("cat said"), "api")] == BOTH
            for each in folders:
                each(f"flock -w 60 /run/meshd-compose/{first.project}.lock true")
            wait_for("both replicas are ready", 60, lambda: " 2/2" in first("meshctl service ls"))
        first(f"VERSION=2 {UP}")
    assert versions(folders[1:]) == ["2", "2"]


def test_deployments_take_turns_and_wait_for_an_interrupted_job(first, folders):
    second = folders[1]
    write_project(first, SHOP, api=BOTH)
    first(UP)
    first.inside("db", "touch /data/hold")
    with in_background(first, f"VERSION=2 {UP}"):
        wait_until_said(first, "waiting for migrate")
        assert "another deployment" in second.refuses("meshctl compose up --timeout 1s")
        with in_background(second, f"VERSION=3 {UP}") as later:
            wait_until_said(second, "waiting for another deployment")
            first("kill -INT -$(cat pid)")
            wait_until_said(second, "waiting for an earlier run of migrate")
            first.inside("db", "rm /data/hold")
    assert later.result().returncode == 0, second("cat said")
    assert runs(first) == ["1", "done", "2", "done", "3", "done"]
    assert versions(folders[1:]) == ["3", "3"]


def test_a_published_service_goes_from_one_host_to_several_and_back(first, folders):
    services = "services: {web: {<<: *server, environment: {SAYS: hello}, ports: ['8080:80']}}"
    for hosts in (["host2"], ["host1", "host2"], ["host1"], BOTH, ["host1"], ["host3"]):
        write_project(first, services, web=hosts)
        first(UP)
        assert [each.host.name for each in folders if each.containers()] == hosts
        assert first(f"busybox wget -qO- 192.0.2.{hosts[0][-1]}:8080") == "hello"
    for setting in ("web = false", "web = true", "web = false"):
        write_project(first, services, "[balance]", setting, web=BOTH)
        first(UP)
        assert first("busybox wget -qO- 192.0.2.2:8080 192.0.2.3:8080").split() == ["hello"] * 2


@pytest.mark.also_docker26
def test_a_fixed_address_moves_and_restarts_its_dependant_on_another_host(first, folders):
    services = """
services:
  dns: {<<: *server, environment: {SAYS: "${VERSION}"}, networks: {default: {ipv4_address: 172.30.5.2}}}
  app: {<<: *server, depends_on: {dns: {condition: service_started, restart: true}}}
networks: {default: {ipam: {config: [{subnet: 172.30.5.0/24}]}}}
"""
    starts = set()
    for host, version in (("host2", "1"), ("host2", "1"), ("host2", "2"), ("host3", "2")):
        write_project(first, services, dns=host)
        first(f"VERSION={version} {UP}")
        assert first.inside("app", "wget -qO- 172.30.5.2") == version
        starts.add(first(f"docker inspect -f {{{{.State.StartedAt}}}} {first.project}-app-1"))
    assert len(starts) == 3


@pytest.mark.parametrize("hosts", [["host2"], BOTH], ids=len)
@pytest.mark.parametrize("how", ["all", "each"])
def test_a_renamed_service_gets_its_published_port(first, folders, hosts, how):
    server = "{<<: *server, environment: {SAYS: NAME}, ports: ['8080:80']}"
    write_project(first, f"services: {{old: {server}, dropped: *server}}", old=hosts)
    first(UP)
    typed_in = [first] if how == "all" else folders
    up = UP if how == "all" else composefolders.UP
    for each in typed_in:
        write_project(each, f"services: {{new: {server.replace('NAME', 'new')}}}", new=hosts)
    if how == "each":
        assert "no longer has the service old" in folders[1].refuses(up)
        up += " --remove-orphans"
    for each in typed_in:
        each(up)
    assert {name for each in folders for name in each.containers()} == {"new"}
    assert first("busybox wget -qO- 192.0.2.2:8080") == "new"
    assert "old" not in [each["name"] for each in first.host.get("services")]


def test_names_and_values_stay_text_and_out_of_the_process_list(first, folders):
    folder = 'it\'s $(touch odd); a "b"'
    secret = "s3cret `touch odd` $HOME '\" ü"
    write_project(first, "services: {app: {<<: *server, environment: [SAYS]}}", app="host2")
    write([first], "secret", secret)
    write([first], "folder", folder)
    first('mkdir "$(cat folder)" && cp compose.yaml placement.toml "$(cat folder)"')
    seen = set()
    with ThreadPoolExecutor() as pool:
        line = f'export SAYS="$(cat secret)"; cd "$(cat folder)"; {UP} -p {first.project}'
        command = pool.submit(first, line)
        while not command.done():
            seen.update(first("ps -eww -o args").splitlines())
    command.result()
    assert any("compose worker" in each for each in seen)
    assert not [each for each in seen if "s3cret `" in each]
    assert folders[1](f"docker exec {first.project}-app-1 cat /tmp/index.html") == secret
    assert folders[1]("ls") == folder


def test_a_moved_service_keeps_its_old_container_until_the_new_one_is_ready(first, folders):
    services = """
services:
  api: {<<: *server, healthcheck: {test: "test ${VERSION} != broken", interval: 1s}}
  web: {<<: *server, depends_on: [api]}
"""
    write_project(first, services, api="host2")
    first(UP)
    before = folders[1].containers()
    place([first], api="host3")
    said = first.refuses(f"VERSION=broken {UP} --timeout 5s")
    assert reported(said, "api") == {"host2": "previous", "host3": "new"}
    assert folders[1].containers() == before

    assert "--recreate web" in first(f"{UP} --unset VERSION")
    assert not folders[1].containers()
    first.inside("web", "wget -qO- api")


def test_a_member_is_reached_at_its_address_if_its_name_does_not_resolve(first, folders):
    write_project(first, "services: {app: *server}", app="host2")
    first("cp /etc/hosts hosts && grep -v host2 hosts >/etc/hosts")
    try:
        first(UP)
    finally:
        first("cat hosts >/etc/hosts")
    assert "app" in folders[1].containers()


def test_a_key_that_one_hosts_older_compose_lacks_is_refused_before_any_change(first, folders):
    plugin = f"/{dockers.PLUGINS}/docker-compose"
    original = first(f"readlink {plugin}")
    try:
        for each, version in zip(folders, (28, 26, 28), strict=True):
            each(f"ln -sf {dockers.unpacked(version)}{plugin} {plugin}")
        write_project(first, SHOP, api=BOTH)
        first(UP)
        write_project(first, SHOP.replace("ports:", "use_api_socket: true\n    ports:"), api=BOTH)
        before = snapshot(folders)
        assert "host2: Compose 2.26" in first.refuses(UP)
        assert snapshot(folders) == before
    finally:
        for each in folders:
            each(f"ln -sf {original} {plugin}")


@pytest.mark.parametrize("release", ["0.2.1807", "0.2.1987", "0.2.2161"])
def test_a_member_with_an_earlier_release_is_refused_only_as_a_host_of_the_project(
    lab, first, folders, release
):
    with rolled_back(lab, folders[2], release):
        write_project(first, SHOP, api=BOTH)
        assert re.search("meshctl on host3 is (too old|incompatible)", first.refuses(UP))
        write_project(first, SHOP, api=["host1", "host2"])
        first(f"{UP} && VERSION=2 {UP} && meshctl compose ps")
        assert folders[2]("busybox wget -qO- 192.0.2.2:8080") == "2"
        assert "refused" in first.refuses("busybox wget -qO- 192.0.2.3:8080")


def test_a_project_without_revisions_is_adopted(lab, first, folders):
    second = folders[1]
    services = (
        "services: {web: {<<: *server, environment: {SAYS: '${VERSION}'}, volumes: ['./conf:/conf:ro']}}"
    )
    write_project(first, services, web=BOTH)
    write([first], "conf/a", "1")

    @contextmanager
    def released(chosen):
        with ExitStack() as stack:
            old = stack.enter_context(released_package(lab, "0.2.2161"))
            for each in chosen:
                stack.enter_context(
                    replaced_meshctl(each, f"PYTHONPATH={old.parent}/cli {sys.executable} -m meshctl")
                )
            yield

    with released(folders):
        first(f"/usr/local/bin/{UP}")
    running = [each.containers() for each in folders]
    with released([second]):
        assert re.search("host2 is incompatible.* protocol 1, not", first.refuses(UP))
    assert "is at revision 1" in first(UP)
    assert [each.containers() for each in folders] == running


def test_a_host_with_another_protocol_is_refused_before_any_change(first, folders):
    write_project(first, SHOP, api=BOTH)
    first(UP)
    write([first], ".env", "VERSION=2")
    before = snapshot(folders)
    script = (
        "from meshctl.compose.remote import session; session.PROTOCOL = '99'; "
        "from meshctl.__main__ import main; main()"
    )
    with replaced_meshctl(folders[2], f'{sys.executable} -c "{script}"'):
        for command in (UP, "meshctl compose down --all"):
            assert re.search("host3 is incompatible.* protocol 99, not", first.refuses(command))
    assert snapshot(folders) == before
