"""Tells the user how to install a missing program with this host's package manager."""

import platform
from typing import NamedTuple


class Package(NamedTuple):
    """A program, and its package for each package manager."""

    name: str  # for a host whose package is unknown
    apt: str
    dnf: str = ""  # empty if RHEL and Fedora have no common name for it


BUSYBOX = Package("a statically linked busybox", apt="busybox-static", dnf="busybox")
DOCKER = Package("Docker Engine", apt="docker.io")
SYSTEMD = Package("systemd", apt="systemd", dnf="systemd")
TCPDUMP = Package("tcpdump", apt="tcpdump", dnf="tcpdump")
WIREGUARD_GO = Package("wireguard-go", apt="wireguard-go")


def install_hint(*packages: Package) -> str:
    """Return the command that installs the packages, or an instruction in words if there is none."""
    try:
        release = platform.freedesktop_os_release()
    except OSError:
        release = {}
    family = {release.get("ID"), *release.get("ID_LIKE", "").split()}
    if family & {"debian", "ubuntu"}:
        return "apt install " + " ".join(package.apt for package in packages)
    if family & {"fedora", "rhel"} and all(package.dnf for package in packages):
        return "dnf install " + " ".join(package.dnf for package in packages)
    return "install " + " and ".join(package.name for package in packages)
