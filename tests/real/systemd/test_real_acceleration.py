"""Acceleration with real Docker, and from the Debian package on hosts booted by systemd."""

import re
from contextlib import ExitStack, closing, contextmanager

import pytest

from meshctl.lab import wires
from meshd.features.acceleration import loader
from tests.real.rigs.booted import BootedLan, wait_for
from tests.real.rigs.bootedmesh import (
    NEXT,
    UNIT_S,
    VERSION,
    Container,
    another_process,
    ask,
    form,
    install,
    main_pid,
    released_deb,
)
from tests.support import manual, releases
from tests.support.acceleration import accelerate, is_fast, is_silent, state, talk
from tests.support.advice import NOTICED_S
from tests.support.lab_services import PROTOCOLS
from tests.support.safety import promise
from tests.support.sockets import Server, connect

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SERVER = """
import socket
connection, _ = socket.create_server(("", 8000)).accept()
while data := connection.recv(99):
    connection.sendall(data)
"""
CLIENT = """
import socket, sys, time
for _ in range(100):
    if not (connection := socket.socket()).connect_ex((sys.argv[1], 8000)):
        break
    time.sleep(0.3)
for _ in range(90_000):
    connection.sendall(b".")
    print(connection.recv(1).decode(), end="", flush=True)
    time.sleep(0.01)
"""
IDLE_CLIENT = """
import os, socket, sys, time
for _ in range(100):
    if not (connection := socket.socket()).connect_ex((sys.argv[1], 8000)):
        break
    time.sleep(0.3)
print("open", flush=True)
for _ in range(3000):
    time.sleep(0 if os.path.exists("/run/close") else 0.1)
connection.shutdown(socket.SHUT_WR)
print(connection.recv(1) or "closed", flush=True)
time.sleep(600)
"""
LATE_SERVER = """
import os, socket, time
connection, _ = socket.create_server(("", 8000)).accept()
for _ in range(3000):
    time.sleep(0 if os.path.exists("/run/speak") else 0.1)
connection.sendall(b"hello")
time.sleep(600)
"""
LISTENING_CLIENT = """
import socket, sys, time
for _ in range(100):
    if not (connection := socket.socket()).connect_ex((sys.argv[1], 8000)):
        break
    time.sleep(0.3)
print("open", flush=True)
print(connection.recv(9).decode(), flush=True)
time.sleep(600)
"""
SETTING = "\n[acceleration]\nenabled = true\n"
FIREWALLS_PAGE = manual.page("docs/operation/firewalls.md")
OPEN_PORTS = {
    "firewalld": manual.lines(FIREWALLS_PAGE, "firewall-cmd"),
    "ufw": manual.lines(FIREWALLS_PAGE, r"ufw allow \d"),
}


@contextmanager
def namespace_of(engine, container):
    name = f"{engine.host.ns}-{container}"
    wires.ip("netns", "attach", name, engine.well("inspect", "-f", "{{.State.Pid}}", container))
    try:
        yield name
    finally:
        wires.ip("netns", "del", name)


@pytest.mark.conforms("docker", "acceleration")
def test_dockers_containers_are_accelerated_until_their_label_isolates_them(engines):
    """By default where the kernel allows that, so Docker's own rules must pass the proof."""
    one, two = engines[:2]
    one.host.json("network", "create", "blue")
    with ExitStack() as stack:
        for engine, name in ((one, "web"), (two, "db")):
            engine.host.wait_network("blue")
            if loader.missing_requirement():
                accelerate(engine.host)
            engine.join("blue")
            stack.enter_context(engine.names_are_read())
            engine.run(name, "blue", "--label", f"meshd.label.app={name}")
            stack.callback(engine.docker, "rm", "-f", name)
        two.well("restart", "-t", "0", "db")
        for host in (one.host, two.host):
            wait_for("acceleration", lambda host=host: state(host)["endpoints"], UNIT_S)
            assert state(host)["kernel_tunnel"] == ""
        web, db = stack.enter_context(namespace_of(one, "web")), stack.enter_context(namespace_of(two, "db"))
        for port in (8000, 8001):
            stack.enter_context(closing(Server(db, "db", port)))
        kept, cut = (
            [stack.enter_context(connect(web, two.ip("db", "blue"), port, kind)) for kind in PROTOCOLS]
            for port in (8000, 8001)
        )
        assert all(is_fast(engine.host, each) for each in (*kept, *cut) for engine in (one, two))

        ports = ("--port", "8000", "--port", "8000/udp")
        one.host.json("policy", "allow", "blue", "--from", "app=web", "--to", "app=db", *ports)
        one.host.json("policy", "isolate", "blue", "--select", "app=db")
        for each in kept:
            talk(each)
        with promise("the policy lets no forbidden packet through"):
            assert all(map(is_silent, cut))
        assert state(two.host)["excluded"] == {"isolated": 1}


