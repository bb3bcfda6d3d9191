"""Failures that no command foresaw have their line and their status too."""

import click
import pytest

from meshctl.output import StdoutClosed
from meshctl.report import report


@pytest.mark.parametrize(
    ("error", "status", "lines"),
    [
        (StdoutClosed(), 141, []),
        (KeyboardInterrupt(), 130, []),
        (click.Abort(), 130, []),
        (click.ClickException("no"), 1, ["error: no"]),
        (OSError(28, "No space", "/a"), 1, ["error: /a: no space"]),
        (OSError("RPC failed"), 1, ["error: RPC failed"]),
        (TimeoutError(), 1, ["error: timeoutError"]),
        (click.MissingParameter(param=click.Option(["-n", "--name"])), 2, ["error: missing option: --name"]),
        (click.MissingParameter(), 2, ["error: missing argument"]),
        (click.BadParameter(" Too large.\n"), 2, ["error: too large"]),
        (click.UsageError(""), 2, ["error: no command given"]),
    ],
)
def test_a_failure_is_a_status_and_at_most_one_error(capsys, error, status, lines):
    assert (report(error), capsys.readouterr().err.splitlines()[:1]) == (status, lines)


def test_a_bug_keeps_its_traceback():
    with pytest.raises(KeyError):
        report(KeyError())
