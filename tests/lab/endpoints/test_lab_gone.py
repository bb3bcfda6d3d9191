"""A service that is killed with all its processes, and started again at once as systemd does, gets what it had."""

import os
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host
from tests.lab.labtools import NewNetwork

pytestmark = pytest.mark.long

FIXED = ("--ip", "10.71.0.9", "--mac", "02:00:00:00:00:09")
KINDS = {
    "overlay": (("--subnet", "10.71.0.0/24"), (*FIXED, "--publish", "8080:80")),
    "macvlan": (
        ("-d", "macvlan", "--parent", "eth0", "--subnet", "192.0.2.0/24", "--ip-range", "192.0.2.64/26"),
        ("--ip", "192.0.2.70"),
    ),
}  # fmt: skip


def family(pid: int) -> list[int]:
    """Return a process and all below it."""
    with suppress(FileNotFoundError, ProcessLookupError):
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return [pid, *(each for child in children for each in family(int(child)))]
    return []


def service(host: Host, network: str, *flags: str) -> None:
    """Run a service until it is up; then all its processes are killed at once, as by a control group's kill."""
    command = ["meshctl", "run", network, *flags, "--", "sh", "-c", "echo up; exec sleep 1000"]
    with subprocess.Popen(
        host.argv(*command), env=host.environment(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        said = process.stdout.readline()
        for pid in family(process.pid):
            os.kill(pid, signal.SIGKILL)
    assert said == b"up\n"


@pytest.mark.parametrize("kind", KINDS)
def test_who_is_killed_while_it_attaches_is_not_in_the_way_of_its_next_start(
    lab1: Lab, new_network: NewNetwork, kind: str
) -> None:
    host = lab1.hosts[0]
    made, asked = KINDS[kind]
    network = new_network(*made)
    command = ["meshctl", "run", network, *asked, "--", "true"]
    for step in range(4):
        with subprocess.Popen(
            host.argv(*command), env=host.environment(), stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as process:
            time.sleep(0.1 + step * 0.1)
            for pid in family(process.pid):
                os.kill(pid, signal.SIGKILL)
        done = host.meshctl(*command[1:])
        assert done.returncode == 0, (step, done.stderr)


@pytest.mark.parametrize("kind", KINDS)
def test_what_a_killed_service_had_is_there_for_its_next_start(
    lab1: Lab, new_network: NewNetwork, kind: str
) -> None:
    host = lab1.hosts[0]
    made, asked = KINDS[kind]
    network = new_network(*made)
    for _ in range(2):
        service(host, network, *asked)
    done = host.meshctl("run", network, *asked, "--", "true")
    assert done.returncode == 0, done.stderr
