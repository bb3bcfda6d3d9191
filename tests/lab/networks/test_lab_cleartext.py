"""WireGuard or nothing: captures of the LAN while routing rules, firewall reloads and failures hit host1.

The tests run over wireguard-go, and over the kernel's WireGuard where there is one."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshctl.lab.ping import ping
from meshd.core.plan import names
from tests.lab import wireguard
from tests.lab.advice.site import FORGET_TUNNEL_FLOWS
from tests.lab.capture import Capture
from tests.lab.labtools import Attached, no_ping_is_lost, pings_between, released_package
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.guest]

PAYLOAD = bytes(range(0x20, 0x38))
"""The end of every echo request that ping(8) sends."""

BEFORE_BARRIERS = "0.1.0 (second)"
UPLINK = """
ip neigh add 2001:db8::fe lladdr 02:00:00:00:00:fe dev eth0
ip neigh add 198.51.100.254 lladdr 02:00:00:00:00:fe dev eth0
ip route add default via 2001:db8::fe table 52
ip route add default via 198.51.100.254 dev eth0 onlink table 52
"""
"""Gives table 52 default routes to a router on the LAN."""

EXIT_NODE = "ip -6 rule add pref 5270 lookup 52"
MOVE_LOCAL_TABLE = "ip -6 rule add pref 32765 lookup local; ip -6 rule del pref 0"
RESTORE_LOCAL_TABLE = "ip -6 rule add pref 0 lookup local; ip -6 rule del pref 32765"
DIVERSIONS = {
    "exit node": EXIT_NODE,
    "rule with priority 0": "ip -6 rule add pref 0 lookup 52",
    "firewall mark": """ip -6 rule add pref 1 fwmark 7 lookup 52
        nft 'table ip6 theirs { chain c { type route hook output priority mangle; meta mark set 7; }; }'""",
    "masquerading": f"""{EXIT_NODE}
        nft 'table ip6 theirs {{ chain c {{ type nat hook postrouting priority 0; oif eth0 masquerade; }}; }}'""",
}
UNDO = "while ip -6 rule del lookup 52; do :; done; nft 'table ip6 theirs; delete table ip6 theirs'"
LOSE_FIREWALL = "nft flush ruleset"
LOSE_ROUTES = "ip -6 route flush table all proto 109"


@dataclass
class Pair:
    """A container on host1 and one on host2, on the encrypted network blue."""

    lab: Lab
    here: Attached
    there: Attached
    tunnels: wireguard.Running
    folder: Path

    @property
    def host(self) -> Host:
        return self.here.host

    def sh(self, script: str) -> str:
        done = self.host.run("sh", "-ec", script)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def flows(self) -> bool:
        return ping(self.here.ns, self.there.v4, count=2).received > 0

    def settle(self) -> None:
        self.host.wait_in_sync()
        wait_for("traffic flows", 60, self.flows)
        wait_for("status is clean", 25, lambda: not self.host.status()["health"])

    @contextmanager
    def watched(self, *, leaks: bool = False) -> Iterator[None]:
        """Capture all that host1 sends to the LAN, and check whether the payload is readable in it."""
        capture = Capture(self.lab.lan, "p1", "", self.folder / "wire")
        try:
            with capture:
                yield
        finally:  # a leak may be the reason why the body failed
            readable = any(PAYLOAD in frame for frame in capture.frames())
            with promise("no clear-text packet is sent"):
                assert leaks or not readable
        assert readable == leaks

    @contextmanager
    def daemon_killed(self) -> Iterator[None]:
        self.host.kill()
        try:
            yield
        finally:
            self.sh(UNDO)
            # A translation outlives its rule for as long as packets use that source port.
            self.host.run(sys.executable, "-c", FORGET_TUNNEL_FLOWS).check_returncode()
            self.host.start()
            self.revive_wireguard_go()
            self.settle()

    def revive_wireguard_go(self) -> None:
        missing = self.host.run("ip", "link", "show", wireguard.device(self.host)).returncode
        if missing and not wireguard.in_kernel():
            self.tunnels.restart(self.host)

    def failed_check(self) -> str:
        """Wait until doctor's encryption check fails, and return its text, which status must show too."""
        wait_for("status reports it", 25, lambda: "barrier" in str(self.host.status()["health"]))
        (check,) = [each for each in self.host.get("doctor") if each["check"] == "encryption"]
        assert check["state"] == "fail"
        assert check["detail"] in self.host.status()["health"]
        return str(check["detail"])

    def inspect(self) -> str:
        """Run the command that `meshctl status` prints for a lost barrier, and return its output."""
        (command,) = re.findall("barrier against clear text.*: (.*)", self.host.meshctl("status").stdout)
        return self.sh(command)


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    made = Lab.up(2, tmp_path_factory.mktemp("cleartext") / "lab")
    yield made
    made.down()


