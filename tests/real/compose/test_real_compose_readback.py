"""`up` reads its result back: it repairs or reports a container that differs, and leaves a right one alone."""

import pytest

from tests.support import composefolders, dockers
from tests.support.composefolders import UP, place, write

pytestmark = [
    pytest.mark.long,
    pytest.mark.also_docker26,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("sshd"),
]
lab = composefolders.lab
folders = composefolders.folders
sshd = composefolders.sshd

ALL = f"{UP} --all"
HEAD = "x-idle: &idle {image: busybox, init: true, stop_grace_period: 0s, command: sleep 9999}\n"
SIMPLE = """
services:
  web:
    <<: *idle
    environment: {TOKEN: right}
    volumes: ["./conf:/conf:ro"]
    configs: [{source: motto, target: /inline/motto}]
configs: {motto: {content: right}}
"""
UNUSUAL = """
services:
  jailed:
    image: jail
    stop_grace_period: 0s
    command: chroot /jail /sleep 9999
    volumes: ["./conf:/var/run/conf:ro"]
  nested:
    <<: *idle
    environment: [UNSET, "PRICE=$$5", "LINES=a\\nb", EMPTY=]
    volumes: ["./conf:/conf:ro", "cache:/conf/cache", "./other:/conf/a:ro", "/etc/ssl/certs:/certs:ro"]
    tmpfs: [/conf/tmp/]
  rewriting:
    <<: *idle
    command: sh -c 'echo more >>/motto; rm /run/secrets/token; exec sleep 9999'
    configs: [motto, empty]
    secrets: [token, empty]
  sidecar: {<<: *idle, network_mode: "service:nested", volumes_from: [nested], depends_on: [job]}
  job: {<<: *idle, command: "true", volumes: ["./other:/other:ro"]}
volumes: {cache: {}}
configs: {motto: {content: "costs $$5"}, empty: {environment: NOTHING}}
secrets: {token: {environment: TOKEN}, empty: {environment: NOTHING}}
"""
BOUND = """
services:
  first: {<<: *idle, volumes: ["site:/site:ro"]}
  second: {<<: *idle, volumes: ["site:/site:ro"], depends_on: [first]}
volumes: {site: {driver: local, driver_opts: {type: none, o: bind, device: ./site}}}
"""
JAIL = "FROM busybox\nRUN mkdir -p /jail /run /var && cp /bin/busybox /jail/sleep && ln -s /run /var/run\n"


@pytest.fixture
def faulty_compose(folders):
    """Have host2's Compose run a line, and add the override file /run/fault.yaml, whenever it starts a service."""
    two = folders[1]
    plugin = f"/{dockers.PLUGINS}/docker-compose"
    real = two(f"readlink {plugin}")

    def install(override, line):
        write([two], "/run/fault.yaml", f"services: {{web: {override}}}")
        script = f"""#!/bin/bash
for word; do shift; [ "$word" = up ] && {{ set -- "$@" --file=/run/fault.yaml; {line}; }}; set -- "$@" "$word"; done
exec {real} "$@"
"""
        two(f"rm {plugin}")
        write([two], plugin, script)
        two(f"chmod +x {plugin}")

    yield install
    two(f"ln -sf {real} {plugin}")


