"""Finds the line of a value in a TOML document, which tomllib does not report. No I/O."""

import re
import tomllib
from collections import Counter
from collections.abc import Mapping

from meshd.toml import INLINE_PARTS_MAX

Place = tuple[str | int, ...]
"""The path to a value in a TOML document, as a sequence of keys and array indices."""

_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")
_PLAIN = re.compile(r"[\w ,./:=*-]*", re.ASCII)
_TOKEN = re.compile(
    r'''\#[^\n]*|"""(?:\\.|[^\\])*?"{3,5}|'{3}.*?'{3,5}|"(?:\\.|[^"\\])*"|'[^']*'|[^\s\#"'\[\]{}=,]+|\S|\n''',
    re.DOTALL,
)


def index_line_numbers(text: str) -> dict[Place, int]:
    """Return the first line of each key and array entry in ``text``, which must be valid TOML."""
    return _TomlLineScanner(text).lines


def line_of(lines: Mapping[Place, int], place: Place) -> int:
    """Return the line number of the value at ``place``, given the result of ``index_line_numbers``.

    If the value is absent, return the line of the nearest enclosing table or array, or 0 if there is none.
    """
    return next((lines[place[:end]] for end in range(len(place), 0, -1) if place[:end] in lines), 0)


def format_key_path(place: Place) -> str:
    """Format the path to a value, as in network.blue.allow[2].from. Array entries are numbered from 1."""
    parts = (f"[{part + 1}]" if isinstance(part, int) else f".{key(part)}" for part in place)
    return "".join(parts).removeprefix(".")


def key(text: str) -> str:
    """Return a TOML key, quoted if necessary."""
    return text if _BARE_KEY.fullmatch(text) else quote_toml_string(text)


def quote_toml_string(text: str) -> str:
    """Format ``text`` as a quoted TOML string."""
    if not _PLAIN.fullmatch(text):
        text = "".join(f"\\{c}" if c in '"\\' else c if c.isprintable() else f"\\U{ord(c):08X}" for c in text)
    if text.count(".") >= INLINE_PARTS_MAX:  # or toml.parse might take the text for an overlong dotted key
        text = text.replace(".", "\\u002E")
    return f'"{text}"'


class _TomlLineScanner:
    """Scans a TOML document, and notes the first line of each key and array entry in ``lines``."""

    def __init__(self, text: str) -> None:
        self.lines: dict[Place, int] = {}
        self._tokens: list[tuple[str, int]] = []  # (token, line number), in reverse order
        self._lengths: Counter[Place] = Counter()  # entries seen so far in each array of tables
        line = 1
        for match in _TOKEN.finditer(text + "\n"):
            token = match[0]
            if not token.startswith("#"):
                self._tokens.append((token, line))
            line += token.count("\n")
        self._tokens.reverse()
        table: Place = ()
        while self._tokens:
            if self._consume_if_next("["):
                table = self._scan_table_header()
            elif not self._consume_if_next("\n"):
                self._scan_key_value(table)

    def _consume_if_next(self, *tokens: str) -> bool:
        """Consume the next token if it is one of these."""
        found = self._tokens[-1][0] in tokens
        if found:
            self._tokens.pop()
        return found

    def _record_line_number(self, place: Place) -> Place:
        self.lines.setdefault(place, self._tokens[-1][1])
        return place

    def _scan_dotted_key(self, end: str) -> list[str]:
        """Consume a dotted key and the token ``end``, and return the key's parts."""
        text = ""
        while not self._consume_if_next(end):
            text += self._tokens.pop()[0]
        if _BARE_KEY.fullmatch(text):
            return [text]
        parts: list[str] = []
        nested: object = tomllib.loads(f"{text} = 0")
        while isinstance(nested, dict):
            ((part, nested),) = nested.items()
            parts.append(part)
        return parts

    def _scan_table_header(self) -> Place:
        is_array = self._consume_if_next("[")
        parts = self._scan_dotted_key("]")
        place: Place = ()
        for number, part in enumerate(parts, 1):
            place = self._record_line_number((*place, part))
            if is_array and number == len(parts):
                self._lengths[place] += 1
            if place in self._lengths:
                place = self._record_line_number((*place, self._lengths[place] - 1))
        self._consume_if_next("]")
        return place

    def _scan_key_value(self, place: Place) -> None:
        for part in self._scan_dotted_key("="):
            place = self._record_line_number((*place, part))
        self._scan_value(place)

    def _scan_value(self, place: Place) -> None:
        if self._consume_if_next("["):
            index = 0
            while not self._consume_if_next("]"):
                if not self._consume_if_next(",", "\n"):
                    self._scan_value(self._record_line_number((*place, index)))
                    index += 1
        elif self._consume_if_next("{"):
            while not self._consume_if_next("}"):
                if not self._consume_if_next(",", "\n"):
                    self._scan_key_value(place)
        else:
            # A value can span tokens, as in "DATE TIME".
            while self._tokens[-1][0] not in (",", "]", "}", "\n"):
                self._tokens.pop()
