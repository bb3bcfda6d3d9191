"""Lists the containers that a command is about to disconnect, and asks first on a terminal."""

import sys
from contextlib import suppress
from typing import Any

import click

from meshctl import terminal
from meshctl.client import Client
from meshctl.errors import Failed
from meshctl.output import Invocation
from meshctl.report import warn
from meshctl.table import abbreviate_names, format_value, table

LISTED_MAX = 20

yes_option = click.option("-y", "--yes", is_flag=True, help="Do not ask before disconnecting containers.")


def confirm_disconnect(
    invocation: Invocation, host: str | None, *, yes: bool, unless_alive: bool = False
) -> bool:
    """List the endpoints of ``host`` (None: this host) on standard error. On a terminal, ask to continue.

    It also warns and asks if this host is the last relay between hosts behind NAT. With ``yes``, nothing is
    asked. With ``unless_alive``, nothing is listed or asked if the host is still running. Returns False if
    the daemon refuses to list the endpoints. Raises Unreachable, or Failed if the user declines.
    """
    client = invocation.client
    try:
        endpoints = client.get("endpoints", host=host or client.get("status")["host"]["id"])
    except Failed:  # for example, the host is unknown; the calling command reports that more clearly
        return False
    if unless_alive and all(each.get("state") == "up" for each in endpoints):
        return True
    if endpoints:
        _print_affected_endpoints(endpoints)
    if stranded := [] if host else _relayed_only_here(client):
        warn(
            f"this host relays for {abbreviate_names(stranded)}, "
            "and no other running host is outside NAT: their "
            "sites will lose each other; to avoid that, join another server first"
        )
    if (endpoints or stranded) and not yes:
        ask_to_continue(invocation)
    return True


def _relayed_only_here(client: Client) -> list[str]:
    """Return the hosts that this host relays for, if all other live hosts are behind NAT."""
    with suppress(Failed):
        alive = [each for each in client.get("members") if each.get("state") == "alive"]
        users = [name for each in alive if each.get("self") for name in each.get("relays_for", ())]
        if all(each.get("self") or each.get("behind_nat") or each.get("path") == "lan" for each in alive):
            return [*map(format_value, users)]
    return []


def _print_affected_endpoints(endpoints: list[dict[str, Any]]) -> None:
    warn(f"this disconnects {len(endpoints)} endpoint(s) on {format_value(endpoints[0]['host'])}:")
    rows = [(each["name"], each["network"], each["ips"]) for each in endpoints[:LISTED_MAX]]
    lines = table(("NAME", "NETWORK", "ADDRESSES"), rows)
    if len(endpoints) > LISTED_MAX:
        lines.append(f"and {len(endpoints) - LISTED_MAX} more: meshctl endpoint ls")
    click.echo("\n".join(lines), err=True)


def ask_to_continue(invocation: Invocation, instead: str = "stop the containers first") -> None:
    """On a terminal, raise Failed unless the user agrees to continue. Scripts are never asked."""
    if invocation.output == "json" or not terminal.interactive():
        return
    click.echo("Continue? [y/N] ", nl=False, err=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise Failed("cancelled", f"{instead}, or repeat the command with --yes", unchanged=True)
