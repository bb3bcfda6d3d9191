"""Fixtures and Hypothesis settings for the unit tests."""

import os

import pytest
import trio
from hypothesis import settings
from hypothesis.internal.conjecture import providers

if os.environ.get("MESHD_SOAK") != "1":
    # Hypothesis collects constants from the source of all imported modules. That costs seconds in every worker,
    # and makes a test's examples depend on the tests before it.
    providers.is_local_module_file = lambda _: False
    settings.register_profile("unit", parent=settings.get_profile("meshd"), max_examples=24)
    settings.load_profile("unit")


@pytest.fixture
def no_threads(inline_threads, monkeypatch):
    """Like ``inline_threads``, but also for the jobs of ``trio.to_thread``.

    Trio counts a task that waits for a thread as blocked, so ``wait_all_tasks_blocked`` and a jumping clock
    would race with the thread.
    """

    async def run_sync(function, *args, **_):
        await trio.lowlevel.checkpoint()
        return function(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)
