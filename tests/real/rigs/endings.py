"""Containers that end on one host, and what another host reports about them."""

import os
import signal
from contextlib import contextmanager

from meshctl.lab.host import wait_for

SOON_S = 90.0
SERVER = ("sh", "-c", "trap 'exit 0' TERM; trap : HUP; for i in 1 2 3; do sleep 999 & wait; done")
FAILS = ("sh", "-c", "exit 3")
KILLED = "exit code 137"


def compose(service="app", one_off=False):
    """Return the options that make a container look like one of Compose's."""
    labels = {"project": "wiki", "service": service, "oneoff": one_off}
    return [f"--label=com.docker.compose.{key}={value}" for key, value in labels.items()]


@contextmanager
def connect(engines):
    """Yield a host, and the other host's Docker, which has the network wiki."""
    here, docker = engines[0].host, engines[1]
    here.json("network", "create", "wiki")
    docker.host.wait_network("wiki")
    docker.join("wiki")
    with docker.names_are_read():
        yield here, docker


def kill(docker, name, number=signal.SIGKILL):
    """Signal a container behind Docker's back."""
    pid = int(docker.well("inspect", "-f", "{{.State.Pid}}", name))
    assert pid > 1, f"{name} does not run"
    os.kill(pid, number)


def expect(host, **reasons):
    """Wait until a host reports exactly these containers."""
    found = {}

    def matches():
        found.clear()
        found.update({each["name"]: each["reason"] for each in host.status()["crashed"]})
        return found == reasons

    try:
        wait_for("the alarms", SOON_S, matches)
    finally:
        assert found == reasons, found


def ever_reported(host):
    """Return the names of the containers that have had an alarm."""
    return {each["name"] for each in host.events() if each.get("alarm") == "container-crashed"}
