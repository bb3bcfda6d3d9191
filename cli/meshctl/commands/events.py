"""``meshctl events``: prints recent events, and with --follow new ones, even across daemon restarts."""

import re
import time
from collections import deque
from collections.abc import Iterator
from functools import partial

import click

from meshctl import terminal
from meshctl.client import Client
from meshctl.errors import CommandError, NotReady, Unreachable, WrongUsage
from meshctl.listing import Column, ListOptions, ListTable, Record
from meshctl.output import Invocation
from meshctl.report import note
from meshctl.table import escape_unprintable, format_timestamp, format_value

SHORT_ID = 8  # ids are shortened to this length; other commands accept such a prefix
ID = re.compile(r"[0-9a-f]{32}")
REPEATED = 512  # the daemon resends at most this many past events to a client that reconnects
RESTART_S = 60.0  # how long to wait for a daemon to restart
AGAIN_S = 0.2


def _time_text(event: Record) -> str:
    return format_timestamp(event.get("time"), local=terminal.width() > 0)


def _name(event: Record) -> object:
    return event.get("container") or event.get("name")


def _with_name_first(event: Record) -> Record:
    """Put an endpoint's or a service's name in place of its ids."""
    rest = {key: value for key, value in event.items() if key not in ("name", "container", "id", "host_id")}
    return {"name": _name(event), **rest} if "name" in event else event


def _format_event_fields(event: Record) -> str:
    shown = {key: value for key, value in event.items() if key not in ("time", "kind")}
    return " ".join(
        f"{escape_unprintable(key)}={format_value(_shorten_id(value))}" for key, value in shown.items()
    )


EVENTS = ListTable(
    Column("TIME", _time_text),
    Column("KIND", "kind"),
    Column("HOST", "host"),
    Column("NETWORK", "network"),
    Column("NAME", _name),
    Column("ID", "id"),
    Column("DETAILS", _format_event_fields),
    quiet="KIND",
)


@click.command()
@EVENTS.options
@click.option("--follow", "-f", is_flag=True, help="Keep running and print new events as they occur.")
def events(invocation: Invocation, choice: ListOptions, follow: bool) -> None:
    """Show the daemon's recent events, one per line.

    If the daemon stops during --follow, the command waits up to a minute for it to restart.
    """
    if follow and choice.order:
        raise WrongUsage("--sort and --follow are mutually exclusive: events are printed as they happen")
    client = invocation.client
    found = _follow_events(client) if follow else client.lines("events", follow=0)
    for event in filter(choice.wanted, found) if follow else choice.select(found):
        invocation.emit(event, partial(choice.write or _format_event_lines, [event]))


def _format_event_lines(found: list[Record]) -> list[str]:
    return [
        f"{_time_text(event)}  {format_value(event.get('kind'))}  {_format_event_fields(event)}".rstrip()
        for event in map(_with_name_first, found)
    ]


def _shorten_id(value: object) -> object:
    return value[:SHORT_ID] if isinstance(value, str) and ID.fullmatch(value) else value


def _follow_events(client: Client) -> Iterator[Record]:
    """Yield events indefinitely, reconnecting when the stream ends.

    After a reconnect, the daemon replays its stored events; duplicates are skipped. Raises Unreachable if the
    daemon is not running at first, or does not return within RESTART_S.
    """
    client.get("version")
    seen: deque[Record] = deque(maxlen=REPEATED)
    gone_since = time.monotonic()
    while True:
        before = [*seen]
        try:
            for event in client.lines("events", follow=1):
                if event not in before:
                    seen.append(event)
                    yield event
            problem: CommandError = Unreachable(f"meshd at {client.path} ended the event stream")
            gone_since = time.monotonic()
            note(f"meshd at {client.path} has stopped: waiting for it")
        except (Unreachable, NotReady) as error:
            problem = error
        if time.monotonic() - gone_since > RESTART_S:
            raise problem
        time.sleep(AGAIN_S)
