"""Tells the user which published ports are closed on a host, and how to open them."""

import contextlib
from collections.abc import Collection, Sequence
from typing import TypedDict

from meshctl.client import Client
from meshctl.errors import CommandError
from meshctl.report import note, warn
from meshctl.table import abbreviate_names

WITHHELD = (
    "a host that joins opens no earlier port, unless it is on a private LAN that has the port already; "
    "to open one, publish it with @* or @HOST,..."
)


class ClosedPort(TypedDict):
    """An entry of GET /v1/closed-ports."""

    host: str
    owner: str
    ports: str
    addresses: list[str]
    open_to_some: bool
    command: str


def describe(port: ClosedPort, hosts: Sequence[str] = ()) -> str:
    """Say where a port is closed, and how to open it. Without ``hosts``, it is this host's."""
    state = "open only to some clients" if port["open_to_some"] else "closed"
    at = f" at {abbreviate_names(port['addresses'])}" if port["addresses"] else ""
    firewall = f" in the firewall of {', '.join(hosts)}" if hosts else ""
    advice = f"to open it{' to all' if port['open_to_some'] else ''}, run{' there' if hosts else ''}"
    return f"{port['ports']} of {port['owner']} is {state}{at}{firewall}; {advice}: {port['command']}"


def warn_about(client: Client, owners: Collection[str] = (), **filters: str | int) -> None:
    """Warn of the closed ports that match the API's ``filters``, and belong to ``owners`` if there are any.

    The command has done its work, so an error is ignored.
    """
    hosts: dict[str, list[ClosedPort]] = {}
    with contextlib.suppress(CommandError):
        for port in client.get("closed-ports", **filters):
            if not owners or port["owner"] in owners:
                hosts.setdefault(describe(port), []).append(port)
    warn(*(f"port {describe(same[0], [each['host'] for each in same])}" for same in hosts.values()))


def note_withheld_services(client: Client) -> None:
    """Name the services that this host does not publish, because it joined later."""
    with contextlib.suppress(CommandError):  # the host has joined in any case
        if services := client.get("withheld-services"):
            note(f"this host does not publish {abbreviate_names(services)}: {WITHHELD}")
