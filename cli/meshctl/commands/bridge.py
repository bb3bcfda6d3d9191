"""``meshctl bridge``: LAN bridges for virtual machines, with the host's NICs as ports."""

from http import HTTPStatus

import click

from meshctl import batch
from meshctl.group import SuggestingGroup
from meshctl.listing import Column, ListTable, Record
from meshctl.output import Invocation
from meshctl.params import DURATION, IFNAME, WORD
from meshctl.report import body_noting_if_existed, delete_or_note_missing, note, warn


def _port(port: Record) -> str:
    name, state, left = (port.get(key) for key in ("name", "state", "seconds_left"))
    if left is not None:
        return f"{name} ({state}, rollback in {left:.0f} s)"
    return f"{name} (missing)" if state == "missing" else str(name)


BRIDGES = ListTable(
    Column("NAME", "name"),
    Column("STATE", "state"),
    Column("MAC", "mac", wide=True),
    Column("MTU", "mtu", wide=True),
    Column("PORTS", lambda bridge: [*map(_port, bridge.get("ports") or [])]),
    Column("OTHERS", "others", wide=True),
)


@click.group(cls=SuggestingGroup)
def bridge() -> None:
    """Manage LAN bridges, which connect virtual machines and macvlan networks to the physical network."""


@bridge.command()
@click.argument("name", type=IFNAME)
@click.pass_obj
def create(invocation: Invocation, name: str) -> None:
    """Create the bridge NAME on this host, without ports."""
    response = invocation.client.post("bridges", body={"name": name})
    BRIDGES.show(invocation, body_noting_if_existed(response, f"bridge {name} already exists"))


@bridge.command("ls")
@BRIDGES.command
def list_bridges(invocation: Invocation) -> list[Record]:
    """List meshd's LAN bridges on this host and their ports."""
    return invocation.client.records("bridges")


@bridge.command()
@batch.names_argument("names")
@click.pass_context
def rm(ctx: click.Context, names: tuple[str, ...]) -> None:
    """Remove bridges that have no ports."""
    batch.delete_each_and_exit(ctx, "bridges", names)


@bridge.group(cls=SuggestingGroup)
def port() -> None:
    """Add a host interface to a bridge, or remove it."""


@port.command()
@click.argument("bridge", metavar="BRIDGE", type=WORD)
@click.argument("interface", metavar="INTERFACE", type=WORD)
@click.option(
    "--confirm-within",
    "within_s",
    type=DURATION,
    default="60s",
    show_default=True,
    help="Roll the change back unless `meshctl bridge confirm` is run within this time.",
)
@click.pass_obj
def add(invocation: Invocation, bridge: str, interface: str, within_s: float) -> None:
    """Add INTERFACE to BRIDGE as a port.

    The bridge takes over the interface's MAC, addresses and routes. Open connections are not interrupted.
    """
    wanted = {"bridge": bridge, "interface": interface, "confirm_within_s": within_s}
    status, made = invocation.client.post("bridges", "ports", body=wanted)
    warn(*made.get("warnings") or [])
    if status == HTTPStatus.OK:
        note(f"{interface} is already a port of {bridge}")
        ports = {port.get("name"): port for port in made.get("ports") or []}
        within_s = round(ports.get(interface, {}).get("seconds_left") or 0)
    if within_s:
        warn(
            f"the change to {interface} is rolled back in {within_s:g} s unless you run `meshctl bridge "
            "confirm`"
        )
    BRIDGES.show(invocation, made)


@port.command("rm")
@click.argument("bridge", metavar="BRIDGE", type=WORD)
@click.argument("interface", metavar="INTERFACE", type=WORD)
@click.pass_obj
def remove(invocation: Invocation, bridge: str, interface: str) -> None:
    """Remove INTERFACE from BRIDGE.

    The interface regains its addresses and routes. Open connections are not interrupted.
    """
    answer = delete_or_note_missing(
        lambda: invocation.client.delete("bridges", "ports", interface, bridge=bridge)
    )
    invocation.emit(answer, list)


@bridge.command()
@click.pass_obj
def confirm(invocation: Invocation) -> None:
    """Confirm the last added port, so that it is not rolled back.

    Run this once you have checked that the host is still reachable.
    """
    client = invocation.client
    ports = [port for each in client.get("bridges") for port in each.get("ports") or []]
    _, kept = client.post("bridges", "confirm")
    if all(port.get("seconds_left") is None for port in ports):
        note("no port is waiting for confirmation; existing ports are kept")
    BRIDGES.show(invocation, kept)
