"""The hosts' own network card becomes a port of an operator's bridge, with the overlay and sessions over it, and goes
back: by itself, after a kill, at a stop, after a reboot."""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from meshctl.client import Client
from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshctl.lab.ping import Ping, ping
from tests.lab.labtools import Attach, Attached, NewNetwork, lose_state

SOON_S = 25.0
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")

ECHO = """
import socket, sys
host, port = sys.argv[1:]
family = socket.AF_INET6 if ":" in host else socket.AF_INET
listening = socket.create_server((host, int(port)), family=family)
print("listening", flush=True)
other, _ = listening.accept()
while data := other.recv(4096):
    other.sendall(data)
"""
TYPIST = """
import socket, sys, time
host, port = sys.argv[1:]
with socket.create_connection((host, int(port)), timeout=20) as session:
    answers, count = session.makefile("rb"), 0
    while True:
        count += 1
        session.sendall(b"%d\\n" % count)
        assert answers.readline() == b"%d\\n" % count
        print(count, flush=True)
        time.sleep(0.02)
"""


class Session:
    """One connection as ssh has it: a key typed, its echo seen, and the next. ``answered``: how many so far."""

    def __init__(self, server: Host, client: Host, address: str, port: int) -> None:
        self._server = subprocess.Popen(
            server.argv("python3", "-c", ECHO, address, str(port)), stdout=subprocess.PIPE, text=True
        )
        assert self._server.stdout is not None
        assert self._server.stdout.readline() == "listening\n"
        self._client = subprocess.Popen(
            client.argv("python3", "-c", TYPIST, address, str(port)),
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        )  # fmt: skip
        self.goes_on()

    def goes_on(self) -> None:
        """See a dozen more echoes: what was typed before and after whatever happened, each once and in order."""
        assert self._client.stdout is not None
        first = self._client.stdout.readline()
        assert first, f"the session broke: {self._client.communicate()[1]}"
        until = int(first) + 12
        while int(self._client.stdout.readline() or 1 << 30) < until:
            pass
        assert self._client.poll() is None

    def drain(self, until: float) -> None:
        """Read on, so that the pipe does not stop the typist."""
        assert self._client.stdout is not None
        while time.monotonic() < until and self._client.stdout.readline():
            pass

    def end(self) -> None:
        for process in (self._client, self._server):
            process.kill()
            process.communicate()


@contextlib.contextmanager
def sessions(server: Host, client: Host) -> Iterator[list[Session]]:
    """A session each over IPv4 and IPv6, to the server's address on its own card."""
    running: list[Session] = []
    try:
        running += [
            Session(server, client, wires.address(server.number, family), 7000 + family) for family in (4, 6)
        ]
        yield running
        for session in running:
            session.goes_on()
    finally:
        for session in running:
            session.end()


def carried(host: Host, device: str) -> dict[str, Any]:
    """What iproute2 shows on a device: addresses and routes, without lifetimes and flags."""
    (link,) = json.loads(host.run("ip", "-j", "addr", "show", "dev", device).stdout)
    routes = [
        (route["dst"], route.get("gateway", ""), route.get("protocol"), route.get("metric", 0))
        for family in ("-4", "-6")
        for route in json.loads(host.run("ip", "-j", family, "route", "show", "dev", device).stdout)
    ]
    addresses = [(a["local"], a["prefixlen"], a["scope"]) for a in link["addr_info"]]
    return {"addresses": sorted(addresses), "routes": sorted(routes)}


def devices(host: Host) -> list[tuple[str, str, str]]:
    """Names, MACs and masters of all devices."""
    links = json.loads(host.run("ip", "-j", "link").stdout)
    return [(link["ifname"], link.get("address", ""), link.get("master", "")) for link in links]


NOTHING: dict[str, Any] = {"addresses": [], "routes": []}


def master(host: Host, device: str = "eth0") -> str:
    return str(json.loads(host.run("ip", "-j", "link", "show", "dev", device).stdout)[0].get("master", ""))


def told(host: Host, kind: str) -> list[str]:
    return [str(event.get("why", "")) for event in host.events() if event["kind"] == kind]


@pytest.fixture
def host(lab2: Lab) -> Iterator[Host]:
    """host1 with the bridge br0, on its own card again afterwards."""
    first = lab2.hosts[0]
    first.json("bridge", "create", "br0")
    yield first
    if not first.alive:
        first.start()
    for bridge in first.get("bridges"):
        for port in bridge["ports"]:
            first.json("bridge", "port", "rm", bridge["name"], port["name"])
        first.json("bridge", "rm", bridge["name"])
    assert master(first) == ""


