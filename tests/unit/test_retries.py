"""The runner retries a disturbed test and reports it, and retries nothing else (tests/retries.py)."""

import textwrap

import pytest

from tests.support.runner import run_pytest

pytestmark = pytest.mark.slow

HEADER = """
import os, pathlib, subprocess, sys, pytest
from tests.support.crashes import daemons
from tests.support.safety import promise

@pytest.fixture(scope="module")
def run():
    '''The number of this run of the file.'''
    with open("order", "a+") as order:
        print(__name__, file=order)
        order.seek(0)
        return order.read().split().count(__name__)

def traceback(code):
    return subprocess.run([sys.executable, "-c", code], stderr=subprocess.PIPE, text=True).stderr
"""
BUG = "import meshd.text; meshd.text.escaped(None)"


def failing(runs=1, how="assert False, f'late in run {run}'", mark="lab"):
    """Return a file whose test does ``how`` in its first ``runs`` runs."""
    marked = f"pytestmark = pytest.mark.{mark}" if mark else ""
    return f"{HEADER}\n{marked}\ndef test_it(run):\n if run <= {runs}:\n{textwrap.indent(how, '  ')}\n"


def order(folder):
    return (folder / "order").read_text().replace("test_", "").split()


def test_a_file_is_run_again_after_the_others_and_its_first_failure_is_reported(tmp_path):
    files = {
        "once": failing(1, mark="kernel") + "def test_beside(run): pass",
        "twice": failing(2, mark="real"),
        "unit": failing(0, mark=""),
    }
    done = run_pytest(tmp_path, files)
    assert done.returncode == pytest.ExitCode.OK
    assert sorted(order(tmp_path)[:3]) == ["once", "twice", "unit"]
    assert sorted(order(tmp_path)[3:]) == ["once", "twice", "twice"]
    for name in ("once", "twice"):
        assert f"FLAKY test_{name}.py::test_it - AssertionError: late in run 1" in done.stdout
    assert "4 passed, 2 flaky" in done.stdout


def test_a_test_that_always_fails_is_run_three_times(tmp_path):
    done = run_pytest(tmp_path, {"always": failing(3)})
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert order(tmp_path) == ["always"] * 3
    assert "FLAKY" not in done.stdout
    assert "1 failed in" in done.stdout


def test_a_retry_does_not_pass_by_a_skip_or_while_another_test_fails(tmp_path):
    files = {
        "skips": failing(3, "assert run > 1\npytest.skip('gone')"),
        "moves": failing(1) + "def test_other(run): assert run == 1",
    }
    done = run_pytest(tmp_path, files)
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert "FAILED test_skips.py::test_it" in done.stdout
    assert "FAILED test_moves.py::test_other" in done.stdout


LOGGED = f"""
log = pathlib.Path("log")
log.write_text(traceback({BUG!r}))
daemons.watch_log(log)
log.unlink()
assert False
"""
DIED = """
process = subprocess.Popen(["/bin/sh", "-c", "kill -ABRT $$"])
process.wait()
daemons.watch_process("host1", process)
assert False
"""
IN_A_GROUP = """
try:
    with promise("no clear text"): assert False
except AssertionError as error:
    found = error
raise ExceptionGroup("tasks", [found])
"""
FINAL = {
    "unit test": (failing(mark=""), "FAILED"),
    "logged traceback": (failing(how=LOGGED), "a daemon crashed or logged a traceback"),
    "dead daemon": (failing(how=DIED), "a daemon crashed or logged a traceback"),
    "crashed command": (failing(how=f"raise RuntimeError(traceback({BUG!r}))"), "unexpected exception"),
    "bug in this process": (failing(how=BUG), "unexpected exception"),
    "safety promise": (failing(how="with promise('no clear text'): assert False"), "a safety promise"),
    "missing refusal": (
        failing(how="with promise('one owner'), pytest.raises(OSError): pass"),
        "a safety promise",
    ),
    "safety promise in a task": (failing(how=IN_A_GROUP), "a safety promise"),
    "dead worker": (failing(how="os._exit(0)"), "its worker died"),
}


@pytest.mark.parametrize("case", FINAL)
def test_a_failure_that_no_disturbance_explains_is_not_retried(tmp_path, case):
    text, said = FINAL[case]
    done = run_pytest(tmp_path, {"final": text})
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert order(tmp_path) == ["final"]
    assert said in done.stdout


def test_a_promise_that_breaks_in_a_retry_ends_the_retries(tmp_path):
    done = run_pytest(
        tmp_path, {"late": failing(2, "assert run > 1\nwith promise('one owner'): assert False")}
    )
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert order(tmp_path) == ["late"] * 2
    assert "BrokenPromiseError: one owner" in done.stdout


def test_the_traceback_of_a_tests_own_script_does_not_prevent_a_retry(tmp_path):
    done = run_pytest(tmp_path, {"probe": failing(how="raise RuntimeError(traceback('raise TimeoutError'))")})
    assert done.returncode == pytest.ExitCode.OK


@pytest.mark.parametrize(("files", "runs", "status"), [(5, 10, 0), (6, 6, 1)])
def test_nothing_is_retried_if_more_than_five_files_fail(tmp_path, files, runs, status):
    done = run_pytest(tmp_path, {number: failing() for number in range(files)})
    assert (len(order(tmp_path)), done.returncode) == (runs, status)


@pytest.mark.parametrize("option", ["--retries=0", "-x"])
def test_retries_can_be_turned_off(tmp_path, option):
    done = run_pytest(tmp_path, {"once": failing()}, option)
    assert (order(tmp_path), done.returncode) == (["once"], pytest.ExitCode.TESTS_FAILED)
