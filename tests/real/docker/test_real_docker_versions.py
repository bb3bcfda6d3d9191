"""The tests' Docker engines are what they claim to be: the requested version, with its lab host's settings."""

import json
import os

import pytest

from tests.real.rigs.realdocker import IMAGE, Engine
from tests.support import dockers

pytestmark = pytest.mark.long


@pytest.mark.parametrize("version", dockers.VERSIONS[::-1])  # on one host, so also back to an older one
def test_an_engine_has_the_requested_version_and_its_hosts_resolver(lab, tmp_path, version):
    host = lab.hosts[0]
    host.run("sh", "-c", "echo nameserver 192.0.2.254 >/etc/resolv.conf")
    engine = Engine(host, tmp_path / "engine", version)
    try:
        engine.up()
        for said in (
            engine.well("version", "--format", "{{json .}}"),
            host.run("docker", "version", "--format", "{{json .}}").stdout,
        ):
            found = json.loads(said)
            assert [found[side]["Version"].split(".")[0] for side in ("Client", "Server")] == [
                str(dockers.reported(version))
            ] * 2
        assert "nameserver 192.0.2.254" in engine.well("run", "--rm", IMAGE, "cat", "/etc/resolv.conf")
        compose = host.run("docker-compose", "version", "--short").stdout
        assert compose.startswith("1.") == (version == 20)
    finally:
        engine.down()


def test_lab_up_starts_the_version_in_the_environment(tmp_path):
    version = os.environ.get("MESHD_DOCKER") or dockers.installed()
    with dockers.lab_up(tmp_path / "lab", "--hosts=1", "--docker") as lab:
        said = lab.hosts[0].run("docker", "version", "--format", "{{.Client.Version}} {{.Server.Version}}")
    assert [each.split(".")[0] for each in said.stdout.split()] == [str(dockers.reported(int(version)))] * 2
