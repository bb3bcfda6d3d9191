"""meshctl creates an IPv6-only network in a Docker that supports one, and explains why an older one fails."""

import itertools
from contextlib import ExitStack

import pytest

from meshctl.lab.cluster import Lab
from tests.real.rigs.realdocker import Engine
from tests.support import dockers

pytestmark = pytest.mark.long


@pytest.fixture
def engine(tmp_path, request):
    with ExitStack() as stack:
        lab = Lab.up(1, tmp_path / "lab")
        stack.callback(lab.down)
        made = Engine(lab.hosts[0], tmp_path / "engine", request.param)
        stack.callback(made.down)
        made.up()
        made.host.json("network", "create", "six", "--subnet", "fd00:66::/64")
        yield made


@pytest.mark.parametrize("engine", [28], indirect=True)
def test_create_and_sync_make_a_network_without_ipv4(engine):
    host = engine.host
    assert host.json("docker", "sync")["created"] == ["six"]
    host.json("docker", "rm", "six")
    assert host.json("docker", "create", "six") == host.json("docker", "create", "six")
    assert host.json("docker", "sync") == {"removed": [], "created": []}
    engine.run("one", "six")
    engine.run("two", "six")
    assert engine.ip("two", "six") == ""
    assert engine.pings("one", engine.ip("two", "six", 6))


@pytest.mark.parametrize("engine", [each for each in dockers.VERSIONS if each < 28], indirect=True)
def test_an_older_engine_is_named_as_the_cause_whatever_the_client(engine):
    for client, command in itertools.product((engine.version, 28), (("create", "six"), ("sync",))):
        dockers.install(engine.host, client)
        done = engine.host.meshctl("docker", *command)
        assert done.returncode == 1
        assert "needs Docker 28 or later" in done.stderr
        assert f"the engine is {engine.version}." in done.stderr
    assert engine.well("network", "ls", "--quiet", "--filter=driver=meshd") == ""