MOVES = 4


def test_neither_a_session_nor_the_overlay_notices_that_the_card_moves_to_a_bridge_and_back(
    lab2: Lab, host: Host, pair_of_endpoints: list[Attached]
) -> None:
    second = lab2.hosts[1]
    before = carried(host, "eth0")
    assert len(before["addresses"]) == 3
    one, other = pair_of_endpoints
    pings = [Ping(a.ns, ip) for a, b in ((one, other), (other, one)) for ip in b.ips]
    with sessions(host, second) as running:
        for _ in range(MOVES // 2):
            added = host.json("bridge", "port", "add", "br0", "eth0")
            assert added["ports"][0]["state"] == "unconfirmed"
            for session in running:
                session.goes_on()
            assert (carried(host, "br0"), carried(host, "eth0"), master(host)) == (before, NOTHING, "br0")
            assert host.json("bridge", "confirm")["ports"] == [
                {"name": "eth0", "state": "up", "seconds_left": None}
            ]
            host.json("bridge", "port", "rm", "br0", "eth0")
            for session in running:
                session.goes_on()
            assert (carried(host, "eth0"), carried(host, "br0"), master(host)) == (before, NOTHING, "")
    for each in lab2.hosts:
        assert told(each, "member-failed") == []
    # Between its first and last step of enslaving the kernel drops a frame that comes just then. What we could do wrong
    # (an ARP request lost, an address away) costs a second: a hundred.
    lost = {ping.to: (result.lost, result.sent) for ping in pings if (result := ping.result()).lost > MOVES}
    assert lost == {}


@pytest.mark.long
def test_an_unconfirmed_card_goes_back_by_itself_under_a_session(lab2: Lab, host: Host) -> None:
    before = carried(host, "eth0")
    with sessions(host, lab2.hosts[1]) as running:
        host.json("bridge", "port", "add", "br0", "eth0", "--confirm-within", "8s")
        again = host.meshctl("bridge", "port", "add", "br0", "eth0")  # which does not put it off
        assert (again.returncode, again.stderr.splitlines()[0]) == (0, "note: eth0 is already a port of br0")
        assert carried(host, "br0") == before
        wait_for("it goes back", SOON_S, lambda: master(host) == "")
        for session in running:
            session.goes_on()
    assert (carried(host, "eth0"), carried(host, "br0")) == (before, NOTHING)
    wait_for("it is told", SOON_S, lambda: told(host, "bridge-port-reverted") != [])
    assert told(host, "bridge-port-reverted")[-1] == "it was not confirmed in time"
    late = host.meshctl("bridge", "confirm")
    assert (late.returncode, late.stderr.splitlines()[0]) == (
        1,
        "error: no bridge port is waiting for confirmation: eth0 was removed from br0: it was not confirmed in time",
    )


@pytest.mark.long
def test_a_killed_daemon_goes_on_waiting_or_finds_its_deadline_passed(lab2: Lab, host: Host) -> None:
    before = carried(host, "eth0")
    with sessions(host, lab2.hosts[1]):
        host.json("bridge", "port", "add", "br0", "eth0", "--confirm-within", "60s")
        host.kill()
        assert carried(host, "br0") == before
        host.start()
        left = host.get("bridges")[0]["ports"][0]["seconds_left"]
        assert 0 < left < 60, "counted from the first run"
        host.json("bridge", "confirm")
        host.kill()
        host.start()
        assert carried(host, "br0") == before
        host.json("bridge", "port", "rm", "br0", "eth0")

        wanted = {"bridge": "br0", "interface": "eth0", "confirm_within_s": 3}
        Client(str(host.socket)).post("bridges", "ports", body=wanted)  # a command's end would take of these
        host.kill()
        time.sleep(3.0)  # the deadline passes while nobody looks
        assert carried(host, "br0") == before
        host.start()
        assert (carried(host, "eth0"), carried(host, "br0"), master(host)) == (before, NOTHING, "")


NETIF = Path("/run/systemd/netif")


@contextlib.contextmanager
def managed(lab: Lab, host: Host) -> Iterator[None]:
    """Have a daemon that is started meanwhile find that systemd-networkd looks after its eth0."""
    folder = Path("/run/meshd-lab") / f"netif-{lab.id}"
    (folder / "links").mkdir(mode=0o755, parents=True)
    number = json.loads(host.run("ip", "-j", "link", "show", "dev", "eth0").stdout)[0]["ifindex"]
    state = folder / "links" / str(number)
    state.write_text("ADMIN_STATE=configured\nNETWORK_FILE=/etc/systemd/network/lan.network\n")
    if NETIF.is_dir():
        lab.mounts[folder] = NETIF
    try:
        yield
    finally:
        lab.mounts.pop(folder, None)
        lab_folder_goes.append(folder)


lab_folder_goes: list[Path] = []


@pytest.fixture(scope="module", autouse=True)
def _folders_go() -> Iterator[None]:
    """They stay while a daemon has them mounted: empty, it would find nothing."""
    yield
    for folder in lab_folder_goes:
        shutil.rmtree(folder)


@pytest.mark.long
def test_a_stopped_daemon_leaves_nothing_unconfirmed_behind(lab2: Lab, host: Host) -> None:
    before = carried(host, "eth0")
    host.json("bridge", "port", "add", "br0", "eth0")
    host.stop()
    assert (carried(host, "eth0"), master(host)) == (before, "")
    with managed(lab2, host):
        host.start()
    assert host.get("bridges")[0]["ports"] == []
    if NETIF.is_dir():
        refused = host.meshctl("bridge", "port", "add", "br0", "eth0").stderr.splitlines()
        assert refused[0].startswith(
            "error: systemd-networkd (/etc/systemd/network/lan.network) manages eth0"
        )
        assert refused[-1] == "hint: networkctl reload"
        host.stop()
        host.start()


@pytest.mark.long
def test_a_card_that_joins_while_the_daemon_stops_goes_back_too(lab2: Lab, host: Host) -> None:
    """The request and the signal find the daemon together: it has not looked at the card yet when it begins to stop."""
    before = carried(host, "eth0")
    body = b'{"bridge":"br0","interface":"eth0"}'
    head = b"POST /v1/bridges/ports HTTP/1.1\r\nHost: m\r\nContent-Length: %d\r\n\r\n" % len(body)
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(host.socket))
        client.sendall(b"GET /healthz HTTP/1.1\r\nHost: m\r\n\r\n")
        assert client.recv(4096).startswith(b"HTTP/1.1 200")
        os.kill(host.pid, signal.SIGSTOP)
        client.sendall(head + body)
        os.kill(host.pid, signal.SIGTERM)
        os.kill(host.pid, signal.SIGCONT)
        assert b'"state":"unconfirmed"' in client.recv(4096)
    wait_for("the daemon ends", SOON_S, lambda: not host.alive)
    assert (carried(host, "eth0"), master(host)) == (before, "")


