"""``meshctl flows``: who talks to whom in the cluster."""

import shutil
import time
from collections.abc import Callable
from functools import partial

import click

from meshctl import terminal
from meshctl.commands.events import RESTART_S
from meshctl.commands.status import container_names
from meshctl.commands.watch import CLEAR
from meshctl.errors import NotFound, NotReady, Unreachable
from meshctl.listing import Column, ListOptions, ListTable, Record
from meshctl.output import Invocation, write
from meshctl.params import ENDPOINT, NETWORK
from meshctl.report import note, warn
from meshctl.table import abbreviate_names, format_timestamp

FAILING = ("denied", "unresolved", "unanswered", "audit")
NOTE_LINES = 10  # for the time, the headings and the notes, some of which wrap
FOLLOW_S = 3.0  # well within the ten seconds for which hosts remember a closed connection


def _party_label(party: Record) -> str:
    if party["stopped"]:
        return f"{party['name']} (stopped)"
    if party["kind"] == "unknown":
        return f"{party['name']} (no endpoint)"
    if party["kind"] in ("service", "client") or (party["kind"] == "host" and party["hosts"]):
        return f"{party['name']} ({party['kind']})"
    return str(party["name"])


FLOWS = ListTable(
    Column("NETWORK", "network"),
    Column("FROM", lambda flow: _party_label(flow["from"]), by_word=True),
    Column(
        "TO",
        lambda flow: _party_label(flow["to"]) + (f" via {flow['via']}" if flow["via"] else ""),
        by_word=True,
    ),
    Column("PORT", "port", by_word=True),
    Column("OPEN", "open"),
    Column("CLOSED", "closed"),
    Column("FAILED", "unanswered"),
    Column("STATE", "state"),
    Column("FROM_HOSTS", lambda flow: flow["from"]["hosts"], wide=True),
    Column("TO_HOSTS", lambda flow: flow["to"]["hosts"], wide=True),
    Column("DENIED_PACKETS", "denied_packets", wide=True),
    Column("AUDITED_PACKETS", "audited_packets", wide=True),
    Column("TRACE", "trace", wide=True),
    quiet="FROM",
)


@click.command()
@click.option("--network", type=NETWORK, metavar="NETWORK", help="Show only the flows of this network.")
@click.option(
    "--project", metavar="NAME", help="Show only those of a Compose project or Kubernetes namespace."
)
@click.option(
    "--endpoint",
    type=ENDPOINT,
    metavar="NAME",
    help="Show only those from or to a container, PROJECT/SERVICE, service, host or address.",
)
@click.option("--expand", is_flag=True, help="List each replica and each outside address separately.")
@click.option("--follow", "-f", is_flag=True, help="Update the list every few seconds, until Ctrl-C.")
@FLOWS.options
def flows(
    invocation: Invocation, choice: ListOptions, expand: bool, follow: bool, **filters: str | None
) -> None:
    """List the connections of the whole cluster by caller, callee and port.

    Failing flows come first. FAILED counts the TCP connection attempts that were refused or got no reply,
    and STATE is then "unanswered". It is "denied" if a policy drops the flow, and "audit" if a policy in
    audit mode would. UDP and pings are only "sent", because their replies are not tracked.
    "unresolved" means that the caller's DNS lookup found no address.
    Warnings name the hosts and networks whose connections are missing.

    With --follow and -o json, each update is one line.
    """
    fetch = partial(invocation.client.for_all_hosts().get, "flows", expand=int(expand), **filters)
    found = fetch()
    while follow:
        if invocation.output != "json" and choice.write is None:
            on_terminal = terminal.width() > 0
            write(f"{CLEAR if on_terminal else ''}{format_timestamp(found['time'], local=on_terminal)}\n")
            if on_terminal:  # the failing flows come first, and must not scroll off the screen
                room = max(1, shutil.get_terminal_size().lines - NOTE_LINES - 2 * len(found["warnings"]))
                shown = choice.select(found["flows"])
                found["flows"] = shown[:room]
                if shown[room:]:
                    found["warnings"].append(f"only {room} of {len(shown)} flows fit on the screen")
        _print_flows(invocation, choice, found, expand)
        found = _wait_for_next_flows(fetch)
    _print_flows(invocation, choice, found, expand)


def _print_flows(invocation: Invocation, choice: ListOptions, found: Record, expand: bool) -> None:
    shown = choice.select(found["flows"])
    invocation.emit(
        found | {"flows": shown},
        partial(choice.write or partial(_format_flow_table, invocation, expand), shown),
    )
    if invocation.output == "json":
        return
    warn(*found["warnings"])
    if stopped := container_names(found["stopped"]):
        warn(f"calls by address to stopped containers may be missing: {abbreviate_names(stopped)}")
    if choice.write is None:
        note(
            "this covers open connections and the last {tcp} s (DNS, UDP and ping: {datagrams} s, "
            "denied: {denied} s)".format_map(found["look_back_s"])
        )
        if failing := next((each for each in shown if each["state"] in FAILING and each["trace"]), None):
            note(f"to find the cause, run on {failing['trace_host']}: {failing['trace']}")


def _format_flow_table(invocation: Invocation, expand: bool, shown: list[Record]) -> list[str]:
    """Format the flows. A narrow terminal loses the network's column, because cut names would be useless."""
    # Replicas may have the same name on each host.
    columns = [
        each._replace(wide=False) if expand and "HOSTS" in each.head else each for each in FLOWS.columns
    ]
    lines = ListTable(*columns).lines(invocation, shown)
    needed = len(lines[0]) - len("STATE") + len("unanswered")
    if invocation.output != "wide" and 0 < terminal.width() < needed:
        return ListTable(*columns[1:]).lines(invocation, shown)
    return lines


def _wait_for_next_flows(fetch: Callable[[], Record]) -> Record:
    """Wait for the next list, also while the daemon restarts or the followed container is recreated."""
    deadline = time.monotonic() + RESTART_S
    while True:
        time.sleep(FOLLOW_S)
        try:
            return fetch()
        except (Unreachable, NotReady, NotFound) as error:
            if time.monotonic() > deadline:
                raise
            note(f"{error.what}; trying again")
