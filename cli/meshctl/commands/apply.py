"""``meshctl apply`` and ``export``: the cluster's configuration as a TOML file, which the daemon parses."""

import base64
import io
import os
import sys
from collections.abc import Iterator
from typing import Any

import click

from meshctl import closedports
from meshctl.client import Client
from meshctl.confirmation import offline_option
from meshctl.errors import Failed, WrongUsage, os_error_text
from meshctl.output import Invocation, write
from meshctl.params import WORD, reject_repeated_option
from meshctl.report import warn
from meshctl.table import escape_unprintable

FILE_MAX_BYTES = 64 << 20  # the daemon's limit
APPLY_S = 600.0  # request timeout: a large file is applied in many steps, and each waits for all hosts
MARKS = {"add": "+", "change": "~", "remove": "-"}


@click.command()
@click.option(
    "-f",
    "--file",
    type=click.Path(readable=False, allow_dash=True),
    required=True,
    multiple=True,
    callback=reject_repeated_option("concatenate the files: cat a.toml b.toml | meshctl apply -f -"),
    help="The TOML file, or - for standard input.",
)
@click.option(
    "--file-id",
    type=WORD,
    metavar="NAME",
    help="Recognise the file by this name instead of its path, as for a pipe or a fresh checkout.",
)
@click.option(
    "--dry-run", is_flag=True, help="Show the changes and run the file's tests, but change nothing."
)
@click.option(
    "--prune",
    is_flag=True,
    help="Remove everything in the cluster that the file does not mention, even networks and isolations.",
)
@click.option(
    "--remove-extra",
    is_flag=True,
    help="Remove objects that may have been deleted from the file, instead of refusing.",
)
@click.option(
    "--keep-extra",
    is_flag=True,
    help="Keep objects that may have been deleted from the file, instead of refusing.",
)
@offline_option
@click.pass_obj
def apply(
    invocation: Invocation,
    file: str,
    file_id: str | None,
    dry_run: bool,
    prune: bool,
    remove_extra: bool,
    keep_extra: bool,
    offline: str | None,
) -> None:
    """Make the cluster's networks, services, clients, DNS records and policy match a file.

    The command prints the differences. If the file has an error or one of its tests fails, nothing is
    changed. docs/guides/apply.md describes the format, and `meshctl export` writes it.

    A rule, service, client or DNS name that you delete from the file is removed from the cluster. If meshd
    cannot tell whether such an object came from this file, the command lists it and changes nothing.

    If an affected host does not confirm a restriction, the changes are kept, but the command fails.
    """
    if remove_extra and keep_extra:
        raise WrongUsage("--remove-extra cannot be combined with --keep-extra")
    name = "standard input" if file == "-" else _printable(file)
    content = base64.b64encode(_read(file, name)).decode()
    body = {"name": name[-255:], "content": content, "dry_run": dry_run, "prune": prune}
    body["path"] = _printable(file_id or _lasting_path(file))[-255:]
    if remove_extra or keep_extra:
        body["extra"] = "keep" if keep_extra else "remove"
    result = Client(invocation.socket, timeout_s=APPLY_S).post("apply", body=body, offline=offline)[1]
    warn(*result["warnings"])
    invocation.emit(result, lambda: _change_lines(result))
    services = {f"service {each['name']}" for each in result["changes"] if each["kind"] == "service"}
    if services and not dry_run:
        closedports.warn_about(invocation.client, services, all=1)


def _printable(path: str) -> str:
    return escape_unprintable(path.encode(errors="replace").decode())


def _lasting_path(file: str) -> str:
    """Return the path by which the daemon recognises the file next time, or "" for a pipe."""
    path = os.path.abspath(file)
    is_descriptor = path.startswith(("/dev/stdin", "/dev/fd/", "/proc/"))
    return "" if file == "-" or is_descriptor or not os.path.isfile(path) else path


def _read(path: str, name: str) -> bytes:
    try:
        if path == "-":
            content = sys.stdin.buffer.read(FILE_MAX_BYTES + 1) if sys.stdin else b""
        else:
            with open(path, "rb") as file:
                content = file.read(FILE_MAX_BYTES + 1)
    except OSError as error:
        raise Failed(f"{name} cannot be read: {os_error_text(error)}", unchanged=True) from None
    if len(content) > FILE_MAX_BYTES:
        raise Failed(f"{name} is larger than {FILE_MAX_BYTES >> 20} MiB", unchanged=True)
    return content


def _change_lines(result: dict[str, Any]) -> Iterator[str]:
    for change in result["changes"]:
        detail = f": {change['detail']}" if change["detail"] else ""
        yield f"{MARKS[change['action']]} {change['kind']} {change['name']}{detail}"
    count = len(result["changes"])
    tests = result["tests"]
    passed = f"{tests} test{'s' * (tests > 1)} passed; " if tests else ""
    changes = f"{count} change{'s' * (count > 1)} {'would be made' if result['dry_run'] else 'made'}"
    yield passed + (changes if count else "no changes")


@click.command()
@click.pass_obj
def export(invocation: Invocation) -> None:
    """Print the cluster's networks, services, clients, DNS records and policy as a file for `meshctl apply`.

    The output includes this host's bridge networks, but not those of other hosts.
    """
    found = Client(invocation.socket, timeout_s=APPLY_S).get("export")
    warn(*found.get("warnings", ()))
    if invocation.output == "json":
        invocation.emit(found, list)
    else:
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(encoding="utf-8")  # TOML must be UTF-8, regardless of the locale
        write(found["toml"])
