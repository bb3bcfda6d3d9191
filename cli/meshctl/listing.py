"""Formatting, filtering and sorting for all commands that print a list.

A command describes its columns once, in a ListTable. All lists have the same options, which refer to columns
by their headings.
"""

import functools
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import click

from meshctl import switches, terminal
from meshctl.errors import WrongUsage
from meshctl.group import combine_options, repeatable_option
from meshctl.output import Invocation
from meshctl.table import EscapedText, format_value, table

Record = dict[str, Any]
IN_PART = ("NAME", "ID")  # columns in which --filter also matches a part of the value, as in Docker
FIELD = re.compile(r"{{\s*\.(\w+)\s*}}")
DIGITS = re.compile(r"(\d+)")


class Column(NamedTuple):
    """One column of a list."""

    head: str
    # The JSON key whose value the column shows, or a function that computes the cell.
    value: str | Callable[[Record], object]
    wide: bool = False  # whether the column is shown only with -o wide
    cut: bool = False  # whether the cells may be shortened if the table is wider than the terminal
    by_word: bool = False  # whether --filter also matches whole words of a cell, such as db in wiki/db

    def of(self, record: Record) -> object:
        """Return this column's unformatted value for a record."""
        return record.get(self.value) if isinstance(self.value, str) else self.value(record)

    def values_for_records(self, records: Iterable[Record]) -> list[object]:
        """Return this column's value for every record. On long lists, this is faster than calling ``of``."""
        value = self.value
        return [record.get(value) for record in records] if isinstance(value, str) else [*map(value, records)]


def format_labels(record: Record) -> list[str]:
    """Return a record's labels as KEY=VALUE."""
    return [f"{key}={value}" for key, value in record.get("labels", {}).items()]


LABELS = Column("LABELS", format_labels, wide=True)


class ListOptions(NamedTuple):
    """The effect of a list command's --filter, --sort, --format and --quiet options."""

    wanted: Callable[[Record], bool]  # whether to show a record
    order: Callable[[list[Record]], list[Record]] | None  # sorts the records; None keeps their order
    write: Callable[[Iterable[Record]], list[str]] | None  # formats the records; None means a table

    def select(self, records: Iterable[Record]) -> list[Record]:
        """Filter and sort records."""
        found = [*filter(self.wanted, records)]
        return self.order(found) if self.order else found


