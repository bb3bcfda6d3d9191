"""Revisions, `compose rollback` and `compose fetch`, with the real Docker, sshd and sudo."""

import json

import pytest

from tests.support import composefolders
from tests.support.composefolders import UP, Folder, as_deploy, write

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("sshd")]
lab = composefolders.lab
folders = composefolders.folders
sshd = composefolders.sshd

ALL = f"{UP} --all"
ROLLBACK = "meshctl compose rollback"
FETCH = "meshctl compose fetch"
HEAD = "x-idle: &idle {image: busybox, init: true, stop_grace_period: 0s, command: sleep 9999}\n"
APP = "services: {app: {<<: *idle, env_file: .env, volumes: [%s]}}"
SHOP = """
services:
  migrate: {<<: *idle, command: "sh -c 'echo $VERSION >>/data/runs; test $VERSION != 3'", volumes: [rows:/data]}
  app:
    <<: *idle
    command: sh -c 'test $VERSION != 2 && exec sleep 9999'
    environment: [VERSION]
    volumes: ["./conf:/conf:ro", rows:/data]
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes: {rows: {}}
"""


def write_project(folder, services, host="host2"):
    write([folder], "compose.yaml", HEAD + services)
    write([folder], "placement.toml", f'default = "{host}"\n')
    write([folder], ".env", "PASSWORD=old\n")


def inside(folder, line):
    return folder(f"docker exec {folder.project}-app-1 sh -c '{line}'")


@pytest.mark.also_docker26
def test_a_rollback_restores_files_and_variables_but_no_data(folders):
    one, two, three = folders
    write_project(one, SHOP)
    write([one], "conf/a", "1")
    assert "no revision" in one.refuses(ROLLBACK)
    one(f"VERSION=1 {ALL}")
    assert "no failed deployment to undo" in one.refuses(ROLLBACK)

    for version in "23":  # the only container crashes, and then the job fails
        one(f"echo {version} | tee conf/a >conf/b; echo '# more' >>compose.yaml")
        assert ROLLBACK in one.refuses(f"VERSION={version} {ALL}")
        assert "incomplete" in two("meshctl compose ps")
        one("echo 'not: [valid' >compose.yaml")
        assert "host1 has its own version of compose.yaml" in one.refuses(ROLLBACK)
        said = one(as_deploy(f"{ROLLBACK} --overwrite compose.yaml"))
        assert "the job migrate has run since" in said
        assert inside(two, "echo $VERSION $(cat /conf/*)") == "1 1"
        assert one("cat conf/*") == "1"
    assert inside(two, "cat /data/runs").split() == ["1", "2", "3"]
    assert {each["revision"] for each in json.loads(one("meshctl compose ps --json 2>/dev/null"))} == {5}
    assert "no failed deployment to undo" in two.refuses(ROLLBACK)
    assert three("ls -A") == ""
    assert two.run("su nobody -s /bin/sh -c 'grep -rs PASSWORD /var/lib/meshd-compose'").stdout == ""


@pytest.mark.also_docker26
def test_a_rollback_gives_the_services_the_values_of_the_kept_environment_files(folders):
    one, two, _ = folders
    app = """services:
  app:
    <<: *idle
    command: sh -c 'test %s = good && exec sleep 9999'
    environment: ["URL=db:${PASSWORD}", VERSION]
    env_file: [linked.env, {path: extra.env, required: false}]
    volumes: ["./conf:/conf:ro"]
"""
    write_project(one, app % "good")
    write([one], "conf/a", "1")
    one("mkdir keys; echo KEY=revoked >keys/app.env; chmod 600 keys/app.env; ln -s keys/app.env linked.env")
    one(f"VERSION=1 {ALL}")
    write_project(one, app % "bad")
    one("echo KEY=fresh >keys/app.env; echo EXTRA=added >extra.env; echo PASSWORD=new >.env")
    one.refuses(f"VERSION=2 {ALL}")
    assert "extra.env has gained the key EXTRA" in one.refuses(ROLLBACK)
    said = one.refuses(f"{ROLLBACK} --keep extra.env")
    assert "keys/app.env is private, and KEY has changed" in said
    assert "fresh" not in said

    said = one(f"{ROLLBACK} --keep extra.env --keep keys --keep .env --json 2>/dev/null")
    assert json.loads(said)["rewritten"] == ["compose.yaml"]
    assert inside(two, "echo $VERSION $KEY $EXTRA $URL") == "1 fresh added db:new"
    running = two.containers()
    one(f"VERSION=1 {ALL}")
    assert two.containers() == running
    one(f"{ROLLBACK} 1 --overwrite .")
    assert inside(two, "echo $KEY $EXTRA $URL") == "revoked db:old"


