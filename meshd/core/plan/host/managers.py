"""Finds the program that manages an interface, and gives the operator instructions for that program.

The manager (systemd-networkd, NetworkManager or ifupdown) is identified from the text of its files.

meshd does not move a NIC into a bridge if networkd or NetworkManager manages it, because they would put its
addresses back. Both can create the bridge themselves, so meshd prints the commands for that. ifupdown
configures interfaces only at boot.
"""

import fnmatch
import re
from collections.abc import Iterable
from shlex import quote

import msgspec

from meshd import shell

NETWORKD, NETWORK_MANAGER, IFUPDOWN, NETPLAN = "systemd-networkd", "NetworkManager", "ifupdown", "netplan"
KEEPS_AT_IT = (NETWORKD, NETWORK_MANAGER, NETPLAN)
"""The managers that revert changes made by other programs."""


NM_METRIC = 100
"""NetworkManager's default route metric for Ethernet. A second NIC gets 101, and a bridge 425."""


class InterfaceManager(msgspec.Struct, frozen=True):
    """The program that manages an interface."""

    program: str
    file: str = ""  # the file or connection that configures the interface, if known
    dhcp: bool = False  # the interface's address is a DHCP lease
    metric: int = NM_METRIC  # NetworkManager's metric for the interface's routes
    # True if the manager only observes an interface that another program configured. The manager still starts
    # DHCP if the interface loses its addresses or leaves a bridge.
    watches: bool = False


def _parse_key_values(text: str) -> dict[str, str]:
    pairs = (line.partition("=") for line in text.splitlines())
    return {key.strip(): value.strip() for key, _, value in pairs}


def parse_networkd_state(state: str) -> InterfaceManager | None:
    """Parse /run/systemd/netif/links/IFINDEX. Returns None if networkd does not manage the interface."""
    said = _parse_key_values(state)
    file = said.get("NETWORK_FILE", "")
    if said.get("ADMIN_STATE") in ("configured", "configuring", "failed", "linger") and file:
        return manager_of_networkd_file(file)
    return None


def manager_of_networkd_file(file: str) -> InterfaceManager:
    """Return the program behind a systemd-networkd file: netplan if it generated the file, else networkd."""
    return InterfaceManager(NETPLAN if "netplan" in file else NETWORKD, file)


def parse_network_manager_state(state: str) -> InterfaceManager | None:
    """Parse /run/NetworkManager/devices/IFINDEX. Returns None if the interface has no active profile."""
    said = _parse_key_values(state)
    if said.get("managed") == "true" and said.get("connection-uuid"):
        metric = said.get("route-metric-default-effective", "")
        return InterfaceManager(
            NETWORK_MANAGER, said["connection-uuid"], metric=int(metric) if metric.isdecimal() else NM_METRIC
        )
    return None


def parse_ifupdown_config(text: str, file: str, device: str) -> InterfaceManager | None:
    """Parse an interfaces(5) file. Returns None if it does not configure the interface."""
    methods = [
        m[2] for m in re.finditer(r"(?m)^[ \t]*iface[ \t]+(\S+)[ \t]+\S+[ \t]+(\S+)", text) if m[1] == device
    ]
    return InterfaceManager(IFUPDOWN, file, dhcp="dhcp" in methods) if methods else None


def ifupdown_creates_bridge(text: str, bridge: str) -> bool:
    """Return whether an interfaces(5) file creates the bridge."""
    stanza = ""
    for line in text.splitlines():
        words = line.split()
        if words[:1] == ["iface"] and len(words) > 1:
            stanza = words[1]
        elif stanza == bridge and words[:1] in (["bridge_ports"], ["bridge-ports"]):
            return True
    return False


def ifupdown_included_files(text: str, folder: str, present: Iterable[str]) -> list[str]:
    """Return the paths in ``present`` that an interfaces(5) file in ``folder`` includes."""
    found: list[str] = []
    for kind, pattern in re.findall(r"(?m)^[ \t]*(source|source-directory)[ \t]+(\S+)", text):
        whole = pattern if pattern.startswith("/") else f"{folder}/{pattern}"
        if kind == "source-directory":
            whole = f"{whole.rstrip('/')}/*"
        found += [path for path in present if fnmatch.fnmatch(path, whole) and path not in found]
    return found


def netdev_creates_bridge(netdev: str, bridge: str) -> bool:
    """Return whether a networkd .netdev file creates a bridge with this name."""
    said = _parse_key_values(netdev)
    return said.get("Kind") == "bridge" and said.get("Name") == bridge


def describe_manager(owner: InterfaceManager, device: str) -> str:
    """Return a phrase that says which program manages an interface."""
    where = f"connection {owner.file}" if owner.program == NETWORK_MANAGER else owner.file
    return (
        f"{owner.program} ({where}) manages {device}" if owner.file else f"{owner.program} manages {device}"
    )


