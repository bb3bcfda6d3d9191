"""Real Docker containers crash or end on purpose, and another host tells which is which."""

import os
import re
import signal
import time
from pathlib import Path

import pytest

from meshctl.lab.host import wait_for
from meshd.runtimes.docker.helper.exits import STARTUP_S
from tests.lab.labtools import released_package
from tests.real.rigs.realdocker import IMAGE

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SOON_S = 90.0
SERVER = ("sh", "-c", "trap 'exit 0' TERM; trap : HUP; for i in 1 2 3; do sleep 999 & wait; done")
FAILS = ("sh", "-c", "exit 3")
KILLED = "exit code 137"


def compose(project="wiki", one_off=False):
    labels = {"project": project, "service": "app", "oneoff": one_off}
    return [f"--label=com.docker.compose.{key}={value}" for key, value in labels.items()]


def kill(docker, name):
    os.kill(int(docker.well("inspect", "-f", "{{.State.Pid}}", name)), signal.SIGKILL)


def expect(host, **reasons):
    """Wait until a host has alarms for exactly these containers."""
    found = {}

    def matches():
        found.clear()
        found.update(re.findall(r"(?m)^(\w+) on host2 .*? \((.*?)\)", "\n".join(host.status()["health"])))
        return found == reasons

    try:
        wait_for("the alarms", SOON_S, matches)
    finally:
        assert found == reasons


def ever_reported(host):
    alarms = (each for each in host.events() if each.get("alarm") == "container-crashed")
    return {each["text"].split()[0] for each in alarms}


@pytest.fixture(scope="module")
def connected(engines):
    """A host, and the other host's Docker, which has the network wiki."""
    here, docker = engines[0].host, engines[1]
    here.json("network", "create", "wiki")
    docker.host.wait_network("wiki")
    docker.join("wiki")
    with docker.names_are_read():
        yield here, docker


@pytest.fixture
def wiki(connected):
    here, docker = connected
    yield connected
    docker.well("rm", "-f", *docker.well("ps", "-aq").split())
    expect(here)


@pytest.mark.remedy("container-crashed")
@pytest.mark.every_docker
def test_only_crashes_raise_alarms_and_each_alarm_ends_with_its_cause(wiki):
    here, docker = wiki
    for name in ("db", "reloaded", "stopped", "killed", "restarted"):
        docker.run(name, "wiki", *compose(), command=SERVER)
    docker.run("plain", "wiki", command=SERVER)
    docker.run("once", "wiki", "--restart=always", command=SERVER)
    docker.run("job", "wiki", *compose(), command=("true",))
    docker.run("task", "wiki", *compose(one_off=True), command=FAILS)
    docker.run("foreign", "none", *compose("other"), command=FAILS)
    docker.refused("run", "--network=wiki", IMAGE, *FAILS)
    docker.well("stop", "stopped")
    docker.well("kill", "killed")
    docker.well("restart", "restarted")
    docker.well("kill", "--signal=HUP", "reloaded")
    docker.run("fast", "wiki", "--restart=always", command=FAILS)
    docker.run("slow", "wiki", "--restart=always", command=("sh", "-c", "sleep 11; exit 4"))
    for name in ("db", "reloaded", "plain", "once"):
        kill(docker, name)
    expect(here, db=KILLED, reloaded=KILLED, plain=KILLED, fast="exit code 3", slow="exit code 4")
    assert ever_reported(here) == {"db", "reloaded", "plain", "fast", "slow"}
    assert re.search(r"container-exited.*\bdb\b.*137", docker.host.meshctl("events").stdout)

    status = here.meshctl("status")
    assert status.returncode == 0
    assert {each["state"] for each in here.json("doctor") if each["check"] == "containers"} == {"warn"}
    docker.well(*re.findall(r"health: db on host2 crashed.* run: docker (.*)", status.stdout)[0].split())
    docker.well("rm", "plain")
    docker.well("stop", "fast")
    expect(here, reloaded=KILLED, slow="exit code 4")

    assert "crash" not in here.meshctl("status", "--dismiss").stdout
    docker.host.stop()
    kill(docker, "db")
    docker.host.start()
    expect(here, db=KILLED)


def test_a_restart_of_docker_is_reported_only_if_it_leaves_a_project_incomplete(wiki):
    here, docker = wiki
    docker.run("web", "wiki", *compose(), "--restart=unless-stopped", command=SERVER)
    docker.run("db", "wiki", *compose(), command=SERVER)
    docker.run("job", "wiki", *compose(), command=("true",))
    docker.run("trial", "wiki", *compose("trial"), "--stop-timeout=1")
    time.sleep(STARTUP_S)
    docker.stop()
    docker.start()
    expect(here, db="not started again after Docker or the host restarted")
    assert "web" not in ever_reported(here)


def test_a_service_that_cannot_start_is_reported_until_it_is_removed(wiki):
    here, docker = wiki
    docker.refused("run", "-d", "--name=trial", "--network=wiki", IMAGE, "/typo")
    docker.refused("run", "-d", "--name=api", "--network=wiki", *compose(), IMAGE, "/typo")
    expect(here, api="Docker could not start it")
    docker.well("rm", "api")
    expect(here)
    assert re.search("(?s)could not start.*crash-cleared", here.meshctl("events", "--filter=name=api").stdout)


@pytest.mark.skipif(not Path("/sys/fs/cgroup/memory").is_dir(), reason="needs the memory cgroup, version 1")
def test_a_container_that_runs_out_of_memory_is_reported_as_such(wiki):
    here, docker = wiki
    grows = ("sh", "-c", "sleep 2; a=x; for i in $(seq 28); do a=$a$a; done")
    docker.run("greedy", "wiki", *compose(), "--memory=16m", command=grows)
    docker.run("again", "wiki", "--restart=always", "--memory=16m", command=grows)
    expect(here, greedy=f"out of memory, {KILLED}", again=f"out of memory, {KILLED}")


@pytest.mark.parametrize("release", ["0.2.1807", "0.2.1987"])
def test_a_rollback_leaves_no_alarm_that_cannot_end(wiki, release):
    here, docker = wiki
    there = docker.host
    docker.run("db", "wiki", *compose(), command=FAILS)
    expect(here, db="exit code 3")
    with released_package(there.lab, release) as earlier:
        there.stop()
        there.start(earlier)
        expect(here)
        wait_for("agreement", SOON_S, lambda: here.status()["digest"] == there.status()["digest"])
        assert there.meshctl("status", "--dismiss").returncode == 0
        there.stop()
    there.start()
    expect(here, db="exit code 3")
