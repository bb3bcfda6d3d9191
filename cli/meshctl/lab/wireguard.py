"""Runs wireguard-go on lab hosts, for machines whose kernel has no WireGuard."""

import os
import shutil
import subprocess
from pathlib import Path

from meshctl import packages
from meshctl.errors import Failed
from meshctl.lab.files import LAB_UID
from meshctl.lab.host import START_S, Host, wait_for

START = """
name=$1 user=$2 caps=-all,+net_admin
mkdir -p /run/wireguard
chown "$user" /run/wireguard
[ -e /run/tun ] || mknod -m 666 /run/tun c 10 200  # as udev has it on a real host
mount --bind /run/tun /dev/net/tun
exec setpriv --reuid="$user" --regid="$user" --clear-groups --no-new-privs \\
  --inh-caps=$caps --ambient-caps=$caps --bounding-set=$caps wireguard-go -f "$name"
"""
"""A shell script that does what systemd-run does in docs/guides/routing.md.

Its arguments are the device's name and the uid of the daemon's user.
"""


def device(host: Host) -> str:
    """Return the name of a host's WireGuard device. Its daemon must be running."""
    return f"mw{host.status()['host']['id'][:8]}"


def in_kernel() -> bool:
    """Return whether this machine's kernel has WireGuard."""
    modprobe = shutil.which("modprobe", path="/usr/sbin:/sbin")
    loaded = Path("/sys/module/wireguard").exists()
    return loaded or (modprobe is not None and subprocess.call([modprobe, "-q", "wireguard"]) == 0)


def in_userspace() -> bool:
    """Return whether this machine can run wireguard-go."""
    return os.access("/dev/net/tun", os.W_OK) and shutil.which("wireguard-go") is not None


def check() -> None:
    """Raise Failed if this machine has neither kind of WireGuard."""
    if not in_kernel() and not in_userspace():
        raise Failed(
            "hosts behind NAT need WireGuard, which this machine's kernel lacks; nothing was created",
            f"{packages.install_hint(packages.WIREGUARD_GO)}, and check that /dev/net/tun exists",
        )


def provide(host: Host) -> None:
    """Start wireguard-go on a running host of a lab with homes, unless the host has WireGuard already."""
    if host.lab.homes and not in_kernel() and host.run("ip", "link", "show", device(host)).returncode:
        start(host)


def start(host: Host) -> subprocess.Popen[bytes]:
    """Start wireguard-go on a host, and wait for its device. The process ends with the lab."""
    name = device(host)
    private = ("unshare", "--mount", "--propagation", "private")
    process = subprocess.Popen(
        host.argv(*private, "sh", "-euc", START, "sh", name, str(LAB_UID)),
        stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        start_new_session=True,  # it must outlive meshctl
    )  # fmt: skip
    wait_for(f"{name} on {host.name}", START_S, lambda: host.run("ip", "link", "show", name).returncode == 0)
    return process
