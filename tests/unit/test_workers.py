"""The runner (tests/workers.py) hides no failure, and tears fixtures down when it is interrupted."""

import pytest

from tests.support.runner import run_pytest

pytestmark = pytest.mark.slow

FIXTURE = """
import os, pathlib, signal, time, pytest

@pytest.fixture(scope="session")
def resource():
    yield
    pathlib.Path("released").touch()
"""


def run(folder, *options, **files):
    return run_pytest(folder, {name: FIXTURE + text for name, text in files.items()}, *options)


def test_failures_and_crashes_are_reported_and_the_other_files_still_run(tmp_path):
    done = run(
        tmp_path,
        a="def test_crashes(): os._exit(0)",
        b="def test_fails(): print('a clue'); assert 1 + 1 == 3",
        c="def test_passes(resource): pass",
    )
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    for expected in (
        "test_a.py::test_crashes - the worker exited",
        "(1 + 1) == 3",
        "call ---",
        "2 failed, 1 passed",
    ):
        assert expected in done.stdout
    assert (tmp_path / "released").exists()


def test_an_interrupt_reaches_the_workers_and_waits_for_their_teardown(tmp_path):
    done = run(
        tmp_path,
        a="def test_interrupts(resource): os.kill(os.getppid(), signal.SIGINT); time.sleep(100)",
        b="def test_passes(): pass",
    )
    assert done.returncode == pytest.ExitCode.INTERRUPTED
    assert (tmp_path / "released").exists()


def test_an_interrupt_stops_the_tests_although_a_failing_cleanup_replaces_it(tmp_path):
    tests = """
def test_interrupted(resource):
    try:
        signal.raise_signal(signal.SIGINT)
    finally:
        raise ConnectionError

def test_next(): pathlib.Path("continued").touch()
"""
    done = run(tmp_path, "--workers=0", a=tests)
    assert done.returncode == pytest.ExitCode.INTERRUPTED
    assert (tmp_path / "released").exists()
    assert not (tmp_path / "continued").exists()


def test_no_skips_fails_a_skipped_test_and_progress_counts_it(tmp_path):
    done = run(tmp_path, "--no-skips", "--progress", a="def test_skips(): pytest.skip('needs a program')")
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert "needs a program (an error with --no-skips)" in done.stdout
    assert done.stdout.splitlines()[0].endswith(" s  1 of 1 tests, 1 failed")


def test_marked_files_are_handed_out_first_and_quick_files_last(tmp_path):
    body = "def test_it():\n with open('order', 'a') as order: print(__name__, file=order)"
    run(tmp_path, "--workers=1", a=body, b=f"@pytest.mark.lab\n{body}", c=f"@pytest.mark.first\n{body}")
    assert (tmp_path / "order").read_text().split() == ["test_c", "test_b", "test_a"]
