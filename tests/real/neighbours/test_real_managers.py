"""NetworkManager, systemd-networkd, ifupdown and netplan, each with its host's network card, on hosts booted by systemd:
they leave meshd's devices alone, and what an operator is told about bridges has them do it, word for word.

There is no udev in such a host and /sys is read-only. So `netplan try` and `apply`, which end in `udevadm trigger`, cannot
run there: netplan's own generator and networkd's reload stand for them. VLANs are not tried.
"""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from meshctl.lab import wires
from tests.real.rigs.booted import BootedHost, BootedLan, wait_for
from tests.real.rigs.bootedmesh import UNIT_S, VERSION, Container, form, wait_alive, wait_in_sync, wait_ready
from tests.real.rigs.managers import (
    MANAGERS,
    PACKAGES,
    Manager,
    bare,
    follow,
    hints,
    lan_of,
    link,
    prepare,
    second,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


THIRD = "198.18.0.2/24"  # of a card that nobody configures
KEEPS_AT_IT = [name for name in MANAGERS if name != "ifupdown"]


@pytest.fixture(scope="module")
def lan(packages: dict[str, Path]) -> Iterator[BootedLan]:
    """Four hosts, each with another manager; one cluster with one overlay."""
    made = BootedLan(len(MANAGERS), PACKAGES, prepare)
    try:
        form(made, packages[VERSION])
        yield made
    finally:
        made.remove()


def device_configuration(host: BootedHost, device: str) -> dict[str, Any]:
    """What is on a device: addresses, routes by IPv4 and IPv6 but for those of each link."""
    found = host.sh(f"ip -j addr show dev {device} 2>/dev/null || true")
    if not found:
        return {}
    (link,) = json.loads(found)
    routes = [
        (route["dst"], route.get("gateway"), route.get("metric", 0))
        for family in ("-4", "-6")
        for route in json.loads(host.sh(f"ip -j {family} route show dev {device}"))
    ]
    addresses = [f"{a['local']}/{a['prefixlen']}" for a in link["addr_info"] if a["scope"] == "global"]
    return {
        "addresses": sorted(addresses),
        "routes": sorted(route for route in routes if not route[0].startswith("fe80:")),
    }


NOTHING: dict[str, Any] = {"addresses": [], "routes": []}


def ours(host: BootedHost) -> list[str]:
    """Devices of meshd's own."""
    links = json.loads(host.sh("ip -j link"))
    return sorted(each["ifname"] for each in links if each.get("ifalias", "").startswith("meshd:"))


def reboot(host: BootedHost) -> None:
    """Boot anew, with nothing in the kernel but the two cards."""
    host.power_off()
    bare(host)
    host.boot()
    wait_ready(host)
    wait_alive(host, len(MANAGERS))


def restart(host: BootedHost, manager: Manager) -> None:
    host.run("systemctl", "restart", manager.unit)


@pytest.fixture(params=MANAGERS)
def managed(request: pytest.FixtureRequest, lan: BootedLan) -> tuple[BootedHost, Manager]:
    manager = MANAGERS[request.param]
    return lan.hosts[manager.number - 1], manager


@pytest.fixture
def sleeping(lan: BootedLan, managed: tuple[BootedHost, Manager]) -> Iterator[list[Container]]:
    """A container on the host and one on another."""
    host, manager = managed
    with contextlib.ExitStack() as ends:
        made: list[Container] = []
        for each in (host, lan.hosts[manager.number % len(lan.hosts)]):
            made.append(Container(each, f"{each.name}-{manager.number}", "sleep", "infinity"))
            ends.callback(made[-1].end)
        yield made


def test_our_devices_are_left_alone_also_by_a_manager_that_is_restarted(
    lan: BootedLan, managed: tuple[BootedHost, Manager], sleeping: list[Container]
) -> None:
    host, manager = managed
    network = f"own{manager.number}"
    host.run("meshctl", "network", "create", network, "--host-access")
    here, there = sleeping
    sleeper = f"$(cat {here.pid_file})"
    host.sh(
        f"meshctl attach {network} --pid {sleeper} --ifname eth1; meshctl attach --pid {sleeper} --ifname eth2"
    )
    devices = ours(host)
    assert {name[:2] for name in devices} == {"mo", "mv", "mh"}
    before = host.sh("ip -br addr"), [device_configuration(host, device) for device in devices]

    def alone() -> bool:
        left = host.sh(manager.unmanaged).split() if manager.unmanaged else devices
        return {*devices} <= {*left}

    wait_for(f"{manager.unit} to leave {devices} alone", alone, UNIT_S)
    restart(host, manager)
    wait_for("it is left alone again", alone, UNIT_S)
    wait_alive(host, len(lan.hosts))
    wait_in_sync(host)
    assert (host.sh("ip -br addr"), [device_configuration(host, device) for device in devices]) == before
    assert host.sh(f"systemctl show --value --property=NRestarts {manager.unit}") == "0\n"
    assert host.sh("ip nexthop") == "", "networkd 252 would end at one"
    if manager.unit == "NetworkManager":
        assert "m" not in {name[:1] for name in host.sh("nmcli -g NAME connection").split()}
    host.sh(f"nsenter -t {sleeper} -n ping -c 2 -W 5 {there.address}")
    host.sh(f"meshctl detach {network} --pid {sleeper}; meshctl detach bridge --pid {sleeper}")
    host.run("meshctl", "network", "rm", network)


@pytest.mark.parametrize("name", KEEPS_AT_IT)
def test_the_advice_word_for_word_has_the_cards_own_manager_make_the_bridge(
    lan: BootedLan, name: str
) -> None:
    manager = MANAGERS[name]
    host = lan.hosts[manager.number - 1]
    before, mac = device_configuration(host, "eth0"), link(host, "eth0")["address"]
    assert len(before["addresses"]) == 2
    host.run("meshctl", "bridge", "create", "br0")
    error, first, *commands = hints(host, "bridge", "port", "add", "br0", "eth0")
    assert error.startswith(f"error: {name} (")
    assert "manages eth0 and would undo meshd's changes; nothing was changed" in error
    assert first == f"have {name} create the bridge instead of meshd:"
    assert device_configuration(host, "eth0") == before
    follow(host, manager, commands)

    def seen() -> list[Any]:
        return [
            link(host, "eth0").get("master"), device_configuration(host, "br0"), device_configuration(host, "eth0"),
        ]  # fmt: skip

    def holds() -> None:
        wanted = ["br0", before, NOTHING]
        with contextlib.suppress(AssertionError):
            wait_for("eth0 to be in br0, with all on br0", lambda: seen() == wanted, UNIT_S)
        assert seen() == wanted
        assert link(host, "br0")["address"] == mac
        wait_alive(host, len(lan.hosts))
        wait_in_sync(host)

    holds()
    restart(host, manager)
    holds()
    reboot(host)
    holds()
    assert host.sh("meshctl -o json bridge ls") == "[]\n"
    error, *_ = hints(host, "bridge", "create", "br0")
    assert f"a bridge that meshd does not manage; it was left alone; {name} (" in error
    error, *_ = hints(host, "bridge", "port", "add", "br0", "eth0")
    assert error.endswith("eth0 is already one of its ports")

    _, *commands = hints(host, "bridge", "port", "add", "br0", "eth1")
    follow(host, manager, commands)
    wait_for("eth1 to be in br0", lambda: link(host, "eth1").get("master") == "br0", UNIT_S)
    restart(host, manager)
    holds()
    assert link(host, "eth1")["master"] == "br0"
    unplug(host, "q")  # of two hosts with both cards in one bridge the two LANs would be a loop


def unplug(host: BootedHost, wire: str) -> None:
    """Take a host's card off its LAN; it keeps its carrier."""
    wires.batch(lan_of(host), [f"link set {wire}{host.name.removeprefix('host')} nomaster"])


def test_a_card_of_ifupdowns_is_a_port_of_ours_before_and_after_a_boot_and_a_bridge_of_its_own_is_left_to_it(
    lan: BootedLan,
) -> None:
    manager = MANAGERS["ifupdown"]
    host = lan.hosts[manager.number - 1]
    before, mac = device_configuration(host, "eth0"), link(host, "eth0")["address"]
    host.run("meshctl", "bridge", "create", "br0")
    said = host.run("meshctl", "bridge", "port", "add", "br0", "eth0").stderr
    assert f"warning: {manager.file} still configures eth0 at boot, and br0 then takes it over" in said
    host.run("meshctl", "bridge", "confirm")

    def seen() -> list[Any]:
        return [
            link(host, "eth0").get("master"), device_configuration(host, "br0"), device_configuration(host, "eth0"),
        ]  # fmt: skip

    def holds() -> None:
        wait_for("br0 to have taken eth0 over", lambda: seen() == ["br0", before, NOTHING], UNIT_S)
        assert link(host, "br0")["address"] == mac
        wait_alive(host, len(lan.hosts))
        wait_in_sync(host)

    holds()
    host.run("systemctl", "restart", "networking", check=False)  # fails, as the warning says
    holds()
    reboot(host)
    holds()
    assert host.state() == "running"

    text = f"\nauto br7\niface br7 inet static\n    address {second(host)}\n    bridge_ports none\n"
    host.write(manager.file, (host.root / manager.file.lstrip("/")).read_text() + text)
    error, hint = hints(host, "bridge", "create", "br7")
    assert (
        error == f"error: ifupdown is configured to create bridge br7 ({manager.file}); nothing was changed"
    )
    assert hint.startswith("let that program create it")
    host.sh(f"ip addr del {second(host)} dev eth1; ifup br7")
    error, hint = hints(host, "bridge", "port", "add", "br7", "eth1")
    assert error.endswith(f"it was left alone; ifupdown ({manager.file}) manages br7")
    edit, _, commands = hint.partition(", then ")
    assert edit == f"add eth1 to bridge_ports of iface br7 in {manager.file}"
    host.sh(f"sed -i 's/bridge_ports none/bridge_ports eth1/' {manager.file}; {commands}")
    assert link(host, "eth1")["master"] == "br7"
    assert device_configuration(host, "br7")["addresses"] == [second(host)]

    host.run("meshctl", "bridge", "port", "rm", "br0", "eth0")
    assert device_configuration(host, "eth0") == before
    host.run("meshctl", "bridge", "rm", "br0")


def test_a_card_that_network_manager_only_watches_is_a_port_of_ours_once_it_is_told_to_keep_off(
    lan: BootedLan,
) -> None:
    manager = MANAGERS["NetworkManager"]
    host = lan.hosts[0]
    reboot(host)
    assert host.sh("nmcli -g DEVICE,STATE device | grep eth1").strip() == "eth1:connected (externally)"
    before = device_configuration(host, "eth1")
    assert before["addresses"] == [second(host)]
    host.run("meshctl", "bridge", "create", "br2")
    error, *commands = hints(host, "bridge", "port", "add", "br2", "eth1")
    assert error.startswith("error: NetworkManager watches eth1, and would reconfigure it once it leaves br2")
    follow(host, manager, commands)
    assert device_configuration(host, "eth1") == before
    host.run("meshctl", "bridge", "port", "add", "br2", "eth1")
    host.run("meshctl", "bridge", "confirm")

    def moved() -> bool:
        return (device_configuration(host, "br2"), device_configuration(host, "eth1")) == (before, NOTHING)

    for _ in range(2):
        wait_for("br2 to have taken eth1 over", moved, UNIT_S)
        assert link(host, "eth1")["master"] == "br2"
        assert {"br2", "eth1"} <= {*host.sh(manager.unmanaged).split()}
        restart(host, manager)
        host.run("nm-online", "--quiet", "--wait-for-startup")
        wait_in_sync(host)
    host.run("meshctl", "bridge", "port", "rm", "br2", "eth1")
    restart(host, manager)
    host.run("nm-online", "--quiet", "--wait-for-startup")
    assert device_configuration(host, "eth1") == before
    host.run("meshctl", "bridge", "rm", "br2")


def test_a_manager_whose_files_match_our_bridge_is_kept_off_by_the_lines_that_are_printed(
    lan: BootedLan,
) -> None:
    manager = MANAGERS["systemd-networkd"]
    host = lan.hosts[manager.number - 1]
    reboot(host)
    wires.batch(lan_of(host), [f"link add r{manager.number} up type veth peer name eth2 netns {host.ns}"])
    host.sh(f"ip link set eth2 up; ip addr add {THIRD} dev eth2")
    host.write(
        "/etc/systemd/network/80-all.network", "[Match]\nName=lan*\n\n[Network]\nAddress=192.0.2.77/32\n"
    )
    host.run("networkctl", "reload")
    host.run("meshctl", "bridge", "create", "lan2")
    wait_for("networkd to configure lan2", lambda: "lan2" not in host.sh(manager.unmanaged).split(), UNIT_S)
    error, *commands = hints(host, "bridge", "port", "add", "lan2", "eth2")
    assert error == (
        "error: systemd-networkd (/etc/systemd/network/80-all.network) manages lan2 too; nothing was changed"
    )
    follow(host, manager, commands)
    wait_for("networkd to leave lan2 alone", lambda: "lan2" in host.sh(manager.unmanaged).split(), UNIT_S)
    host.run("meshctl", "bridge", "port", "add", "lan2", "eth2")
    host.run("meshctl", "bridge", "confirm")
    restart(host, manager)
    wait_for("lan2 to be left alone again", lambda: "lan2" in host.sh(manager.unmanaged).split(), UNIT_S)
    wait_in_sync(host)
    assert THIRD in device_configuration(host, "lan2")["addresses"]
    assert link(host, "eth2")["master"] == "lan2"
    host.run("meshctl", "bridge", "port", "rm", "lan2", "eth2")
    host.run("meshctl", "bridge", "rm", "lan2")
