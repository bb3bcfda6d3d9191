"""Commands that send one request and print the response: members, config, diff, metrics and version."""

import re
from typing import Any

import click

from meshctl import __version__, terminal
from meshctl.errors import EXIT_FAILED, Unreachable
from meshctl.listing import Column, ListTable, Record
from meshctl.output import Invocation
from meshctl.table import format_quantity, format_value, key_value_lines, table

NOTES = ("self", "degraded", "restarting", "draining")
USERS_NAMED_MAX = 3  # if more hosts use a relay, its note only counts them
DRIFT = ("missing", "stale")  # `meshctl diff` fails on these differences, but not on other programs' objects


def _format_member_address(member: Record) -> str | None:
    host = member.get("address")
    port = member.get("port")
    if not host or port is None:
        return host
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _nat_and_relay_notes(member: Record) -> list[str]:
    """Describe NAT and relays. A host that is reached at its own address gets no note."""
    public = f" at {member['public_address']}" if member.get("public_address") else ""
    notes = [f"behind-nat{public}"] if member.get("behind_nat") else []
    why = f" because {member['path_reason']}" if member.get("path_reason") else ""
    by_path = {"lan": "same-lan", "none": "no-path", "relay": f"relayed via {member.get('via')}{why}"}
    if why:
        by_path["nat"] = f"direct{why}"
    notes += [by_path[member["path"]]] if member.get("path") in by_path else []
    if users := member.get("relays_for"):
        notes.append(
            f"relays for {' '.join(users) if len(users) <= USERS_NAMED_MAX else f'{len(users)} hosts'}"
        )
    return notes


def _member_notes(member: Record) -> list[str]:
    notes = [*(note for note in NOTES if member.get(note)), *_nat_and_relay_notes(member)]
    if member.get("expelled"):
        return [*notes, "expelled"]
    if member.get("forgotten"):
        return [*notes, "forgotten"]
    return notes if member.get("admitted", True) else [*notes, "not-admitted"]


MEMBERS = ListTable(
    Column("NAME", "name", cut=True),
    Column("ID", "id", wide=True),
    Column("ADDRESS", _format_member_address),
    Column("STATE", "state"),
    Column("RTT", lambda member: format_quantity(member.get("rtt_ms"), "ms"), wide=True),
    Column("SEEN", lambda member: format_quantity(member.get("last_seen_s"), "s"), wide=True),
    Column("VERSION", "version"),
    Column("NOTES", _member_notes),
)


@click.command()
@MEMBERS.command
@click.option(
    "--all", "-a", "all_", is_flag=True, help="Include hosts that have left or were forgotten or expelled."
)
def members(invocation: Invocation, all_: bool) -> list[Record]:
    """List the cluster's hosts and their state, as seen from this host.

    A host that has left stays in the list for one minute. NOTES says which hosts are behind NAT, whether this
    host reaches them directly or through a relay, and why.
    """
    return [each for each in invocation.client.get("members") if all_ or not each.get("gone")]


def _pending_change_text(setting: Record) -> str | None:
    if setting.get("next") == setting.get("value"):
        return None
    return f"{format_value(setting.get('next'))} after a {setting.get('change')}"


SETTINGS = ListTable(
    Column("KEY", "key"),
    Column("VALUE", "value", cut=True),
    Column("FROM", lambda setting: "default" if setting.get("source") == "default" else "file"),
    Column("WAITING", _pending_change_text),
    Column("CHANGE", "change", wide=True),
    Column("FILE", lambda each: None if each.get("source") == "default" else each.get("source"), wide=True),
    quiet="KEY",
)


@click.command()
@SETTINGS.command
def config(invocation: Invocation) -> list[Record]:
    """Show the daemon's current settings, and whether each is a default or comes from a file.

    The WAITING column shows values that were changed in the file but are not in effect yet. They need
    `meshctl reload` or a restart. With -o wide, the CHANGE column shows which of the two each setting needs.
    """
    return invocation.client.records("settings")


@click.command()
@click.pass_context
def diff(ctx: click.Context) -> None:
    """Compare this host's kernel state with the desired state.

    The exit status is 0 if they match, and 1 if a kernel object is missing or stale. Foreign objects, which
    belong to other programs, are listed but do not affect the exit status.
    """
    found = ctx.obj.client.get("diff")
    ctx.obj.emit(found, lambda: _diff_lines(found))
    if any(found.get(kind) for kind in DRIFT):
        ctx.exit(EXIT_FAILED)


def _diff_lines(found: dict[str, Any]) -> list[str]:
    rows = [_finding_row(kind, finding) for kind in (*DRIFT, "foreign") for finding in found.get(kind) or []]
    head = ("STATE", "OBJECT", "WHAT", "WHY")
    return table(head, rows, coloured=terminal.supports_colour()) if rows else ["in sync"]


def _finding_row(kind: str, finding: object) -> list[object]:
    if isinstance(finding, dict):
        return [kind, *(finding.get(column) for column in ("object", "what", "why"))]
    return [kind, None, finding, None]


@click.command()
@click.pass_obj
def metrics(invocation: Invocation) -> None:
    """Print the daemon's metrics in the Prometheus text format.

    The output is the same as that of GET /metrics on the daemon's socket. With -o json, it is a list of
    objects with the keys "name", "labels" and "value".
    """
    text = invocation.client.text("/metrics")
    samples = [_parse_metric_sample(found) for line in text.splitlines() if (found := SAMPLE.fullmatch(line))]
    invocation.emit(samples, text.splitlines)


SAMPLE = re.compile(r"(?P<name>\w+)(?:\{(?P<labels>.*)\})? (?P<value>\S+)")
LABEL = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')


def _parse_metric_sample(found: re.Match[str]) -> dict[str, Any]:
    labels = dict(LABEL.findall(found["labels"] or ""))
    return {"name": found["name"], "labels": labels, "value": float(found["value"])}


@click.command()
@click.pass_obj
def version(invocation: Invocation) -> None:
    """Show the versions of meshctl and the daemon."""
    try:
        daemon = invocation.client.get("version").get("version")
    except Unreachable:
        daemon = None
    found = {"version": __version__, "daemon": daemon}
    invocation.emit(
        found, lambda: key_value_lines([("meshctl", __version__), ("meshd", daemon or "not reachable")])
    )
