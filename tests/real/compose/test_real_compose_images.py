"""The images of `compose up`, and the marks of `compose ps`, on hosts whose Docker engines differ.

host2 has Docker 26, and host3 has the containerd image store. Only host1 and host2 can reach the registry.
"""

import json
import re
import subprocess
from contextlib import ExitStack

import pytest

from meshctl.lab import docker
from meshctl.lab.host import wait_for
from tests.support import composefolders, debian, dockers
from tests.support.composefolders import UP, place, write

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("sshd", "registry")]
folders = composefolders.folders
sshd = composefolders.sshd

ALL = f"{UP} --all"
HOSTS = ["host1", "host2", "host3"]
REGISTRY = "127.0.0.1:5000"
DOCKERFILE = 'FROM busybox\nCOPY version /version\nCMD ["sleep", "999"]\n'
CONTAINERD_STORE = """#!/bin/sh
echo '{"features": {"containerd-snapshotter": true}}' >/run/docker.json
exec /usr/sbin/dockerd.real "$@"
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with dockers.lab_up(
        tmp_path_factory.mktemp("images") / "lab", version=max(dockers.default(), 26)
    ) as made:
        dockers.install(made.hosts[1], 26)
        wrap = 'cd /usr/sbin; mv dockerd dockerd.real; echo "$0" >dockerd; chmod +x dockerd'
        made.hosts[2].run("sh", "-euc", wrap, CONTAINERD_STORE).check_returncode()
        docker.start(made.hosts)
        assert "io.containerd.snapshotter" in made.hosts[2].run("docker", "info").stdout
        yield made


@pytest.fixture(scope="module")
def registry(lab, tmp_path_factory):
    """Serve one folder on the loopback addresses of two hosts, where Docker needs no certificate."""
    program = debian.unpack("bookworm", "docker-registry") / "usr/bin/docker-registry"
    config = tmp_path_factory.mktemp("registry") / "config.yml"
    storage = {"filesystem": {"rootdirectory": str(config.parent)}}
    config.write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": REGISTRY}}))
    with ExitStack() as stack:
        for host in lab.hosts[:2]:
            server = stack.enter_context(subprocess.Popen(host.argv(str(program), "serve", str(config))))
            stack.callback(server.kill)
            wait_for("the registry listens", 60, lambda host=host: REGISTRY in host.run("ss", "-ltn").stdout)
        yield


def write_project(folders, hosts, **service):
    write(folders, "compose.yaml", json.dumps({"services": {"app": {"init": True, **service}}}))
    write(folders[:1], "Dockerfile", DOCKERFILE)
    place(folders, "balance = {app = false}", app=hosts)


def build(folder, image, version):
    folder(f"echo {version} >version; DOCKER_BUILDKIT=0 docker build -qt {image} .")


def publish(folder, image, version):
    build(folder, image, version)
    folder(f"docker push -q {image} && docker rmi -f {image}")


def versions(folders):
    return [each(f"docker exec {each.project}-app-1 head -n1 /version") for each in folders]


def marks(folder):
    return [each["differs"] for each in json.loads(folder("meshctl compose ps --json 2>/dev/null"))]


@pytest.mark.parametrize("builder", [0, 2])
def test_an_image_is_built_once_and_sent_only_when_it_changes(folders, builder):
    origin = folders[builder]
    others = [each for each in folders if each is not origin]
    image = f"{origin.project}-app"
    write_project([origin], [each.host.name for each in others], build=".")
    origin("(echo 1; head -c 9M /dev/urandom) >version")
    assert f"build image {image}" in origin(f"{ALL} --dry-run")
    origin.refuses(f"docker image inspect {image}")

    assert origin(ALL).count("sending image") == 1
    assert versions(others) == ["1", "1"]
    running = [each.containers() for each in others]
    said = origin(ALL)
    assert "sending image" not in said
    assert "is at revision 1" in said
    assert "lacks the Dockerfile" in others[0].refuses(ALL)
    assert "image" not in others[0](f"{ALL} --no-build")
    origin.refuses(f"rm version; {ALL}")
    origin(f"{ALL} --no-build")
    assert [each.containers() for each in others] == running

    origin(f"docker tag {image} previous; echo 2 >version; {ALL}")
    assert f"has another {image}" in origin.refuses(f"docker tag previous {image}; {ALL} --no-build")
    origin(f"echo 3 >version; {ALL} --keep-image {image} && {ALL} --no-build")
    assert versions(others) == ["2", "2"]
    assert marks(origin) == [[], []]


@pytest.mark.parametrize("builder", [0, 2])
def test_a_rollback_brings_back_an_image_that_a_build_has_replaced(folders, builder):
    origin = folders[builder]
    write_project([origin], HOSTS, build=".")
    origin(f"echo 1 >version; {ALL}; echo 2 >version; {ALL}")
    for each in folders:
        each("docker image prune --force")
    origin("meshctl compose rollback 1")
    assert versions(folders) == ["1"] * 3
    running = [each.containers() for each in folders]
    folders[1](f"{ALL} --no-build")
    assert [each.containers() for each in folders] == running


def test_a_tag_that_moves_on_the_services_host_changes_neither_it_nor_a_new_replica(folders):
    origin, second, _ = folders
    image = f"{REGISTRY}/{origin.project}:stable"
    write_project([origin], "host2", image=image)
    publish(origin, image, 1)
    origin(ALL)
    publish(origin, image, 2)
    second(f"docker pull -q {image}")
    running = second.containers()
    origin(ALL)
    assert second.containers() == running
    write_project([origin], HOSTS, image=image)
    origin(ALL)
    assert versions(folders) == ["1"] * 3
    assert second(f"docker run --rm --network none {image} cat /version") == "2"


@pytest.mark.parametrize("builder", [0, 1, 2])
def test_an_image_gets_its_bases_new_code_and_an_unchanged_build_keeps_the_containers(folders, builder):
    origin = folders[builder]
    services = {"app": {"build": "app", "init": True}, "base": {"build": ".", "scale": 0}}
    write([origin], "compose.yaml", json.dumps({"services": services}))
    write([origin], "Dockerfile", DOCKERFILE)
    write([origin], "app/Dockerfile", f"FROM {origin.project}-base\nENV ROLE=app\n")
    place([origin], "balance = {app = false}", app=HOSTS)
    origin(f"echo 1 >version; docker compose build base; echo 2 >version; {ALL}")
    assert versions(folders) == ["2"] * 3
    running = [each.containers() for each in folders]
    said = origin(ALL)
    assert (said.count("building app, base"), said.count("sending image")) == (1, 0)
    assert "is at revision 1" in said
    assert [each.containers() for each in folders] == running
    image = origin(f"docker image inspect --format {{{{.Id}}}} {origin.project}-app")
    assert origin(f"docker inspect --format {{{{.Image}}}} {origin.project}-app-1") == image
    services["app"]["build"] = {"context": "app", "no_cache": True}
    write([origin], "compose.yaml", json.dumps({"services": services}))
    origin(f"echo 3 >version; {ALL}")
    assert versions(folders) == ["3"] * 3


@pytest.mark.parametrize("builder", [0, 1, 2])
def test_plain_compose_says_that_it_does_not_build_another_hosts_service(folders, builder):
    origin = folders[builder]
    services = {"app": {"build": ".", "init": True}, "web": {"build": ".", "init": True}}
    write([origin], "compose.yaml", json.dumps({"services": services}))
    write([origin], "Dockerfile", DOCKERFILE)
    place([origin], web=origin.host.name, app=HOSTS[builder - 1])
    origin(f"echo 1 >version; {ALL}")
    for variable in ("", "DOCKER_BUILDKIT=0"):
        assert "skipped-app-run-meshctl-compose-up-all" in origin(f"{variable} docker compose build")
    assert "no such service" in origin.refuses("docker compose stop app")
    origin("for verb in config ps pull down 'up -d'; do docker compose $verb || exit; done")
    assert [*origin.containers()] == ["web"]
    assert "skipped" not in folders[builder - 1]("docker compose config")


def test_the_generated_file_in_a_build_context_recreates_no_container(folders):
    origin = folders[0]
    write_project([origin], "host2", build=".")
    origin.refuses(ALL)  # it lacks the file `version`
    origin("test ! -e compose.override.yml && echo 1 >version && echo 'COPY . /app' >>Dockerfile")
    origin(ALL)
    assert "is at revision 1" in origin(ALL)


def test_pull_policy_build_builds_only_on_the_origin(folders):
    write_project(folders[:1], HOSTS, build=".", pull_policy="build")
    for version in "12":
        folders[0](f"echo {version} >version; {ALL}")
        assert versions(folders) == [version] * 3


@pytest.mark.parametrize("builder", [0, 2])
def test_an_image_that_was_built_by_hand_is_sent(folders, builder):
    origin = folders[builder]
    image = f"{REGISTRY}/{origin.project}"
    write_project([origin], HOSTS, image=image)
    assert "cannot pull the image" in origin.refuses(ALL)
    build(origin, f"{image}:private", 0)
    build(origin, image, 1)
    origin(ALL)
    build(origin, image, 2)
    option = re.search(r"--use-image \S+", origin.refuses(ALL))[0]
    assert versions(folders) == ["1"] * 3
    origin(f"{ALL} {option}")
    assert versions(folders) == ["2"] * 3
    build(origin, image, 1)
    origin(f"{ALL} --build")
    assert versions(folders) == ["1"] * 3
    assert "cannot pull the image" in origin.refuses(f"{ALL} --pull")
    folders[1].refuses(f"docker image inspect {image}:private")


@pytest.mark.parametrize("start", [1, 2])
def test_a_host_that_cannot_pull_gets_the_image_from_one_that_can(folders, start):
    origin = folders[0]
    image = f"{REGISTRY}/{origin.project}:stable"
    write_project([origin], HOSTS[start:], image=image)
    publish(origin, image, 1)
    assert "lacks the image" in origin.refuses(f"{ALL} --pull never")
    origin(ALL)
    publish(origin, image, 2)
    origin(ALL)
    assert {*versions(folders[start:])} == {"1"}
    origin(f"{ALL} --pull")
    assert {*versions(folders[start:])} == {"2"}


def test_a_failed_load_changes_no_container(folders):
    origin, second, _ = folders
    write_project([origin], HOSTS, build=".")
    origin(f"echo 1 >version; {ALL}; head -c 20M /dev/urandom >version")
    in_engine = "nsenter --mount --target $(ss -xlp src /var/run/docker.sock | grep -oP 'pid=\\K[0-9]+')"
    second(f"{in_engine} mount -t tmpfs -o size=1m full /run/docker-data/tmp")
    try:
        said = origin.refuses(ALL)
    finally:
        second(f"{in_engine} umount /run/docker-data/tmp")
    assert "host2: docker load" in said
    assert versions(folders) == ["1"] * 3
    assert "has another" in origin.refuses(f"{ALL} --no-build")
    origin(ALL)
    assert marks(origin) == [[], [], []]


@pytest.mark.also_docker26
def test_a_local_up_builds_and_pulls_on_request(folders):
    first = folders[0]
    image = f"{REGISTRY}/{first.project}:stable"
    write_project([first], "host1", image=image, build=".", pull_policy="missing")
    first.refuses(f"echo 1 >version; {UP} --no-build")
    first.refuses(f"docker image inspect {image}")
    first(f"{UP}; echo 2 >version; {UP}")
    assert versions([first]) == ["1"]
    publish(first, image, 3)
    first(f"echo 2 >version; {UP} --build")
    assert versions([first]) == ["2"]
    first(f"{UP} --pull")
    assert versions([first]) == ["3"]


@pytest.mark.also_docker26
def test_ps_marks_a_replica_that_plain_compose_has_changed(folders):
    first, second, third = folders
    check = {"test": "true", "interval": "5s"}
    write_project(
        [first],
        HOSTS,
        build=".",
        env_file=".env",
        healthcheck=check,
        ports=["8080:80"],
        volumes=["./a.conf:/a.conf:ro"],
    )
    first(f"echo 1 >version; touch a.conf; printf 'A=1\nB=2\nC=3\n' >.env; {ALL}")
    assert marks(first) == [[], [], []]
    third("echo A=2 >>.env; docker compose up -d")
    write([second], "Dockerfile", DOCKERFILE)
    second("echo 2 >version; docker compose up -d --build")
    assert marks(first) == [[], ["image"], ["environment"]]
    assert "the replicas of app differ; run meshctl compose up --all" in first("meshctl compose ps")
    third(f"{ALL} --no-build")
    assert marks(first) == [[], [], []]