def acceleration(host):
    return (ask(host, "status") or {}).get("acceleration", {})


def wait_active(host):
    wait_for(f"acceleration on {host.name}", lambda: acceleration(host).get("active"), UNIT_S)


def encapsulated(host):
    return float(re.search(r'path="encapsulated"} (\S+)', host.sh("meshctl metrics"))[1])


def goes_on(client):
    before = len(client.said)
    wait_for("more answers on the connection", lambda: len(client.said) > before + 50, UNIT_S)
    assert set(client.said) == {"."}


def test_one_connection_outlasts_a_crash_an_upgrade_and_a_rollback_of_the_package(packages):
    earlier = released_deb(releases.PREVIOUS)
    with ExitStack() as stack:
        lan = BootedLan(2)
        stack.callback(lan.remove)
        form(lan, packages[VERSION])
        one, two = lan.hosts
        config = one.sh("cat /etc/meshd/meshd.toml")
        for host in lan.hosts:
            host.sh(f"printf '{SETTING}' >>/etc/meshd/meshd.toml && systemctl reload meshd")
            wait_active(host)
        assert "CapBnd:\t0000000000001000" in one.sh(f"cat /proc/{main_pid(one)}/status")
        server = Container(two, "server", "python3", "-c", SERVER)
        stack.callback(server.end)
        client = Container(one, "client", "python3", "-c", CLIENT, server.address)
        stack.callback(client.end)
        goes_on(client)
        assert encapsulated(one) > 25

        with another_process(one) as pid:
            one.sh(f"kill -KILL {pid}")
        wait_active(one)
        goes_on(client)

        install(one, packages[NEXT])
        wait_active(one)
        goes_on(client)
        assert one.sh("cat /etc/meshd/meshd.toml") == config + SETTING

        install(one, earlier)
        wait_active(one)
        goes_on(client)
        assert one.sh("cat /etc/meshd/meshd.toml") == config + SETTING
        assert one.sh("systemctl --failed --no-legend") == ""
        two.sh("meshctl policy isolate blue --select client --egress")
        two.sh("sleep 1")
        answers = len(client.said)
        two.sh("sleep 1")
        assert len(client.said) == answers


@pytest.mark.parametrize("firewall", OPEN_PORTS)
def test_a_default_firewall_raises_no_alarm_and_lets_an_idle_connection_close(packages, firewall):
    running = "for _ in $(seq 60); do firewall-cmd --state && break; sleep 1; done"
    start = "ufw --force enable" if firewall == "ufw" else running
    with ExitStack() as stack:
        lan = BootedLan(2, [firewall, "netbase"])  # firewalld needs /etc/protocols
        stack.callback(lan.remove)
        for host in lan.hosts:
            host.sh(
                " &&".join(
                    ["grep 1 /proc/sys/net/bridge/bridge-nf-call-iptables", start, *OPEN_PORTS[firewall]]
                )
            )
        form(lan, packages[VERSION])
        one, two = lan.hosts
        for host in lan.hosts:
            host.sh(f"printf '{SETTING}' >>/etc/meshd/meshd.toml && meshctl reload")
            wait_active(host)
        server = Container(
            two, "server", "python3", "-c", f"{SERVER}connection.close(); import time; time.sleep(600)"
        )
        stack.callback(server.end)
        client = Container(one, "client", "python3", "-c", IDLE_CLIENT, server.address)
        stack.callback(client.end)
        wait_for("a connection", lambda: "open" in client.said, UNIT_S)
        one.sh("sleep 16")  # an alarm needs two checks
        for host in lan.hosts:
            assert ask(host, "status")["health"] == []
            assert "dport=8000" not in host.sh("cat /proc/net/nf_conntrack")
            host.sh("sed -i 's/^enabled = true/enabled = false/' /etc/meshd/meshd.toml && meshctl reload")
        wait_for(
            "acceleration ends", lambda: not any(acceleration(each)["active"] for each in lan.hosts), UNIT_S
        )
        one.sh("touch /run/close")
        wait_for("both ends close", lambda: "closed" in client.said, UNIT_S)

        one.sh("meshctl leave --yes")
        wait_for("the table is gone", lambda: "meshd_closing" not in one.sh("nft list tables"), UNIT_S)


