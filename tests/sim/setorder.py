"""Makes sets iterate in a random order, as they do on different hosts.

A set's order depends on Python's hash seed. Each real daemon has its own, but simulated hosts share a process, so
they would agree about any decision that depends on that order."""

import ast
import gc
import sys
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType

HOOK = "_shuffled"
SET_OPERATORS = (ast.Sub, ast.BitAnd, ast.BitOr, ast.BitXor)


class _WrapSets(ast.NodeTransformer):
    """Passes the value of each expression that may create a set to the function HOOK."""

    def generic_visit(self, node):
        super().generic_visit(node)
        match node:
            case ast.Set() | ast.SetComp() | ast.Call(func=ast.Name(id="set")):
                pass
            case ast.BinOp(op=operator) if isinstance(operator, SET_OPERATORS):
                pass
            case ast.Call(func=ast.Attribute(attr="intersection" | "union" | "difference")):
                pass
            case _:
                return node
        return ast.copy_location(ast.Call(ast.Name(HOOK, ast.Load()), [node], []), node)


def _place(code):
    return code.co_filename, code.co_firstlineno, code.co_qualname


def _nested(code):
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield each
            yield from _nested(each)


@cache
def _replacements(packages):
    """Return the modules of ``packages``, and their functions, each with the code that wraps its sets."""
    modules = [module for name, module in sys.modules.items() if name.startswith(packages)]
    codes = {}
    for module in modules:
        tree = ast.fix_missing_locations(_WrapSets().visit(ast.parse(Path(module.__file__).read_text())))
        codes |= {_place(code): code for code in _nested(compile(tree, module.__file__, "exec"))}
    gc.unfreeze()  # tests/conftest.py hides the imported modules from the garbage collector
    functions = [each for each in gc.get_objects() if type(each) is FunctionType]
    gc.freeze()
    named = [each for each in functions if each.__name__ != "<lambda>"]  # one line may have several lambdas
    return modules, [(each, codes[_place(each.__code__)]) for each in named if _place(each.__code__) in codes]


def shuffle_sets(monkeypatch, random, packages):
    """Shuffle the sets that the imported modules of ``packages`` create. The order depends only on ``random``."""

    class ShuffledSet(set):
        def __iter__(self):
            members = sorted(super().__iter__(), key=repr)
            random.shuffle(members)
            return iter(members)

    def shuffled(value):
        return ShuffledSet(value) if type(value) is set else value

    modules, functions = _replacements(packages)
    for module in modules:
        monkeypatch.setattr(module, HOOK, shuffled, raising=False)
    for function, code in functions:
        monkeypatch.setattr(function, "__code__", code)
