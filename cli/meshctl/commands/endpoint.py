"""``meshctl endpoint``: lists and drains endpoints, and looks them up by id, id prefix or name."""

import time
from typing import Any

import click

from meshctl import batch
from meshctl.client import Client
from meshctl.errors import Failed, NotFound, WrongUsage
from meshctl.group import SuggestingGroup, combine_options
from meshctl.listing import LABELS, Column, ListTable, Record
from meshctl.output import Invocation
from meshctl.params import DURATION, ENDPOINT, MEMBER, NETWORK
from meshctl.progress import progress
from meshctl.report import warn
from meshctl.table import abbreviate_names, format_value, key_value_lines

RUNTIME_ID = 12  # container ids are shortened to this length, as runtimes do
SHORT_ID = 8  # errors shorten endpoint ids to this length; `endpoint inspect` accepts such a prefix
WAIT_S = 60.0
# How long a drain waits before it first counts connections, so that those still being opened are included.
FIRST_PAUSE_S = 0.1
LONGEST_PAUSE_S = 1.0


def _ips_without_prefix_length(found: Record) -> list[str]:
    return [ip.partition("/")[0] for ip in found.get("ips", ())]


def _runtime_cell(found: Record) -> str:
    return f"{found.get('runtime', '')} {found.get('runtime_id', '')[:RUNTIME_ID]}".strip()


def _state_cell(found: Record) -> object:
    readiness = found.get("readiness", "ready")
    return found.get("state") if readiness == "ready" else [found.get("state"), readiness]


ENDPOINTS = ListTable(
    Column("NAME", "name", cut=True),
    Column("ID", "id", wide=True),
    Column("NETWORK", "network", cut=True),
    Column("HOST", "host", cut=True),
    Column("IPS", _ips_without_prefix_length),
    Column("STATE", _state_cell),
    Column("ALIASES", "aliases", wide=True),
    Column("MAC", "mac", wide=True),
    Column("PUBLISHED", "published", wide=True),
    Column("RUNTIME", _runtime_cell, wide=True),
    LABELS,
    quiet="ID",
)
# The fields that the default table and --quiet use. Decoding only these speeds up long lists.
PLAIN_KEYS = ("id", "name", "network", "host", "ips", "state", "readiness")

one_endpoint = combine_options(
    click.argument("name", type=ENDPOINT, metavar="ID|NAME"),
    click.option("--network", type=NETWORK, help="Look for the endpoint only on this network."),
    click.option("--host", type=MEMBER, help="Look for the endpoint only on this host."),
)


@click.group(cls=SuggestingGroup)
def endpoint() -> None:
    """List, inspect and drain endpoints.

    An endpoint is one container's interface on one network.
    """


@endpoint.command("ls")
@ENDPOINTS.command
@click.option("--network", type=NETWORK, help="Show only endpoints on this network.")
@click.option("--host", type=MEMBER, help="Show only endpoints on this host.")
def list_endpoints(invocation: Invocation, network: str | None, host: str | None) -> list[Record]:
    """List the endpoints of all hosts."""
    options = click.get_current_context().params
    plain = invocation.output == "table" and not any(map(options.get, ("filters", "template", "sort")))
    keys = PLAIN_KEYS if plain else ()
    return invocation.client.records("endpoints", keys=keys, network=network, host=host)


@endpoint.command()
@batch.names_argument("ids", ENDPOINT, metavar="ID|NAME...")
@click.pass_context
def inspect(ctx: click.Context, ids: tuple[str, ...]) -> None:
    """Show details of endpoints, given by id, id prefix or name."""
    there = ctx.obj.client.get("endpoints")
    batch.run_for_each_name(ctx, ids, lambda wanted: find_endpoint(there, wanted), detail_lines)


@endpoint.command()
@one_endpoint
@click.option("--wait", is_flag=True, help="Wait until its connections through services have ended.")
@click.option("--timeout", type=DURATION, help="Time limit for --wait.  [default: 60s]")
@click.pass_obj
def drain(
    invocation: Invocation, /, name: str, wait: bool, timeout: float | None, **where: str | None
) -> None:
    """Stop sending new connections to an endpoint of any host.

    Services skip the endpoint. If other endpoints share its DNS name, DNS answers omit it. Open TCP
    connections continue, and UDP flows move to a ready backend. The endpoint can still be reached at its own
    address, and --wait does not count such direct connections.
    """
    if timeout is not None and not wait:
        raise WrongUsage("--timeout has no effect without --wait", "add --wait")
    found = set_draining(invocation.client, _find_id(invocation.client, name, where), "drain")
    if wait:
        with progress("waiting for its connections to end"):
            wait_until_drained(invocation.client, found, WAIT_S if timeout is None else timeout)
    state = "is drained and has no connections through services" if wait else "is draining"
    invocation.emit(
        found, lambda: [f"{format_value(found['name'])} on {format_value(found['host'])} {state}"]
    )