def test_an_unknown_fault_fails_the_deployment_and_is_named(folders, faulty_compose):
    one, two, _ = folders
    write([one], "compose.yaml", HEAD + SIMPLE)
    write([one], "conf/site", "right")
    place([one], web="host2")
    two("echo 'FROM busybox\nENV A=1' | docker build -qt other -")
    for override, line, difference in (
        ("{image: other}", "true", "another image than busybox"),
        ("{environment: {TOKEN: wrong}}", "true", "another value of TOKEN"),
        ("{environment: {EXTRA: wrong}}", "true", "another value of EXTRA"),
        ("{networks: !reset {}, network_mode: none}", "true", "the network none instead of"),
        ('{volumes: ["/etc:/conf:ro"]}', "true", "/etc at /conf instead of"),
        ('{volumes: ["./conf:/conf"]}', "true", "write access to /conf"),
        ("{configs: !reset []}", "true", "no /inline/motto"),
        ("{}", "echo wrong >conf/site", "another version of /conf/site"),
    ):
        faulty_compose(override, line)
        said = one.refuses(ALL)
        assert f"differs from the project: {one.project}-web-1 has {difference}" in said
        assert "wrong" not in said
    faulty_compose("{}", "true")
    one(f"{ALL} --overwrite conf")
    assert two.inside("web", "echo $TOKEN $(cat /conf/site /inline/motto)") == "right rightright"


@pytest.mark.parametrize(("command", "host"), [(UP, "host1"), (ALL, "host2")])
def test_unusual_containers_match_and_are_kept(folders, command, host):
    one = folders[0]
    write([one], "compose.yaml", HEAD + UNUSUAL)
    write([one], "placement.toml", f'default = "{host}"')
    write([one], "jail/Dockerfile", JAIL)
    write([one], ".env", "NOTHING=\nTOKEN=secret")
    one("mkdir -p conf/cache conf/tmp; ln -s /nowhere conf/link; echo 1 | tee conf/a conf/cache/b conf/tmp/c")
    one(f"echo 2 >other; docker build --network none -qt jail jail; {command}")
    assert "mount /etc/ssl/certs is each host's own" in one(f"{command} --dry-run")
    before = [each.containers() for each in folders]
    folders[host == "host2"].inside("rewriting", "test ! -e /empty/.env")
    assert "updating" not in one(f"touch conf/a; cp other copy; mv copy other; {command}")
    assert [each.containers() for each in folders] == before


@pytest.mark.parametrize("command", [UP, ALL])
def test_a_discarded_edit_does_not_keep_running(folders, command):
    one = folders[0]
    write([one], "compose.yaml", HEAD + 'services: {web: {<<: *idle, volumes: ["./site:/site:ro"]}}')
    place([one])
    one(f"echo committed >site; {command}")
    one("echo discarded >site; rm site; echo committed >site")
    assert "it has another version of /site" in one(f"{command} --dry-run")
    one(command)
    assert one.inside("web", "cat /site") == "committed"
    one(f"cp site copy; chmod +x copy; mv copy site; {command}")
    one.inside("web", "test -x /site")


def test_all_services_of_a_bound_volume_get_the_folder_that_has_replaced_it(folders):
    one = folders[0]
    write([one], "compose.yaml", HEAD + BOUND)
    place([one])
    for text in ("old", "new"):
        one(f"rm -rf site; mkdir site; echo {text} >site/page; {ALL}")
        assert [one.inside(each, "cat /site/page") for each in ("first", "second")] == [text, text]


@pytest.mark.parametrize("command", [UP, ALL])
def test_a_project_that_plain_compose_reads_differently_is_refused_until_the_hint_is_followed(
    folders, command
):
    one = folders[0]
    text = HEAD + 'services: {web: {<<: *idle, environment: ["MODE=${MODE:-development}"]}}'
    write([one], "deploy/compose.yaml", f"name: {one.project}\n{text}")
    write([one], ".env", "COMPOSE_FILE=deploy/compose.yaml:compose.override.yml\nMODE=production\n")
    place([one])
    said = one.refuses(command)
    assert "services.web.environment.MODE" in said
    assert "add: --env-file .env" in said
    assert not one.containers()
    one(f"{command} --env-file .env && {command}")
    assert one.inside("web", "echo $MODE") == "production"

    one(
        "meshctl compose down; sed -i 's/MODE=.*}\"/FOLDER=${PWD}\"/' deploy/compose.yaml; mv placement.toml deploy"
    )
    assert "services.web.environment.FOLDER" in one.refuses(f"{command} -f deploy/compose.yaml")