def create_bridge_instructions(owner: InterfaceManager, bridge: str, nic: str, mac: str) -> list[str]:
    """Return instructions for creating a bridge with the network manager that manages the NIC ``nic``.

    The first line is a heading. The others are commands to run as root.
    """
    lines = [
        f"have {owner.program} create the bridge instead of meshd:",
        shell.meshctl("bridge", "rm", bridge),
    ]
    if owner.program == NETPLAN:
        moved = "addresses, dhcp4, dhcp6, routes and nameservers"
        key = bridge.replace(".", "\\.")  # netplan splits a key at every dot that is not escaped
        settings = (f"interfaces=[{nic}]", f"macaddress={mac}")
        return [
            *lines,
            " && ".join(shell.quote_command("netplan", "set", f"bridges.{key}.{each}") for each in settings),
            f"move {moved} of {nic} below bridges: {bridge}: in /etc/netplan",
            "netplan try",
        ]
    if owner.program == NETWORK_MANAGER:
        name = quote(bridge)
        old = quote(owner.file)
        # Without "autoconnect no", the bridge would come up at once and use DHCP.
        as_is = f"bridge.stp no bridge.mac-address {mac} connection.autoconnect no"
        show = f"nmcli -e no -t -f ipv4,ipv6 connection show {old} | grep -v ':$'"
        arguments = f"sed 's/metric:-1$/metric:{owner.metric}/; s/:/\\n/'"
        add_port, start_port = _nmcli_port_commands(bridge, nic)
        return [
            *lines,
            f"nmcli connection add type bridge con-name {name} ifname {name} {as_is}",
            f"{show} | {arguments} | xargs -d '\\n' nmcli connection modify {name}",
            add_port,
            f"nmcli connection modify {old} connection.autoconnect no",
            start_port,
            f"nmcli connection modify {name} connection.autoconnect yes",
        ]
    # Copy the addresses, routes and DHCP settings: every section except [Match] and [Link].
    rest = f"awk '/^\\[/ {{ other = /^\\[(Match|Link)\\]/ }} !other' {quote(owner.file)}"
    place = _earlier_path_prefix(owner.file, f"{bridge}.network", f"{bridge}-{nic}.network")
    match = _printf_command(f"[Match]\nName={bridge}\n\n")
    return [
        *lines,
        _write_file_command(
            f"{place}{bridge}.netdev", f"[NetDev]\nName={bridge}\nKind=bridge\nMACAddress={mac}\n"
        ),
        f"{{ {match}; {rest}; }} >{quote(f'{place}{bridge}.network')}",
        *_networkd_port_commands(place, bridge, nic),
    ]


def _nmcli_port_commands(bridge: str, nic: str) -> tuple[str, str]:
    """Return two nmcli commands: one defines the connection for a bridge port, and the other starts it."""
    name = quote(f"{bridge}-{nic}")
    add = f"nmcli connection add type ethernet con-name {name} ifname {quote(nic)} master {quote(bridge)}"
    return add, f"nmcli connection up {name}"


def _networkd_port_commands(place: str, bridge: str, nic: str) -> list[str]:
    """Return the commands that make networkd add a port to a bridge. ``place`` is the file's path prefix."""
    text = f"[Match]\nName={nic}\n\n[Network]\nBridge={bridge}\n"
    return [_write_file_command(f"{place}{bridge}-{nic}.network", text), "networkctl reload"]


def _printf_command(text: str) -> str:
    return shell.quote_command("printf", text.replace("\\", "\\\\").replace("%", "%%").replace("\n", "\\n"))


def _write_file_command(file: str, text: str) -> str:
    return f"{_printf_command(text)} >{quote(file)}"


def _earlier_path_prefix(file: str, *names: str) -> str:
    """Return a path prefix, such as ``.../10-``, with which networkd reads ``names`` before ``file``."""
    other = file.rpartition("/")[2]
    first = next((digits for digits in ("10-", "00-") if all(digits + name < other for name in names)), "0-")
    return f"/etc/systemd/network/{first}"


def add_port_instructions(owner: InterfaceManager | None, bridge: str, nic: str) -> list[str]:
    """Return instructions, one per line, for adding a NIC to a bridge that meshd does not manage."""
    if owner is None:
        add = shell.quote_command("ip", "link", "set", nic, "master", bridge)
        return [f"add the port with: {add}; or create another bridge with meshctl bridge create"]
    if owner.program == NETPLAN:
        return [f"add {nic} to bridges: {bridge}: interfaces: in /etc/netplan, then netplan try"]
    if owner.program == NETWORK_MANAGER:
        add, start = _nmcli_port_commands(bridge, nic)
        return [f"{add} connection.autoconnect-priority 1", start]
    if owner.program == IFUPDOWN:
        restart = f"ifdown {quote(bridge)}; ifup {quote(bridge)}"
        return [f"add {nic} to bridge_ports of iface {bridge} in {owner.file}, then {restart}"]
    return _networkd_port_commands("/etc/systemd/network/00-", bridge, nic)


def remove_port_instructions(owner: InterfaceManager | None, bridge: str, nic: str) -> str:
    """Return instructions for removing a NIC from a bridge that meshd does not manage."""
    if owner is None:
        return f"remove the port with: {shell.quote_command('ip', 'link', 'set', nic, 'nomaster')}"
    return f"remove {nic} from {bridge} in the configuration of {owner.program}"


def unmanage_commands(owner: InterfaceManager, bridge: str, nic: str = "") -> list[str]:
    """Return the commands that make a network manager ignore meshd's bridge and the NIC ``nic``."""
    if owner.program == NETWORK_MANAGER:
        names = [name for name in (bridge, nic) if name]
        text = f"[keyfile]\nunmanaged-devices+={';'.join(f'interface-name:{name}' for name in names)}\n"
        file = f"/etc/NetworkManager/conf.d/meshd-{'-'.join(names)}.conf"
        return [_write_file_command(file, text), "nmcli general reload"]
    text = f"[Match]\nName={bridge}\n\n[Link]\nUnmanaged=yes\n"
    return [_write_file_command(f"/etc/systemd/network/00-{bridge}.network", text), "networkctl reload"]


def ifupdown_boot_advice(owner: InterfaceManager, bridge: str, nic: str) -> str:
    """Explain how ifupdown's configuration of a NIC interacts with meshd's bridge."""
    text = (
        f"{owner.file} still configures {nic} at boot, and {bridge} then takes it over: do not run ifdown "
        f"{nic} or restart networking, which fails (without harm) because the default route is on {bridge}"
    )
    return text + (f"; the DHCP lease is renewed on {nic} and then moved to {bridge}" if owner.dhcp else "")
