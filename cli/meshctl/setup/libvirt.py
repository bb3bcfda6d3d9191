"""Installs libvirt's hook on request, and lets libvirt's guests wait for the daemon at boot."""

import os
from pathlib import Path

from meshctl.client import Client
from meshctl.errors import Failed
from meshctl.setup import files, install, systemd

PACKAGED_HOOK = Path("/etc/libvirt/hooks/qemu.d/meshd")  # the Debian package's
LOCAL_HOOK = Path("/", install.PLACES[install.LIBVIRT_HOOK])
AUTOSTART = Path("/etc/libvirt/qemu/autostart")
BOOT_S = 600.0  # longer than the network's services wait before they let the boot continue


def enable_hook() -> Path:
    """Write the hook unless the Debian package's is active, and return its path. Raises Failed."""
    if os.access(PACKAGED_HOOK, os.X_OK):
        return PACKAGED_HOOK
    try:
        LOCAL_HOOK.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        files.replace_atomically(LOCAL_HOOK, install.shipped_file(install.LIBVIRT_HOOK).read_bytes(), 0o755)
    except OSError as error:
        raise Failed(f"{LOCAL_HOOK} cannot be written: {error.strerror}", "run the command as root") from None
    return LOCAL_HOOK


def wait_for_boot(client: Client, name: str, uuid: str) -> None:
    """Wait for a daemon that the boot has yet to start. Raises Failed if systemd starts the guest later.

    libvirt autostarts one guest at a time, so waiting would hold up the others, and the host's network may
    depend on one of them.
    """
    if not systemd.is_first_start_pending():
        return
    if (AUTOSTART / f"{name}.xml").exists() and _start_after_daemon(uuid):
        raise Failed(f"meshd has not started yet; systemd will start {name} as soon as it has")
    Client(client.path, BOOT_S).get("networks")  # systemd holds the socket meanwhile


def _start_after_daemon(uuid: str) -> bool:
    """Queue a guest's start. Return False if it is queued already: the caller is then a client of libvirt."""
    # virsh fails if such a client has started the guest meanwhile. That must not degrade the system's state.
    unit = [f"--unit=meshd-autostart-{uuid}", "-pAfter=meshd.service", "-pSuccessExitStatus=1"]
    start = ["virsh", "--connect=qemu:///system", "start", uuid]
    try:
        systemd.run_command("systemd-run", "--no-block", *unit, *start, hint="")
    except Failed:
        return False
    return True
