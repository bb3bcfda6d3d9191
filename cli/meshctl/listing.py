"""How every list is shown. A command describes its columns once, in a Listing. The options that choose rows and columns
are the same for all lists, and name columns by their headings."""

import functools
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import click

from meshctl import terminal
from meshctl.errors import WrongUsage
from meshctl.output import Invocation
from meshctl.table import Safe, printable, table

Record = dict[str, Any]
IN_PART = ("NAME", "ID")  # columns of which --filter takes a part, as Docker's does
FIELD = re.compile(r"{{\s*\.(\w+)\s*}}")
DIGITS = re.compile(r"(\d+)")


class Column(NamedTuple):
    """``value``: the key of a record, or what makes the cell of one. ``wide``: shown with -o wide alone. ``cut``: shortened
    where the table is wider than the terminal."""

    head: str
    value: str | Callable[[Record], object]
    wide: bool = False
    cut: bool = False

    def of(self, record: Record) -> object:
        """Return this column's cell, not yet as text."""
        return record.get(self.value) if isinstance(self.value, str) else self.value(record)

    def of_all(self, records: Iterable[Record]) -> list[object]:
        """Return its cell of each record: without a call for each, since there may be 100,000."""
        value = self.value
        return [record.get(value) for record in records] if isinstance(value, str) else [*map(value, records)]


class Choice(NamedTuple):
    """What the options of a list say: which records, in which order (None: as they come), and how each is written (None: in a
    table)."""

    wanted: Callable[[Record], bool]
    order: Callable[[list[Record]], list[Record]] | None
    write: Callable[[Iterable[Record]], list[str]] | None


class Listing:
    """The columns of one kind of record. ``quiet``: the heading of what -q prints."""

    def __init__(self, *columns: Column, quiet: str = "NAME") -> None:
        self.columns = columns
        self.quiet = quiet

    def command(self, function: Callable[..., list[Record]]) -> Callable[..., None]:
        """Make a command that prints the records which ``function`` returns, and give it the options of all lists."""

        @functools.wraps(function)
        def run(invocation: Invocation, /, *, choice: Choice, **rest: Any) -> None:
            found = [record for record in function(invocation, **rest) if choice.wanted(record)]
            if choice.order:
                found = choice.order(found)
            invocation.emit(
                found, lambda: choice.write(found) if choice.write else self.lines(invocation, found)
            )

        return self.options(run)

    def options(self, function: Callable[..., None]) -> Callable[..., None]:
        """Add the options of all lists to a command, which gets what they say as ``choice``."""

        @functools.wraps(function)
        def run(
            invocation: Invocation,
            /,
            *,
            quiet: bool,
            filters: Sequence[str],
            template: str | None,
            sort: str | None,
            **rest: Any,
        ) -> None:
            if template == "json":
                invocation.output, template = "json", None
            if quiet + (template is not None) + (invocation.output == "json") > 1:
                raise WrongUsage("--quiet, --format and -o json exclude each other: give one")
            if quiet:
                template = f"{{{{.{self.quiet}}}}}"
            order = None if sort is None else self.order(sort)
            write = None if template is None else self.template(template)
            function(invocation, choice=Choice(self.filter(filters), order, write), **rest)

        heads = ", ".join(column.head.lower() for column in self.columns)
        for option in (
            click.option(
                "--sort", metavar="COLUMN", help="Sort by this column. Prefix it with - for descending order."
            ),
            click.option(
                "--format",
                "template",
                metavar="TEMPLATE",
                help=f"Docker-style output template: '{{{{.{self.quiet}}}}}', 'table ...' or json. "
                f"Columns: {heads}.",
            ),
            click.option(
                "--filter",
                "filters",
                metavar="COLUMN=VALUE",
                multiple=True,
                help="Show only entries whose COLUMN equals VALUE. "
                "Names and ids also match in part. Repeatable.",
            ),
            click.option("-q", "--quiet", is_flag=True, help=f"Print only the {self.quiet} column."),
        ):
            run = option(run)
        return click.pass_obj(run)

    def lines(self, invocation: Invocation, records: Sequence[Record]) -> list[str]:
        """Return a table: with -o wide all of it, otherwise the columns that most questions are about, no wider than the
        terminal."""
        wide = invocation.output == "wide"
        shown = [column for column in self.columns if wide or not column.wide]
        return table(
            [column.head for column in shown],
            zip(*(column.of_all(records) for column in shown), strict=True),
            width=0 if wide else terminal.width(),
            cut=[at for at, column in enumerate(shown) if column.cut],
            coloured=terminal.colours(),
        )

    def column(self, name: str, option: str) -> Column:
        """Return the column with this heading, in any case. Raises WrongUsage."""
        for column in self.columns:
            if column.head == name.upper():
                return column
        heads = ", ".join(column.head.lower() for column in self.columns)
        raise WrongUsage(f"{option}: there is no column {name!r}", f"there are {heads}")

    def filter(self, wanted: Sequence[str]) -> Callable[[Record], bool]:
        """Return what tells whether a record is wanted: of several values for one column it has one, and that for each column
        named. Raises WrongUsage."""
        values: dict[Column, list[str]] = {}
        for text in wanted:
            name, equals, value = text.partition("=")
            if not equals:
                raise WrongUsage(f"--filter: {text!r} is not COLUMN=VALUE", "e.g. --filter name=web")
            values.setdefault(self.column(name, "--filter"), []).append(value)

        def holds(record: Record) -> bool:
            return all(
                any(_matches(column, column.of(record), value) for value in either)
                for column, either in values.items()
            )

        return holds if values else lambda _: True

    def order(self, name: str) -> Callable[[list[Record]], list[Record]]:
        """Return what sorts records by a column, host2 before host10. Raises WrongUsage."""
        column = self.column(name.removeprefix("-"), "--sort")

        def key(record: Record) -> list[str | int]:
            parts = DIGITS.split(printable(column.of(record)))
            return [int(part) if at % 2 else part for at, part in enumerate(parts)]

        return lambda records: sorted(records, key=key, reverse=name.startswith("-"))

    def template(self, text: str) -> Callable[[Iterable[Record]], list[str]]:
        """Return what writes records by a template of Docker's simplest form. Raises WrongUsage."""
        as_table = text.startswith("table ")
        text = text.removeprefix("table ").replace(r"\t", "\t").replace(r"\n", "\n")
        literal, names = FIELD.split(text)[::2], FIELD.findall(text)
        if any("{{" in part for part in literal):
            what = "--format: only {{.COLUMN}} is understood between braces"
            raise WrongUsage(what, "for more: -o json, and jq")
        columns = [self.column(name, "--format") for name in names]

        def line(cells: Iterable[str]) -> str:
            return "".join(map("".join, zip(literal, [*cells, ""], strict=True)))

        def write(records: Iterable[Record]) -> list[str]:
            rows = [line(printable(column.of(record)) for column in columns) for record in records]
            if as_table:
                head = line(column.head for column in columns)
                return table(head.split("\t"), [row.split("\t") for row in rows])
            return [*map(Safe, rows)]

        return write


def _matches(column: Column, cell: object, value: str) -> bool:
    parts = [printable(part) for part in cell] if isinstance(cell, (list, tuple)) else [printable(cell)]
    if value in parts:
        return True
    try:
        return column.head in IN_PART and any(re.search(value, part) for part in parts)
    except re.error:
        return False
