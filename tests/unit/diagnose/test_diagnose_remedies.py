"""A lab test executes every kind of command that `meshctl trace` prints, and follows its advice in words."""

import ast
import re
from pathlib import Path

import meshd.diagnose
from meshd.diagnose import ownrules
from tests.lab.advice.breakages import BREAKAGES, REMEDIES, WARNINGS

ONLY_SHOW = ("tc -s qdisc show dev", "ping -c 3", "df", "dig")
NEED_A_RUNTIME = ("docker", "podman unpause")  # executed in tests/real
TESTS = Path(__file__).parents[2]
MODULES = sorted(Path(meshd.diagnose.__file__).parent.glob("*.py"))
REMEDY_AT = {
    "Step": 4, "Verdict": 2, "Silence": 1, "last_seen": 2, "wrong": 1, "_wrong": 3, "unless_unheard": 2,
    "BadRequest": 1, "Conflict": 1, "NotFound": 1,
}  # fmt: skip
"""The position of the advice among a call's arguments."""
ADVISES = "Advise|Return (a hint|the advice)"  # starts the docstring of a function that returns advice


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
    for file in MODULES:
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


def advice_in(function):
    """Yield the expressions that a function uses as advice, except for hints that merely accompany a command."""
    found, names = [], {"remedy", "how", "advice"}
    for each in ast.walk(function):
        if isinstance(each, ast.Call):
            found += each.args[REMEDY_AT.get(ast.unparse(each.func), len(each.args)) :][:1]
            wanted = ("remedy", "hint") if len(each.args) <= 2 else ("remedy",)
            found += [keyword.value for keyword in each.keywords if keyword.arg in wanted]
        elif isinstance(each, ast.Return) and ast.unparse(function.returns).startswith("tuple[str, str]"):
            found += getattr(each.value, "elts", ())[1:]  # a finding and its remedy
        elif isinstance(each, ast.Return) and re.match(ADVISES, ast.get_docstring(function) or ""):
            found.append(each.value)
    found += [value for each in found if isinstance(each, ast.BoolOp) for value in each.values]
    names |= {each.id for each in found if isinstance(each, ast.Name)}
    yield from found
    for each in ast.walk(function):
        if isinstance(each, ast.Assign | ast.AugAssign):
            target = each.targets[0] if isinstance(each, ast.Assign) else each.target
            pairs = zip(*(getattr(side, "elts", [side]) for side in (target, each.value)), strict=False)
            yield from (value for name, value in pairs if ast.unparse(name) in names)


def advice():
    """Yield the place and the text of all advice."""
    yield from (("ownrules.py", remedy) for *_, remedy in (*ownrules.REASONS, ownrules.UNKNOWN))
    for file in MODULES:
        for function in ast.walk(ast.parse(file.read_text())):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                for each in advice_in(function):
                    yield from ((f"{file.name}:{each.lineno}", text) for text in texts(each))


def followed():
    """Yield the words of the advice that tests follow: in the tables of faults, and in calls of ``advised``."""
    yield from (case.advice for case in (BREAKAGES | WARNINGS).values() if case.advice)
    for file in (*TESTS.glob("lab/**/test_*.py"), *TESTS.glob("real/test_*.py")):
        source = file.read_text()
        for call in (
            ast.walk(ast.parse(source)) if re.search("advised|tracecases|case.advice", source) else ()
        ):
            name = ast.unparse(call.func) if isinstance(call, ast.Call) else ""
            if name == "advised":
                yield from texts(call.args[1])
            elif name == "Case":  # the pattern for the advice is the field `remedy` or `advice`
                for pattern in call.args[3 if "tracecases" in source else 2 :][:1]:
                    yield from (part for text in texts(pattern) for part in literals(text))


def literals(pattern):
    """Split a regular expression at its groups, wildcards, placeholders and host names."""
    parts = re.split(r"(?<!\\)[(|)^$]|\.\*\??|{}|host\d", pattern)
    return [each.replace("\\", "") for each in parts]


def count_words(text):
    return len(re.findall(r"[A-Za-z]+", text))


def identifies(quote, text):
    """Return whether a test's quote stands for this advice. A word or two may occur in any advice."""
    return quote in text and (count_words(quote) > 2 or 2 * len(quote) > len(text))


def test_each_piece_of_advice_in_the_source_is_followed_by_a_test():
    quoted = {*followed()}
    worded = {(place, text) for place, text in advice() if count_words(text) > 1}
    assert len(worded) > 100
    missing = [
        f"{place}: {text}" for place, text in worded if not any(identifies(each, text) for each in quoted)
    ]
    assert not missing, "\n".join(sorted(missing))