def test_an_origin_must_first_fetch_a_revision_or_an_edit(folders):
    one, two, three = folders
    write_project(one, APP % "'./certs:/certs:ro'")
    write([one], "certs/cert.pem", "april")
    one(ALL)
    two(f"echo PASSWORD=new >.env; {ALL}; echo july >certs/cert.pem")
    assert "lacks revision 2" in one.refuses(f"echo '# mine' >>compose.yaml; {ALL}")
    one(f"{FETCH} host2 && {ALL}")
    assert inside(two, "echo $PASSWORD $(cat /certs/*)") == "new july"
    assert "# mine" in two("cat compose.yaml")

    two("echo october >certs/cert.pem")
    assert f"{FETCH} host2" in one.refuses(ALL)
    assert "has changed on both hosts" in one.refuses(f"echo winter >certs/cert.pem; {FETCH} host2")
    one(f"{ALL} --overwrite certs")
    assert inside(two, "cat /certs/*") == "winter"

    one("sed -i 's/env_file: .env/environment: [PASSWORD]/' compose.yaml; rm .env")
    assert ".env was deployed, but is now missing" in one.refuses(ALL)
    one(f"{FETCH} host1 && {ALL}")
    assert inside(two, "echo $PASSWORD") == "new"

    running = two.containers()
    three(f"{FETCH} -p {one.project} host2 && {ALL}")
    assert two.containers() == running


def test_a_host_that_leaves_gets_no_secret_and_keeps_no_edit_back(folders):
    one, two, three = folders
    write_project(one, APP % "./users.yml:/users.yml")
    write([one], "users.yml", "ann")
    one(f"echo 'copy = [\"./users.yml\"]' >>placement.toml; {ALL}")
    inside(two, "echo bob >/users.yml")
    one("sed -i s/host2/host3/ placement.toml; echo PASSWORD=rotated >.env")
    assert "host2 has its own version of users.yml" in one.refuses(ALL)
    one("meshctl compose down --all")
    assert "host2 has its own version of users.yml" in one.refuses(ALL)
    one(f"{FETCH} host2 && {ALL}")
    assert inside(three, "echo $PASSWORD $(cat /users.yml)") == "rotated bob"

    one(f"sed -i s/host3/host1/ placement.toml; echo PASSWORD=again >.env; {ALL}")
    assert not three.containers()
    assert three.run("grep -rl again . /var/lib/meshd-compose").stdout == ""
    assert f"{FETCH} host1" in three.refuses(ALL)


def test_a_renamed_folder_and_another_name_are_told_apart(folders):
    one, two, _ = folders
    write_project(one, APP % "rows:/data" + "\nvolumes: {rows: {}}")
    one(ALL)
    inside(two, "touch /data/orders")
    one("meshctl compose down --all")
    renamed = Folder(one.host, f"{one.project}-renamed")
    one("mv $PWD $PWD-renamed")
    assert f"add: -p {one.project}" in renamed.refuses(ALL)
    renamed(f"{ALL} -p {one.project}")
    assert inside(two, "ls /data") == "orders"
    assert "lacks revision" in two.refuses(f"echo PASSWORD=stale >.env; {ALL}")

    write([renamed], "compose.yaml", HEAD + "services: {app: {<<: *idle, environment: [PASSWORD]}}")
    write([renamed], "staging.env", "PASSWORD=test")
    for options in ("-p staging --env-file staging.env", "-p prod", "-p staging", "-p prod"):
        renamed(f"{ALL} {options}")
    shown = "docker exec staging-app-1 sh -c 'echo $PASSWORD'; docker exec prod-app-1 sh -c 'echo $PASSWORD'"
    assert two(shown).split() == ["test", "old"]


@pytest.mark.parametrize("command", ["docker compose up -d", ALL])
def test_another_application_of_the_same_name_is_left_alone(folders, command):
    one, two, _ = folders
    write_project(two, "services: {app: {<<: *idle, network_mode: none}}")
    two(command)
    before = (two.containers(), two("md5sum compose.yaml .env"))
    for host in ("host2", "host1"):
        write_project(one, APP % "", host)
        is_refused = host == "host2" or command == ALL
        assert bool(one.run(ALL).returncode) == is_refused
        assert bool(one.run("meshctl compose down --all").returncode) == (command == ALL)
        assert not one.containers()
        assert (two.containers(), two("md5sum compose.yaml .env")) == before
