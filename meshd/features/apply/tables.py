"""Reads typed values from a TOML file. Every error names the file, the line and the key. No I/O."""

import difflib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from meshd import text as texts
from meshd import toml
from meshd.errors import BadRequest, ConfigError, Conflict, MeshdError, Unavailable
from meshd.features.apply.lines import Place, format_key_path, index_line_numbers, line_of

# For the keys whose values are lists or tables in the files of Compose and Kubernetes.
_EXAMPLES = {
    "check": '"http:8000:/ready timeout=5s"',
    "ports": '["80", "53/udp"]',
    "publish": '["8080:80"]',
    "https": '["shop.example.com"]',
    **dict.fromkeys(("select", "from", "to"), '"app=web,tier=front"'),
}


@dataclass(frozen=True)
class SourceFile:
    """A file's name and text."""

    name: str
    text: str

    @cached_property
    def _line_numbers(self) -> dict[Place, int]:
        return index_line_numbers(self.text)

    def where(self, place: Place) -> str:
        """Format a value's location for an error message, like mesh.toml:12: network.blue.allow[2]."""
        line = line_of(self._line_numbers, place) if place else 0
        return f"{self.name}{f':{line}' if line else ''}{f': {format_key_path(place)}' if place else ''}"

    @contextmanager
    def at(self, *place: str | int) -> Iterator[None]:
        """Add a value's location and "nothing was changed" to any error that the ``with`` block raises."""
        try:
            yield
        except MeshdError as error:
            form = next((each for each in (Conflict, Unavailable) if isinstance(error, each)), BadRequest)
            what = f"{self.where(place)}: {error.what}"
            raise form(
                what, error.hint, code=None if form is BadRequest else error.code, unchanged=True
            ) from None


def read(name: str, content: bytes) -> "TomlTable":
    """Parse a TOML file, detecting its text encoding. Raises BadRequest."""
    try:
        source = SourceFile(name, texts.decode(content))
        return TomlTable(source, (), toml.parse(source.text, name))
    except ValueError as error:
        raise BadRequest(f"{name}: {error}", "save the file as UTF-8", unchanged=True) from None
    except ConfigError as error:
        raise BadRequest(error.what, error.hint, unchanged=True) from None


class TomlTable:
    """One TOML table, with methods that read and validate its values."""

    def __init__(self, source: SourceFile, place: Place, values: Any) -> None:
        self.source = source
        self.place = place
        if not isinstance(values, dict):
            raise self.error(f"expected a table, but found {_value_text(values)}")
        self.values: dict[str, Any] = values

    def error(self, what: str, hint: str = "", *keys: str | int) -> BadRequest:
        """Build an error about this TOML table or, if ``keys`` are given, about the value at that path."""
        return BadRequest(f"{self.source.where((*self.place, *keys))}: {what}", hint, unchanged=True)

    def check_keys(self, *known: str, required: tuple[str, ...] = ()) -> None:
        """Raise BadRequest if this TOML table has a key that is not in ``known``, or lacks a required key."""
        for key in self.values:
            if key not in known:
                near = difflib.get_close_matches(key[:64].lower(), known, n=1)
                hint = f"did you mean {near[0]}?" if near else f"the keys here are {', '.join(known)}"
                raise self.error("unknown key", texts.describe_first_lookalike(key) or hint, key)
        for key in required:
            if key not in self.values:
                raise self.error(f"the key {key} is missing")

    def read_bool(self, key: str) -> bool:
        """Return the boolean under ``key``, or False if the key is absent."""
        value = self.values.get(key, False)
        if not isinstance(value, bool):
            raise self.error(f"expected true or false, but found {_value_text(value)}", "", key)
        return value

    def number(self, key: str, highest: int) -> int | None:
        """Return the integer under ``key``, which must be 1 to ``highest``, or None if the key is absent."""
        value = self.values.get(key)
        if value is not None and (type(value) is not int or not 1 <= value <= highest):
            raise self.error(
                f"expected a number from 1 to {highest}, but found {_value_text(value)}", "", key
            )
        return value

    def text(self, key: str, default: str = "") -> str:
        """Return the non-empty string under ``key``, or ``default`` if the key is absent."""
        return self._require_text(self.values[key], key) if key in self.values else default

    def texts(self, key: str) -> tuple[str, ...]:
        """Return the list of strings under ``key``. A single string counts as a list of one."""
        value = self.values.get(key, [])
        if not isinstance(value, list):
            return (self._require_text(value, key),)
        return tuple(self._require_text(each, key, index) for index, each in enumerate(value))

    def _require_text(self, value: object, *keys: str | int) -> str:
        if type(value) is int:  # accept a bare number, so that a port number needs no quotes
            return str(value)
        if not isinstance(value, str) or not value:
            example = _EXAMPLES.get(str(keys[0]))
            hint = f"write it like {keys[0]} = {example}" if example else ""
            raise self.error(f"expected text in quotes, but found {_value_text(value)}", hint, *keys)
        if blemish := toml.describe_stray_character(value):
            raise self.error(f"{_value_text(value)} has {blemish}", "", *keys)
        return value

    def pairs(self, key: str) -> dict[str, str]:
        """Return the TOML table under ``key`` as a dict of strings with arbitrary keys, such as labels."""
        table = self.table(key)
        for name, value in table.values.items():
            if not isinstance(value, str):
                hint = "put a key that contains a dot in quotes" if isinstance(value, dict) else ""
                raise table.error(f"expected text in quotes, but found {_value_text(value)}", hint, name)
        return table.values

    def table(self, key: str) -> "TomlTable":
        """Return the nested TOML table under ``key``, or an empty table if the key is absent."""
        return TomlTable(self.source, (*self.place, key), self.values.get(key, {}))

    def named(self, key: str) -> Iterator[tuple[str, "TomlTable"]]:
        """Yield the name and the table for each [key.NAME]."""
        parent = self.table(key)
        return ((name, parent.table(name)) for name in parent.values)

    def tables(self, key: str) -> list["TomlTable"]:
        """Return the array of TOML tables under ``key``. A single table counts as an array of one."""
        value = self.values.get(key, [])
        if not isinstance(value, list):
            return [self.table(key)]
        return [TomlTable(self.source, (*self.place, key, index), each) for index, each in enumerate(value)]


def _value_text(value: object) -> str:
    if isinstance(value, (dict, list)):
        return "a table" if isinstance(value, dict) else "a list"
    if isinstance(value, str):
        return repr(value[:80])
    return str(value).lower()[:80]
