"""Every kind of command that `meshctl trace` prints as a repair is executed by a lab test."""

import ast
import re
from pathlib import Path

import meshd.diagnose
from tests.lab.commands.breakages import BREAKAGES, REMEDIES

ONLY_SHOW = ("tc -s qdisc show dev", "ping", "df", "dig")


def fixed_words(function, nodes):
    """Return the literal words of a command, also from the tuples that the function unpacks into it."""
    words = []
    for node in nodes:
        if isinstance(node, ast.Constant):
            words += str(node.value).split()
        elif isinstance(node, ast.JoinedStr):
            words += fixed_words(function, node.values)
        elif isinstance(node, ast.Starred) and isinstance(node.value, ast.Name):
            values = [
                each.value
                for each in ast.walk(function)
                if isinstance(each, ast.Assign) and ast.unparse(each.targets[0]) == node.value.id
            ]
            words += [
                word for each in values[:1] for word in fixed_words(function, getattr(each, "elts", ()))
            ]
    return words


def commands():
    """Yield the place and the literal words of each call that builds a command."""
    for file in sorted(Path(meshd.diagnose.__file__).parent.glob("*.py")):
        functions = (
            each for each in ast.walk(ast.parse(file.read_text())) if isinstance(each, ast.FunctionDef)
        )
        for function in functions:
            for call in (each for each in ast.walk(function) if isinstance(each, ast.Call)):
                name = ast.unparse(call.func)
                if name == "shell.command" or name.endswith(".fault"):
                    yield (
                        f"{file.name}:{call.lineno}",
                        fixed_words(function, call.args[2 * name.endswith(".fault") :]),
                    )


def test_each_command_in_the_source_has_a_breakage_that_executes_it():
    assert all(BREAKAGES[name].command for name in REMEDIES)
    built = {place: words for place, words in commands() if words and " ".join(words) not in ONLY_SHOW}
    assert len(built) >= len(REMEDIES) - 5
    untested = {
        place: words
        for place, words in built.items()
        if not any(re.search(".*".join(map(re.escape, words)), each) for each in REMEDIES.values())
    }
    assert not untested
