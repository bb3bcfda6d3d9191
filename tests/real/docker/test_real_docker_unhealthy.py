"""Another host reports a paused and an unhealthy Docker container, and its advice ends both problems."""

import re
import shlex

import pytest

from meshctl.lab.host import wait_for
from tests.support.alerts import firing, page

pytestmark = pytest.mark.long

SOON_S = 60.0
CHECK = ("--health-cmd", "test ! -e /dev/shm/hung", "--health-interval", "1s", "--health-retries", "1")
STARTING = ("--health-cmd", "false", "--health-interval", "1s", "--health-start-period", "1h")


def series(host):
    return re.findall(r"(?m)^meshd_container_unhealthy(\S+)", page(host))


def test_paused_and_unhealthy_containers_are_problems_until_the_advice_is_followed(engines, tmp_path):
    here, docker = engines[0].host, engines[1]
    here.json("network", "create", "shop")
    docker.host.wait_network("shop")
    docker.join("shop")
    with docker.names_are_read():
        docker.run("web", "shop")
        docker.run("db", "shop", *CHECK)
        docker.run("slow", "shop", *STARTING)
        docker.well("pause", "web")
        docker.well("exec", "db", "sh", "-c", ": >/dev/shm/hung")
        expected = [
            '{container="db",host="host2",state="unhealthy"}',
            '{container="web",host="host2",state="paused"}',
        ]
        wait_for("the metric", SOON_S, lambda: series(here) == expected)
        assert firing(page(here), tmp_path) - {"MeshdLate"} == {
            "MeshdContainerPaused",
            "MeshdContainerUnhealthy",
        }

        status = here.meshctl("status").stdout
        assert status.startswith("host1 has 2 problems"), status
        (look,) = re.findall("`docker (.*)`", status)
        assert '"Status":"unhealthy"' in docker.well(*shlex.split(look))
        for remedy in re.findall("run: docker (.*)", status):
            docker.well(*shlex.split(remedy))
        wait_for("all is well", SOON_S, lambda: here.meshctl("status").stdout.startswith("all is well"))
        assert series(here) == []

        docker.well("pause", "web")
        wait_for("the second pause", SOON_S, lambda: series(here))
        docker.host.kill()
        wait_for("the host's failure", SOON_S, lambda: here.status()["cluster"]["failed"])
        assert firing(page(here), tmp_path) - {"MeshdLate"} == {"MeshdHostFailed"}
        docker.host.start()
        docker.well("unpause", "web")
