"""Network managers on booted hosts, and how to configure each."""

import json
from typing import Any, NamedTuple

from meshctl.lab import wires
from tests.real.rigs.booted import BootedHost

PACKAGES = ("network-manager", "ifupdown", "bridge-utils", "netplan.io", "systemd-resolved")
OTHER_LAN = "br1"  # in the LAN's namespace: where the hosts' second cards lead
GATEWAYS = [wires.address(wires.GATEWAY_NUMBER, family) for family in (4, 6)]

NM_PROFILE = "/etc/NetworkManager/system-connections/wired.nmconnection"
NM = f"""[connection]
id=wired
type=ethernet
interface-name=eth0

[ipv4]
method=manual
address1={{v4}}/24,{GATEWAYS[0]}
dns-search=a.example;b.example;
route1=203.0.113.0/24,{GATEWAYS[0]},50

[ipv6]
method=manual
address1={{v6}}/64,{GATEWAYS[1]}
"""
NETPLAN_FILE = "/etc/netplan/01-wired.yaml"
NETWORKD = f"""[Match]
Name=eth0

[Address]
Address={{v6}}/64

[Network]
Address={{v4}}/24
Gateway={GATEWAYS[0]}
Gateway={GATEWAYS[1]}

[Route]
Destination=203.0.113.0/24
Gateway={GATEWAYS[0]}
Metric=50

[Link]
RequiredForOnline=no
"""
IFUPDOWN = f"""auto lo
iface lo inet loopback

auto eth0
iface eth0 inet static
    address {{v4}}/24
    gateway {GATEWAYS[0]}
    up ip route add 203.0.113.0/24 via {GATEWAYS[0]} metric 50
iface eth0 inet6 static
    address {{v6}}/64
    gateway {GATEWAYS[1]}
"""
NETPLAN = f"""network:
  version: 2
  ethernets:
    eth0: {{{{}}}}
  {{section}}:
    {{device}}:
      addresses: ["{{v4}}/24", "{{v6}}/64"]
      routes:
        - {{{{to: default, via: {GATEWAYS[0]}}}}}
        - {{{{to: "::/0", via: "{GATEWAYS[1]}"}}}}
        - {{{{to: 203.0.113.0/24, via: {GATEWAYS[0]}, metric: 50}}}}
"""


class Manager(NamedTuple):
    """``units``: what of the others does not run; ``unmanaged``: prints the devices that it leaves alone."""

    number: int
    unit: str
    file: str
    text: str
    unmanaged: str


NMCLI, NETWORKCTL = (
    "nmcli -t -f DEVICE,STATE device | sed -n s/:unmanaged//p",
    "networkctl --no-legend --no-pager list | awk '$5 == \"unmanaged\" {print $2}'",
)
MANAGERS = {
    "NetworkManager": Manager(1, "NetworkManager", NM_PROFILE, NM, NMCLI),
    "systemd-networkd": Manager(2, "systemd-networkd", "/etc/systemd/network/05-wired.network", NETWORKD, NETWORKCTL),
    "ifupdown": Manager(3, "networking", "/etc/network/interfaces", IFUPDOWN, ""),
    "netplan": Manager(4, "systemd-networkd", NETPLAN_FILE, NETPLAN, NETWORKCTL),
}  # fmt: skip
UNITS = ("NetworkManager", "NetworkManager-wait-online", "systemd-networkd", "networking")


def prepare(host: BootedHost) -> None:
    """Take away what the lab configured, and have the host's own manager do it; give it a second card."""
    number = int(host.name.removeprefix("host"))
    lan = lan_of(host)
    if number == 1:
        wires.batch(lan, [f"link add {OTHER_LAN} type bridge", f"link set {OTHER_LAN} up"])
    wires.batch(lan, [
        f"link add q{number} type veth peer name eth1 netns {host.ns}", f"link set q{number} master {OTHER_LAN} up",
    ])  # fmt: skip
    bare(host)
    manager = next(each for each in MANAGERS.values() if each.number == number)
    configure(host, manager)
    for unit in UNITS:
        place = host.root / f"etc/systemd/system/{unit}.service"
        if not unit.startswith(manager.unit):
            place.symlink_to("/dev/null")
    if manager.unit == "systemd-networkd":
        wanted = host.root / "etc/systemd/system/multi-user.target.wants/systemd-networkd.service"
        wanted.symlink_to("/lib/systemd/system/systemd-networkd.service")


def bare(host: BootedHost) -> None:
    """Leave the kernel as before the boot, but for an address on the second card by somebody's hand."""
    for name in [each["ifname"] for each in json.loads(wires.ip("-n", host.ns, "-j", "link"))]:
        if name in ("eth0", "eth1"):
            wires.batch(host.ns, [f"addr flush dev {name}", f"link set {name} nomaster down"])
        elif name not in ("lo", "mpresolved"):  # the latter is deleted with its peer
            wires.batch(host.ns, [f"link delete {name}"])
    wires.batch(host.ns, ["link set eth1 up", f"addr add {second(host)} dev eth1"])


def second(host: BootedHost) -> str:
    """The second card's address."""
    return f"198.51.100.{host.name.removeprefix('host')}/24"


def configure(host: BootedHost, manager: Manager, **words: str) -> None:
    """Write the manager's file."""
    number = manager.number
    words = {"section": "ethernets", "device": "eth0", **words}
    text = manager.text.format(v4=wires.address(number), v6=wires.address(number, 6), **words)
    if words["device"] == "eth0":
        text = text.replace("    eth0: {}\n  ethernets:\n", "")  # of netplan's
    host.write(manager.file, text, 0o600 if manager.file in (NM_PROFILE, NETPLAN_FILE) else 0o644)


def link(host: BootedHost, device: str) -> dict[str, Any]:
    """What ``ip link`` says of a device; {} where there is none."""
    links = {each["ifname"]: each for each in json.loads(host.sh("ip -j link"))}
    return links.get(device, {})


def hints(host: BootedHost, *command: str) -> list[str]:
    """Run a command of meshctl's that is refused; return its error and what it says to do, a line each."""
    done = host.run("meshctl", *command, check=False)
    assert done.returncode == 1, done.stdout
    (error, *lines) = done.stderr.splitlines()
    return [error, *(line.removeprefix("hint: ") for line in lines)]


def lan_of(host: BootedHost) -> str:
    return wires.lan_namespace(host.machine.removesuffix(f"-{host.name}"))


def follow(host: BootedHost, manager: Manager, commands: list[str]) -> None:
    """Do what the lines say: type what is a command, edit what is to be edited."""
    for line in commands:
        if line.startswith("move addresses"):
            configure(host, manager, section="bridges", device="br0")
        elif line.startswith("add eth1 to bridges: br0: interfaces:"):
            host.sh(
                "netplan set ethernets.eth1={}; netplan set bridges.br0.interfaces='[eth0, eth1]'; "
                "netplan generate; networkctl reload"
            )
        elif line == "netplan try":  # see above
            host.sh("netplan generate; networkctl reload")
        else:
            host.sh(line)
