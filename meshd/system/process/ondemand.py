"""Loads code at its first use, so that a host spends no memory or start-up time on features it never uses.

Import the code inside an async function, and decorate the function:

    @on_demand
    async def judge(self, flow: Flow) -> Ruling | None:
        from meshd.features.policy.explain.judging import judge_traced_flow

        return await judge_traced_flow(self.policy_ctx, flow)

A function that runs in a worker thread needs no decorator. Either way, the code is of the running daemon's
version, even if an upgrade has replaced the files (codecopy.py).
"""

import dis
import functools
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from dataclasses import dataclass
from types import CodeType
from typing import Any, Generic, ParamSpec, TypeVar

import trio

P = ParamSpec("P")
T = TypeVar("T")

_Import = tuple[str, list[str]]  # a module, and the names that are imported from it

_loads_in_progress = 0


@dataclass(frozen=True)
class DeferredHandlers(Generic[T]):
    """Stands for some of a feature's routes or query handlers until one of them is requested."""

    names: tuple[str, ...]  # the names of the queries, or the routes' resources, such as "/v1/policy"
    load: Callable[[], Awaitable[Iterable[T]]]  # an ``on_demand`` function; it is called for each request


def on_demand(function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Run the function's import statements in a thread before its first call, so that gossip continues."""
    loaded = False

    @functools.wraps(function)
    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        nonlocal loaded
        if not loaded:
            await preload_function_imports(function)
            loaded = True
        return await function(*args, **kwargs)

    return call


def _import_statements(code: CodeType) -> Iterator[_Import]:
    module = ""
    for instruction in dis.get_instructions(code):
        if instruction.opname == "IMPORT_NAME":
            module = instruction.argval
            yield module, []
        elif instruction.opname == "IMPORT_FROM":
            yield module, [instruction.argval]


async def preload_function_imports(function: Callable[..., object]) -> None:
    """Run a function's import statements in a thread, so that calling the function does not block."""
    global _loads_in_progress
    imports = [*_import_statements(function.__code__)]
    # During a load, sys.modules has unfinished modules. Importing one would block until it is finished.
    if not _loads_in_progress and all(_is_loaded(*each) for each in imports):
        return
    _loads_in_progress += 1
    try:
        await trio.to_thread.run_sync(_import_all, imports)
    finally:
        _loads_in_progress -= 1


def _is_loaded(module: str, names: list[str]) -> bool:
    return module in sys.modules and all(hasattr(sys.modules[module], name) for name in names)


def _import_all(imports: list[_Import]) -> None:
    for module, names in imports:
        __import__(module, fromlist=names)
