"""``meshctl dns``: static DNS names, and resolving container names on the host.

Containers resolve each other's names without these commands.
"""

from contextlib import suppress
from pathlib import Path

import click

from meshctl.confirmation import delete_and_warn, offline_option
from meshctl.errors import Failed
from meshctl.group import SuggestingGroup
from meshctl.listing import Column, ListTable, Record
from meshctl.output import Invocation
from meshctl.params import WORD
from meshctl.report import body_noting_if_existed, note
from meshctl.setup import systemd

NAMES = ListTable(Column("NAME", "name", cut=True), Column("ADDRESSES", "addresses"))
RESOLVED = "systemd-resolved"
ADDRESS = "169.254.53.53"
# The two ends of a veth pair. meshd's drop-in files make network managers ignore these names.
DEVICE, PEER = "moresolved", "mpresolved"
DEVICES = Path("/sys/class/net")
SETTINGS = {
    "default-route": "no", "domain": "~mesh.internal", "llmnr": "no", "mdns": "no", "dnssec": "no",
    "dnsovertls": "no", "dns": f"{ADDRESS}:7953",
}  # fmt: skip
HARMLESS = "this host resolves all other names as before"


@click.group(cls=SuggestingGroup)
def dns() -> None:
    """Manage static DNS names and the host's DNS setup.

    A static name lets all containers in the cluster look up an address that is not a container's, such as a
    server on the LAN. Containers get their own names automatically.
    """


@dns.command("ls")
@NAMES.command
def list_names(invocation: Invocation) -> list[Record]:
    """List the static DNS names."""
    return invocation.client.records("dns")


@dns.command()
@click.argument("name", type=WORD)
@click.argument("address", type=WORD)
@click.pass_obj
def add(invocation: Invocation, name: str, address: str) -> None:
    """Add a DNS name that resolves to ADDRESS in all containers.

    To give NAME several addresses, run the command once for each.
    """
    response = invocation.client.post("dns", body={"name": name, "address": address})
    NAMES.show(invocation, body_noting_if_existed(response, f"{name} already resolves to {address}"))


@dns.command()
@click.argument("name", type=WORD)
@click.argument("address", type=WORD, required=False)
@offline_option
@click.pass_obj
def rm(invocation: Invocation, name: str, address: str | None, offline: str | None) -> None:
    """Remove a static DNS name, or one of its addresses.

    If a host with endpoints does not confirm the removal, the command fails.
    """
    client = invocation.client.for_all_hosts()
    invocation.emit(
        delete_and_warn(lambda: client.delete("dns", name, address=address, offline=offline)), list
    )


@dns.command()
@click.pass_obj
def host(invocation: Invocation) -> None:
    """Let this host resolve container names as NAME.mesh.internal.

    This configures systemd-resolved, and changes nothing if systemd-resolved is not running. meshd's systemd
    unit runs this command at every start.
    """
    if runs := systemd.is_active(RESOLVED):
        _ensure_dns_interface()
        _configure_resolved()
    else:
        note(f"{RESOLVED} is not running on this host; nothing was changed")
    invocation.emit({"device": DEVICE if runs else ""}, list)


def _ensure_dns_interface() -> None:
    """Create or repair the interface to which systemd-resolved ties meshd's DNS settings. Raises Failed.

    It is a veth pair, because systemd-resolved ignores the loopback device and devices without carrier.
    Earlier versions created an empty bridge, which loses its carrier for good when udev changes its MAC.
    """
    if not _has_carrier():
        if (DEVICES / DEVICE).exists():
            systemd.run_command("ip", "link", "delete", DEVICE, hint=HARMLESS)
        systemd.run_command("ip", "link", "add", DEVICE, "type", "veth", "peer", "name", PEER, hint=HARMLESS)
        systemd.run_command("ip", "link", "set", PEER, "up", hint=HARMLESS)
    systemd.run_command("ip", "address", "replace", f"{ADDRESS}/32", "dev", DEVICE, hint=HARMLESS)
    systemd.run_command("ip", "link", "set", DEVICE, "up", hint=HARMLESS)


def _has_carrier() -> bool:
    try:
        return (DEVICES / DEVICE / "carrier").read_text().strip() == "1"
    except OSError:  # the device is missing or down
        return False


def _configure_resolved() -> None:
    """Make systemd-resolved send queries for mesh.internal to the daemon.

    The domain is set before the server address, so that the daemon never receives queries for other domains.
    On failure, this reverts the settings and raises Failed.
    """
    try:
        for setting, value in SETTINGS.items():
            systemd.run_command("resolvectl", setting, DEVICE, value, hint=HARMLESS)
    except Failed:
        with suppress(Failed):
            systemd.run_command("resolvectl", "revert", DEVICE, hint=HARMLESS)
        raise