def test_by_default_an_isolation_knows_a_connection_that_opened_just_before_a_crash(packages):
    if missing := loader.missing_requirement():
        pytest.skip(missing)
    with ExitStack() as stack:
        lan = BootedLan(2)
        stack.callback(lan.remove)
        form(lan, packages[VERSION])
        one, two = lan.hosts

        def stored():
            return two.sh("systemctl show -P NFileDescriptorStore meshd").strip()

        server = Container(two, "server", "python3", "-c", LATE_SERVER)
        stack.callback(server.end)
        wait_for("acceleration", lambda: acceleration(two).get("endpoints"), UNIT_S)
        one.sh("meshctl policy allow blue --from client --to server --port 8000")
        client = Container(one, "client", "python3", "-c", LISTENING_CLIENT, server.address)
        stack.callback(client.end)
        wait_for("a connection", lambda: "open" in client.said, UNIT_S)
        with another_process(two) as pid:
            two.sh(f"kill -STOP {pid}")
            assert stored() == "1"
            assert "8000" not in two.sh("nft list set bridge meshd_policy m_open_in4")
            two.sh(f"kill -KILL {pid}")
        two.sh("meshctl policy isolate blue --select server && touch /run/speak")
        wait_for("the server's message", lambda: "hello" in client.said, UNIT_S)

        two.sh("meshctl policy rm $(meshctl policy ls -q)")
        wait_active(two)
        install(two, released_deb(releases.PREVIOUS))
        assert (stored(), two.sh("systemctl --failed --no-legend")) == ("0", "")
        assert ask(two, "status")["health"] == []


def test_the_nics_qdisc_outlasts_a_stop_but_not_the_package(packages):
    with ExitStack() as stack:
        lan = BootedLan(1)
        stack.callback(lan.remove)
        form(lan, packages[VERSION])
        (host,) = lan.hosts
        install(host, released_deb(releases.PREVIOUS))  # it gives the NIC a qdisc on all kernels
        host.sh(f"printf '{SETTING}' >>/etc/meshd/meshd.toml && meshctl reload")
        wait_active(host)
        install(host, packages[VERSION])
        wait_active(host)
        assert "clsact" in host.sh("systemctl stop meshd && tc qdisc | grep -v ' dev mo'")
        assert "clsact" not in host.sh("dpkg --remove meshd && tc qdisc | grep -v ' dev mo'")


@pytest.mark.remedy("acceleration-inactive")
def test_status_says_how_to_start_the_helper(packages):
    lan = BootedLan(1)
    try:
        form(lan, packages[VERSION])
        (host,) = lan.hosts
        host.sh(f"systemctl stop meshd-acceleration.socket; printf '{SETTING}' >>/etc/meshd/meshd.toml")
        host.sh("meshctl reload")
        wait_for("a warning", lambda: "is not active" in host.sh("meshctl status"), NOTICED_S)
        host.sh(re.search("acceleration is not active.*then run: (.*)", host.sh("meshctl status"))[1])
        wait_active(host)
        wait_for("the warning to end", lambda: "is not active" not in host.sh("meshctl status"), NOTICED_S)
    finally:
        lan.remove()
