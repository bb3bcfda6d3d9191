"""A card with a lease of a real DHCP server becomes a port of a bridge: by its manager, as an operator is told, or by meshd
where ifupdown's dhclient goes on renewing it on the card."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshctl.lab import wires
from tests.real.rigs.booted import BootedHost, BootedLan, wait_for
from tests.real.rigs.bootedmesh import UNIT_S, VERSION, form
from tests.real.rigs.managers import MANAGERS, OTHER_LAN, PACKAGES, follow, hints, link, prepare

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

LEASE_S = 120  # the shortest that dnsmasq gives
SERVER = "198.51.100.254"
CONFIG = f"""port=0
interface={OTHER_LAN}
bind-interfaces
dhcp-range=198.51.100.100,198.51.100.150,{LEASE_S}s
dhcp-leasefile=/run/leases
user=root
"""
ASK = {
    "systemd-networkd": (
        "/etc/systemd/network/07-dhcp.network", "[Match]\nName=eth1\n\n[Network]\nDHCP=ipv4\n\n[DHCPv4]\nUseRoutes=no\n"
    ),
    "ifupdown": ("/etc/network/interfaces.d/eth1", "auto eth1\niface eth1 inet dhcp\n"),
}  # fmt: skip
"""NetworkManager asks by itself."""


def prepare_lease(host: BootedHost) -> None:
    """Have the second card ask for its address at boot."""
    prepare(host)
    wires.batch(host.ns, ["addr flush dev eth1", "link set eth1 down"])
    for manager, (file, text) in ASK.items():
        if host.name == f"host{MANAGERS[manager].number}":
            host.write(file, text)
    interfaces = host.root / MANAGERS["ifupdown"].file.lstrip("/")
    if host.name == f"host{MANAGERS['ifupdown'].number}":
        interfaces.write_text(interfaces.read_text() + "\nsource /etc/network/interfaces.d/*\n")


@pytest.fixture(scope="module")
def lan(packages: dict[str, Path]) -> Iterator[BootedLan]:
    """Hosts of NetworkManager, networkd and ifupdown, with leases on their second cards."""
    servers: list[subprocess.Popen[bytes]] = []

    def prepared(host: BootedHost) -> None:
        prepare_lease(host)
        if not servers:
            namespace = wires.lan_namespace(host.machine.removesuffix(f"-{host.name}"))
            wires.batch(namespace, [f"addr add {SERVER}/24 dev {OTHER_LAN}"])
            host.write("/etc/dnsmasq-here.conf", CONFIG)
            servers.append(subprocess.Popen(
                ["ip", "netns", "exec", namespace, "chroot", str(host.root), "dnsmasq", "-k", "-C", "/etc/dnsmasq-here.conf"],
                stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            ))  # fmt: skip

    made = None
    try:
        made = BootedLan(3, (*PACKAGES, "isc-dhcp-client", "dnsmasq-base"), prepared)
        form(made, packages[VERSION])
        yield made
    finally:
        for server in servers:
            server.kill()
            server.wait()
        if made is not None:
            made.remove()


def leased(host: BootedHost, device: str) -> dict[str, int]:
    """Leased addresses on a device, and how many seconds each is valid."""
    (found,) = json.loads(host.sh(f"ip -j -4 addr show dev {device} 2>/dev/null || echo '[{{}}]'")) or [{}]
    return {a["local"]: a["valid_life_time"] for a in found.get("addr_info", []) if a.get("dynamic")}


@pytest.mark.parametrize("name", ["NetworkManager", "systemd-networkd"])
def test_a_bridge_that_a_manager_makes_as_told_gets_the_cards_own_lease(lan: BootedLan, name: str) -> None:
    manager = MANAGERS[name]
    host = lan.hosts[manager.number - 1]
    wait_for("a lease", lambda: bool(leased(host, "eth1")), UNIT_S)
    before = {*leased(host, "eth1")}
    host.run("meshctl", "bridge", "create", "br3")
    _, _, *commands = hints(host, "bridge", "port", "add", "br3", "eth1")
    follow(host, manager, commands)
    wait_for("the lease to be br3's", lambda: {*leased(host, "br3")} == before, UNIT_S)
    assert link(host, "eth1")["master"] == "br3"
    assert leased(host, "eth1") == {}


def test_a_lease_that_dhclient_renews_on_the_card_follows_to_the_bridge(lan: BootedLan) -> None:
    host = lan.hosts[MANAGERS["ifupdown"].number - 1]
    wait_for("a lease", lambda: bool(leased(host, "eth1")), UNIT_S)
    (address,) = leased(host, "eth1")
    host.run("meshctl", "bridge", "create", "br3")
    said = host.run("meshctl", "bridge", "port", "add", "br3", "eth1").stderr
    assert "the DHCP lease is renewed on eth1 and then moved to br3" in said
    assert "move the client to br3" not in said
    host.run("meshctl", "bridge", "confirm")
    left = leased(host, "br3")[address]

    def renewed() -> bool:
        nonlocal left
        before, left = left, leased(host, "br3").get(address, 0)
        return left > before

    wait_for("a renewal", renewed, LEASE_S)
    assert leased(host, "eth1") == {}
    host.run("ping", "-c", "2", "-I", "br3", SERVER)
