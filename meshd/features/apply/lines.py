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


def lines_of(text: str) -> dict[Place, int]:
    """Return the first line of each key and array entry in ``text``, which must be valid TOML."""
    return _Scanner(text).lines


def line_of(lines: Mapping[Place, int], place: Place) -> int:
    """Return the line number of the value at ``place``, given the result of ``lines_of``.

    If the value is absent, return the line of the nearest enclosing table or array, or 0 if there is none.
    """
    return next((lines[place[:end]] for end in range(len(place), 0, -1) if place[:end] in lines), 0)


def dotted(place: Place) -> str:
    """Format the path to a value, as in network.blue.allow[2].from. Array entries are numbered from 1."""
    parts = (f"[{part + 1}]" if isinstance(part, int) else f".{key(part)}" for part in place)
    return "".join(parts).removeprefix(".")


def key(text: str) -> str:
    """Return a TOML key, quoted if necessary."""
    return text if _BARE_KEY.fullmatch(text) else quoted(text)


def quoted(text: str) -> str:
    """Format ``text`` as a quoted TOML string."""
    if not _PLAIN.fullmatch(text):
        text = "".join(f"\\{c}" if c in '"\\' else c if c.isprintable() else f"\\U{ord(c):08X}" for c in text)
    if text.count(".") >= INLINE_PARTS_MAX:  # or toml.parse might take the text for an overlong dotted key
        text = text.replace(".", "\\u002E")
    return f'"{text}"'


class _Scanner:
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
            if self._skip("["):
                table = self._header()
            elif not self._skip("\n"):
                self._pair(table)

    def _skip(self, *tokens: str) -> bool:
        """Consume the next token if it is one of these."""
        found = self._tokens[-1][0] in tokens
        if found:
            self._tokens.pop()
        return found

    def _note(self, place: Place) -> Place:
        self.lines.setdefault(place, self._tokens[-1][1])
        return place

    def _keys(self, end: str) -> list[str]:
        """Consume a dotted key and the token ``end``, and return the key's parts."""
        text = ""
        while not self._skip(end):
            text += self._tokens.pop()[0]
        if _BARE_KEY.fullmatch(text):
            return [text]
        parts: list[str] = []
        nested: object = tomllib.loads(f"{text} = 0")
        while isinstance(nested, dict):
            ((part, nested),) = nested.items()
            parts.append(part)
        return parts

    def _header(self) -> Place:
        is_array = self._skip("[")
        parts = self._keys("]")
        place: Place = ()
        for number, part in enumerate(parts, 1):
            place = self._note((*place, part))
            if is_array and number == len(parts):
                self._lengths[place] += 1
            if place in self._lengths:
                place = self._note((*place, self._lengths[place] - 1))
        self._skip("]")
        return place

    def _pair(self, place: Place) -> None:
        for part in self._keys("="):
            place = self._note((*place, part))
        self._value(place)

    def _value(self, place: Place) -> None:
        if self._skip("["):
            index = 0
            while not self._skip("]"):
                if not self._skip(",", "\n"):
                    self._value(self._note((*place, index)))
                    index += 1
        elif self._skip("{"):
            while not self._skip("}"):
                if not self._skip(",", "\n"):
                    self._pair(place)
        else:
            # A value can span tokens, as in "DATE TIME".
            while self._tokens[-1][0] not in (",", "]", "}", "\n"):
                self._tokens.pop()
