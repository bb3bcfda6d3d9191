"""Reads network managers' files to find out which of them manages a device.

plan/host/managers.py interprets the files. Unreadable files count as empty. The files in /run identify
devices by ifindex, which is unique only within one network namespace. They therefore must not be visible to a
daemon in another namespace: `meshctl lab` gives each of its hosts an empty /run.
"""

from pathlib import Path

import msgspec

from meshd.core.plan.host import managers
from meshd.core.plan.host.bridges import Nic
from meshd.core.plan.host.managers import InterfaceManager

ROOT = Path("/")
NETDEV_FOLDERS = (
    "etc/systemd/network",
    "run/systemd/network",
    "usr/local/lib/systemd/network",
    "usr/lib/systemd/network",
)


def find_interface_manager(nic: Nic, root: Path | None = None) -> InterfaceManager | None:
    """Return the network manager that manages a device, or None. Blocks."""
    root = root or ROOT
    found = _detect_networkmanager(nic, root)
    if found is None or found.watches:
        found = (
            managers.parse_networkd_state(_read_text_or_empty(root / f"run/systemd/netif/links/{nic.index}"))
            or found
        )
    return found or next(
        (
            said
            for path, text in _ifupdown_config_files(root)
            if (said := managers.parse_ifupdown_config(text, path, nic.name))
        ),
        None,
    )


def manager_creating_bridge(bridge: str, root: Path | None = None) -> InterfaceManager | None:
    """Return the network manager that is configured to create a bridge with this name, or None. Blocks."""
    root = root or ROOT
    for folder in NETDEV_FOLDERS:
        for file in sorted((root / folder).glob("*.netdev")):
            if managers.netdev_creates_bridge(_read_text_or_empty(file), bridge):
                return managers.manager_of_networkd_file(f"/{file.relative_to(root)}")
    for path, text in _ifupdown_config_files(root):
        if managers.ifupdown_creates_bridge(text, bridge):
            return InterfaceManager(managers.IFUPDOWN, path)
    return None


def _detect_networkmanager(nic: Nic, root: Path) -> InterfaceManager | None:
    """Return an InterfaceManager if NetworkManager manages or watches a device, otherwise None.

    NetworkManager *watches* a device that another program has configured, and generates a profile named after
    that device. Only root can read the profile, so this function just checks that it exists.
    """
    found = managers.parse_network_manager_state(
        _read_text_or_empty(root / f"run/NetworkManager/devices/{nic.index}")
    )
    if found is None:
        return None
    made = root / "run/NetworkManager/system-connections"
    names = (f"{nic.name}.nmconnection", f"{nic.name}-{found.file}.nmconnection")
    return msgspec.structs.replace(found, watches=any((made / name).exists() for name in names))


def _ifupdown_config_files(root: Path) -> list[tuple[str, str]]:
    """Return the path (without ``root``) and text of interfaces(5) and of each file that it includes."""
    folder = root / "etc/network"
    text = _read_text_or_empty(folder / "interfaces")
    present = (
        [f"/{path.relative_to(root)}" for path in sorted(folder.rglob("*")) if path.is_file()] if text else []
    )
    taken_in = managers.ifupdown_included_files(text, "/etc/network", present)
    return [
        ("/etc/network/interfaces", text),
        *((path, _read_text_or_empty(root / path[1:])) for path in taken_in),
    ]


def _read_text_or_empty(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
