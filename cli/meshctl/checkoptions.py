"""The options of ``meshctl service`` that describe a health check. The API takes them as one text."""

from collections.abc import Callable
from typing import Any

import click

from meshctl.group import combine_options

_SETTINGS = {
    "host": ("NAME", "Send this Host header and TLS server name with an http or https check."),
    "timeout": ("DURATION", "How long a check waits for an answer.  [default: 1s]"),
    "interval": ("DURATION", "The time from the start of one check to the next.  [default: 1s]"),
    "failures": ("COUNT", "Failures in a row that make a backend unhealthy.  [default: 2]"),
    "successes": ("COUNT", "Successes in a row that make a backend ready.  [default: 1]"),
}

options = combine_options(
    click.option(
        "--check",
        metavar="tcp|http:/PATH|https:/PATH",
        help="Check each backend on the first TCP port. tcp:PORT and http:PORT:/PATH name another port.",
    ),
    *(click.option(f"--check-{name}", metavar=form, help=text) for name, (form, text) in _SETTINGS.items()),
)


def pop_check_options(given: dict[str, Any], current: Callable[[], str] = str) -> str | None:
    """Remove the --check-* options from ``given``. Return the check's text, or None if it has no option.

    ``current`` returns the service's present check. The parts of it that no option replaces are kept.
    """
    flags = {name: value for name in _SETTINGS if (value := given.pop(f"check_{name}")) is not None}
    check: str | None = given["check"]
    if not flags and (not check or given.get("no_check")):
        return check
    for name, value in flags.items():
        if given.get("no_check"):
            raise click.UsageError(f"--check-{name} and --no-check are mutually exclusive")
        if " " in value:
            raise click.UsageError(f"--check-{name}: {value!r} must not contain a space")
    old_target, *kept = current().split(" ")
    target, *words = (old_target if check is None else check).split() or [""]
    if not target:
        raise click.UsageError("the --check-* options need a check, such as --check http:/ready")
    words += (f"{name}={value}" for name, value in flags.items())
    dropped = {word.partition("=")[0] for word in words} | (
        {"host"} if target.lower().startswith("tcp") else set()
    )
    return " ".join((target, *(word for word in kept if word.partition("=")[0] not in dropped), *words))
