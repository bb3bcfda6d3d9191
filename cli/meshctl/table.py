"""Formats arbitrary values as aligned columns.

Text from peers and daemons may contain control characters, which a terminal must never interpret. All
unprintable characters are therefore shown as escapes.
"""

import time
from collections.abc import Iterable, Sequence
from typing import cast

GAP = "  "
ELLIPSIS = ".."
SHORTEST = 8  # minimum width of a shortened cell
RED, YELLOW, PLAIN = "\x1b[31m", "\x1b[33m", "\x1b[0m"
COLOURS = {
    **dict.fromkeys(("failed", "fail", "missing", "denied", "unanswered"), RED),
    **dict.fromkeys(("suspect", "stale", "unconfirmed", "warn"), YELLOW),
}
"""Values of the STATE column that are coloured on a terminal."""


class EscapedText(str):
    """Text that must not be escaped again.

    Its user-supplied parts are already escaped. Any remaining control characters are intended: they are
    colours, or come from the --format template.
    """

    __slots__ = ()


NAMES_SHOWN = 5


def abbreviate_names(names: Sequence[object], shown: int = NAMES_SHOWN) -> str:
    """List the first few names, and count the rest."""
    more = len(names) - shown
    return ", ".join(map(format_value, names[:shown])) + (f" and {more} more" if more > 0 else "")


def format_value(value: object) -> str:
    """Format a value as one line of text.

    None becomes ``-``, booleans become yes or no, and a sequence's elements are joined by commas.
    """
    if isinstance(value, str):  # checked first because most cells are strings
        return escape_unprintable(value) if value else "-"
    if isinstance(value, (list, tuple)):
        return format_value(value[0]) if len(value) == 1 else ",".join(map(format_value, value)) or "-"
    if value is None or value == {}:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, dict):
        return ",".join(f"{format_value(key)}={format_value(part)}" for key, part in value.items())
    return escape_unprintable(str(value))


def escape_unprintable(text: str) -> str:
    """Return ``text`` with every character that is not printable as ``\\xNN`` or ``\\uNNNN``."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def format_quantity(value: float | None, unit: str) -> str | None:
    """Format a number with one decimal place and its unit."""
    return None if value is None else f"{value:.1f} {unit}"


def format_timestamp(unix_seconds: float | None, *, local: bool = False) -> str:
    """Format a timestamp as UTC (2026-01-31T12:00:00.250Z) or as ``local`` time (2026-01-31 13:00:00)."""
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
    """Format ``head`` and ``rows`` as a table, with each column as wide as its widest cell.

    If the table is wider than ``width`` (0 means no limit), cells that hold a list are reduced to its first
    element. If that is not enough, the columns whose positions are in ``cut`` are shortened. Widths count
    characters, not terminal cells, which is enough because host and network names are ASCII.
    """
    cells = [*zip(head, *rows, strict=True)]
    columns = [*map(_format_column, cells)]
    widths = [max(map(len, column)) for column in columns]
    room = width - len(GAP) * (len(widths) - 1)
    if width and sum(widths) > room:
        columns = [_format_column(tuple(map(_abbreviate_list_cell, column))) for column in cells]
        widths = [max(map(len, column)) for column in columns]
    if width and sum(widths) > room:
        most = _max_column_width(
            [widths[at] for at in cut], room - sum(w for at, w in enumerate(widths) if at not in cut)
        )
        for at in cut:
            columns[at] = [truncate_middle(cell, most) for cell in columns[at]]
            widths[at] = min(widths[at], most)
    line = GAP.join(f"%-{each}s" for each in widths)
    lines = [(line % row).rstrip() for row in zip(*columns, strict=True)]
    if coloured and "STATE" in head:
        at = [*head].index("STATE")
        start = sum(widths[:at]) + len(GAP) * at
        return [coloured_state(text, start, state) for text, state in zip(lines, columns[at], strict=True)]
    return lines


def _abbreviate_list_cell(cell: object) -> object:
    """Reduce a list to its first element and an ellipsis. Other cells are returned unchanged."""
    return [cell[0], ELLIPSIS] if isinstance(cell, list) and len(cell) > 1 else cell


def _max_column_width(widths: Sequence[int], room: int) -> int:
    """Return the largest per-column width limit that makes the columns fit in ``room`` characters."""
    left = len(widths)
    for each in sorted(widths):
        if each * left > room:
            return max(room // left, SHORTEST)
        room = room - each
        left = left - 1
    return max(widths, default=0)


def truncate_middle(text: str, most: int) -> str:
    """Shorten ``text`` to ``most`` characters by cutting out the middle, since names differ at their ends."""
    if len(text) <= most:
        return text
    end = (most - len(ELLIPSIS)) // 2
    return f"{text[: most - len(ELLIPSIS) - end]}{ELLIPSIS}{text[-end:]}"


def coloured_state(line: str, start: int, state: str) -> str:
    """Colour the word ``state``, if it has a colour, at offset ``start`` of an already escaped line."""
    colour = COLOURS.get(state)
    end = start + len(state)
    return EscapedText(f"{line[:start]}{colour}{state}{PLAIN}{line[end:]}") if colour else line


def _format_column(column: tuple[object, ...]) -> Sequence[str]:
    """Apply ``format_value`` to a column, with a fast path for large columns of printable strings."""
    words = cast("tuple[str, ...]", column)
    try:
        if "" not in words and "".join(words).isprintable():
            return words
    except TypeError:
        pass  # some cells are not strings
    return [*map(format_value, column)]


def key_value_lines(rows: Iterable[tuple[str, object]]) -> list[str]:
    """Return ``name: value`` lines with the values aligned."""
    named = [(f"{name}:", format_value(value)) for name, value in rows]
    width = max((len(name) for name, _ in named), default=0)
    return [f"{name.ljust(width)} {value}" for name, value in named]
