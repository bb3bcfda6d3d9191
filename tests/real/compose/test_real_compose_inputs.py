"""The files and variables that `meshctl compose up --all` brings to each host, with the real Compose."""

import pytest

from tests.support import composefolders
from tests.support.composefolders import UP, as_deploy, place, write

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("sshd")]
lab = composefolders.lab
folders = composefolders.folders
sshd = composefolders.sshd

ALL = f"{UP} --all"
HEAD = "x-idle: &idle {image: busybox, init: true, command: sleep 9999}\n"
MODULAR = {
    "compose.yaml": """
include: ["${INCLUDES}/worker.yaml"]
services:
  app:
    extends: {file: lib/base.yaml, service: base}
    user: "999"
    environment: [TOKEN]
    env_file: ["${STAGE}.env", {path: local.env, required: false}]
    security_opt: ["seccomp:./seccomp.json"]
    secrets: [key]
    volumes: ["./conf d:/conf.d:ro", "./a$$b.txt:/a.txt:ro"]
secrets: {key: {file: secrets/key}}
""",
    "compose.override.yaml": "services: {app: {environment: {OVERRIDE: override}}}",
    "lib/base.yaml": HEAD + "services: {base: {<<: *idle, env_file: base.env}}",
    "lib/base.env": "BASE=base",
    "parts/worker.yaml": HEAD + "services: {worker: {<<: *idle, environment: [QUEUE=$QUEUE]}}",
    "parts/.env": "QUEUE=mail",
    ".env": "INCLUDES=parts\nSTAGE=test",
    "test.env": "NAME=test",
    "live.env": "NAME=live",
    "seccomp.json": '{"defaultAction": "SCMP_ACT_ALLOW"}',
    "secrets/key": "key",
}
CONFIGURED = """
services:
  file: {<<: *idle, secrets: [file]}
  variable: {<<: *idle, secrets: [variable]}
  setting: {<<: *idle, configs: [setting]}
  content: {<<: *idle, configs: [content]}
  folder: {<<: *idle, volumes: ["./conf:/conf:ro"]}
  nginx: {<<: *idle, volumes: ["./nginx.conf:/etc/nginx/nginx.conf"]}
secrets: {file: {file: key}, variable: {environment: SECRET}}
configs: {content: {content: "$$a ${TEXT}"}, setting: {environment: TEXT}}
"""
COPY = 'copy = ["./nginx.conf"]'
EDITS = {
    "echo 2 >key; sed -i s/TEXT=1/TEXT=2/ .env": {"file", "content", "setting"},
    "rm conf/a; echo 2 >nginx.conf; sed -i s/hunter/other/ .env": {"folder", "nginx", "variable"},
}


def write_configured_project(folder):
    write([folder], "compose.yaml", HEAD + CONFIGURED)
    write([folder], ".env", "SECRET='hunter$2'\nTEXT=1\n")
    folder("mkdir conf; echo 1 | tee key conf/a conf/b nginx.conf")


def recreated(folder, typed_in, line):
    before = folder.containers()
    typed_in(line)
    return {name for name, container in folder.containers().items() if before[name] != container}


@pytest.mark.also_docker26
def test_a_modular_project_runs_on_an_empty_host_and_can_be_deployed_from_there(folders):
    one, two, _ = folders
    for name, text in MODULAR.items():
        write([one], name, text)
    place([one], app="host2", worker="host2")
    one("mkdir 'conf d'; printf conf >'conf d/é'; printf text >'a$b.txt'; touch dump.sql")
    one("chown -R deploy: .; chown 999 secrets/key; chmod 400 secrets/key .env")
    deploy = f"STAGE=live TOKEN='t$o ken' {ALL}"
    assert "copy live.env" in one(f"{deploy} --dry-run")
    assert two("ls -A") == ""
    one(as_deploy(f"cd /var/run/{one.project}; {deploy}"))
    show = "sh -c 'echo $TOKEN $NAME $BASE $OVERRIDE $QUEUE $(cat /run/secrets/key /conf.d/* /a.txt 2>/dev/null)'"
    running = two.containers()
    assert two(f"docker exec {running['app']} {show}") == "t$o ken live base override keyconftext"
    assert two(f"docker exec {running['worker']} {show}") == "mail"
    assert two("test ! -e dump.sql && stat -c '%U %a' .env") == "deploy 400"
    assert recreated(two, two, deploy) == set()
    assert recreated(two, one, f"rm compose.override.yaml; {deploy} --overwrite compose.override.yaml") == {
        "app"
    }
    two("test ! -e compose.override.yaml")


