"""Helpers for commands that take several names, and carry on if one of them fails."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import click

from meshctl.errors import Failed
from meshctl.params import WORD, Value
from meshctl.report import report

Answer = Any


def names(
    word: str, kind: Value = WORD, metavar: str = "NAME..."
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add an argument called ``word`` that takes one or more names."""
    return click.argument(word, type=kind, nargs=-1, required=True, metavar=metavar)


def for_each(
    ctx: click.Context,
    given: Sequence[str],
    do: Callable[[str], Answer],
    lines: Callable[[Answer], Iterable[str]],
) -> None:
    """Call ``do`` for each name, print the results, and exit.

    The JSON output is a single document for one name, and a list for several. If any call fails, the exit
    status is that of its error.
    """
    answers, status = [], 0
    for name in given:
        try:
            answers.append(do(name))
        except Failed as error:
            if len(given) == 1:
                raise
            status = report(error)
    ctx.obj.emit(answers if len(given) > 1 else answers[0], lambda: _apart(map(lines, answers)))
    ctx.exit(status)


def _apart(blocks: Iterable[Iterable[str]]) -> list[str]:
    """Join blocks of lines, with an empty line between blocks."""
    together: list[str] = []
    for block in blocks:
        shown = list(block)
        together += ["", *shown] if together and shown else shown
    return together
