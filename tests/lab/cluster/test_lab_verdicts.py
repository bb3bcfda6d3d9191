"""What `status` says where hosts do not hear each other, or callers not a service: what is so, at the hosts concerned."""

import subprocess
import sys
from collections.abc import Iterator

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for

SEEN_S = 90.0  # two looks of housekeeping, on a busy machine


@pytest.fixture
def trio_of_hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    lab = Lab.up(3, tmp_path_factory.mktemp("verdicts") / "lab")
    yield lab
    lab.down()


def says(host: Host, *parts: str) -> bool:
    """Tell whether one line of a host's health has all parts."""
    return any(all(part in line for part in parts) for line in host.status()["health"])


def wait_said(host: Host, *parts: str) -> None:
    wait_for(f"{host.name} says {parts}", SEEN_S, lambda: says(host, *parts))


def id_of(host: Host) -> str:
    return str(host.status()["host"]["id"])[:8]


@pytest.mark.long
def test_two_hosts_with_one_address_are_named_by_themselves_and_by_others(trio_of_hosts: Lab) -> None:
    first, second, third = trio_of_hosts.hosts
    third.stop()
    wires.batch(third.ns, [
        "addr del 192.0.2.3/24 dev eth0",
        "addr add 192.0.2.2/24 dev eth0",
        "route replace default via 192.0.2.254",
    ])  # fmt: skip
    third.configure(gossip={"bind": "192.0.2.2"})
    third.start()
    both = [f"{host.name} ({id_of(host)} at 192.0.2.2)" for host in (second, third)]
    wait_said(first, "several hosts have the same address: ", *both)
    for host in (first, second, third):
        assert not says(host, "UDP"), host.status()["health"]


SERVICE = """
import socket, time
held = [socket.create_server(("0.0.0.0", 8080))]
print("listening", flush=True)
time.sleep(600)
"""


@pytest.mark.long
def test_a_service_that_takes_a_published_port_later_is_told_of(trio_of_hosts: Lab) -> None:
    host = trio_of_hosts.hosts[0]
    ns = trio_of_hosts.container("web")
    host.json("attach", "bridge", "--netns", f"/run/netns/{ns}", "--name", "web", "--publish", "8080:80")
    command = ["ip", "netns", "exec", host.ns, sys.executable, "-c", SERVICE]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as service:
        try:
            assert service.stdout is not None
            assert service.stdout.readline() == "listening\n"
            wait_said(host, "8080/tcp on every address (uid 0), published by endpoint web")
        finally:
            service.kill()
    wait_for("it is over", SEEN_S, lambda: not says(host, "8080/tcp"))
