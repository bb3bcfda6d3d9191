"""The options of `meshctl service` that describe a health check."""

from itertools import product

import click
import pytest

from meshctl import checkoptions
from meshd.features.services.model import checkspec

CHECKS = (
    "",
    "tcp",
    "tcp failures=3",
    "http:/",
    "https:/up host=a.example timeout=5s interval=2s successes=2",
)


def updated(current, *flags):
    """Return the check that a service has after an update with these flags."""

    @click.command()
    @checkoptions.options
    @click.option("--no-check", is_flag=True)
    def update(**given):
        text = checkoptions.pop_check_options(given, lambda: current)
        return "" if given["no_check"] else current if text is None else str(checkspec.parse(text))

    return update.main(flags, standalone_mode=False)


@pytest.mark.parametrize(
    ("flags", "check"),
    [
        (["--check-interval", "3"], "http:/ host=a timeout=5s interval=3s"),
        (["--check", "https:/up"], "https:/up host=a timeout=5s"),
        (["--check", "http:/ timeout=2s"], "http:/ host=a timeout=2s"),
        (["--check", "tcp"], "tcp timeout=5s"),
        (["--check-host", ""], "http:/ timeout=5s"),
    ],
)
def test_an_update_keeps_the_settings_that_it_does_not_name(flags, check):
    assert updated("http:/ host=a timeout=5s", *flags) == check


@pytest.mark.parametrize(
    "flags",
    [
        ["--check-timeout", "5s"],
        ["--no-check", "--check-failures", "3"],
        ["--check", "http", "--check-host", "a failures=9"],
    ],
)
def test_an_option_that_cannot_take_effect_is_refused(flags):
    with pytest.raises(click.UsageError):
        updated("", *flags)


@pytest.mark.parametrize(("has", "wanted"), [*product(CHECKS, CHECKS)])
def test_the_flags_that_status_prints_give_a_service_its_labels_check(has, wanted):
    assert updated(has, *checkspec.update_command_flags(has, wanted)) == wanted
