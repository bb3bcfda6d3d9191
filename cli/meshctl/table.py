"""Aligned columns for people. Knows nothing of what it prints.

What peers and daemons send may hold control characters; a terminal must never obey them, so whatever is not printable
is shown as its escape."""

import time
from collections.abc import Iterable, Sequence
from typing import cast

GAP = "  "
ELLIPSIS = ".."
SHORTEST = 8  # characters that are left of a shortened cell
RED, YELLOW, PLAIN = "\x1b[31m", "\x1b[33m", "\x1b[0m"
COLOURS = {
    **dict.fromkeys(("failed", "fail", "missing"), RED),
    **dict.fromkeys(("suspect", "stale", "unconfirmed", "warn"), YELLOW),
}
"""Words of a column STATE that have a colour on a terminal."""


class Safe(str):
    """Text in which users' own is escaped already, and the rest is meant: colours, and what --format says."""

    __slots__ = ()


def printable(value: object) -> str:
    """Return one printable line: None as ``-``, booleans as yes and no, sequences joined by commas."""
    if isinstance(value, str):  # first, since most cells of a long table are
        return escaped(value) if value else "-"
    if isinstance(value, (list, tuple)):
        return printable(value[0]) if len(value) == 1 else ",".join(map(printable, value)) or "-"
    if value is None or value == {}:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, dict):
        return ",".join(f"{printable(key)}={printable(part)}" for key, part in value.items())
    return escaped(str(value))


def escaped(text: str) -> str:
    """Return ``text`` with every character that is not printable as ``\\xNN`` or ``\\uNNNN``."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def measure(value: float | None, unit: str) -> str | None:
    """Return a figure with one decimal place and its unit."""
    return None if value is None else f"{value:.1f} {unit}"


def moment(unix_seconds: float | None, *, local: bool = False) -> str:
    """Return UTC to the millisecond, e.g. 2026-01-31T12:00:00.250Z, or ``local`` time, e.g. 2026-01-31 13:00:00."""
    if unix_seconds is None:
        return "-"
    if local:
        return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(unix_seconds))
    milliseconds = round(unix_seconds * 1000)
    whole = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(milliseconds // 1000))
    return f"{whole}.{milliseconds % 1000:03d}Z"


def table(
    head: Sequence[str],
    rows: Iterable[Sequence[object]],
    *,
    width: int = 0,
    cut: Sequence[int] = (),
    coloured: bool = False,
) -> list[str]:
    """Return the lines of a table: ``head`` first, then ``rows``; columns as wide as their widest cell. Where they are
    wider than ``width`` (0: no bound), lists are shown by their first part, and then the columns at the places ``cut``
    are shortened. Widths count characters, not terminal cells: host and network names are ASCII."""
    cells = [*zip(head, *rows, strict=True)]
    columns = [*map(_printable, cells)]
    widths = [max(map(len, column)) for column in columns]
    room = width - len(GAP) * (len(widths) - 1)
    if width and sum(widths) > room:
        columns = [_printable(tuple(map(_first, column))) for column in cells]
        widths = [max(map(len, column)) for column in columns]
    if width and sum(widths) > room:
        most = _share(
            [widths[at] for at in cut], room - sum(w for at, w in enumerate(widths) if at not in cut)
        )
        for at in cut:
            columns[at] = [shortened(cell, most) for cell in columns[at]]
            widths[at] = min(widths[at], most)
    line = GAP.join(f"%-{each}s" for each in widths)
    lines = [(line % row).rstrip() for row in zip(*columns, strict=True)]
    if coloured and "STATE" in head:
        at = [*head].index("STATE")
        start = sum(widths[:at]) + len(GAP) * at
        return [coloured_state(text, start, state) for text, state in zip(lines, columns[at], strict=True)]
    return lines


def _first(cell: object) -> object:
    """Return what stands for a cell where there is little room: of a list the first part."""
    return [cell[0], ELLIPSIS] if isinstance(cell, list) and len(cell) > 1 else cell


def _share(widths: Sequence[int], room: int) -> int:
    """Return the width that the widest columns get so that all have room: narrow ones stay as they are."""
    left = len(widths)
    for each in sorted(widths):
        if each * left > room:
            return max(room // left, SHORTEST)
        room, left = room - each, left - 1
    return max(widths, default=0)


def shortened(text: str, most: int) -> str:
    """Return ``text`` without its middle where it is longer than ``most``: names differ at either end."""
    if len(text) <= most:
        return text
    end = (most - len(ELLIPSIS)) // 2
    return f"{text[: most - len(ELLIPSIS) - end]}{ELLIPSIS}{text[-end:]}"


def coloured_state(line: str, start: int, state: str) -> str:
    """Return a printable line with the colour of ``state``, which stands at ``start``. Most states have none."""
    colour = COLOURS.get(state)
    end = start + len(state)
    return Safe(f"{line[:start]}{colour}{state}{PLAIN}{line[end:]}") if colour else line


def _printable(column: tuple[object, ...]) -> Sequence[str]:
    """Return a column's cells as ``printable`` does: at once where all are plain words, as most of 100,000 are."""
    words = cast("tuple[str, ...]", column)
    try:
        if "" not in words and "".join(words).isprintable():
            return words
    except TypeError:
        pass  # some are no words
    return [*map(printable, column)]


def pairs(rows: Iterable[tuple[str, object]]) -> list[str]:
    """Return ``name: value`` lines with the values aligned."""
    named = [(f"{name}:", printable(value)) for name, value in rows]
    width = max((len(name) for name, _ in named), default=0)
    return [f"{name.ljust(width)} {value}" for name, value in named]
