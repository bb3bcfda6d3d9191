"""Lets libvirt's guests wait for the daemon at boot."""

from pathlib import Path

from meshctl.client import Client
from meshctl.errors import Failed
from meshctl.setup import systemd

AUTOSTART = Path("/etc/libvirt/qemu/autostart")
BOOT_S = 600.0  # longer than the network's services wait before they let the boot continue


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