def reboot(lab: Lab, host: Host, tmp_path: Path) -> None:
    """What a reboot does to the host: the bridge is gone, its card is set up as at every boot, the boot id is new."""
    host.kill()
    host.run("ip", "link", "del", "br0")
    host.run("ip", "link", "set", "eth0", "nomaster")
    for family, bits in ((4, "24"), (6, "64")):
        host.run("ip", "addr", "flush", "dev", "eth0", "scope", "global")
        host.run("ip", "addr", "add", f"{wires.address(host.number)}/24", "dev", "eth0")
        host.run("ip", "addr", "add", f"{wires.address(host.number, 6)}/64", "dev", "eth0", "nodad")
        host.run("ip", "route", "add", "default", "via", wires.address(wires.GATEWAY_NUMBER, family))
        del bits
    other = tmp_path / "boot_id"
    other.write_text("99999999-8888-7777-6666-555555555555\n")
    other.chmod(0o644)
    lab.mounts[other] = BOOT_ID
    try:
        host.start()
    finally:
        del lab.mounts[other]


@pytest.mark.long
@pytest.mark.parametrize("confirmed", [False, True])
def test_a_reboot_undoes_what_is_unconfirmed_and_brings_back_what_is_confirmed(
    lab2: Lab, host: Host, confirmed: bool, tmp_path_factory: pytest.TempPathFactory
) -> None:
    before = carried(host, "eth0")
    host.json("bridge", "port", "add", "br0", "eth0")
    if confirmed:
        host.json("bridge", "confirm")
    folder = Path("/run/meshd-lab") / f"boot-{lab2.id}"
    folder.mkdir(mode=0o755, parents=True)
    try:
        reboot(lab2, host, folder)
    finally:
        for file in folder.iterdir():
            file.unlink()
        folder.rmdir()
    if confirmed:
        wait_for(
            "the card is a port again",
            SOON_S,
            lambda: master(host) == "br0" and carried(host, "eth0") == NOTHING,
        )
        assert [a for a in carried(host, "br0")["addresses"] if a[2] == "global"] == [
            a for a in before["addresses"] if a[2] == "global"
        ]
        assert host.get("bridges")[0]["ports"][0]["state"] == "up"
    else:
        assert host.get("bridges")[0]["ports"] == []
        assert (master(host), carried(host, "br0")) == ("", NOTHING)
        assert told(host, "bridge-port-reverted") == [
            "the host was restarted before the change was confirmed"
        ]
    for port in host.get("bridges")[0]["ports"]:
        host.json("bridge", "port", "rm", "br0", port["name"])
    host.stop()
    host.start()  # in this boot again
    host.wait_alive(2)


