"""Options that let CI run the long tests: all of the main ones, and a share of the others.

``--share=K/N`` divides the selected tests into N shares and runs the Kth. A file stays in one share, because its tests
use the same lab, unless it has more than PIECE_TESTS tests. ``--stop-after=SECONDS`` skips the tests that have not
started by then. ``--no-skips`` fails a test that would be skipped.
"""

import math
import time
from itertools import groupby

import pytest

PIECE_TESTS = 24
SETUP_COST = 3
"""Starting the lab of a file takes about as long as this many tests."""
REAL_COST = 3
"""A test in tests/real takes about as long as this many others."""
TEST_S = 5
"""About how long a test outside tests/real takes."""
OVERRUN_S = 300
"""The time that a test may still need after --stop-after. A longer test must have the mark ``lasts``."""
DEADLINE = pytest.StashKey[float]()


def pytest_addoption(parser):
    parser.addoption("--share", metavar="K/N", help="run only the Kth of N shares of the selected tests")
    parser.addoption(
        "--stop-after", type=float, default=math.inf, metavar="SECONDS", help="then skip the remaining tests"
    )
    parser.addoption("--no-skips", action="store_true", help="fail tests that would be skipped")


def pytest_configure(config):
    config.addinivalue_line("markers", "lasts(seconds): a long test that takes more than five minutes")
    config.stash[DEADLINE] = time.monotonic() + config.option.stop_after


@pytest.hookimpl(tryfirst=True)  # before any fixture is set up
def pytest_runtest_setup(item):
    if time.monotonic() + max(lasts(item) - OVERRUN_S, 0) > item.config.stash[DEADLINE]:
        pytest.skip("the time given by --stop-after has run out")


@pytest.hookimpl(trylast=True)  # after -m and -k have selected
def pytest_collection_modifyitems(config, items):
    if config.option.share is None:
        return
    number, _, count = config.option.share.partition("/")
    if not (number.isdecimal() and count.isdecimal() and 1 <= int(number) <= int(count)):
        raise pytest.UsageError(f"--share takes K/N, with K from 1 to N, not {config.option.share!r}")
    chosen = divide(items, int(count))[int(number) - 1]
    config.hook.pytest_deselected(items=list(set(items) - set(chosen)))
    items[:] = chosen


def divide(items, count):
    """Return ``count`` lists of tests of about equal cost. In each, the most expensive files come first."""
    pieces = []
    for _, group in groupby(items, key=lambda item: item.path):
        tests = list(group)
        size = math.ceil(len(tests) / math.ceil(len(tests) / PIECE_TESTS))
        pieces += [tests[start : start + size] for start in range(0, len(tests), size)]
    shares = [[] for _ in range(count)]
    for piece in sorted(pieces, key=cost, reverse=True):
        min(shares, key=lambda share: sum(map(cost, share))).append(piece)
    return [[test for piece in share for test in piece] for share in shares]


def cost(piece):
    usual = (SETUP_COST + len(piece)) * (REAL_COST if piece[0].get_closest_marker("real") else 1)
    return usual + sum(map(lasts, piece)) / TEST_S


def lasts(item):
    mark = item.get_closest_marker("lasts")
    return mark.args[0] if mark else 0


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.skipped and item.config.option.no_skips and not hasattr(report, "wasxfail"):
        report.outcome, report.longrepr = "failed", f"{report.longrepr[2]} (an error with --no-skips)"
    return report
