"""Which test runs which statement. It is recorded once, and again for tests that are new or changed."""

import functools
import inspect
import json
import secrets
import signal
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import coverage
import pytest
from _pytest.runner import runtestprotocol

from tests.mutants.bugs import places

RECORDED_S = 60  # a test that takes longer is left out
CACHE = Path(".cache/mutants")
FOLDERS = (
    "tests/unit",
    "tests/kernel",
)  # simulations take too long, and labs run the code in other processes


class Reach(NamedTuple):
    """A test that passed. ``text``: a checksum of it. ``at``: when it was recorded, unix seconds. ``places``: by source
    file, with spaces between them."""

    id: str
    text: int
    seconds: float
    at: float
    places: dict[str, str]


def load(path: Path) -> dict:
    """Return what is kept about a file."""
    kept = CACHE / f"{path}.json"
    return json.loads(kept.read_text()) if kept.exists() else {}


def keep(path: Path, about: dict) -> None:
    """Keep something about a file. Other runs may read it meanwhile."""
    draft = CACHE / f"{path}.{secrets.token_hex(4)}"
    draft.parent.mkdir(parents=True, exist_ok=True)
    draft.write_text(json.dumps(about))
    draft.replace(CACHE / f"{path}.json")


def files() -> list[Path]:
    return sorted(path for folder in FOLDERS for path in Path(folder).rglob("test_*.py"))


def recorded(path: Path) -> Iterator[Reach]:
    return (Reach(*each) for each in load(path).get("tests", ()))


def outdated() -> dict[Path, int]:
    """Return the files of tests that changed since they were recorded, with their checksums."""
    now = {path: zlib.crc32(path.read_bytes()) for path in files()}
    return {path: text for path, text in now.items() if load(path).get("text") != text}


def passes(item: pytest.Item) -> bool:
    item.repr_failure = lambda *_: "failed"  # a traceback takes longer than most tests
    return not any(report.failed for report in runtestprotocol(item, log=False))


class Recorder:
    """Takes the place of pytest's loop."""

    def __init__(self, texts: dict[Path, int]) -> None:
        self._texts = texts
        self._places = functools.cache(places)
        self._coverage = coverage.Coverage(data_file=None, config_file=False, include=["meshd/*", "cli/*"])
        self._coverage.set_option("run:disable_warnings", ["no-data-collected"])

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        for path, text in self._texts.items():
            before = {each.id: each for each in recorded(path)}
            items = [item for item in session.items if item.nodeid.startswith(f"{path}::")]
            tests = [self._record(item, before.get(item.nodeid)) for item in items]
            if items:
                keep(path, {"text": text, "tests": [each for each in tests if each]})
        return True

    def _record(self, item: pytest.Item, before: Reach | None) -> Reach | None:
        text = zlib.crc32(inspect.getsource(item.function).encode())
        if before and before.text == text:
            return before
        begun = time.monotonic() - _queued_s()
        signal.signal(signal.SIGALRM, lambda *_: pytest.fail("hangs"))
        signal.alarm(RECORDED_S)
        with self._coverage.collect():
            passed = passes(item)
        signal.alarm(0)
        seconds, data, reached = time.monotonic() - _queued_s() - begun, self._coverage.get_data(), {}
        for file in data.measured_files():
            path = Path(file).relative_to(Path.cwd())
            if some := {self._places(path).get(line) for line in data.lines(file)} - {None}:
                reached[str(path)] = " ".join(sorted(some))
        data.erase()
        if not passed:
            print(f"fails without any bug, and is left out: {item.nodeid}")
        return Reach(item.nodeid, text, seconds, time.time(), reached) if passed else None


def _queued_s() -> float:
    """Return how long this thread has waited for a core, which is not a test's own time."""
    return int(Path("/proc/self/schedstat").read_text().split()[1]) / 1e9
