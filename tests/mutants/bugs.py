"""Which bugs can be put into a source file, and how one gets into the running process. No file is changed."""

import ast
import copy
import zlib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType
from typing import NamedTuple

Function = ast.FunctionDef | ast.AsyncFunctionDef
OPERATORS = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
ARITHMETIC = {ast.Add: ast.Sub, ast.Sub: ast.Add, ast.Mult: ast.FloorDiv}
CALLS = {"min": "max", "max": "min", "any": "all", "all": "any", "reversed": "iter"}
METHODS = {
    "fullmatch": "match",
    "match": "search",
    "overlaps": "supernet_of",
    "subnet_of": "overlaps",
    "partition": "rpartition",
    "rpartition": "partition",
    "discard": "remove",
    "lower": "__str__",
    "strip": "lstrip",
}
SHOWN = 70  # characters of code in a bug's description


class Bug(NamedTuple):
    """``new`` takes the place of ``old`` in ``function``, which is in the module's statement ``top``. ``place``: see
    ``places``. ``name`` stays the same while other lines of the file change."""

    name: str
    what: str
    place: str
    top: ast.stmt
    function: Function
    old: ast.AST
    new: ast.AST


def functions(node: ast.AST) -> Iterator[Function]:
    """Yield functions and methods, but not the functions inside them."""
    if isinstance(node, Function):
        yield node
    elif isinstance(node, ast.Module | ast.ClassDef):
        for child in node.body:
            yield from functions(child)


def places(path: Path) -> dict[int, str]:
    """Name the statement that each line belongs to by its function and text, so that it may move in the file."""
    text = path.read_text()
    lines, found = text.splitlines(), {}
    for function in functions(ast.parse(text)):
        for node in ast.walk(function):  # inner statements come later, and overwrite
            if isinstance(node, ast.stmt):
                name = f"{zlib.crc32((function.name + lines[node.lineno - 1]).encode()):08x}"
                found |= dict.fromkeys(range(node.lineno, node.end_lineno + 1), name)
    return found


def bugs_of(path: Path) -> Iterator[Bug]:
    """Yield all bugs that the file's functions can have."""
    place, alike = places(path), Counter()
    for top in ast.parse(path.read_text()).body:
        for function in functions(top):
            for node in (node for statement in function.body for node in _walk(statement)):
                if function.name == "__init__" and isinstance(node, ast.Assign):
                    continue  # any use shows that an attribute is missing
                for old, new, what in (*_changes(node), *_omissions(node), *_mix_ups(node, function)):
                    name = f"{function.name}: {what}"
                    alike[name] += 1
                    yield Bug(f"{name} {alike[name]}", what, place[old.lineno], top, function, old, new)


def put_in(bug: Bug, live: FunctionType) -> None:
    """Give the function of this process the bug, for good."""

    class Replace(ast.NodeTransformer):
        def visit(self, node):
            return ast.copy_location(bug.new, node) if node is bug.old else self.generic_visit(node)

    ast.fix_missing_locations(Replace().visit(bug.function))
    was = live.__code__
    codes = [compile(ast.Module([bug.top], []), was.co_filename, "exec")]
    while (codes[0].co_name, codes[0].co_firstlineno) != (was.co_name, was.co_firstlineno):
        codes += [each for each in codes.pop(0).co_consts if isinstance(each, CodeType)]
    live.__code__ = codes[0].replace(co_freevars=was.co_freevars)


def _walk(node: ast.AST) -> Iterator[ast.AST]:
    """Leave out annotations, and the wording of errors and of the log."""
    logs = isinstance(node, ast.Expr) and ast.unparse(node).lstrip("_").startswith(("log.", "super()."))
    if logs or isinstance(node, ast.JoinedStr | ast.Raise | ast.Assert):
        return
    yield node
    types = getattr(node, "annotation", None), getattr(node, "returns", None)
    for child in ast.iter_child_nodes(node):
        if child not in types:
            yield from _walk(child)


