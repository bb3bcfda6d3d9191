"""Each network manager that Debian packages is reloaded and restarted on a booted host that uses most features.

Afterwards the kernel has the same state as before, and traffic and names work.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from meshctl.lab import wires
from meshd.core.plan.names import NAME_SERVERS
from tests.real.rigs.booted import BootedHost, BootedLan, wait_for
from tests.real.rigs.bootedmesh import NETWORK, UNIT_S, VERSION, form, knows, start_wireguard_go, wait_in_sync
from tests.real.rigs.managers import GATEWAYS, IFUPDOWN, MANAGERS, PACKAGES, UNITS, Manager, configure, lan_of
from tests.support import kernelstate
from tests.support.advice import NOTICED_S
from tests.support.sockets import Server, answers, resolves

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

DHCPCD = f"""{{defaults}}
interface eth0
static ip_address={{v4}}/24
static ip6_address={{v6}}/64
static routers={GATEWAYS[0]}
"""
CONNMAN = f"""[service_wired]
Type=ethernet
DeviceName=eth0
IPv4={{v4}}/24/{GATEWAYS[0]}
IPv6={{v6}}/64/{GATEWAYS[1]}
"""
# `netplan apply` would stop halfway at `udevadm trigger`, because /sys is read-only.
UDEVADM = '#!/bin/sh\n[ "$1" = trigger ] || exec /bin/udevadm "$@"\n'
INTERFACES = Manager(1, "networking", "/etc/network/interfaces", IFUPDOWN, "")
IFUP = ("systemctl restart networking", "ifdown eth0; ifup eth0", "ifdown lo; ifup lo")
# The three kinds of ifupdown conflict, so there are three root file systems.
SECOND, THIRD = ("ifupdown2", "connman", "systemd-resolved"), ("ifupdown-ng", "dhcpcd", "systemd-resolved")


class Case(NamedTuple):
    packages: tuple[str, ...]
    manager: Manager
    commands: tuple[str, ...]


CASES = {
    "systemd-networkd": Case(PACKAGES, MANAGERS["systemd-networkd"], (
        "touch /etc/systemd/network/*; networkctl reload",
        "networkctl reconfigure $(ls /sys/class/net)",
        "systemctl restart systemd-networkd",
        "systemctl restart systemd-resolved",
        "systemctl restart systemd-sysctl",
        "sysctl --system || true",  # only the network's settings are writable here
    )),
    "netplan": Case(PACKAGES, MANAGERS["netplan"], ("systemctl daemon-reload; networkctl reload", "PATH=/opt/netplan:$PATH netplan apply")),
    "NetworkManager": Case(PACKAGES, MANAGERS["NetworkManager"], (
        "systemctl reload NetworkManager; nmcli connection reload; nmcli device reapply eth0",
        "systemctl restart NetworkManager; nm-online --wait-for-startup",
        "nmcli connection up wired",
        "nmcli networking off; sleep 2; nmcli networking on",
    )),
    "ifupdown": Case(PACKAGES, INTERFACES, IFUP),
    "ifupdown2": Case(SECOND, INTERFACES, ("ifreload -a", *IFUP)),
    "ifupdown-ng": Case(THIRD, INTERFACES, IFUP),
    "dhcpcd": Case(
        THIRD, Manager(1, "dhcpcd", "/etc/dhcpcd.conf", DHCPCD, ""), ("dhcpcd --rebind", "systemctl restart dhcpcd")
    ),
    "connman": Case(
        SECOND, Manager(1, "connman", "/var/lib/connman/wired.config", CONNMAN, ""), ("systemctl restart connman",)
    ),
}  # fmt: skip

NETWORKS = {
    "front": "--ipv6 --host-access",
    "back": "--ipv6 --internal",
    "routed": "--subnet 10.77.0.0/24 --subnet 2001:db8:77::/64 --opt routed=ipv6",
    "secret": "--encrypted",
    "lan": "-d macvlan --parent eth0 --subnet 192.0.2.0/24 --ip-range 192.0.2.128/26 --host-access",
}
LAN_ADDRESS = "192.0.2.50"


def prepare(manager: Manager, host: BootedHost) -> None:
    """Hand the first host's NIC to ``manager``. The second host runs no manager."""
    managed = host.name == "host1"
    for unit in (*UNITS, "dhcpcd", "connman", "connman-wait-online"):
        if not (managed and unit.startswith(manager.unit)):
            (host.root / f"etc/systemd/system/{unit}.service").symlink_to("/dev/null")
    if not managed:
        return
    wires.batch(host.ns, ["addr flush dev eth0", "link set eth0 down"])
    file = host.root / manager.file.lstrip("/")
    configure(host, manager._replace(number=1), defaults=file.read_text() if file.exists() else "")
    host.write("/opt/netplan/udevadm", UDEVADM, 0o755)
    if manager.unit == "connman":
        main = host.root / "etc/connman/main.conf"
        main.write_text(f"{main.read_text()}EnableOnlineCheck=false\n")
    if manager.unit == "systemd-networkd":
        wanted = host.root / "etc/systemd/system/multi-user.target.wants/systemd-networkd.service"
        wanted.symlink_to("/lib/systemd/system/systemd-networkd.service")


