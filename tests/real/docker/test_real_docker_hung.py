"""A real dockerd that accepts connections, but answers late or never."""

import time

import pytest

from meshctl.lab.host import wait_for
from meshd.runtimes.docker.containers.containernames import HUNG_S
from meshd.runtimes.docker.helper.engine import PROBE_S
from tests.real.rigs.endings import SERVER, SOON_S, connect

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def alarms_raised(host):
    return {each["alarm"] for each in host.events() if each["kind"] == "alarm"}


def test_hung_docker_is_reported_also_after_a_restart_of_meshd_and_a_slow_one_is_not(engines):
    with connect(engines) as (here, docker):
        host = docker.host
        docker.run("db", "wiki", command=SERVER)
        docker.run("sidecar", "container:db", command=SERVER)
        wait_for("the name", SOON_S, lambda: [each["name"] for each in docker.endpoints()] == ["db"])
        with docker.frozen():
            time.sleep(PROBE_S + 15)
        assert not alarms_raised(host)

        for restarts in (False, True):
            with docker.frozen():
                if restarts:
                    host.stop()
                    host.start()
                wait_for("the alarm", HUNG_S + PROBE_S + SOON_S, lambda: host.status()["health"])
                (problem,) = host.status()["health"]
                assert problem.startswith("Docker hangs")
                assert not here.status()["crashed"]
            wait_for("the end of the alarm", SOON_S, lambda: not host.status()["health"])
            assert alarms_raised(host) == {"docker-hung"}

        docker.well("rename", "db", "later")
        wait_for("the new name", SOON_S, lambda: [each["name"] for each in docker.endpoints()] == ["later"])