def _changes(node: ast.AST) -> Iterator[tuple[ast.AST, ast.AST, str]]:
    """Yield what goes, what comes in its place, and that in words."""
    match node:
        case ast.If(test=test) | ast.IfExp(test=test) if not _binds(test):
            ends = isinstance(node, ast.If) and isinstance(
                node.body[-1], ast.Raise | ast.Return | ast.Continue
            )
            either = isinstance(test, ast.BoolOp) and isinstance(test.op, ast.Or)
            if (ends or isinstance(node, ast.IfExp) or isinstance(node.body[-1], ast.Assign)) and not either:
                yield test, ast.Constant(False), f"never `{_text(test)}`"
            if not ends and not isinstance(test, ast.BoolOp):
                yield test, ast.Constant(True), f"always `{_text(test)}`"
        case ast.comprehension(ifs=[test]) if not _binds(test) and not isinstance(test, ast.BoolOp):
            yield test, ast.Constant(True), f"no filter `{_text(test)}`"
        case ast.BoolOp(values=values):
            for gone in (each for each in values if not _binds(each)):
                rest = [each for each in values if each is not gone]
                yield node, _but(node, values=rest) if rest[1:] else rest[0], f"without `{_text(gone)}`"
        case ast.Compare(ops=ops):
            for at in (at for at, op in enumerate(ops) if type(op) in OPERATORS):
                yield _becomes(node, ops=[*ops[:at], OPERATORS[type(ops[at])](), *ops[at + 1 :]])
        case ast.BinOp(op=op) if type(op) in ARITHMETIC:
            yield _becomes(node, op=ARITHMETIC[type(op)]())
        case ast.Call(func=ast.Name(id=name)) if name in CALLS:
            yield _becomes(node, func=ast.Name(CALLS[name], ast.Load()))
        case ast.keyword(value=ast.Constant(value=bool(value))) if node.arg != "strict":
            yield _becomes(node, value=ast.Constant(not value))
        case ast.Return(value=ast.Constant(value=bool(value))):
            yield _becomes(node, value=ast.Constant(not value))
        case ast.Expr(value=ast.Call() | ast.Await()) | ast.AugAssign() | ast.Delete() | ast.Break():
            yield node, ast.Pass(), f"skip `{_text(node)}`"
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript()]):
            yield node, ast.Pass(), f"skip `{_text(node)}`"
        case ast.With(items=[item]) | ast.AsyncWith(items=[item]) if item.optional_vars is None:
            yield node, ast.If(ast.Constant(True), node.body, []), f"not within `{_text(item)}`"
        case ast.ExceptHandler(type=ast.expr() as caught):
            yield caught, ast.Tuple([], ast.Load()), f"uncaught `{_text(caught)}`"


def _omissions(node: ast.AST) -> Iterator[tuple[ast.AST, ast.AST, str]]:
    """The same for one of several that is forgotten."""
    match node:
        case ast.For(iter=some) | ast.comprehension(iter=some, is_async=0) if not _binds(some):
            yield some, _parsed(f"[*({ast.unparse(some)})][:1]"), f"only the first of `{_text(some)}`"
        case ast.Continue():
            yield node, ast.Break(), "break for continue"
        case ast.Call(func=ast.Name(id="sorted"), args=[some]):
            yield _becomes(node, func=_parsed("list"), keywords=[])
        case ast.Call(keywords=keywords):
            for gone in (each for each in keywords if not isinstance(each.value, ast.Constant)):
                rest = [each for each in keywords if each is not gone]
                yield node, _but(node, keywords=rest), f"not passed `{_text(gone)}`"
        case ast.BinOp(op=ast.BitOr() | ast.BitAnd()):
            yield node, node.left, f"only `{_text(node.left)}`"
            yield node, node.right, f"only `{_text(node.right)}`"
        case (
            ast.Compare(comparators=[ast.Tuple() as some])
            | ast.ExceptHandler(type=ast.Tuple() as some)
            | (
                (
                    ast.List(ctx=ast.Load()) | ast.Set() | ast.Tuple(elts=[*_, ast.Starred()], ctx=ast.Load())
                ) as some
            )
        ) if some.elts[1:]:
            for gone in some.elts:
                rest = [each for each in some.elts if each is not gone]
                yield some, _but(some, elts=rest), f"left out `{_text(gone)}`"


def _mix_ups(node: ast.AST, function: Function) -> Iterator[tuple[ast.AST, ast.AST, str]]:
    """The same for one thing that is taken for a similar one."""
    match node:
        case ast.Attribute(attr=name) if name in METHODS:
            yield _becomes(node, attr=METHODS[name])
        case ast.Attribute(value=ast.Name(id=owner), attr=name, ctx=ast.Load()):
            alike = [each.value for each in ast.walk(function) if getattr(each, "attr", "") == name]
            for other in [each for each in alike if isinstance(each, ast.Name) and each.id != owner][:1]:
                yield _becomes(node, value=_parsed(other.id))
        case ast.UnaryOp(op=ast.Not(), operand=ast.Name(id=name)):
            yield node, _parsed(f"{name} is None"), f"`{name} is None` for `not {name}`"
        case ast.Subscript(slice=ast.Constant(value=0), ctx=ast.Load()):
            yield _becomes(node, slice=ast.Constant(-1))
        case ast.Assign(targets=[ast.Name(id=name)], value=value):
            if any(isinstance(each, ast.Name) and each.id == name for each in ast.walk(value)):
                yield node, ast.Pass(), f"unchanged by `{_text(node)}`"
        case ast.AugAssign(target=target, value=value):
            yield node, ast.Assign([target], value), f"assigned in `{_text(node)}`"


def _parsed(text: str) -> ast.expr:
    return ast.parse(text, mode="eval").body


def _binds(node: ast.AST) -> bool:
    return any(isinstance(each, ast.NamedExpr) for each in ast.walk(node))


def _but(node: ast.AST, **fields: object) -> ast.AST:
    new = copy.copy(node)
    vars(new).update(fields)
    return new


def _becomes(node: ast.AST, **fields: object) -> tuple[ast.AST, ast.AST, str]:
    new = _but(node, **fields)
    return node, new, f"becomes `{_text(new)}`"


def _text(node: ast.AST) -> str:
    return ast.unparse(node)[:SHOWN]