@pytest.mark.also_docker26
def test_a_changed_input_recreates_only_its_service(folders):
    one, two, _ = folders
    write_configured_project(one)
    write([one], "placement.toml", f'default = "host2"\n{COPY}')
    two("mkdir nginx.conf; echo SECRET=old >.env")
    assert "own version of .env" in one.refuses(ALL)
    assert "is saved as" in one(f"{ALL} --overwrite .env")
    assert recreated(two, one, ALL) == set()
    for edit, services in EDITS.items():
        assert recreated(two, one, f"{edit}; {ALL}") == services
    assert two.inside("variable", "cat /run/secrets/variable") == "other$2"
    assert two.inside("nginx", "cat /etc/nginx/nginx.conf") == "2"
    assert recreated(two, two, UP) == set()
    assert "compose.inputs" not in two.run("meshctl status").stdout


def test_local_up_keeps_containers_without_the_label_until_their_inputs_change(folders):
    one = folders[0]
    write_configured_project(one)
    place([one], COPY)
    one(UP)
    part = f"/var/lib/meshd-compose/{one.project}.yaml"
    one(f"""sed -i 's/"meshctl.compose.inputs": "[^"]*"//' {part}""")
    assert recreated(one, one, f"docker compose -f compose.yaml -f {part} up -d") == {*one.containers()}
    assert recreated(one, one, UP) == {"variable", "setting", "content"}  # these have no file with a time
    for edit, services in (EDITS | {"true": set()}).items():
        assert recreated(one, one, f"{edit}; {UP}") == services


def test_data_stays_on_its_host_and_each_refusals_hint_works(folders):
    one, two, _ = folders
    services = """services:
      db: {<<: *idle, volumes: [./rows:/data]}
      web: {<<: *idle, secrets: [id], volumes: [./site:/site, "./geo:/geo:ro"]}
    """
    write([one], "compose.yaml", HEAD + "secrets: {id: {file: host.key}}\n" + services)
    one("mkdir rows site geo; touch rows/1 site/index.html; truncate -s 300M geo/map; echo 1 >host.key")
    one("docker compose up -d")
    place([one], 'per_host = ["./host.key"]', web=["host1", "host2"])
    said = one.refuses(ALL)
    assert 'copy = ["./site"]' in said
    assert 'per_host = ["./host.key", "./site", "./geo"]' in said
    place([one], 'per_host = ["./host.key", "./geo"]', 'copy = ["./site"]', web=["host1", "host2"])
    assert "host.key" in one.refuses(ALL)
    assert two("ls -A") == ""
    two("echo 2 >host.key")
    one(ALL)
    assert two.inside("web", "echo $(cat /run/secrets/id) /site/*") == "2 /site/index.html"
    two("test ! -e rows")


@pytest.mark.also_docker26
def test_a_checkout_above_the_folder_is_deployed_from_each_new_path(folders):
    one, two, _ = folders
    mounts = f'["../conf:/conf:ro", "../site.conf:/site.conf:ro", "/var/run/{one.project}/cert:/cert:ro"]'
    services = f"services: {{web: {{<<: *idle, environment: [TOKEN], volumes: {mounts}}}}}"
    placement = 'default = "host1"\n[services]\nweb = ["host1", "host2"]\n'

    def check_out(release):
        write([one], f"{release}/app/compose.yaml", f"name: {one.project}\n{HEAD}{services}")
        write([one], f"{release}/app/placement.toml", placement)
        one(f"cd {release}; mkdir -p conf; echo {release} | tee conf/a site.conf")

    def seen():
        (text,) = {
            each("docker exec $(docker ps -q) sh -c 'echo $TOKEN $(cat /conf/a /site.conf /cert)'")
            for each in (one, two)
        }
        return text

    one("echo cert >cert")
    check_out("1")
    said = one.refuses(f"cd 1/app; TOKEN=token {ALL}")
    line = f'copy = ["/var/run/{one.project}/cert"]'
    assert line in said
    placement = f"{line}\n{placement}"
    check_out("1")
    one(f"cd 1/app; TOKEN=token {ALL}")
    assert seen() == "token 1 1 cert"
    one(f"cd 1/app; echo TOKEN=token >.env; echo edited | tee ../conf/a ../site.conf; {ALL}")
    assert seen() == "token edited edited cert"
    one("cd 1/app; meshctl compose rollback 1 --overwrite .env")
    assert seen() == "token 1 1 cert"
    check_out("2")
    one(f"cd 2/app; TOKEN=token {ALL}")
    assert seen() == "token 2 2 cert"
    assert "lacks revision" in one.refuses(f"cd 1/app; TOKEN=token {ALL}")
    one("cd 2/app; meshctl compose rollback 3")
    assert seen() == "token 1 1 cert"
