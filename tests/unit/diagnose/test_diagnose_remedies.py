"""A lab test executes every kind of command that `meshctl trace` prints, and follows its advice in words."""

import ast
import re
from pathlib import Path

import meshd.diagnose
import tests.lab.commands.breakages
from meshd.diagnose import ownrules
from tests.lab.commands.breakages import BREAKAGES, REMEDIES, WARNINGS

ONLY_SHOW = ("tc -s qdisc show dev", "ping -c 3", "df", "dig")
NEED_A_RUNTIME = ("docker unpause", "podman unpause")  # executed in tests/real
ADVISING = ("causes", "journey", "outside", "path")
"""The modules whose advice in words is checked, besides the table in ownrules.py."""
NOT_FOLLOWED = ("look at what is between the hosts",)
"""Advice for a host that answers queries but lacks a record. Hosts that can be queried also sync their records."""
REMEDY_AT = {"Step": 4, "last_seen": 2}  # the position of the remedy among a call's arguments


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
    exempt = ("", *ONLY_SHOW, *NEED_A_RUNTIME)
    built = {place: words for place, words in commands() if " ".join(words) not in exempt}
    assert len(built) >= len(REMEDIES) - 5
    untested = {
        place: words
        for place, words in built.items()
        if not any(re.search(".*".join(map(re.escape, words)), each) for each in REMEDIES.values())
    }
    assert not untested


def texts(node):
    """Yield each text that an expression can give, with "{}" for the parts that vary."""
    if isinstance(node, ast.Constant):
        yield str(node.value)
    elif isinstance(node, ast.JoinedStr):
        yield "".join(each.value if isinstance(each, ast.Constant) else "{}" for each in node.values)
    elif isinstance(node, (ast.IfExp, ast.BinOp, ast.BoolOp)):
        for each in ast.iter_child_nodes(node):
            yield from texts(each)


def advice():
    """Yield the place and the text of all advice, except for hints that merely accompany a command."""
    yield from (("ownrules.py", remedy) for *_, remedy in ownrules.REASONS)
    for module in ADVISING:
        tree = ast.parse(Path(meshd.diagnose.__file__).with_name(f"{module}.py").read_text())
        for function in (each for each in ast.walk(tree) if isinstance(each, ast.FunctionDef)):
            found, names = [], {"remedy", "how"}
            for call in (each for each in ast.walk(function) if isinstance(each, ast.Call)):
                found += call.args[REMEDY_AT.get(ast.unparse(call.func), len(call.args)) :][:1]
                wanted = ("remedy", "hint") if len(call.args) <= 2 else ("remedy",)
                found += [each.value for each in call.keywords if each.arg in wanted]
            names |= {each.id for each in found if isinstance(each, ast.Name)}
            for each in ast.walk(function):
                if isinstance(each, ast.Assign | ast.AugAssign):
                    target = each.targets[0] if isinstance(each, ast.Assign) else each.target
                    found += [each.value] * (ast.unparse(target) in names)
            yield from ((f"{module}.py:{each.lineno}", text) for each in found for text in texts(each))


def followed():
    """Yield the words of the advice that lab tests follow: in the tables, and in calls of site.advised."""
    yield from (case.advice for case in (BREAKAGES | WARNINGS).values() if case.advice)
    for file in Path(tests.lab.commands.breakages.__file__).parent.glob("test_*.py"):
        for call in ast.walk(ast.parse(file.read_text())):
            if isinstance(call, ast.Call) and ast.unparse(call.func) == "advised":
                yield from texts(call.args[1])


def test_each_piece_of_advice_in_the_source_is_followed_by_a_lab_test():
    quoted = {*followed(), *NOT_FOLLOWED}
    worded = {(place, text) for place, text in advice() if len(re.findall(r"[a-z]+", text)) > 1}
    assert len(worded) > 50
    assert not sorted((place, text) for place, text in worded if not any(each in text for each in quoted))
