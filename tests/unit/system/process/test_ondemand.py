"""Code that is loaded at its first use."""

import ast
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trio.testing

import meshd
from meshd.api.dispatch import resource_path_prefix
from meshd.assembly import FEATURES
from meshd.system.process.ondemand import DeferredHandlers, on_demand
from tests.support.world import World

SLOW_MODULE = """
import gate
FIRST = 1
gate.entered.set()
assert gate.open.wait(30), "the event loop is blocked"
"""


@pytest.fixture
def gate(tmp_path, monkeypatch):
    """Provide the module late.slow, whose import waits for ``gate.open``."""
    gate = SimpleNamespace(entered=threading.Event(), open=threading.Event())
    (tmp_path / "late").mkdir()
    (tmp_path / "late/slow.py").write_text(SLOW_MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "gate", gate)
    yield gate
    for name in ("late", "late.slow"):
        sys.modules.pop(name, None)


async def test_the_event_loop_runs_while_two_functions_wait_for_the_same_module(gate):
    results = []

    @on_demand
    async def first(added):
        from late import slow

        results.append(slow.FIRST + added)

    @on_demand
    async def second():
        from late.slow import FIRST

        results.append(FIRST)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(first, 1)
        await trio.to_thread.run_sync(gate.entered.wait, 30)
        nursery.start_soon(second)
        await trio.testing.wait_all_tasks_blocked()
        assert results == []
        gate.open.set()
    assert sorted(results) == [1, 2]
    with trio.testing.assert_no_checkpoints():
        await second()


@pytest.mark.slow
def test_no_async_function_imports_on_the_event_loop():
    assert [
        f"{file}: {function.name} lacks @on_demand"
        for file in Path(meshd.__file__).parent.rglob("*.py")
        for function in ast.walk(ast.parse(file.read_text()))
        if isinstance(function, ast.AsyncFunctionDef)
        and any(isinstance(each, ast.Import | ast.ImportFrom) for each in ast.walk(function))
        and "on_demand" not in map(ast.unparse, function.decorator_list)
    ] == []


async def test_deferred_routes_are_listed_under_exactly_their_resources():
    deferred = [each for feature in FEATURES for each in feature.routes if isinstance(each, DeferredHandlers)]
    assert deferred
    for each in deferred:
        assert {resource_path_prefix(route.path) for route in await each.load()} == {*each.names}


async def test_deferred_queries_are_listed_under_exactly_their_names():
    deferred = {
        each for each in World().hosts[0].hooks.queries.values() if isinstance(each, DeferredHandlers)
    }
    assert deferred
    for each in deferred:
        assert {handler.query.name for handler in await each.load()} == {*each.names}
