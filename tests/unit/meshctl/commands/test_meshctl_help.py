"""`meshctl help` and `--json`, which people type out of habit."""

import json

import pytest


@pytest.mark.parametrize("words", [(), ("members",), ("network", "create"), ("network", "list")])
def test_help_prints_what_the_option_prints(meshctl, words):
    result = meshctl("help", *words)
    assert (result.exit_code, result.stdout) == (0, meshctl(*words, "--help").stdout)


@pytest.mark.parametrize(
    ("words", "said"),
    [(["netwrk"], "did you mean meshctl network?"), (["status", "x"], "has no subcommands")],
)
def test_help_for_an_unknown_command_is_wrong_usage(meshctl, words, said):
    result = meshctl("help", *words)
    assert (result.exit_code, said in result.stderr) == (2, True)


@pytest.mark.parametrize("line", ["--json network ls", "network ls --json"])
def test_json_is_short_for_the_output_format(daemon, meshctl, line):
    daemon.answers["GET /v1/networks"] = (200, [{"name": "blue"}])
    assert json.loads(meshctl(*line.split()).stdout) == [{"name": "blue"}]
