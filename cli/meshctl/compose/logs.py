"""``meshctl compose logs``."""

import contextlib
import heapq
import queue
import re
import threading
import time
from collections.abc import Iterator
from datetime import datetime
from typing import Any

import click

from meshctl.compose.deploy.containerlogs import Line, follow_logs, read_logs
from meshctl.compose.files.selection import Selection, project_options_without_f
from meshctl.compose.model.placement import require_known_names
from meshctl.compose.remote import hosts
from meshctl.errors import Failed
from meshctl.output import Invocation
from meshctl.params import DURATION, WORD, ParsedParamType
from meshctl.report import warn

COLOUR = re.compile(r"\x1b\[[0-9;]*m")


def _parse_tail(value: str) -> str:
    if not re.fullmatch("all|[0-9]+", value):
        raise ValueError(f"{value!r} is neither a number nor all")
    return value


def _parse_since(value: str) -> float:
    """Return a Unix time, which means the same on hosts in all time zones."""
    with contextlib.suppress(ValueError):
        return time.time() - float(DURATION.parse(value))
    with contextlib.suppress(ValueError):
        return datetime.fromisoformat(value).timestamp()
    raise ValueError(f"{value!r} is neither a duration nor a time, e.g. 10m or 2026-01-31T12:00")


@click.command()
@project_options_without_f
@click.argument("services", metavar="[SERVICE]...", nargs=-1, type=WORD)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines, also those of new containers.")
@click.option(
    "-n",
    "--tail",
    type=ParsedParamType("lines", _parse_tail),
    default="all",
    help="Show only this many of each container's last lines.",
)
@click.option(
    "--since",
    type=ParsedParamType("time", _parse_since),
    help="Skip older lines, e.g. 10m or 2026-01-31T12:00.",
)
@click.option("-t", "--timestamps", is_flag=True, help="Show each line's time, in UTC.")
@click.pass_context
def logs(
    ctx: click.Context,
    /,
    services: tuple[str, ...],
    follow: bool,
    tail: str,
    since: float | None,
    **flags: Any,
) -> None:
    """Show the logs of the project's containers on all hosts.

    This reaches the hosts over ssh, like `up --all`. Without --follow, the lines are ordered by time.
    """
    options = [f"--tail={tail}"]
    if since is not None:
        options.append(f"--since={max(since, 0):.6f}")
    with hosts.connect(ctx.obj.socket, Selection.of(ctx), optional=True) as group:
        require_known_names("the command", "service", services, group.project.services)
        read = follow_logs if follow else read_logs
        streams = [each.stream(read, [*services], options) for each in group.connections.values()]
        for line in _as_they_arrive(streams) if follow else heapq.merge(*map(_until_failure, streams)):
            _print_line(ctx.obj, line, timestamps=flags["timestamps"])


def _print_line(invocation: Invocation, line: Line, *, timestamps: bool) -> None:
    stamp = f"{line.time} " if timestamps else ""
    message = COLOUR.sub("", line.message).expandtabs()  # other control characters are escaped
    invocation.emit(line._asdict(), lambda: [f"{line.host} {line.container} | {stamp}{message}"])


def _until_failure(stream: Iterator[Line]) -> Iterator[Line]:
    try:
        yield from stream
    except Failed as error:
        warn(error.what)


def _as_they_arrive(streams: list[Iterator[Line]]) -> Iterator[Line]:
    """Yield the lines of endless streams. Raises Failed once all have failed."""
    arrived = queue.Queue[Line | Exception](maxsize=100)

    def forward(stream: Iterator[Line]) -> None:
        try:
            for line in stream:
                arrived.put(line)
        except Exception as error:  # only the main thread reports it, so that Ctrl-C stays quiet
            arrived.put(error)

    for stream in streams:
        threading.Thread(target=forward, args=(stream,), daemon=True).start()
    for _ in streams:
        while isinstance(item := arrived.get(), Line):
            yield item
        warn(f"{item}; to follow that host again, repeat the command")
    raise Failed("no host's logs can be followed any more")
