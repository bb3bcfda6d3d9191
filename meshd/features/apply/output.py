"""Formats the file that `meshctl export` prints. No I/O."""

from collections.abc import Iterator, Mapping, Sequence

from meshd.features.apply.lines import Place, format_key_path, key, quote_toml_string

FALSE = object()  # stands for a ``false`` that differs from the key's absence, and so must be written


class TomlWriter:
    """Collects TOML tables. They keep their order, except that [a.b.c] follows the other tables of [a.b]."""

    def __init__(self) -> None:
        self._groups: dict[Place, dict[Place, list[str]]] = {}

    def _table_lines(self, place: Place) -> list[str]:
        return self._groups.setdefault(place[:2], {}).setdefault(place, [f"[{format_key_path(place)}]"])

    def assign(self, place: Place, values: Mapping[str, object]) -> None:
        """Add values to a table, except those that are empty, false or zero."""
        self._table_lines(place).extend(_key_value_assignments(values))

    def array(self, place: Place, name: str, entries: Sequence[Mapping[str, object]]) -> None:
        """Add an array of inline tables to a table, unless the array is empty."""
        if rows := [f"  {{ {', '.join(_key_value_assignments(entry))} }}," for entry in entries]:
            self._table_lines(place).extend([f"{name} = [", *rows, "]"])

    def comment(self, place: Place, text: str) -> None:
        """Write a comment instead of a table."""
        self._table_lines(place)[:] = [f"# {text}"]

    def blocks(self) -> Iterator[str]:
        """Yield the text of each table. A table with neither values nor nested tables is left out."""
        for group in self._groups.values():
            if sum(map(len, group.values())) > 1:
                yield from map("\n".join, group.values())


def _key_value_assignments(values: Mapping[str, object]) -> list[str]:
    return [f"{key(name)} = {_format_toml_value(value)}" for name, value in values.items() if value]


def _format_toml_value(value: object) -> str:
    if value is FALSE:
        return "false"
    if isinstance(value, dict):
        return (
            f"{{ {', '.join(f'{key(name)} = {_format_toml_value(each)}' for name, each in value.items())} }}"
        )
    if isinstance(value, (list, tuple)):
        return f"[{', '.join(map(_format_toml_value, value))}]"
    return quote_toml_string(value) if isinstance(value, str) else str(value).lower()