class ListTable:
    """The columns of one list command's table. ``quiet`` is the heading of the column that -q prints."""

    def __init__(self, *columns: Column, quiet: str = "NAME") -> None:
        self.columns = columns
        self.quiet = quiet
        self.heads = ", ".join(column.head.lower() for column in columns)

    def command(self, function: Callable[..., list[Record]]) -> Callable[..., None]:
        """Turn a function that returns records into a command that prints them and takes the list options."""

        @functools.wraps(function)
        def run(invocation: Invocation, /, *, choice: ListOptions, **rest: Any) -> None:
            self.print_records(invocation, choice.select(function(invocation, **rest)), choice)

        return self.options(run)

    def options(self, function: Callable[..., None]) -> Callable[..., None]:
        """Add the list options to a command, which receives them as the argument ``choice``."""

        @functools.wraps(function)
        def run(
            invocation: Invocation, /, quiet: bool, template: str | None, sort: str | None, **rest: Any
        ) -> None:
            if template == "json":
                invocation.output = "json"
                template = None
            elif template == "table":  # as in Docker
                template = None
            elif template in ("yaml", "wide", "csv", "JSON"):
                raise WrongUsage(f"--format: {template} is not a template", "use -o json or -o wide")
            if quiet + (template is not None) + (invocation.output == "json") > 1:
                raise WrongUsage("--quiet, --format and -o json are mutually exclusive")
            if quiet:
                template = f"{{{{.{self.quiet}}}}}"
            order = None if sort is None else self.order(sort)
            write = None if template is None else self.compile_template(template)
            choice = ListOptions(self.filter(rest.pop("filters")), order, write)
            function(invocation, choice=choice, **rest)

        by_label = " Use label=KEY or label=KEY=VALUE for labels." if LABELS in self.columns else ""
        return combine_options(
            click.pass_obj,
            click.option("-q", "--quiet", is_flag=True, help=f"Print only the {self.quiet} column."),
            repeatable_option(
                "--filter",
                "filters",
                metavar="COLUMN=VALUE",
                text="Show only entries whose COLUMN equals VALUE. "
                f"Names and ids also match in part.{by_label}",
            ),
            click.option(
                "--format",
                "template",
                metavar="TEMPLATE",
                help=f"Docker-style output template: '{{{{.{self.quiet}}}}}', 'table ...' or json. "
                f"Columns: {self.heads}.",
            ),
            click.option(
                "--sort", metavar="COLUMN", help="Sort by this column. Prefix it with - for descending order."
            ),
        )(run)

    def show(self, invocation: Invocation, record: Record) -> None:
        """Print one record, as JSON or as a table with one row."""
        invocation.emit(record, lambda: self.lines(invocation, [record]))

    def print_records(self, invocation: Invocation, records: list[Record], choice: ListOptions) -> None:
        """Print records as JSON, with the chosen template, or as a table."""
        write = choice.write or functools.partial(self.lines, invocation)
        invocation.emit(records, lambda: write(records))

    def lines(self, invocation: Invocation, records: Sequence[Record]) -> list[str]:
        """Format records as a table that fits the terminal. With -o wide, show all columns in full."""
        wide = invocation.output == "wide"
        shown = [column for column in self.columns if wide or not column.wide]
        return table(
            [column.head for column in shown],
            zip(*(column.values_for_records(records) for column in shown), strict=True),
            width=0 if wide else terminal.width(),
            cut=[at for at, column in enumerate(shown) if column.cut],
            coloured=terminal.supports_colour(),
        )

    def column(self, name: str, option: str) -> Column:
        """Return the column with this heading, ignoring case. Raises WrongUsage."""
        for column in self.columns:
            if column.head == name.upper():
                return column
        raise WrongUsage(f"{option}: there is no column {name!r}", f"the columns are {self.heads}")

    def filter(self, wanted: Sequence[str]) -> Callable[[Record], bool]:
        """Build a predicate from the --filter options. Raises WrongUsage.

        A record must match in every column that is named. Several values for one column are alternatives. As
        in Docker, the record must also have every label that is given as label=KEY or label=KEY=VALUE.
        """
        values: dict[Column, list[str]] = {}
        labels: list[str] = []
        for text in wanted:
            name, equals, value = text.partition("=")
            if re.match(r"(?i)(labels?=)?[^=]*(!=|\s(not)?in\s*\()|labels?=!", text):
                raise WrongUsage(
                    f"--filter: {text!r} is not supported", "write COLUMN=VALUE or label=KEY=VALUE"
                )
            if not equals:
                raise WrongUsage(f"--filter: {text!r} is not COLUMN=VALUE", "e.g. --filter name=web")
            if name.lower() in ("label", "labels") and LABELS in self.columns:
                labels.append(value)
            else:
                values.setdefault(self.column(name, "--filter"), []).append(value.removeprefix("="))

        def holds(record: Record) -> bool:
            return all(_has_label(record, label) for label in labels) and all(
                any(_cell_matches_filter(column, column.of(record), value) for value in either)
                for column, either in values.items()
            )

        return holds if values or labels else lambda _: True

    def order(self, name: str) -> Callable[[list[Record]], list[Record]]:
        """Return a function that sorts records by a column, with host2 before host10. Raises WrongUsage."""
        column = self.column(name.removeprefix("-"), "--sort")

        def key(record: Record) -> list[str | int]:
            parts = DIGITS.split(format_value(column.of(record)))
            return [int(part) if at % 2 else part for at, part in enumerate(parts)]

        return lambda records: sorted(records, key=key, reverse=name.startswith("-"))

    def compile_template(self, text: str) -> Callable[[Iterable[Record]], list[str]]:
        """Return a function that applies a --format template, such as {{.Name}}. Raises WrongUsage."""
        as_table = text.startswith("table ")
        text = text.removeprefix("table ").replace(r"\t", "\t").replace(r"\n", "\n")
        literal = FIELD.split(text)[::2]
        names = FIELD.findall(text)
        if any("{{" in part for part in literal):
            what = "--format: only {{.COLUMN}} is supported between braces"
            raise WrongUsage(what, "for anything else, use -o json with jq")
        columns = [self.column(name, "--format") for name in names]

        def line(cells: Iterable[str]) -> str:
            return "".join(map("".join, zip(literal, [*cells, ""], strict=True)))

        def write(records: Iterable[Record]) -> list[str]:
            rows = [line(format_value(column.of(record)) for column in columns) for record in records]
            if as_table:
                head = line(column.head for column in columns)
                return table(head.split("\t"), [row.split("\t") for row in rows])
            return [*map(EscapedText, rows)]

        return write


def _has_label(record: Record, wanted: str) -> bool:
    key, equals, value = wanted.partition("=")
    labels = record.get("labels", {})
    if key in labels and (not equals or labels[key] in (value, value.removeprefix("="))):
        return True
    terms = wanted.split(",")  # a selector, such as app=web,tier=front
    return len(terms) > 1 and all(_has_label(record, term.strip()) for term in terms)


def _cell_matches_filter(column: Column, cell: object, value: str) -> bool:
    parts = [format_value(part) for part in cell] if isinstance(cell, (list, tuple)) else [format_value(cell)]
    if isinstance(cell, bool):
        return switches.WORDS.get(value.lower()) is cell
    if value in parts or (column.head in ("STATE", "DRIVER") and value.lower() in parts):
        return True
    if column.by_word:
        return any(re.search(rf"(^|[ /]){re.escape(value)}($|[ /])", part) for part in parts)
    try:
        return column.head in IN_PART and any(re.search(value, part) for part in parts)
    except re.error:
        return False
