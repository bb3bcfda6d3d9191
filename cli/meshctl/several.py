"""Commands that take several names: each is done, whatever becomes of the others."""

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
    """Add the argument ``word``: one name or more."""
    return click.argument(word, type=kind, nargs=-1, required=True, metavar=metavar)


def for_each(
    ctx: click.Context,
    given: Sequence[str],
    do: Callable[[str], Answer],
    lines: Callable[[Answer], Iterable[str]],
) -> None:
    """Do one thing for each name, print the answers, and end the command. In JSON the answer about one name is the document,
    and those about several are a list. Where any fails, the exit status is that of its error."""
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
    """Return the lines of all, with an empty one between two."""
    together: list[str] = []
    for block in blocks:
        shown = list(block)
        together += ["", *shown] if together and shown else shown
    return together