@pytest.mark.long
def test_a_bridge_whose_record_was_lost_with_the_hosts_state_is_taken_back_and_the_card_leaves_it_whole(
    lab2: Lab, host: Host
) -> None:
    before = carried(host, "eth0")
    host.json("bridge", "port", "add", "br0", "eth0")
    host.json("bridge", "confirm")
    with sessions(host, lab2.hosts[1]) as running:
        host.kill()
        lose_state(host)
        host.start()
        refused = host.meshctl("bridge", "port", "rm", "br0", "eth0")
        assert "hint: meshctl bridge create br0 adopts it again" in refused.stderr
        (port,) = host.json("bridge", "create", "br0")["ports"]
        assert (port["name"], port["state"], carried(host, "br0")) == ("eth0", "up", before)
        host.wait_in_sync()
        host.json("bridge", "port", "rm", "br0", "eth0")
        for session in running:
            session.goes_on()
    assert (master(host), carried(host, "eth0"), carried(host, "br0")) == ("", before, NOTHING)
    host.wait_alive(2)
    # Later tests create networks here, which the host refuses until it has caught up with its peers.
    wait_for(
        "it trusts its state", SOON_S, lambda: host.meshctl("network", "create", "probe").returncode == 0
    )
    host.json("network", "rm", "probe")


@pytest.mark.long
def test_a_confirmed_port_is_kept_whatever_others_do_to_it(lab2: Lab, host: Host) -> None:
    before, repaired = carried(host, "eth0"), len(told(host, "bridge-port-repaired"))
    host.json("bridge", "port", "add", "br0", "eth0")
    host.json("bridge", "confirm")
    host.run("ip", "link", "set", "eth0", "nomaster")
    wait_for("the card is a port again", SOON_S, lambda: master(host) == "br0")
    assert carried(host, "br0") == before
    host.run("ip", "link", "del", "br0")
    wait_for("the bridge is back", SOON_S, lambda: master(host) == "br0" and carried(host, "br0") == before)
    # a DHCP client that still looks after the card renews its lease there
    host.run("ip", "addr", "add", "192.0.2.77/24", "dev", "eth0", "valid_lft", "500", "preferred_lft", "400")
    wait_for("the lease follows", SOON_S, lambda: carried(host, "eth0") == NOTHING)
    assert ("192.0.2.77", 24, "global") in carried(host, "br0")["addresses"]
    host.run("ip", "addr", "del", "192.0.2.77/24", "dev", "br0")
    wait_for("all is told", SOON_S, lambda: len(told(host, "bridge-port-repaired")) >= repaired + 3)
    assert len(told(host, "bridge-port-repaired")) == repaired + 3
    host.wait_in_sync()


