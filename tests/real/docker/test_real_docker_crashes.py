"""The alarms about real Docker containers, and how they end. test_real_docker_endings.py has their causes."""

import re

import pytest

from meshd.model import SIDECAR_CUT_OFF
from tests.real.rigs.endings import FAILS, KILLED, SERVER, compose, connect, expect, kill
from tests.real.rigs.realdocker import IMAGE

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def connected(engines):
    """A host, and the other host's Docker, which has the network wiki."""
    with connect(engines) as both:
        yield both


@pytest.fixture
def wiki(connected):
    here, docker = connected
    yield connected
    docker.well("rm", "-f", *docker.well("ps", "-aq").split())
    expect(here)


@pytest.mark.remedy("container-crashed")
@pytest.mark.every_docker
def test_each_alarm_ends_with_its_cause_or_its_advice(wiki):
    here, docker = wiki
    for name in ("db", "plain", "kept"):
        docker.run(name, "wiki", *compose(), command=SERVER)
        kill(docker, name)
    docker.run("fast", "wiki", "--restart=always", command=FAILS)
    expect(here, db=KILLED, plain=KILLED, kept=KILLED, fast="exit code 3")
    assert re.search(r"container-exited.*\bdb\b.*137", docker.host.meshctl("events").stdout)

    status = here.meshctl("status")
    assert status.returncode == 0
    assert {each["state"] for each in here.json("doctor") if each["check"] == "containers"} == {"warn"}
    docker.well(*re.findall(r"health: db on host2 crashed.* run: docker (.*)", status.stdout)[0].split())
    docker.well("rm", "plain")
    docker.well("stop", "fast")
    expect(here, kept=KILLED)

    assert "crash" not in here.meshctl("status", "--dismiss").stdout
    docker.host.stop()
    kill(docker, "db")
    docker.host.start()
    expect(here, db=KILLED)


@pytest.mark.remedy("container-crashed")
def test_a_sidecar_that_lost_its_network_is_reported_until_it_is_restarted(wiki):
    here, docker = wiki
    docker.run("vpn", "wiki", command=SERVER)
    docker.run("app", "container:vpn", command=SERVER)
    docker.well("restart", "vpn")
    expect(here, app=SIDECAR_CUT_OFF)
    docker.well(*here.status()["health"][0].rpartition("run: docker ")[2].split())
    expect(here)


def test_a_service_that_cannot_start_is_reported_until_it_is_removed(wiki):
    here, docker = wiki
    docker.refused("run", "-d", "--name=trial", "--network=wiki", IMAGE, "/typo")
    docker.refused("run", "-d", "--name=api", "--network=wiki", *compose(), IMAGE, "/typo")
    expect(here, api="Docker could not start it")
    docker.well("rm", "api")
    expect(here)
    assert re.search("(?s)could not start.*crash-cleared", here.meshctl("events", "--filter=name=api").stdout)
