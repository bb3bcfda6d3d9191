"""Attached hosts boot under NetworkManager and systemd-networkd, and a program calls an encrypted network before meshd runs."""

import json
from contextlib import contextmanager
from ipaddress import ip_interface

import pytest

from meshctl.lab import wires
from tests.lab.capture import Capture
from tests.lab.wireguard import in_kernel
from tests.real.rigs import managers
from tests.real.rigs.booted import BootedLan, wait_for
from tests.real.rigs.bootedmesh import UNIT_S, VERSION, form, knows, start_wireguard_go, wait_ready
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

UNIT = "meshd-unreachable.service"
FILE = "/var/lib/meshd/unreachable-routes"
SUBNETS = ("10.77.0.0/24", "fd77::/64")
LOGS = ("10.77.0.9", "fd77::9")
OUTSIDE = ("198.18.0.7", "2001:db8:ffff::7")
RECONFIGURE = {
    "NetworkManager": "nm-online -s && nmcli connection up wired",
    "systemd-networkd": "networkctl reconfigure eth0 && /lib/systemd/systemd-networkd-wait-online -i eth0",
}

EARLY_UNIT = """[Unit]
After=network.target
Before=meshd.service
[Service]
Type=oneshot
ExecStart=bash /root/early
[Install]
WantedBy=multi-user.target
"""
EARLY = f"""
send() {{ for ip in {" ".join((*LOGS, *OUTSIDE))}; do echo "<$ip>" >/dev/udp/$ip/514; done 2>/dev/null; }}
for _ in $(seq 300); do
  send
  ping -c 1 -W 1 {managers.GATEWAYS[0]} && ping -c 1 -W 1 {managers.GATEWAYS[1]} && break
  sleep 0.1
done
send
"""
"""Sends datagrams from the moment that the network starts, until both default routes work."""


@pytest.fixture(scope="module")
def lan(packages):
    """Both hosts are attached to the encrypted network vault, whose subnets contain the addresses LOGS."""
    made = BootedLan(2, managers.PACKAGES, managers.prepare)
    try:
        form(made, packages[VERSION])
        first = made.hosts[0]
        if not in_kernel():
            for host in made.hosts:
                start_wireguard_go(host)
        first.run(
            "meshctl", "network", "create", "vault", "--encrypted", *(f"--subnet={each}" for each in SUBNETS)
        )
        for host in made.hosts:
            wait_for("the network", lambda host=host: knows(host, "vault"), UNIT_S)
            host.write("/root/early", EARLY)
            host.write("/etc/systemd/system/early.service", EARLY_UNIT)
            host.sh("meshctl attach vault --host; systemctl enable early")
        yield made
    finally:
        made.remove()


def sent_during_boot(lan, host, folder):
    """Reboot a host, and return those of the addresses LOGS for which a datagram has reached the LAN."""
    host.power_off()
    host.clear_network()
    wires.batch(host.ns, ["addr flush dev eth0", "link set eth0 down"])
    with Capture(wires.lan_namespace(lan.id), wires.LAN_BRIDGE, "udp port 514", folder / "wire") as capture:
        host.boot()
        wait_ready(host)
    wire = b"".join(capture.frames())
    assert all(f"<{ip}>".encode() in wire for ip in OUTSIDE)
    return {ip for ip in LOGS if f"<{ip}>".encode() in wire}


def unreachable(host):
    listing = host.sh("ip route show type unreachable; ip -6 route show type unreachable")
    return {subnet for subnet in SUBNETS if subnet in listing}


@contextmanager
def daemon_stopped(host):
    """Keep the daemon from repairing the routes."""
    host.sh("systemctl stop meshd.socket meshd")
    try:
        yield
    finally:
        host.sh("systemctl start meshd")


@pytest.mark.parametrize("manager", ["NetworkManager", "systemd-networkd"])
def test_booting_host_sends_nothing_for_an_encrypted_network_in_clear_text(lan, manager, tmp_path):
    host, other = lan.hosts if manager == "NetworkManager" else reversed(lan.hosts)
    leaked = sent_during_boot(lan, host, tmp_path)
    with promise("no packet for an encrypted network leaves in clear text"):
        assert not leaked
    assert "ordering cycle" not in host.sh("journalctl -b")
    for address in json.loads(other.sh("meshctl -o json attach vault --host"))["ips"]:
        host.sh(f"ping -c 1 -w 60 {ip_interface(address).ip}")

    with daemon_stopped(host):
        host.sh(f"systemctl reload {manager}; systemctl restart {manager}")
        host.sh(RECONFIGURE[manager])
        assert unreachable(host) == set(SUBNETS)


def test_datagrams_leak_at_boot_without_the_unit(lan, tmp_path):
    host = lan.hosts[1]
    host.sh(f"systemctl mask {UNIT}")
    try:
        assert sent_during_boot(lan, host, tmp_path) == set(LOGS)
    finally:
        host.sh(f"systemctl unmask {UNIT}")


def test_refused_route_fails_neither_the_unit_nor_the_other_routes(lan):
    host = lan.hosts[1]
    with daemon_stopped(host):
        host.sh(f"""
            ip route flush type unreachable; ip -6 route flush type unreachable
            sed -i '1i route add 198.18.1.0/24 via 198.18.2.1' {FILE}
            systemctl restart {UNIT}
        """)
        assert unreachable(host) == set(SUBNETS)


def test_routes_stay_after_a_removal_and_go_with_a_purge(lan):
    host = lan.hosts[0]
    host.sh("apt-get remove -y meshd")
    assert unreachable(host) == set(SUBNETS)
    assert UNIT not in host.sh("systemctl list-units --state=active")
    host.sh("systemctl disable --now meshd-wireguard || true; apt-get purge -y meshd")
    assert unreachable(host) == set()