@pytest.mark.long
def test_endpoints_on_the_lan_by_way_of_the_bridge(
    lab2: Lab, host: Host, new_network: NewNetwork, attach: Attach
) -> None:
    host.json("bridge", "port", "add", "br0", "eth0")
    host.json("bridge", "confirm")
    yard = new_network(
        "-d", "macvlan", "--parent", "br0", "--subnet", "192.0.2.0/24", "--ip-range", "192.0.2.64/26",
        "--gateway", wires.address(wires.GATEWAY_NUMBER),
    )  # fmt: skip
    one, two = attach(host, yard), attach(host, yard)
    assert ping(one.ns, two.v4).lost == 0
    assert ping(one.ns, lab2.hosts[1].address).lost == 0
    assert ping(one.ns, wires.address(wires.GATEWAY_NUMBER)).lost == 0
    refused = host.meshctl("bridge", "port", "rm", "br0", "eth0")
    assert refused.returncode == 0, "endpoints stay on the bridge, cut off from the LAN"
    in_use = host.meshctl("bridge", "rm", "br0")
    assert (in_use.returncode, f"parent of endpoints of {yard}" in in_use.stderr) == (1, True)


BAD = [
    (
        ("bridge", "port", "add", "br0", "nosuch"),
        "nosuch cannot be a port of br0: it does not exist on this host",
    ),
    (("bridge", "port", "add", "br0", "lo"), "it is the loopback device"),
    (("bridge", "port", "add", "br0", "down0"), "it is down"),
    (("bridge", "port", "add", "br0", "taken0"), "it is already a port of bridge br7"),
    (("bridge", "port", "add", "br0", "parent0"), "it is the parent of macvlan mv0"),
    (("bridge", "port", "add", "br0", "br7"), "it is a bridge itself"),
    (("bridge", "port", "add", "br0", "br0"), "it is one of meshd's own devices"),
    (("bridge", "port", "add", "br0", "tun0"), "it is not an Ethernet device"),
    (
        ("bridge", "port", "add", "br7", "eth0"),
        "br7 exists on this host: a bridge that meshd does not manage",
    ),
    (("bridge", "port", "add", "nosuch", "eth0"), "no bridge 'nosuch'"),
    (
        ("bridge", "port", "rm", "br7", "taken0"),
        "br7 exists on this host: a bridge that meshd does not manage",
    ),
    (("bridge", "confirm"), "no bridge port is waiting for confirmation"),
    (("bridge", "create", "br7"), "br7 exists on this host: a bridge that meshd does not manage"),
    (("bridge", "create", "eth0"), "eth0 exists on this host"),
    (("bridge", "create", "mo01234567"), "meshd reserves for its own devices"),
    (("bridge", "create", "default"), "is not a valid interface name"),
    (("bridge", "rm", "br7"), "br7 exists on this host: a bridge that meshd does not manage"),
]


@pytest.mark.long
def test_what_cannot_be_is_one_line_and_leaves_all_as_it_was(lab2: Lab, host: Host) -> None:
    wires.batch(host.ns, [
        "link add down0 type veth peer name down1", "link add taken0 type veth peer name taken1",
        "link add parent0 type veth peer name parent1", "link add br7 type bridge", "link set br7 up",
        "link set taken0 master br7 up", "link set parent0 up", "link add mv0 link parent0 type macvlan",
        "tuntap add tun0 mode tun", "link set tun0 up",
    ])  # fmt: skip
    try:
        before = devices(host), carried(host, "eth0"), host.get("bridges")
        for command, line in BAD:
            done = host.meshctl(*command)
            assert (done.returncode, len(done.stderr.splitlines())) == (1, 2), done.stderr
            assert line in done.stderr.splitlines()[0], done.stderr
        for wrong in ("0s", "2h", "-5"):
            done = host.meshctl("bridge", "port", "add", "br0", "eth0", f"--confirm-within={wrong}")
            assert done.returncode in (1, 2)
        assert (devices(host), carried(host, "eth0"), host.get("bridges")) == before
    finally:
        wires.batch(
            host.ns, [f"link del {name}" for name in ("down0", "taken0", "mv0", "parent0", "br7", "tun0")]
        )


@pytest.mark.long
def test_the_api_takes_what_the_command_sends(lab2: Lab, host: Host) -> None:
    client = Client(str(host.socket))
    (shown,) = client.get("bridges")
    assert set(shown) == {"name", "id", "state", "mac", "mtu", "ports", "others", "created"}
    body = {"bridge": "br0", "interface": "eth0", "confirm_within_s": 30}
    status, added = client.post("bridges", "ports", body=body)
    assert (status, added["ports"][0]["name"], 0 < added["ports"][0]["seconds_left"] <= 30) == (
        201,
        "eth0",
        True,
    )
    assert client.post("bridges", "confirm")[1]["ports"][0]["state"] == "up"
    assert client.delete("bridges", "ports", "eth0", bridge="br0") == {"removed": True}
