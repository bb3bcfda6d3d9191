"""`token ls` and `token revoke` ask every host, which takes long in a large cluster."""

import time

import pytest

from meshctl import client
from meshctl.commands.token import ID_DIGITS

TOKEN_ID = "a" * ID_DIGITS


@pytest.mark.parametrize(
    ("words", "route", "answer"),
    [
        (["ls"], "GET /v1/tokens", {"tokens": [], "unanswered": []}),
        (["revoke", TOKEN_ID], f"DELETE /v1/tokens/{TOKEN_ID}", {"id": TOKEN_ID, "joined": []}),
    ],
)
def test_a_token_command_waits_beyond_the_usual_timeout(daemon, meshctl, monkeypatch, words, route, answer):
    def slowly(_):
        time.sleep(0.1)
        return 200, answer

    monkeypatch.setattr(client, "ANSWER_S", 0.01)
    daemon.answers[route] = slowly
    result = meshctl("token", *words)
    assert result.exit_code == 0, result.output
