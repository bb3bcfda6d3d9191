"""Real Docker containers end in different ways, and another host reports them."""

import pytest

from meshctl.lab.host import wait_for
from tests.real.rigs.realdocker import IMAGE

pytestmark = pytest.mark.long

SOON_S = 60.0
SERVER = ("sh", "-c", "trap 'exit 0' TERM; sleep 999 & wait")


def test_stopped_containers_are_reported_also_after_a_restart(engines):
    here, docker = engines[0].host, engines[1]
    there = docker.host
    here.json("network", "create", "wiki")
    there.wait_network("wiki")
    docker.join("wiki")

    def listed():
        return {
            each["name"]: (each["exit_code"], each["finished"]) for each in here.get("stopped")["containers"]
        }

    with docker.names_are_read():
        for name in ("app", "db", "removed", "disconnected", "unseen"):
            docker.run(name, "wiki", command=SERVER)
        wait_for("the names", SOON_S, lambda: "unseen" in {each["name"] for each in here.get("endpoints")})
        docker.run("migrate", "wiki", command=("true",))
        docker.run("broken", "wiki", command=("sh", "-c", "exit 1"))
        docker.well("run", "--rm", "--network", "wiki", IMAGE, "true")
        docker.well("network", "disconnect", "wiki", "disconnected")
        docker.well("stop", "db", "disconnected")
        docker.well("rm", "-f", "removed")
        expected = {"db": (0, False), "migrate": (0, True), "broken": (1, False)}
        wait_for("the list", SOON_S, lambda: listed() == expected)
        summary = ", 2 stopped containers (db on host2, broken on host2)\n"
        wait_for("the status", SOON_S, lambda: summary in here.meshctl("status").stdout)
        here.stop()
        here.start()
        wait_for("the status after a restart", SOON_S, lambda: summary in here.meshctl("status").stdout)

        there.stop()
        docker.well("stop", "unseen")
        there.start()
        wait_for("the list", SOON_S, lambda: listed() == expected | {"unseen": (0, False)})
        assert "db last ran on host2, until" in here.meshctl("trace", "app", "db").stderr
        docker.well("start", "db")
        assert "db" not in listed()
