"""Parses TOML, with one-line errors that give the position and a fix. Knows nothing about settings."""

import re
import tomllib
from collections.abc import Iterator
from typing import Any

from meshd.errors import ConfigError
from meshd.text import describe_first_lookalike

SHOWN_CHARS = 20
QUOTES = 'strings need straight quotes: name = "host1"; numbers, true and false need none'
# The most parts in a dotted TOML key (a.b.c); tomllib takes quadratic time, 2 s for 30,000 parts.
KEY_PARTS_MAX = 32
_PART = r"""[ \t]*(?:[\w-]+|"(?:[^"\\\n]|\\.)*"|'[^'\n]*')[ \t]*"""
# The limit on the parts of a dotted key in an inline table (after "{" or ","). The regular expression may
# also match a DNS name in a comment, so this limit exceeds the number of labels that a DNS name can have.
INLINE_PARTS_MAX = 128
_TOO_DEEP = re.compile(
    rf"^[ \t]*+\[{{0,2}}(?:{_PART}\.){{{KEY_PARTS_MAX}}}|[{{,](?:{_PART}\.){{{INLINE_PARTS_MAX}}}",
    re.MULTILINE,
)


def read(text: str, source: str) -> dict[str, Any]:
    """Parse TOML text strictly.

    Raises ConfigError for invalid TOML, and for a string with stray spaces or characters that only look like
    ASCII.
    """
    found = parse(text, source)
    try:
        blemished = next(_describe_lookalike_strings(found), "")
    except RecursionError as error:
        raise ConfigError(f"{source}: not TOML: {error}") from None
    if blemished:
        raise ConfigError(f"{source}: {blemished}")
    return found


def parse(text: str, source: str) -> dict[str, Any]:
    """Parse TOML text. Raises ConfigError."""
    # Search line by line, because one search through a large file would stall all other threads.
    for number, line in enumerate(text.split("\n"), 1):
        if line.count(".") >= KEY_PARTS_MAX and _TOO_DEEP.search(line):
            raise ConfigError(f"{source}: line {number}: a key has more than {KEY_PARTS_MAX} parts")
    try:
        # The added newline makes tomllib give the position of an error in the last line.
        return tomllib.loads(text + "\n")
    except (ValueError, RecursionError) as error:  # a number with thousands of digits also raises ValueError
        there = _quote_text_at_error(text, str(error))
        hint = QUOTES if "Invalid value" in str(error) and "U+" not in there else ""
        raise ConfigError(f"{source}: not TOML: {error}{there}", hint) from None


def _quote_text_at_error(text: str, message: str) -> str:
    """Quote the text at a TOML error's position, or name a lookalike of an ASCII character in that line."""
    place = re.search(r"at line (\d+), column (\d+)", message)
    if not place:
        return ""
    line = text.split("\n")[int(place[1]) - 1]
    column = int(place[2]) - 1
    if odd := describe_first_lookalike(line.partition("#")[0]):
        return f": found {odd}"
    return f": found {line[column:][:SHOWN_CHARS]!r}" if line[column:] else ""


def _describe_lookalike_strings(value: Any, key: tuple[str, ...] = ()) -> Iterator[str]:
    """Describe each string in a TOML value that has stray spaces or characters that only look like ASCII."""
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _describe_lookalike_strings(inner, (*key, name))
    elif isinstance(value, list):
        for inner in value:
            yield from _describe_lookalike_strings(inner, key)
    elif isinstance(value, str) and (wrong := describe_stray_character(value)):
        yield f"{'.'.join(key)}: {value!r} has {wrong}"


def describe_stray_character(value: str) -> str:
    """Describe a stray space or a lookalike of an ASCII character in ``value``, or return "".

    In a path, only invisible characters count as lookalikes.
    """
    is_path = value.startswith("/")
    odd = describe_first_lookalike("".join(c for c in value if not (is_path and c.isprintable())))
    return odd or ("leading or trailing white space: remove it" if value != value.strip() else "")
