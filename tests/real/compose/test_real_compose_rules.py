"""After exit code 0, the hosts run what was deployed, and ordinary days need no flag. With the real Compose."""

import json
import re
import shlex
from contextlib import ExitStack

import pytest

from tests.support import composefolders, manual
from tests.support.composefolders import UP, place, rolled_back, write

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("sshd")]
lab = composefolders.lab
folders = composefolders.folders
sshd = composefolders.sshd

ALL = f"/usr/local/bin/{UP} --all"
HEAD = "x-idle: &idle {image: busybox, init: true, stop_grace_period: 0s, command: sleep 9999}\n"
SCRIPT = manual.example(manual.page("docs/start/compose.md"), "git pull")
RELEASED = """
services:
  db: {<<: *idle, volumes: [rows:/data]}
  app: {build: ., init: true, stop_grace_period: 0s, environment: ["VERSION=${VERSION:-none}"]}
volumes: {rows: {}}
"""
DATABASES = """
services:
  db:
    <<: *idle
    secrets: [password]
    volumes: [rows:/data, "./seed:/backup:ro", ./db.conf:/etc/db.conf]
  cache: {<<: *idle, volumes: [./cache.conf:/etc/cache.conf, "./seed:/backup:ro"]}
  app: {<<: *idle, environment: [VERSION], volumes: ["./conf:/conf:ro"]}
volumes: {rows: {}}
secrets: {password: {file: password}}
"""


def test_the_guides_script_deploys_each_good_commit_and_keeps_the_last_one_running(folders):
    one, two, _ = folders
    write([one], "compose.yaml", HEAD + RELEASED)
    write([one], ".gitignore", "compose.override.yml\nupstream\n.env")
    place([one], app="host2")
    git = "git -c user.name=test -c user.email=test@example.com"
    one(f"git init -qb main && git add . && {git} commit -qm start && git clone -q . upstream")
    one("git remote add origin upstream && git fetch -q && git branch -qu origin/main")

    def release(step="", command="sleep 9999"):
        """Push a commit, and run the script. Return whether that has worked, and the commit."""
        write([one], "upstream/Dockerfile", f"FROM busybox\n{step}\nCMD {command}\n")
        one(f"cd upstream; echo '# more' >>compose.yaml; git add .; {git} commit -qm release")
        return not one.run(f"sh -c {shlex.quote(SCRIPT)}").returncode, one("git rev-parse --short HEAD")

    def running():
        return two(f"docker exec {two.project}-app-1 sh -c 'echo $VERSION'")

    assert release() == (True, running())
    database = one.containers()
    assert release("ENV A=1") == (True, good := running())
    for broken in ({"step": "COPY missing /"}, {"command": "false"}, {"step": "COPY missing /"}):
        assert not release(**broken)[0]
        assert running() == good
    assert release("ENV A=2") == (True, good := running())
    assert "exported variable VERSION" in one.refuses(ALL)
    assert (running(), one.containers()) == (good, database)

    one("echo TOKEN=new >.env")
    assert not release(command="false")[0]
    assert (running(), one("cat .env")) == (good, "TOKEN=new")
    one(f"cd upstream; {git} revert --no-edit HEAD; sh -c {shlex.quote(f'cd ..; {SCRIPT}')}")
    assert running() == one("git rev-parse --short HEAD")

    number = json.loads(one("meshctl compose ps --json 2>/dev/null"))[0]["revision"]
    assert release("ENV A=3")[0]
    assert "on this host: compose.yaml" in one(f"meshctl compose rollback {number}")
    assert "add: --overwrite compose.yaml" in one.refuses(f"VERSION=next {ALL}")
    assert release("ENV A=4") == (True, running())
    assert two("cat compose.yaml") == one("cat upstream/compose.yaml")


@pytest.mark.parametrize("before", ["true", "docker compose up -d"])
def test_a_project_of_0_2_2314_is_adopted_without_recreating_a_container(lab, folders, before):
    one = folders[0]
    write([one], "compose.yaml", HEAD + DATABASES)
    one("mkdir seed conf; echo 1 | tee password db.conf cache.conf seed/dump conf/a")
    place([one], app="host2")
    with ExitStack() as stack:
        for each in folders[:2]:
            stack.enter_context(rolled_back(lab, each, "0.2.2314"))
        one(f"export VERSION=1; {before} && {ALL}")
    running = [each.containers() for each in folders]
    assert "exported variable VERSION" in one.refuses(ALL)
    one(f"export VERSION=1; {ALL} && {ALL}")
    assert [each.containers() for each in folders] == running

    line = re.search(r"copy = .*", one.refuses(f"echo 2 >cache.conf; VERSION=1 {ALL}"))[0]
    place([one], line, app="host2")
    one(f"VERSION=1 {ALL}")
    assert {name for name, _ in one.containers().items() - running[0].items()} == {"cache"}


@pytest.mark.also_docker26
def test_a_service_stops_with_its_profile_and_only_when_the_user_says_so(folders):
    one, two, _ = folders
    services = "services:\n  app: *idle\n  tool: {<<: *idle, profiles: [tools]}\n"
    write([one], "compose.yaml", f"{HEAD}{services}  extra: *idle")
    write([one], "placement.toml", 'default = "host2"')
    one(f"{ALL} && {ALL} --profile tools")
    assert "--profile tools" in one.refuses(ALL)
    one("meshctl compose rollback 1")
    assert two.containers().keys() == {"app", "extra"}

    one(f"echo COMPOSE_PROFILES=tools >.env; {ALL}")
    assert "--unset tools" in one.refuses(f"{ALL} --profile other")
    write([one], "compose.yaml", HEAD + services)
    one(f"{ALL} --profile other --unset tools")
    one(f"echo >.env; {ALL}")
    assert two.containers().keys() == {"app"}

    write([two], "side.yaml", f"{HEAD}services: {{side: {{<<: *idle, network_mode: none}}}}")
    two("docker compose -f side.yaml up -d")
    assert "add: --remove-orphans" in one.refuses(ALL)
    one(f"{ALL} --remove-orphans")
    assert two.containers().keys() == {"app"}


@pytest.mark.also_docker26
def test_changed_settings_that_compose_would_ignore_are_refused_until_the_hint_is_followed(folders):
    one = folders[0]
    text = """services:
      app: {build: {context: ., args: {WORD: old}}, init: true, volumes: [scratch:/scratch, ./html:/html]}
volumes: {scratch: {driver_opts: {type: tmpfs, device: tmpfs, o: size=1m}}}
"""
    write([one], "compose.yaml", text)
    write([one], "Dockerfile", "FROM busybox\nARG WORD\nENV WORD=$WORD\nCMD sleep 9999\n")
    write([one], "html/page", "old")
    place([one])
    one(ALL)
    one(f"sed -i s/old/new/ compose.yaml; {ALL}")
    one(f"rm -r html; mkdir html; echo new >html/page; {ALL}")
    assert one.inside("app", "echo $WORD $(cat /html/page)") == "new new"

    said = one.refuses(f"sed -i s/size=1m/size=2m/ compose.yaml; {ALL}")
    removal, option = re.search(r"run (docker volume rm \S+), and add: (.*)", said).groups()
    one(f"docker compose rm -sf app && {removal} && {ALL} {option}")
    assert "size=2048k" in one.inside("app", "grep /scratch /proc/mounts")
    assert "variable TYPO, which is not set" in one.refuses(f"sed -i 's/new/$TYPO/' compose.yaml; {ALL}")
