"""Published services whose Docker containers have their default route on another network."""

import subprocess
import sys

import pytest

from meshctl.lab.host import SETTLE_S, wait_for
from tests.support.advice import NOTICED_S, ends

pytestmark = pytest.mark.long

SERVER = ("sh", "-c", "echo hello >/tmp/index.html; exec httpd -f -p 8000 -h /tmp")
LABEL = ("--label", "meshd.service=web 8000 publish=8080:8000 check=tcp network=blue")
UDP = "import socket, sys; s = socket.socket(type=socket.SOCK_DGRAM)\n"
UDP_SERVER = UDP + "s.bind(('', 9000))\nfor _ in range(1000): s.sendto(*s.recvfrom(9))"
UDP_CLIENT = UDP + "s.settimeout(1); s.connect((sys.argv[1], 9090)); s.send(b'hello'); print(s.recv(9))"


@pytest.fixture(scope="module")
def networks(engines):
    """An engine with the network blue, and with networks whose names sort before it."""
    here = engines[0]
    for name, *flags in (["blue", "--ipv6"], ["amber", "--ipv6"], ["side", "--opt", "default-route=no"]):
        here.host.json("network", "create", name, *flags)
        here.join(name)
    here.well("network", "create", "--ipv6", "--subnet", "fd00:a::/64", "app_default")
    return here


@pytest.fixture
def engine(networks):
    yield networks
    networks.well("rm", "-f", "web1")
    networks.host.json("service", "rm", "web")


def answers_everywhere(lab, *, udp=False):
    for host in lab.hosts:
        curl = ["curl", "-sm", "1", "--noproxy", "*", f"{host.address}:8080"]
        client = [sys.executable, "-c", UDP_CLIENT, host.address] if udp else curl

        def answers(argv=("ip", "netns", "exec", lab.lan, *client)):
            return b"hello" in subprocess.run(argv, capture_output=True, check=False).stdout

        wait_for(f"the service answers through {host.name}", 3 * SETTLE_S, answers)


def default_network(engine):
    source = engine.well("exec", "web1", "ip", "route", "get", "198.51.100.1").split()
    return next(name for name, each in engine.networks("web1").items() if each["IPAddress"] in source)


@pytest.mark.parametrize("other", ["app_default", "amber"])
@pytest.mark.every_docker
def test_a_backend_answers_after_another_network_has_taken_its_default_route(real_lab, engine, other):
    with engine.names_are_read():
        engine.run("web1", "blue", *LABEL, "--sysctl", "net.ipv4.conf.all.rp_filter=1", command=SERVER)
        answers_everywhere(real_lab)
        for command in (("network", "connect", other), ("restart", "-t", "0")):
            engine.well(*command, "web1")
            answers_everywhere(real_lab)
            assert default_network(engine) == other
        own = engine.ip("web1", "blue", 6)
        reply = engine.well("exec", "web1", "ip", "-6", "route", "get", "2001:db8::1", "from", own)
        assert f"via {engine.networks('web1')['blue']['IPv6Gateway']} " in reply
        engine.well("network", "disconnect", "blue", "web1")
        engine.well("network", "connect", "blue", "web1")
        answers_everywhere(real_lab)


@pytest.mark.parametrize(
    "names", [("blue", "app_default"), ("side",)], ids=["two networks", "no default route"]
)
def test_a_running_container_answers_once_a_selector_publishes_it(real_lab, engine, names):
    with engine.names_are_read():
        engine.run("web1", names[0], "--label", "meshd.label.app=web", command=SERVER)
        for name in names[1:]:
            engine.well("network", "connect", name, "web1")
        tcp = ("--port", "80:8000", "--publish", "8080:80")
        engine.host.json("service", "create", names[0], "web", "--select", "app=web", *tcp)
        answers_everywhere(real_lab)
        engine.host.json("service", "update", "web", "--port", "90:9000/udp", "--publish", "9090:90/udp")
        pid = engine.well("inspect", "-f", "{{.State.Pid}}", "web1")
        with subprocess.Popen(
            ["nsenter", "--net", f"--target={pid}", sys.executable, "-c", UDP_SERVER]
        ) as server:
            try:
                answers_everywhere(real_lab, udp=True)
            finally:
                server.kill()


@pytest.mark.remedy("reply-route")
def test_without_the_helper_status_names_the_container(real_lab, engine):
    host, words = engine.host, "no replies from web1"
    with engine.names_are_read():
        engine.run("web1", "app_default", command=SERVER)
        engine.well("network", "connect", "--alias", "web", "blue", "web1")
        wait_for("web1 is described", NOTICED_S, lambda: "web" in engine.endpoints()[0]["aliases"])
    host.json("service", "create", "blue", "web", "--port", "8000", "--publish", "8080:8000")
    wait_for("status warns", NOTICED_S, lambda: words in host.meshctl("status").stdout)
    with engine.names_are_read():
        ends(host, words)
        answers_everywhere(real_lab)
