"""Commands that control the daemon and a host's membership: reload, drain, undrain, leave and forget."""

import contextlib
from typing import Any

import click

from meshctl import cutoff, terminal
from meshctl.client import Client
from meshctl.errors import Failed, Unreachable
from meshctl.output import Invocation, forget_host_command_line
from meshctl.params import MEMBER
from meshctl.progress import progress
from meshctl.report import note, warn
from meshctl.setup import dockernetworks, systemd
from meshctl.table import abbreviate_names, format_value

UNITS_SOCKET = "/run/meshd/api.sock"  # the socket of the daemon that systemd runs


@click.command()
@cutoff.yes_option
@click.pass_obj
def reload(invocation: Invocation, yes: bool) -> None:
    """Reload the daemon's configuration file.

    Settings that can change at run time take effect immediately. The others are listed, and take effect after
    a restart. If the file is invalid, nothing changes.

    The command warns if a setting may cut off a network that is in use. On a terminal, it asks first.
    """
    warned = []
    if terminal.interactive() and not yes:
        with contextlib.suppress(Failed):  # the reload reports the same error
            warned = invocation.client.get("reload")["warnings"]
    if warned:
        warn(*warned)
        cutoff.ask_to_continue(invocation, "undo the change in meshd.toml, which a restart would apply too")
    _, found = invocation.client.post("reload")
    warn(*(each for each in found.get("warnings", ()) if each not in warned))
    invocation.emit(found, lambda: _reload_lines(found))


def _reload_lines(found: dict[str, Any]) -> list[str]:
    lines = [f"changed: {_format_setting_change(each)}" for each in found.get("changed") or []]
    lines += [f"needs a restart: {_format_setting_change(each)}" for each in found.get("restart") or []]
    lines += [f"note: {format_value(note)}" for note in found.get("notes") or []]
    return lines or ["nothing has changed"]


def _format_setting_change(change: dict[str, Any]) -> str:
    values = (change.get(key) for key in ("before", "after"))
    before, after = ("(default)" if value is None else format_value(value) for value in values)
    return f"{change.get('key')}: {before} -> {after}"


@click.command()
@click.pass_obj
def drain(invocation: Invocation) -> None:
    """Stop accepting new endpoints on this host.

    Existing endpoints keep working, and the host remains a member. It stays drained, even across restarts,
    until you run `meshctl undrain`. If it holds LAN addresses of services, the command waits until other
    hosts have taken them, and warns if that fails.
    """
    found = _set_draining(invocation.client, True)
    warn(*found.get("warnings", ()))
    line = f"this host accepts no new endpoints; {found.get('endpoints')} still here (meshctl endpoint ls)"
    invocation.emit(found, lambda: [line])


@click.command()
@click.pass_obj
def undrain(invocation: Invocation) -> None:
    """Accept new endpoints on this host again, after `meshctl drain`."""
    found = _set_draining(invocation.client, False)
    invocation.emit(found, lambda: ["this host accepts new endpoints"])


def _set_draining(client: Client, wanted: bool) -> Any:
    """Drain or undrain this host and return the response. Prints a note if it was already in that state."""
    if client.get("status")["host"]["draining"] == wanted:
        note("this host is already draining" if wanted else "this host is not draining")
    return client.post("drain" if wanted else "undrain")[1]


@click.command()
@cutoff.yes_option
@click.pass_obj
def leave(invocation: Invocation, yes: bool) -> None:
    """Remove this host from the cluster.

    Its endpoints are removed, its address blocks are transferred to other hosts, and its daemon stops. If
    it has endpoints, or is the last relay between hosts behind NAT, the command says so and, on a terminal,
    asks before it continues.
    """
    try:
        cutoff.confirm_disconnect(invocation, None, yes=yes)
        with progress("leaving the cluster"):
            _, found = invocation.client.for_all_hosts().post("leave")
            if invocation.socket == UNITS_SOCKET:
                # Wait for the daemon to exit, so that an immediate `meshctl join` cannot reach it.
                systemd.wait_for_exit_after_leave()
    except Unreachable:
        if invocation.socket != UNITS_SOCKET or not systemd.has_left_cluster():
            raise
        note("this host has already left the cluster")
        found = {"handed_on": [], "unconfirmed": []}
    warn(*found.get("warnings", ()))
    if (
        invocation.socket == UNITS_SOCKET
        and systemd.is_init_system()
        and (left := dockernetworks.meshd_network_names())
    ):
        warn(
            f"Docker still has networks of meshd ({', '.join(left)}), on which no container can start; "
            "unless this host will rejoin, remove their containers, then run: meshctl docker rm --all"
        )
    invocation.emit(found, lambda: _leave_lines(found))


def _leave_lines(found: dict[str, Any]) -> list[str]:
    lines = [f"transferred: {_handover_line(each)}" for each in found.get("handed_on") or []]
    if silent := found.get("unconfirmed"):
        lines.append(f"not confirmed by {abbreviate_names(silent)}: the other hosts will inform them")
    return [
        *lines,
        "this host has left the cluster and its daemon is stopping",
        "if systemd starts it at boot: systemctl disable meshd",
    ]


def _handover_line(each: dict[str, Any]) -> str:
    return (
        f"{format_value(each.get('network'))}: "
        f"{format_value(each.get('block'))} -> {format_value(each.get('to'))}"
    )


@click.command()
@click.argument("host", type=MEMBER)
@click.option("--fenced", is_flag=True, help="Confirm that the host is off and will stay off.")
@cutoff.yes_option
@click.pass_obj
def forget(invocation: Invocation, host: str, fenced: bool, yes: bool) -> None:
    """Remove a permanently stopped host from the cluster.

    HOST is a name, an id or an id prefix. Its endpoints are removed. Other hosts reuse its addresses once
    they have compared their records with all remaining hosts. If HOST were still running, addresses would be
    assigned twice. If HOST has endpoints, the command lists them and, on a terminal, asks for confirmation.

    A forgotten host cannot return with its old identity. To join it as a new host, first remove
    /var/lib/meshd and /run/meshd/state on it. The keyring on its disk still works, so use `meshctl expel`
    for a machine that is stolen, sold or discarded.
    """
    if fenced:  # without --fenced the daemon refuses, so there is nothing to confirm
        cutoff.confirm_disconnect(invocation, host, yes=yes, unless_alive=True)
    _, found = invocation.client.post("forget", body={"host": host, "fenced": fenced})
    note(
        "the keyring on that machine still lets it join as a new host; "
        f"unless its disk is wiped or stays with you, run: meshctl expel {format_value(found.get('id'))}"
    )
    invocation.emit(
        found, lambda: [f"host {format_value(found.get('name'))} is forgotten", *block_handover_lines(found)]
    )


def block_handover_lines(found: dict[str, Any]) -> list[str]:
    """Describe which hosts receive the address blocks of a forgotten or expelled host."""
    blocks = found.get("blocks") or []
    away = {format_value(each.get("to")): format_value(each["away"]) for each in blocks if each.get("away")}
    return [
        *(f"transferred: {_handover_line(each)}" for each in blocks),
        *(
            f"{name} has {state}: the address blocks transferred to it stay unused until it returns; "
            f"if it will never return: {forget_host_command_line(name)}"
            for name, state in sorted(away.items())
        ),
        *(
            f"the takeover is waiting for {name}, which has failed: start it, or if it is permanently off: "
            f"{forget_host_command_line(name)}"
            for name in map(format_value, found.get("waiting_for") or [])
            if name not in away
        ),
    ]
