"""Helpers for commands that take several names, and carry on if one of them fails."""

from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Any

import click

from meshctl.errors import Failed
from meshctl.params import WORD, ParsedParamType
from meshctl.report import delete_or_note_missing, report


def names_argument(
    word: str, kind: ParsedParamType = WORD, metavar: str = "NAME..."
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add an argument called ``word`` that takes one or more names."""
    return click.argument(word, type=kind, nargs=-1, required=True, metavar=metavar)


def run_for_each_name(
    ctx: click.Context,
    given: Sequence[str],
    do: Callable[[str], Any],
    lines: Callable[[Any], Iterable[str]],
    *,
    as_list: bool = False,
) -> None:
    """Call ``do`` for each name, print the results, and exit.

    The JSON output is a single document for one name, and a list for several. With ``as_list``, the JSON
    output is always a list, and the text output has no empty lines between results. If a call fails, the
    remaining names are still processed, and the exit status is that of the last error.
    """
    answers = []
    status = 0
    single = len(given) == 1 and not as_list
    for name in given:
        try:
            answers.append(do(name))
        except Failed as error:
            if single:
                raise
            status = report(error)
    join = chain.from_iterable if as_list else _join_with_blank_lines
    ctx.obj.emit(answers[0] if single else answers, lambda: join(map(lines, answers)))
    ctx.exit(status)


def delete_each_and_exit(ctx: click.Context, route: str, given: Sequence[str]) -> None:
    """Send DELETE /v1/ROUTE/NAME for each name, and exit. A name that does not exist is not an error."""
    run_for_each_name(
        ctx,
        given,
        lambda name: delete_or_note_missing(lambda: ctx.obj.client.delete(route, name)),
        lambda _: [],
    )


def _join_with_blank_lines(blocks: Iterable[Iterable[str]]) -> list[str]:
    """Join blocks of lines, with an empty line between blocks."""
    together: list[str] = []
    for block in blocks:
        shown = list(block)
        together += ["", *shown] if together and shown else shown
    return together
