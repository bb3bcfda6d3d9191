"""The advice of every alarm is followed by a test, which carries the mark `remedy` with the alarm's code."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

WITHOUT_ADVICE = {"relearnt", "reinstated"}
"""These kinds only end another alarm."""


def arguments(folder, function):
    """Yield the positional arguments of each call of ``function`` in a folder's Python files."""
    for file in (ROOT / folder).rglob("*.py"):
        if f"{function}(" in (text := file.read_text()):
            for call in ast.walk(ast.parse(text)):
                if isinstance(call, ast.Call) and ast.unparse(call.func).rpartition(".")[2] == function:
                    yield from call.args


def code(argument):
    """Return an alarm's code. Of a code with a variable part, return the words before it."""
    return (argument.values[0] if isinstance(argument, ast.JoinedStr) else argument).value.strip()


@pytest.mark.slow
def test_each_alarm_has_a_test_that_follows_its_advice():
    declared = {*map(code, arguments("meshd", "AlarmKind"))}
    followed = {*map(code, arguments("tests", "remedy"))}
    assert not followed & WITHOUT_ADVICE
    assert declared == followed | WITHOUT_ADVICE