@endpoint.command()
@one_endpoint
@click.pass_obj
def undrain(invocation: Invocation, /, name: str, **where: str | None) -> None:
    """Let a drained endpoint receive new connections again."""
    found = set_draining(invocation.client, _find_id(invocation.client, name, where), "undrain")
    invocation.emit(
        found, lambda: [f"{format_value(found['name'])} on {format_value(found['host'])} is not draining"]
    )


def _find_id(client: Client, name: str, where: dict[str, str | None]) -> str:
    return str(find_endpoint(client.get("endpoints", **where), name)["id"])


def set_draining(client: Client, id_: str, action: str) -> dict[str, Any]:
    """Drain or undrain an endpoint, and warn if some hosts have not confirmed the change."""
    found: dict[str, Any] = client.for_all_hosts().post("endpoints", action, id_)[1]
    if found["unconfirmed"]:
        warn(f"not yet confirmed by {abbreviate_names(found['unconfirmed'])} (meshctl members)")
    return found


def wait_until_drained(client: Client, drained: Record, timeout_s: float) -> None:
    """Wait until a draining endpoint has no connections. Raises Failed after the timeout."""
    left = wait_until_idle(client, drained["id"], timeout_s)
    if left["open"] or left["unanswered"]:
        why = f"open connections: {left['open']}" if left["open"] else "its connections cannot be counted"
        silent = f"; no answer from {abbreviate_names(left['unanswered'])}" if left["unanswered"] else ""
        raise Failed(
            f"{drained['name']} is still draining ({why}{silent})",
            "wait longer with --timeout, or stop the container anyway",
        )
    if unreachable := left.get("unreachable"):
        warn(f"connections through {abbreviate_names(unreachable)} were not counted: off or unreachable")


def wait_until_idle(client: Client, endpoint: str, timeout_s: float) -> dict[str, Any]:
    """Poll until no host has a connection to the endpoint, or until the timeout.

    Returns the daemon's last response, which has the number of open connections.
    """
    deadline = time.monotonic() + timeout_s
    pause = FIRST_PAUSE_S
    while True:
        time.sleep(pause)
        try:
            found: dict[str, Any] = client.get("endpoints", "connections", endpoint)
        except NotFound:  # the endpoint has been removed
            return {"open": 0, "unanswered": []}
        left = deadline - time.monotonic()
        if left <= 0 or not (found["open"] or found["unanswered"]):
            return found
        pause = min(1.5 * pause, LONGEST_PAUSE_S, left)


def find_endpoint(endpoints: list[dict[str, Any]], wanted: str) -> dict[str, Any]:
    """Look up an endpoint by full id, then by name or alias, then by id prefix.

    Raises Failed if there is no match or more than one.
    """
    start = wanted.lower()
    for matching in (
        [found for found in endpoints if found.get("id") == start],
        [found for found in endpoints if wanted in (found.get("name"), *found.get("aliases", ()))],
        [found for found in endpoints if str(found.get("id", "")).startswith(start)],
    ):
        if len(matching) == 1:
            return matching[0]
        if matching:
            shown = [f"{each['id'][:SHORT_ID]} on {each.get('host', '-')}" for each in matching]
            raise Failed(
                f"{wanted} matches {len(matching)} endpoints: {abbreviate_names(shown)}",
                "give the id, or a longer prefix of it",
            )
    raise NotFound(f"no such endpoint: {wanted}", "meshctl endpoint ls")


def detail_lines(found: dict[str, Any]) -> list[str]:
    """Format an endpoint's details as text."""
    optional = ("why", "runtime", "runtime_id", "allow", "labels", "labels_pending", "readiness_reason")
    shown = {name: value for name, value in found.items() if value or name not in optional}
    return key_value_lines((name.replace("_", " "), value) for name, value in shown.items())
