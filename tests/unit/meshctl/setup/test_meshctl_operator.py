"""The operator's code lies on paper for years: it gives the same key in every version, however it is typed."""

import io
import sys

import pytest

from meshctl.errors import Failed, WrongUsage
from meshctl.setup.operator import format_new_code_notice, new_code, public_key, read_code

CODE = "AAAQ-EAYE-AUDA-OCAJ-BIFQ-YDIO"
PUBLIC = "06f9b9fb89d12464b0bf9b05e6ae18caf8b17565fe63bed805bd57c1c83ac2be"


def test_a_code_is_six_groups_of_four():
    assert new_code(bytes(range(15))) == CODE


@pytest.mark.parametrize("typed", [CODE, " aaaq eaye auda ocaj bifq ydio\n", "AAAQEAYEAUDA0CAJ81FQYD10"])
def test_a_code_gives_its_key_however_it_is_typed(typed):
    assert public_key(typed) == PUBLIC


@pytest.mark.parametrize("typed", ["", CODE[:-1], CODE[:19], CODE + "-AAAA-AAAA"])
def test_a_code_of_another_length_is_wrong_usage(typed):
    with pytest.raises(WrongUsage, match="a code has 24 letters and digits"):
        public_key(typed)


@pytest.mark.parametrize(
    ("variable", "terminal", "hidden", "piped"),
    [
        (CODE, True, "x", "x"),
        (CODE, False, "x", "x"),
        ("", True, CODE, "x"),
        ("", False, "x", f"{CODE}\nmore"),
    ],
)
def test_the_code_is_the_environments_or_typed_unseen_or_piped(
    monkeypatch, capsys, variable, terminal, hidden, piped
):
    monkeypatch.setenv("MESHD_OPERATOR_CODE", variable)
    monkeypatch.setattr(sys, "stdin", io.StringIO(piped))
    monkeypatch.setattr(sys.stdin, "isatty", lambda: terminal)
    monkeypatch.setattr("getpass.getpass", lambda prompt: print(prompt) or hidden)
    assert read_code(PUBLIC).strip() == CODE
    assert "code" not in capsys.readouterr().out


def test_another_operators_code_is_refused(monkeypatch):
    monkeypatch.setenv("MESHD_OPERATOR_CODE", "2345-67AA" * 3)
    with pytest.raises(Failed, match="does not match the operator key"):
        read_code(PUBLIC)


def test_a_new_code_is_shown_with_the_advice_to_write_it_down():
    advice, code = format_new_code_notice(CODE)
    assert (advice.endswith("write it down:"), code) == (True, f"  {CODE}")
