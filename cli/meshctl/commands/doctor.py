"""``meshctl doctor``, which checks hosts for problems, and ``report``, which writes a diagnostic archive."""

import io
import subprocess
import tarfile
import time
from pathlib import Path
from typing import Any

import click

from meshctl import terminal
from meshctl.client import Client
from meshctl.errors import EXIT_FAILED, Failed, os_error_text
from meshctl.namespaces import evidence
from meshctl.output import Invocation
from meshctl.params import MEMBER
from meshctl.setup import swarm
from meshctl.table import abbreviate_names, format_value, table

COMMANDS: dict[str, tuple[str, ...]] = {
    "journal.txt": ("journalctl", "--unit=meshd", "--lines=5000", "--output=short-iso", "--no-pager"),
    "links.txt": ("ip", "-s", "-d", "link"),
    "addresses.txt": ("ip", "address"),
    "routes.txt": ("ip", "route", "show", "table", "all"),
    "routes6.txt": ("ip", "-6", "route", "show", "table", "all"),
    "rules.txt": ("ip", "rule"),
}
"""The commands whose output goes into the report, by file name. meshctl runs them, not the daemon."""
COMMAND_S = 10.0


@click.command()
@click.option("--host", type=MEMBER, help="Check this host (a name or id) instead of the local one.")
@click.option("--all", "everywhere", is_flag=True, help="Check all hosts.")
@click.pass_context
def doctor(context: click.Context, host: str | None, everywhere: bool) -> None:
    """Check this host for problems and suggest fixes.

    Each check is shown on one line. Problems come first, with a command that helps to fix them. With --all,
    passed checks are only counted, unless you add -o wide. The exit status is 1 if a check fails.
    """
    invocation: Invocation = context.obj
    with evidence.devices_checked_if_unreachable():
        found = _client_for_scope(invocation, everywhere).get("doctor", host=host, all=int(everywhere))
    if host is None:
        failures = sum(each["state"] == "fail" for each in found)
        found[failures:failures] = _swarm_findings(invocation.client, with_host=everywhere)
    invocation.emit(
        found,
        lambda: (
            _summary_lines(found)
            if everywhere and invocation.output != "wide"
            else _finding_lines(found, with_hosts=everywhere)
        ),
    )
    if any(each["state"] == "fail" for each in found):
        context.exit(EXIT_FAILED)


def _swarm_findings(client: Client, *, with_host: bool) -> list[dict[str, Any]]:
    """Check this host for collisions with a Docker Swarm, which the daemon cannot see."""
    try:
        settings = {each["key"]: each["value"] for each in client.get("settings")}
    except Failed:  # as with an invalid meshd.toml, which the daemon's checks report
        return []
    host = settings["host.name"] if with_host else ""
    return [
        {"check": "Swarm", "state": "warn", "detail": detail, "remedy": "", "host": host}
        for detail in swarm.find_collisions(settings)
    ]


def _client_for_scope(invocation: Invocation, everywhere: bool) -> Client:
    return invocation.client.for_all_hosts() if everywhere else invocation.client


def _summary_lines(found: list[dict[str, Any]]) -> list[str]:
    """List the problems of all hosts, failures first, and sum up the other checks."""
    problems = [each for state in ("fail", "warn") for each in found if each["state"] == state]
    passed = sum(each["state"] == "ok" for each in found)
    absent = sorted({each["check"] for each in found if each["state"] == "absent"})
    hosts = len({each.get("host") for each in found})
    summary = f"{passed} of {len(found)} checks passed on {hosts} host{'' if hosts == 1 else 's'}"
    return [
        *(_finding_lines(problems, with_hosts=True) if problems else ["no problems found"]),
        f"{summary}; meshctl doctor --all -o wide lists them",
        *([f"absent on some hosts: {format_value(absent)}"] if absent else []),
    ]


def _finding_lines(found: list[dict[str, Any]], *, with_hosts: bool) -> list[str]:
    """Format each finding as a line, followed by a line with its remedy if it has one."""
    rows = [
        [*([each.get("host")] if with_hosts else []), each["state"], each["check"], each["detail"]]
        for each in found
    ]
    head = (*(["HOST"] if with_hosts else []), "STATE", "CHECK", "DETAIL")
    lines = table(head, rows, coloured=terminal.supports_colour())
    shown = lines[:1]
    for line, each in zip(lines[1:], found, strict=True):
        shown.append(line)
        if each.get("remedy"):
            shown.append(f"    run: {format_value(each['remedy'])}")
    return shown


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--all", "everywhere", is_flag=True, help="Include reports from the daemons of all other hosts."
)
@click.pass_obj
def report(invocation: Invocation, file: Path, everywhere: bool) -> None:
    """Write a diagnostic archive to FILE, to attach to a bug report.

    The archive (tar.gz) contains this host's state, events, kernel network configuration and meshd's log. It
    includes names and addresses, but no keys.
    """
    found = _client_for_scope(invocation, everywhere).get("report", all=int(everywhere))
    own = found.setdefault(Client(invocation.socket).get("status")["host"]["name"], {})
    own |= {name: _command_output(command) for name, command in COMMANDS.items()}
    try:
        with tarfile.open(file, "w:gz") as archive:
            for host, texts in sorted(found.items()):
                for name, text in sorted(texts.items()):
                    _add_to_archive(
                        archive,
                        f"meshd-report/{_safe_file_name(host)}/{_safe_file_name(name)}",
                        text.encode(),
                    )
    except OSError as error:
        raise Failed(f"{file} cannot be written: {os_error_text(error)}") from None
    size = file.stat().st_size
    document = {"file": str(file), "bytes": size, "hosts": sorted(found)}
    invocation.emit(
        document, lambda: [f"wrote {file}: {size // 1024 + 1} KiB, from {abbreviate_names(sorted(found))}"]
    )


def _safe_file_name(name: str) -> str:
    """Make a name that another host sent safe to use as one path component."""
    return name.replace("/", "_").strip(".") or "_"


def _add_to_archive(archive: tarfile.TarFile, name: str, content: bytes) -> None:
    entry = tarfile.TarInfo(name)
    entry.size, entry.mtime, entry.mode = len(content), int(time.time()), 0o644
    archive.addfile(entry, io.BytesIO(content))


def _command_output(command: tuple[str, ...]) -> str:
    """Run a command and return its output, or the reason why it could not be run."""
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, errors="replace", check=False, timeout=COMMAND_S
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"{error}\n"
    return done.stdout + done.stderr
