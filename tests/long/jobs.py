"""Runs one job of the long tests, and remembers its result outside the checkout."""

import ctypes
import json
import os
import re
import shutil
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.platforms.common import CACHE, call

RESULTS = CACHE / "results"
TEMPORARY = "{temporary}"  # in a job's command: a folder that is removed afterwards
LIMIT_S = 4 * 3600  # ends a job that hangs
TEARDOWN_S = 120
PR_SET_CHILD_SUBREAPER = 36
OWN_MOUNTS = (
    *("unshare", "--mount", "--propagation", "private", "sh", "-ec"),
    *('mkdir -p /run/netns; mount -t tmpfs -o mode=755 netns /run/netns; exec "$@"', "sh"),
)
"""A job's mounts and network namespaces end with its last process, even if its teardown was interrupted."""


class Result(NamedTuple):
    commit: str
    passed: bool
    began: float
    seconds: float
    cpu_seconds: float
    last_line: str  # pytest's counts
    flaky: bool  # it passed, but had failed at the same commit


class Job(NamedTuple):
    part: str
    name: str
    command: tuple[str, ...]
    cores: float  # how many it is expected to keep busy

    def __str__(self) -> str:
        return f"{self.part}: {self.name}"

    def file(self, suffix: str) -> Path:
        return RESULTS / self.part / (re.sub(r"[^\w.]+", "-", self.name) + suffix)

    def last_result(self) -> Result | None:
        """Return the result of the last run that was not interrupted. A damaged record counts as none."""
        try:
            return Result(**json.loads(self.file(".json").read_text()))
        except (FileNotFoundError, ValueError, TypeError):
            return None


def current_commit() -> str:
    """Return the checkout's commit. If there are uncommitted changes, "+" and their hash follow."""
    commit = call("git", "rev-parse", "HEAD")[:8]
    if not call("git", "--no-optional-locks", "status", "--porcelain"):
        return commit
    changes = "git diff --binary HEAD; git ls-files -z --others --exclude-standard | xargs -0r sha256sum"
    return f"{commit}+{call('sh', '-c', f'({changes}) | sha256sum')[:4]}"


def run(job: Job, scratch: Path, interrupted) -> None:
    """Run a job and record its result. Call this in a new process, because it kills all children at the end.

    When the event ``interrupted`` is set, the job gets one SIGINT and time for its teardown.
    """
    os.setsid()
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # orphaned daemons become our children
    commit = current_commit()
    began = time.time()
    temporary = scratch / commit / f"worker{os.getpid()}"  # workers share the packages in their parent folder
    log = job.file(".log")
    for folder in (temporary, log.parent):
        folder.mkdir(parents=True, exist_ok=True)
    with log.open("w") as output:
        process = subprocess.Popen(
            [*OWN_MOUNTS, *(word.replace(TEMPORARY, str(temporary)) for word in job.command)],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    _wait(process, LIMIT_S, interrupted.is_set)
    finished = process.returncode is not None
    if not finished:
        process.send_signal(signal.SIGINT)
        _wait(process, TEARDOWN_S)
    _kill_children()
    shutil.rmtree(temporary, ignore_errors=True)
    if finished or not interrupted.is_set():
        _record(job, commit, began, passed=finished and process.returncode == 0)


def _wait(process: subprocess.Popen, seconds: float, cancelled=lambda: False) -> None:
    """Wait for a process, and meanwhile reap orphans as init would."""
    deadline = time.monotonic() + seconds
    while process.returncode is None and time.monotonic() < deadline and not cancelled():
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == process.pid:
            process.returncode = os.waitstatus_to_exitcode(status)
        elif not pid:
            time.sleep(0.05)


def _kill_children() -> None:
    """Kill this process's descendants: the children of a killed process become ours."""
    with suppress(ChildProcessError):
        while True:
            for pid in Path("/proc/thread-self/children").read_text().split():
                os.kill(int(pid), signal.SIGKILL)
            os.wait()


def _closing_line(log: str) -> str:
    """Return pytest's counts, which warnings may follow, or else the last line."""
    counts = re.findall(r"^[= ]*(\d+ \w+.* in [\d.]+s.*)", log, re.MULTILINE)
    return (counts or log.strip().split("\n"))[-1].strip("= ")


def _record(job: Job, commit: str, began: float, *, passed: bool) -> None:
    previous = job.last_result()
    times = os.times()
    result = Result(
        commit=commit,
        passed=passed,
        began=began,
        seconds=time.time() - began,
        cpu_seconds=times.children_user + times.children_system,
        last_line=_closing_line(job.file(".log").read_text(errors="replace")),
        flaky=passed and previous is not None and previous.commit == commit and not previous.passed,
    )
    job.file(".json").write_text(json.dumps(result._asdict()))
    if not passed:
        shutil.copy(job.file(".log"), job.file(".failed.log"))
    print(f"{'passed' if passed else 'FAILED'} {job} - {result.last_line}", flush=True)