def attach(host: BootedHost, network: str, *flags: str) -> tuple[str, list[str]]:
    """Attach a new namespace, and return its path and its addresses."""
    wait_for(f"{host.name} to know {network}", partial(knows, host, network), UNIT_S)
    path = f"/run/netns/{network}"
    made = host.sh(
        f"ip netns add {network}; meshctl -o json attach {network} --netns {path} {' '.join(flags)}"
    )
    return host.path(path), [ip.partition("/")[0] for ip in json.loads(made)["ips"]]


def host_resolves(host: BootedHost, network: str) -> bool:
    return bool(host.sh(f"resolvectl query --cache=no web.{network}.mesh.internal", check=False))


def use_features(lan: BootedLan, stack: ExitStack) -> dict[str, Callable[[], bool]]:
    """Start servers on the first host and their clients on the second. Return checks of the traffic, by name."""
    (host, peer), flows = lan.hosts, {}
    for each in lan.hosts:
        start_wireguard_go(each)
    for network, flags in NETWORKS.items():
        host.sh(f"meshctl network create {network} {flags}")
        ns, ips = attach(host, network, "--name=web", "--publish=8081:8000" * (network == "front"))
        stack.enter_context(closing(Server(ns, network)))
        client, _ = attach(peer, network)
        flows |= {f"{network} at {ip}": partial(answers, client, ip, 8000) for ip in ips}
        if "--host-access" in flags:
            flows |= {f"host access to {ip}": partial(answers, host.ns, ip, 8000) for ip in ips}
        if "--ipv6" in flags:
            flows |= {f"names on {network} from {ip}": partial(resolves, ns, ip) for ip in NAME_SERVERS}
            published = f"--publish=8080:8000 --lan-address={LAN_ADDRESS}" * (network == "front")
            service = json.loads(
                host.sh(f"meshctl -o json service create {network} web --port=8000 {published}")
            )
            flows |= {f"the service at {ip}": partial(answers, ns, ip, 8000) for ip in service["ips"]}
    host.sh("meshctl policy allow back --from '*' --to '*' --port 8000; meshctl policy isolate back")
    peer.sh("meshctl drain")  # so the LAN address always returns to the first host
    for ip, port in ((host.address, 8081), (peer.address, 8080), (LAN_ADDRESS, 8080)):
        flows[f"the published port {ip}:{port}"] = partial(answers, lan_of(host), ip, port)
    flows["the LAN address"] = lambda: LAN_ADDRESS in host.sh("ip address")
    flows["names on the host"] = partial(host_resolves, host, "front")
    return flows


def remedies(host: BootedHost, check: str) -> list[str]:
    findings = json.loads(host.sh("meshctl -o json doctor", check=False))
    return [each["remedy"] for each in findings if each["check"] == check and each["state"] != "ok"]


@pytest.fixture
def lan(name: str, packages: dict[str, Path]) -> Iterator[BootedLan]:
    made = BootedLan(2, CASES[name].packages, partial(prepare, CASES[name].manager))
    try:
        if name == "dhcpcd":
            # dhcpcd waits for udev, which learns of an existing NIC only by a rename while /sys is read-only.
            made.hosts[0].sh(
                "ip link set eth0 name new; ip link set new name eth0; udevadm settle; systemctl restart dhcpcd"
            )
        wait_for("the default route", lambda: "default via" in made.hosts[0].sh("ip route"), UNIT_S)
        form(made, packages[VERSION])
        yield made
    finally:
        made.remove()


@pytest.mark.parametrize("name", CASES)
def test_maintenance_of_the_network_manager_breaks_nothing(lan: BootedLan, name: str) -> None:
    host = lan.hosts[0]

    def works(when: str) -> None:
        for what, flow in flows.items():
            wait_for(f"{what}, {when}", flow, NOTICED_S)
        with suppress(AssertionError):
            wait_in_sync(host)
        host.sh("meshctl diff")  # fails with the differences

    with ExitStack() as stack:
        flows = use_features(lan, stack)
        if name == "dhcpcd":
            wait_for("its address", lambda: "/16" in host.sh("ip address show moresolved"), NOTICED_S)
        if name in ("dhcpcd", "connman"):
            (remedy,) = remedies(host, "network manager")
            host.sh(f"{remedy}; sleep 3")
        assert remedies(host, "network manager") == []
        works("at first")
        before = kernelstate.read(host.ns)
        for command in CASES[name].commands:
            print(command)
            host.sh(f"{command}; sleep 3")  # most commands return before the manager acts
            kernelstate.wait_restored(host.ns, before, NOTICED_S)
            works(f"after {command}")
        assert json.loads(host.sh("meshctl -o json diff"))["foreign"] == []
        assert "'rule from" not in host.sh("journalctl -u meshd"), "the manager has deleted a routing rule"


@pytest.mark.parametrize("name", ["ifupdown"])
def test_diff_and_doctor_say_how_to_recreate_the_device_for_resolved(lan: BootedLan) -> None:
    host = lan.hosts[0]
    attach(host, NETWORK, "--name=web")
    wait_in_sync(host)
    host.sh("ip link delete moresolved")
    assert "dev moresolved" in host.sh("! meshctl diff")
    (remedy,) = remedies(host, "kernel")
    host.sh(remedy)
    wait_for("names on the host", partial(host_resolves, host, NETWORK), UNIT_S)
    wait_in_sync(host)
