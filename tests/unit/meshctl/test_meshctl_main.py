"""The options that hold for the whole command line."""

import pytest


def test_an_empty_socket_is_wrong_usage_even_where_the_environment_names_one(daemon, meshctl):
    result = meshctl("--socket=", "version")
    assert (result.exit_code, result.stdout, daemon.asked()) == (2, "", [])
    assert result.stderr == "error: --socket: must not be empty\nhint: meshctl --help\n"


@pytest.mark.parametrize(
    ("before", "after", "shown"), [("json", "table", "in sync\n"), ("table", "json", "{}\n")]
)
def test_the_format_after_the_command_beats_the_one_before_it(daemon, meshctl, before, after, shown):
    daemon.answers["GET /v1/diff"] = (200, {})
    assert meshctl("--output", before, "diff", "--output", after).stdout == shown


@pytest.mark.parametrize("command", ["members", "network rm", "run"])
def test_help_has_a_short_flag_and_names_the_format_once(meshctl, command):
    short, long = (meshctl(*command.split(), flag).stdout for flag in ("-h", "--help"))
    assert (short, long.count("-o, --output")) == (long, 1)
