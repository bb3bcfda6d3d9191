"""Fixtures and helpers for typing Compose commands in a project's folder on three lab hosts."""

import itertools
import json
import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.lab.labtools import released_package
from tests.support import dockers, openssh

UP = "meshctl compose up --timeout 90s"
numbers = itertools.count(1)


class Folder:
    """A project's folder on one host. Calling it types a line there, which must succeed."""

    def __init__(self, host, project):
        self.host, self.project = host, project

    def run(self, line):
        folder = f"/var/run/{self.project}"  # /var/run is a symbolic link, which Compose does not resolve
        return self.host.run("sh", "-c", f"exec 2>&1; mkdir -p {folder}; cd {folder}; {line}", timeout=300)

    def __call__(self, line):
        done = self.run(line)
        assert done.returncode == 0, f"{self.host.name}# {line}\n{done.stdout}"
        return done.stdout.strip()

    def refuses(self, line):
        done = self.run(line)
        assert done.returncode != 0, done.stdout
        assert "Traceback" not in done.stdout, done.stdout
        return done.stdout

    def containers(self):
        """Return the id of each service's container, running or not."""
        listed = self("""docker ps --all --format '{{.Label "com.docker.compose.service"}} {{.ID}}'""")
        return dict(line.split() for line in listed.splitlines())

    def inside(self, service, line):
        return self(f"docker compose exec -T {service} sh -c {shlex.quote(line)} 2>/dev/null")


def write(folders, name, text):
    for each in folders:
        each(f"mkdir -p $(dirname {name}); printf %s {shlex.quote(text)} >{name}")


def place(folders, *settings, **services):
    table = (f"{name} = {json.dumps(hosts)}" for name, hosts in services.items())
    write(folders, "placement.toml", "\n".join(['default = "host1"', *settings, "[services]", *table]))


def as_deploy(line):
    """Return a line that runs ``line`` as the ordinary user of the fixture ``sshd``."""
    return f"sudo -u {openssh.USER} env -u SUDO_USER -u SUDO_UID -u SUDO_GID sh -c {shlex.quote(line)}"


def at_once(folders, line):
    with ThreadPoolExecutor() as pool:
        return [*pool.map(lambda each: each(line), folders)]


@contextmanager
def replaced_meshctl(folder, command):
    """Have a host run another command line as meshctl."""
    program = "/usr/local/bin/meshctl"
    folder(f"mv {program} {program}.new")
    try:
        write([folder], program, f'#!/bin/sh\n{command} "$@"')
        folder(f"chmod +x {program}")
        yield
    finally:
        folder(f"mv {program}.new {program}")


@contextmanager
def rolled_back(lab, folder, release):
    """Have a host run a release's daemon and meshctl."""
    with (
        released_package(lab, release) as old,
        replaced_meshctl(folder, f"PYTHONPATH={old.parent}/cli {sys.executable} -m meshctl"),
    ):
        try:
            folder.host.stop()
            folder.host.start(old)
            yield
        finally:
            folder.host.stop()
            folder.host.start()


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    version = max(dockers.default(), 26)  # Docker 20.10 comes with Compose 1
    with dockers.lab_up(tmp_path_factory.mktemp("up") / "lab", "--docker", version=version) as made:
        yield made
    for host in made.hosts:
        host.stop()  # reaps a daemon that a test has restarted


@pytest.fixture(scope="module")
def sshd(lab, tmp_path_factory):
    """Let root and the ordinary user deploy, who may use sudo, log in from each host to each host."""
    openssh.install(lab.hosts, tmp_path_factory.mktemp("keys"))
    for host in lab.hosts:
        openssh.start(host)


@pytest.fixture
def folders(lab):
    project = f"app{next(numbers)}"
    made = [Folder(host, project) for host in lab.hosts]
    yield made
    for each in made:
        each.run("docker ps -aq | xargs -r docker rm -f; meshctl compose down; docker network prune -f")
