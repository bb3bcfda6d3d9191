"""The runner of the long tests (tests/long) continues where it stopped, and leaves nothing behind."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.long.schedule import EXIT_FAILED, EXIT_INCOMPLETE, EXIT_INTERRUPTED
from tests.platforms import common
from tests.platforms.common import CHECKOUT, call

pytestmark = [pytest.mark.slow, pytest.mark.namespaces]

RUNNER = """
import json, sys
from tests.long import jobs, schedule
scripts, budget_s = json.loads(sys.argv[1])
commands = {name: ("sh", "-c", f"echo {name} >>../ran; {script}") for name, script in scripts.items()}
sys.exit(schedule.run([jobs.Job("part", name, command, 1) for name, command in commands.items()], 1, budget_s))
"""
PASSES = "echo 2 passed, 1 skipped"
FAILS = "echo a clue; echo 1 failed in 0.1s; echo a late warning; exit 1"


@pytest.fixture(autouse=True)
def _checkout(tmp_path, monkeypatch):
    call("git", "init", tmp_path / "checkout")
    monkeypatch.chdir(tmp_path / "checkout")
    monkeypatch.setenv("MESHD_TEST_CACHE", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(CHECKOUT))
    commit()


def commit():
    call("git", "-c", "user.name=test", "-c", "user.email=", "commit", "--allow-empty", "--message=change")


def start(budget_s=3600, **scripts):
    Path("../ran").write_text("")
    command = [sys.executable, "-c", RUNNER, json.dumps([scripts, budget_s])]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True)


def finish(runner):
    """Return the exit status, the names of the jobs that ran, and the output."""
    output = runner.communicate()[0]
    return runner.returncode, Path("../ran").read_text().split(), output


def run(**options):
    return finish(start(**options))


def test_second_run_repeats_only_the_failed_job_and_reports_it_as_flaky():
    status, ran, output = run(a=PASSES, b=FAILS, c=PASSES)
    assert (status, ran) == (EXIT_FAILED, ["a", "b", "c"])
    assert "4 passed, 2 skipped, 1 failed" in output
    assert output.endswith("2 passed, 1 failed, 0 remaining\n")

    status, ran, output = run(a=PASSES, b=PASSES, c=PASSES)
    assert (status, ran) == (0, ["b"])
    (flaky,) = [line for line in output.splitlines() if line.startswith("FLAKY part: b")]
    assert "a clue" in Path(flaky.split()[-1]).read_text()


def test_after_a_commit_new_jobs_run_first_then_failed_ones_then_the_oldest():
    run(older=PASSES, newer=PASSES, failed=FAILS)
    commit()
    status, ran, output = run(newer=PASSES, older=PASSES, failed=PASSES, new=PASSES)
    assert (status, ran) == (0, ["new", "failed", "older", "newer"])
    assert "FLAKY" not in output


def test_result_with_uncommitted_changes_counts_only_for_the_same_changes():
    Path("new").write_text("one")
    run(a=PASSES)
    assert run(a=PASSES)[1] == []
    Path("new").write_text("two")
    assert run(a=PASSES)[1] == ["a"]


def test_job_that_took_longer_than_the_budget_remains():
    run(slow=PASSES, quick=PASSES)
    record = Path("../results/part/slow.json")
    record.write_text(json.dumps(json.loads(record.read_text()) | {"seconds": 700}))
    commit()
    status, ran, output = run(budget_s=600, slow=PASSES, quick=PASSES)
    assert (status, ran) == (EXIT_INCOMPLETE, ["quick"])
    assert output.endswith("1 passed, 0 failed, 1 remaining\n")


def test_job_with_a_damaged_record_runs_again():
    run(a=PASSES)
    os.truncate("../results/part/a.json", 20)
    assert run(a=PASSES)[:2] == (0, ["a"])


def test_interrupt_lets_the_job_clean_up_and_removes_what_it_leaves():
    namespace = f"meshd-left-{os.getpid()}"
    os.mkfifo("../daemon")
    leaves_a_host = f"""
        trap 'touch ../cleaned; exit 2' INT
        ip netns add {namespace}
        setsid -f sh -c 'echo $$ >../daemon; exec sleep 300'
        sleep 300 & wait
    """
    with start(a=PASSES, b=leaves_a_host, c=PASSES) as runner:
        daemon = int(Path("../daemon").read_text())
        assert Path(f"/proc/{daemon}/root/run/netns/{namespace}").exists()
        os.killpg(runner.pid, signal.SIGINT)
        status, ran, output = finish(runner)
    assert (status, ran) == (EXIT_INTERRUPTED, ["a", "b"])
    assert output.endswith("1 passed, 0 failed, 2 remaining\n")
    assert Path("../cleaned").exists()
    assert not Path(f"/proc/{daemon}").exists()
    assert not Path("/run/netns", namespace).exists()


@pytest.mark.timeout(300)
def test_shared_build_has_its_own_time_limit(tmp_path, monkeypatch):
    def limit_s():
        return signal.getitimer(signal.ITIMER_REAL)[0]

    monkeypatch.setattr(common, "CACHE", tmp_path)
    during = []
    common.cached("entry", lambda _: during.append(limit_s()))
    assert 0 < limit_s() <= 300 < during[0]
