"""`compose up --all` with the oldest and newest Compose, and with releases between them."""

import pytest

from tests.real.rigs import conda
from tests.support import composefolders, dockers
from tests.support.composefolders import UP, place, write

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("sshd")]
folders = composefolders.folders
sshd = composefolders.sshd

ALL = f"{UP} --all"
RELEASES = ("2.26.1", "2.29.7", "2.33.0", "2.38.2", "2.40.1", "5.0.2", "5.1.4", "5.5")
# libyaml refuses the escaped apostrophes, and the comment after a tab.
FILE = """include: [parts/db.yaml]
services:
  web:
    image: busybox
    init: true
    command: "sh -c \\'exec httpd -f\\'"
    # ports:
\t# - 80:80
    ports: ["8080:80"]
    env_file: web.env
    environment: [VERSION]
    secrets: [token]
    configs: [motto]
    depends_on: [db]
secrets: {token: {environment: TOKEN}}
configs: {motto: {content: "version $VERSION"}}
"""
IMAGE_VOLUME = "{type: image, source: busybox, target: /seed}"
DB = "services: {db: {image: busybox, init: true, command: httpd -f, volumes: ['db:/data']}}\nvolumes: {db: }"


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with dockers.lab_up(tmp_path_factory.mktemp("versions") / "lab", "--docker", version=28) as made:
        yield made


@pytest.mark.parametrize("release", RELEASES)
def test_a_project_is_deployed_and_updated(folders, release):
    origin, second, _ = folders
    program = conda.install("compose", f"docker-compose={release}") / "bin/docker-compose"
    for each in folders:
        each(f"ln -sf {program} /{dockers.PLUGINS}/docker-compose")
    write([origin], "compose.yaml", FILE)
    write([origin], "parts/db.yaml", DB)
    write([origin], "web.env", "MODE=live")
    place([origin], web=["host1", "host2"], db="host2")

    def deploy(version, drained=0):
        assert origin(f"VERSION={version} TOKEN=secret{version} {ALL}").count("draining") == drained
        return [each.containers() for each in (origin, second)]

    first = deploy(1)
    updated = deploy(2, drained=2)
    assert updated[1]["db"] == first[1]["db"]
    show = "echo $MODE $VERSION $(cat /run/secrets/token) $(cat /motto)"
    for each in (origin, second):
        assert each(f"docker exec {each.project}-web-1 sh -c '{show}'") == "live 2 secret2 version 2"
    assert deploy(2) == updated
    write([origin], "compose.yaml", FILE.replace("init: true", "init: true\n    hostname: web"))
    updated = deploy(2, drained=2)  # only Compose's hash shows this change

    write([origin], "parts/db.yaml", DB.replace("'db:/data'", f"'db:/data', {IMAGE_VOLUME}"))
    if release < "2.35":
        assert "needs Compose 2.35" in origin.refuses(f"VERSION=2 TOKEN=secret2 {ALL}")
        assert second.containers() == updated[1]
    else:
        deploy(2)
        second.inside("db", "test -e /seed/bin/busybox")
    origin("VERSION=2 TOKEN=secret2 meshctl compose down --all")
