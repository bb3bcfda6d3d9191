"""Acceleration with real Docker, and from the Debian package on hosts booted by systemd."""

import re
from contextlib import ExitStack, closing, contextmanager

import pytest

from meshctl.lab import wires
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
from tests.support.acceleration import is_fast, is_silent, skip_unless_supported, state, talk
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
FIREWALLS_PAGE = manual.page("docs/operation/firewalls.md")
OPEN_PORTS = {
    "firewalld": manual.lines(FIREWALLS_PAGE, "firewall-cmd"),
    "ufw": manual.lines(FIREWALLS_PAGE, r"ufw allow \d"),
}


@pytest.fixture(autouse=True)
def _supported():
    skip_unless_supported()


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
    """Docker's own rules must pass the proof."""
    one, two = engines[:2]
    one.host.json("network", "create", "blue")
    with ExitStack() as stack:
        for engine, name in ((one, "web"), (two, "db")):
            engine.host.wait_network("blue")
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
        assert "CapBnd:\t0000000000001000" in one.sh(f"cat /proc/{main_pid(one)}/status")
        server = Container(two, "server", "python3", "-c", SERVER)
        stack.callback(server.end)
        # The programs load for a first container, and a connection that is older stays on the ordinary path.
        stack.callback(Container(one, "first", "sleep", "900").end)
        for host in lan.hosts:
            wait_active(host)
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

        install(one, earlier)
        wait_active(one)
        goes_on(client)
        assert one.sh("systemctl --failed --no-legend") == ""
        two.sh("meshctl policy isolate blue --select client --egress")
        two.sh("sleep 1")
        answers = len(client.said)
        two.sh("sleep 1")
        assert len(client.said) == answers


@pytest.mark.parametrize("firewall", OPEN_PORTS)
def test_an_idle_connection_closes_behind_a_firewall_after_an_upgrade_from_the_forced_mode(
    packages, firewall
):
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
        earlier = released_deb("0.2.2587")
        for host in lan.hosts:
            install(host, earlier)
            host.sh(r"printf '\n[acceleration]\nenabled = true\n' >>/etc/meshd/meshd.toml && meshctl reload")
            wait_active(host)
        server = Container(
            two, "server", "python3", "-c", f"{SERVER}connection.close(); import time; time.sleep(600)"
        )
        stack.callback(server.end)
        client = Container(one, "client", "python3", "-c", IDLE_CLIENT, server.address)
        stack.callback(client.end)
        wait_for("a connection", lambda: "open" in client.said, UNIT_S)

        def upgrade(host):
            assert "dport=8000" not in host.sh("cat /proc/net/nf_conntrack")
            wait_for("the table", lambda: "meshd_closing" in host.sh("nft list tables"), NOTICED_S)
            install(host, packages[VERSION])
            wait_for("the table is gone", lambda: "meshd_closing" not in host.sh("nft list tables"), UNIT_S)
            assert host.sh("journalctl -u meshd").count("true now means") == 1

        upgrade(one)
        upgrade(two)
        one.sh("touch /run/close")
        wait_for("both ends close", lambda: "closed" in client.said, UNIT_S)
        wait_for("no alarm", lambda: not any(ask(host, "status")["health"] for host in lan.hosts), NOTICED_S)


def test_an_isolation_knows_a_connection_that_opened_just_before_a_crash(packages):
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
        wait_for(
            "only the new map is stored", lambda: acceleration(two).get("active") and stored() == "1", UNIT_S
        )
        assert two.sh("systemctl --failed --no-legend") == ""
        assert ask(two, "status")["health"] == []


def test_status_says_that_the_helper_is_not_running(packages):
    with ExitStack() as stack:
        lan = BootedLan(1)
        stack.callback(lan.remove)
        form(lan, packages[VERSION])
        (host,) = lan.hosts
        host.sh("systemctl stop meshd-acceleration.socket")
        stack.callback(Container(host, "web", "sleep", "600").end)
        wait_for("the reason", lambda: "root helper" in host.sh("meshctl status -v"), NOTICED_S)
        assert ask(host, "status")["health"] == []
        host.sh("systemctl start meshd-acceleration.socket && meshctl reload")
        wait_active(host)
