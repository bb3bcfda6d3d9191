"""Turns a command's failure into ``error:`` and ``hint:`` lines and an exit status.

click's own error messages take three lines and differ between versions, so they are reworded here.
"""

import re
import sys
from collections.abc import Callable
from typing import Any

import click

from meshctl.errors import EXIT_FAILED, EXIT_INTERRUPTED, EXIT_USAGE, CommandError, NotFound, os_error_text
from meshctl.output import StdoutClosed
from meshctl.table import escape_unprintable

EXIT_READER_GONE = 141  # 128 + SIGPIPE
TYPOGRAPHIC = re.compile(r"[\u00a0\u00ad\u2000-\u201f\u2060\u2212\ufeff\uff01-\uff5e]")
"""Invisible characters, and the lookalike quotes, hyphens, spaces and letters that come with pasted text."""


def report(error: BaseException) -> int:
    """Print ``error`` to standard error and return the exit status. Re-raises unexpected exceptions."""
    match error:
        # SystemExit(1) can only come from click, which raises it if it writes help to a closed pipe.
        case StdoutClosed() | SystemExit(code=1):
            return EXIT_READER_GONE
        case click.Abort() | KeyboardInterrupt():
            return EXIT_INTERRUPTED
        case CommandError():
            print_error(str(error), error.hint)
            return error.exit_status
        case click.UsageError():
            print_error(_usage_message(error), _usage_hint(error))
            return EXIT_USAGE
        case click.ClickException():
            print_error(error.format_message())
            return EXIT_FAILED
        case OSError():  # an I/O error that the command did not handle
            print_error(
                f"{error.filename}: {os_error_text(error)}" if error.filename else os_error_text(error)
            )
            return EXIT_FAILED
    raise error


def print_error(what: str, hint: str = "") -> None:
    """Print an error and its hint to standard error.

    Each line of the hint is printed as a separate hint, so that commands in it can be copied.
    """
    _write_stderr_line("error", what)
    for line in hint.split("\n") if hint else ():
        _write_stderr_line("hint", line)


def warn(*problems: str) -> None:
    """Print warnings: the command succeeded, but there are problems that the user should know about."""
    for problem in problems:
        _write_stderr_line("warning", problem)


def note(what: str) -> None:
    """Print a note, for example that there was nothing to do."""
    _write_stderr_line("note", what)


def body_noting_if_existed(response: tuple[int, Any], existed: str) -> Any:
    """Return a POST's response body. If the object already existed, print the note ``existed``."""
    status, document = response
    if status == 200:
        note(existed)
    return document


def delete_or_note_missing(delete: Callable[[], Any]) -> Any:
    """Call ``delete`` and return the daemon's response. If the object does not exist, only print a note."""
    try:
        return delete()
    except NotFound as error:
        meant = f" ({error.hint})" if error.choices else ""
        note(f"{error.what}: nothing was removed{meant}")
        return {"removed": False}


def _write_stderr_line(kind: str, text: str) -> None:
    """Write one line to standard error, which the caller may have closed."""
    if sys.stderr is not None:
        sys.stderr.write(f"{kind}: {escape_unprintable(text.replace(chr(10), ' '))}\n")
        sys.stderr.flush()


def closest_match(word: str, known: list[str]) -> str:
    """Return the entry of ``known`` that is most similar to ``word``, or "" if none is close."""
    from difflib import get_close_matches  # imported only after a typo, to keep start-up fast

    return next(iter(get_close_matches(word, known, n=1)), "")


def _usage_message(error: click.UsageError) -> str:
    if isinstance(error, click.NoSuchOption):
        return f"no such option: {error.option_name}"
    if isinstance(error, click.MissingParameter):
        kind = "option" if isinstance(error.param, click.Option) else "argument"
        return f"missing {kind}: {_parameter_name(error.param)}" if error.param else f"missing {kind}"
    words = error.message.strip().rstrip(".") or "no command given"
    words = words.replace("is not a valid integer range", "is not a whole number")
    extra = r"got unexpected extra arguments? \((.*)\)"
    words = re.sub(extra, r"unexpected argument: \1", words, flags=re.I | re.S)
    if isinstance(error, click.BadParameter) and error.param:
        return f"{_parameter_name(error.param)}: {words}"
    return words[:1].lower() + words[1:]


def _usage_hint(error: click.UsageError) -> str:
    if error.ctx is None:  # click gives no context when an option is missing its value
        return "meshctl --help, or --help after the command"
    if odd := TYPOGRAPHIC.search(error.message):
        return (
            f"retype the command: the pasted text contains U+{ord(odd[0]):04X}, which is not a plain quote, "
            "hyphen or space"
        )
    if isinstance(error, click.NoSuchOption):
        known = [name for param in error.ctx.command.get_params(error.ctx) for name in param.opts]
        if meant := closest_match(error.option_name, known):
            return f"did you mean {meant}?"
    return f"{error.ctx.command_path} --help"


def _parameter_name(param: click.Parameter) -> str:
    if isinstance(param, click.Option):
        return max(param.opts, key=len)
    return (param.metavar or param.name or "argument").removesuffix("...").upper()
