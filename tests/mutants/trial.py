"""Tries bugs, each in a fork of one pytest process, against the tests that run its statement."""

import contextlib
import functools
import gc
import importlib
import mmap
import os
import resource
import signal
from collections import Counter
from pathlib import Path
from types import FunctionType

import pytest
from hypothesis import Phase, settings

from tests.mutants import reach
from tests.mutants.bugs import Bug, put_in
from tests.mutants.reach import Reach

TESTS_AT_LEAST = 3
MEMORY_BYTES = 3 << 30
SPINS_S, HANGS_S = 0.7, 8.0  # of processor and clock, beyond a multiple of what the test took without a bug


def chosen(path: Path, tests: list[Reach], budget_s: float) -> list[Reach]:
    """Choose tests for so many seconds: the file's own first, one of each way through it, and quick ones before slow."""
    ways, rank = Counter(), {}
    for test in sorted(tests, key=lambda test: test.seconds):
        file = test.id.partition("::")[0]
        ways[file, test.places[str(path)]] += 1
        distance = 1 if path.stem in file else 6 if path.parent.name in file else 20
        rank[test.id] = (test.seconds + 0.02) * distance * ways[file, test.places[str(path)]]
    some = []
    for test in sorted(tests, key=lambda test: rank[test.id]):
        if test.seconds <= budget_s or len(some) < TESTS_AT_LEAST:
            some.append(test)
            budget_s -= test.seconds
    return some


class Trial:
    """Takes the place of pytest's loop. Keeps for each bug the test that caught it, or when none did."""

    def __init__(self, todo: dict[Path, list[tuple[Bug, list[Reach]]]], begun: float) -> None:
        self._todo, self._begun = todo, begun
        self._items: dict[str, pytest.Item] = {}

    def pytest_sessionstart(self) -> None:
        settings.register_profile("mutants", settings.default, phases=[Phase.explicit, Phase.generate])
        settings.load_profile("mutants")

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        self._items = {item.nodeid: item for item in session.items}
        for path in self._todo:
            importlib.import_module(".".join(path.with_suffix("").parts).removeprefix("cli."))
        gc.unfreeze()
        alive = [
            each for each in gc.get_objects() if type(each) is FunctionType and each.__name__ != "<lambda>"
        ]
        gc.freeze()
        live = {(each.__code__.co_filename, each.__code__.co_firstlineno): each for each in alive}
        for path in self._todo:
            self._try_file(path, live)
        return True

    def _try_file(self, path: Path, live: dict[tuple[str, int], FunctionType]) -> None:
        results, caught, sound = reach.load(path), Counter(), {}
        for bug, tests in self._todo[path]:
            line = min(each.lineno for each in (bug.function, *bug.function.decorator_list))
            spoil = functools.partial(put_in, bug, live[str(path.resolve()), line])
            tests = [test for test in tests if test.id in self._items and sound.get(test.id, True)]
            tests.sort(key=lambda test: -caught[bug.function, test.id])
            results[bug.name] = self._begun
            while failed := self._first_failure(tests, spoil):
                if failed.id not in sound:
                    sound[failed.id] = not self._first_failure([failed], lambda: None)
                if sound[failed.id]:
                    results[bug.name] = failed.id
                    caught[bug.function, failed.id] += 1
                    break
                tests = tests[tests.index(failed) + 1 :]
            reach.keep(path, results)

    def _first_failure(self, tests: list[Reach], spoil) -> Reach | None:
        """Return the first test that fails, hangs or ends its process."""
        with mmap.mmap(-1, 4) as running:  # the test's number from 1; 0 before the first and after the last
            if not (pid := os.fork()):
                try:
                    os.setpgid(0, 0)
                    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
                    spoil()
                    for number, test in enumerate(tests, 1):
                        running[:] = number.to_bytes(4)
                        signal.setitimer(signal.ITIMER_PROF, SPINS_S + 2 * test.seconds)
                        signal.setitimer(signal.ITIMER_REAL, HANGS_S + 10 * test.seconds)
                        if not reach.passes(self._items[test.id]):
                            break
                    else:
                        running[:] = bytes(4)
                finally:
                    os._exit(0)
            os.waitpid(pid, 0)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)  # what the test left running
            number = int.from_bytes(running[:])
        return tests[number - 1] if number else None