@pytest.fixture(scope="module")
def pair(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    with wireguard.on_hosts(*lab.hosts) as tunnels:
        lab.hosts[0].json("network", "create", "blue", "--encrypted", "--ipv6", "--host-access")
        ends = []
        for host in lab.hosts:
            host.wait_network("blue")
            ns = lab.container(f"on-{host.name}")
            ends.append(Attached(host, ns, host.json("attach", "blue", "--netns", f"/run/netns/{ns}")))
        made = Pair(lab, ends[0], ends[1], tunnels, tmp_path_factory.mktemp("captures"))
        made.sh(UPLINK)
        made.settle()
        yield made


def test_the_routes_alone_keep_traffic_in_the_tunnel(pair: Pair) -> None:
    with pair.daemon_killed(), pair.watched():
        pair.sh(LOSE_FIREWALL)
        for name, diversion in DIVERSIONS.items():
            pair.sh(diversion)
            wait_for(f"traffic flows despite: {name}", 25, pair.flows)
            pair.sh(UNDO)
        pair.sh(f"{MOVE_LOCAL_TABLE}; {EXIT_NODE}")
        wait_for("traffic flows with the local table moved", 25, pair.flows)
        pair.sh(RESTORE_LOCAL_TABLE)


def test_the_routes_alone_drop_traffic_while_wireguard_is_down_or_gone(pair: Pair) -> None:
    device = wireguard.device(pair.host)
    with pair.daemon_killed(), pair.watched():
        pair.sh(f"{LOSE_FIREWALL}; ip -6 rule add pref 0 lookup 52")
        for damage in (f"ip link set {device} down", f"ip link delete {device}"):
            pair.sh(damage)
            assert not pair.flows()


def test_the_firewall_alone_drops_diverted_traffic_and_without_it_the_capture_sees_the_payload(
    pair: Pair,
) -> None:
    with pair.daemon_killed():
        pair.sh(LOSE_ROUTES)
        for diversion in DIVERSIONS.values():
            with pair.watched():
                pair.sh(diversion)
                assert not pair.flows()
            pair.sh(UNDO)
        with pair.watched(leaks=True):
            pair.sh(f"{EXIT_NODE}; {LOSE_FIREWALL}")
            assert not pair.flows()


def test_the_firewall_drops_traffic_whose_destination_was_translated(pair: Pair) -> None:
    chain = "type nat hook output priority 0; udp dport 4789 dnat to [2001:db8::fe]:9;"
    send = f'for n in 1 2 3 4; do printf %s "$0" >/dev/udp/{pair.there.v4}/9; done'  # NAT sees only new flows
    in_container = ["ip", "netns", "exec", pair.here.ns, "bash", "-c", send, PAYLOAD]
    with pair.daemon_killed():
        pair.sh(f"nft 'table ip6 theirs {{ chain c {{ {chain} }}; }}'")
        with pair.watched():
            subprocess.run(in_container, check=True)
        pair.sh("nft delete table ip6 meshd")
        with pair.watched(leaks=True):
            subprocess.run(in_container, check=True)


def test_the_hosts_own_traffic_to_containers_is_not_diverted(pair: Pair) -> None:
    with pair.watched():
        pair.sh(f"{EXIT_NODE}; ip rule add pref 5270 to {pair.there.v4} lookup 52")
        try:
            for address in pair.there.ips:
                wait_for(f"host1 reaches {address}", 25, lambda to=address: not ping(pair.host.ns, to).lost)
        finally:
            pair.sh(f"ip rule del pref 5270; {UNDO}")


@pytest.fixture
def exit_node(pair: Pair) -> Iterator[None]:
    pair.sh(EXIT_NODE)
    yield
    pair.sh(UNDO)


@pytest.mark.usefixtures("exit_node")
def test_diverted_traffic_returns_to_the_tunnel_when_its_routes_are_restored(pair: Pair) -> None:
    with pair.watched():
        pair.host.kill()
        try:
            pair.sh(LOSE_ROUTES)
            assert not pair.flows()  # the VXLAN device now caches the exit node's route, for each CPU
        finally:
            pair.host.start()
        pair.settle()
        no_ping_is_lost([(pair.here, pair.there)])


@pytest.mark.usefixtures("exit_node")
def test_the_daemon_restores_each_part_of_both_barriers(pair: Pair) -> None:
    sink = names.sink(bytes.fromhex(pair.host.status()["host"]["id"]))
    with pair.watched():
        for damage in (
            "nft delete table ip6 meshd",
            "nft flush table ip6 meshd",
            LOSE_ROUTES,
            "ip -6 rule del pref 53 lookup local",
            f"ip link delete {sink}",
        ):
            pair.sh(damage)
            pair.settle()
            assert "drop" in pair.sh("nft list table ip6 meshd")
            assert sink in pair.sh("ip -6 route show table local proto 109")
            assert "/80 lookup local" in pair.sh("ip -6 rule")


@pytest.mark.remedy("encryption-barrier")
def test_a_routing_barrier_that_cannot_be_restored_is_reported(pair: Pair) -> None:
    with pair.watched():
        pair.sh(f"ip -6 rule add pref 0 to fd6d::/16 lookup 52; {MOVE_LOCAL_TABLE} lookup local")
        try:
            assert "routing table 52 sends the tunnel's packets to eth0" in pair.failed_check()
            assert not pair.flows()
            ((priority, rule),) = re.findall(r"(?m)^(\d+):\s(.* lookup 52)", pair.inspect())
            pair.sh(f"ip -6 rule del pref {priority} {rule}")
            pair.settle()
        finally:
            pair.sh(f"{UNDO}; {RESTORE_LOCAL_TABLE}")
        pair.settle()


@pytest.mark.remedy("encryption-barrier")
def test_a_firewall_barrier_that_cannot_be_restored_is_reported(pair: Pair) -> None:
    pair.sh(EXIT_NODE)
    owner = pair.host.argv("nft", "-i")
    with pair.watched(), subprocess.Popen(owner, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as nft:
        assert nft.stdin is not None
        nft.stdin.write(b"delete table ip6 meshd; add table ip6 meshd { flags owner; }\n")
        nft.stdin.flush()
        assert "firewall barrier" in pair.failed_check()
        wait_for("traffic flows", 25, pair.flows)
        assert "table ip6 meshd { # progname nft" in pair.inspect()
    pair.sh(UNDO)  # leaving the block has stopped that program
    pair.settle()


@pytest.mark.guest("wireguard")
def test_the_kernels_wireguard_carries_both_families_and_returns_after_deletion(pair: Pair) -> None:
    assert pair.host.status()["encryption"] == "kernel"
    with pair.watched():
        pair.sh(f"ip link delete {wireguard.device(pair.host)}")
        pair.settle()
        no_ping_is_lost([(pair.here, pair.there), (pair.there, pair.here)])
        for address, headers in ((pair.there.v4, 28), (pair.there.v6, 48)):
            largest = ["ping", "-c1", "-W5", "-Mdo", f"-s{1370 - headers}", address]
            subprocess.run(["ip", "netns", "exec", pair.here.ns, *largest], check=True)


@pytest.mark.guest("wireguard", "vrf")
def test_a_vrf_neither_takes_the_tunnels_traffic_nor_keeps_its_device(pair: Pair) -> None:
    device = wireguard.device(pair.host)
    with pair.daemon_killed(), pair.watched():
        pair.sh(f"ip link add red up type vrf table 52; {MOVE_LOCAL_TABLE}; {LOSE_FIREWALL}")
        wait_for("traffic flows beside the VRF", 25, pair.flows)
        pair.sh(f"{EXIT_NODE}; ip link set {device} master red")
        pair.flows()
    assert "master" not in pair.sh(f"ip link show {device}")
    pair.sh(f"ip link delete red; {RESTORE_LOCAL_TABLE}")


def test_an_upgrade_adds_the_barriers_and_loses_no_packet(pair: Pair) -> None:
    host = pair.host
    with released_package(pair.lab, BEFORE_BARRIERS) as package, pair.watched():
        host.stop()
        host.start(package)
        pair.settle()
        pair.sh("ip -6 rule del pref 53 lookup local; ip route flush table local proto 109")
        with pings_between(pair.here, pair.there):
            host.stop()
            host.start()
            host.wait_in_sync()
        pair.sh(EXIT_NODE)
        no_ping_is_lost([(pair.here, pair.there)])
    pair.sh(UNDO)
