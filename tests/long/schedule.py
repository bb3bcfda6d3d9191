"""Decides which jobs of the long tests run and in which order, and sums up their results."""

import multiprocessing
import re
import signal
import tempfile
import time
from collections import Counter
from multiprocessing.connection import wait
from pathlib import Path

from tests.long import jobs as running_jobs
from tests.long.jobs import Job, current_commit

EXIT_FAILED = 1
EXIT_INCOMPLETE = 3
EXIT_INTERRUPTED = 128 + signal.SIGINT


def run(jobs: list[Job], cores: float, budget_s: float) -> int:
    """Run the jobs that have not passed at this commit, print the summary, and return the exit status."""
    processes = multiprocessing.get_context("fork")
    interrupted = processes.Event()
    signals = []  # a handler cannot set the event: it may have interrupted the holder of the event's lock
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _frame: signals.append(number))
    deadline = time.monotonic() + budget_s
    commit = current_commit()
    waiting = sorted((job for job in jobs if _state(job, commit) != "passed"), key=_turn)
    print(f"{len(waiting)} of {len(jobs)} jobs have not passed at {commit}", flush=True)

    running = {}  # process -> its cores
    with tempfile.TemporaryDirectory(prefix="meshd-") as scratch:
        while waiting or running:
            if signals:
                interrupted.set()
                waiting.clear()
            if waiting and time.monotonic() + _expected_seconds(waiting[0]) >= deadline:
                waiting.pop(0)
            elif waiting and (not running or sum(running.values()) + waiting[0].cores <= cores):
                job = waiting.pop(0)
                process = processes.Process(target=running_jobs.run, args=(job, Path(scratch), interrupted))
                process.start()
                running[process] = job.cores
            else:
                wait([process.sentinel for process in running], timeout=0.2)
                running = {process: used for process, used in running.items() if process.is_alive()}
    status = summarize(jobs)
    return EXIT_INTERRUPTED if signals else status


def _turn(job: Job) -> tuple[bool, float]:
    """Return the sort key: jobs that never ran, then those that failed, then those that passed longest ago."""
    result = job.last_result()
    return (result.passed, result.began) if result else (False, 0)


def _expected_seconds(job: Job) -> float:
    result = job.last_result()
    return result.seconds if result else 0


def _state(job: Job, commit: str) -> str:
    result = job.last_result()
    if result is None:
        return "never run"
    if not result.passed:
        return "failed"
    return "passed" if result.commit == commit else "passed at another commit"


def summarize(jobs: list[Job]) -> int:
    """Print the latest results of each part, and return the exit status."""
    commit = current_commit()
    for part in dict.fromkeys(job.part for job in jobs):
        _summarize_part([job for job in jobs if job.part == part], commit)
    for job in jobs:
        if (result := job.last_result()) and (result.flaky or not result.passed):
            verdict = "FLAKY" if result.flaky else "FAILED"
            print(f"{verdict} {job} at {result.commit}; see {job.file('.failed.log')}")
    states = Counter(_state(job, commit) for job in jobs)
    remaining = len(jobs) - states["passed"] - states["failed"]
    print(f"jobs at {commit}: {states['passed']} passed, {states['failed']} failed, {remaining} remaining")
    if states["failed"]:
        return EXIT_FAILED
    return EXIT_INCOMPLETE if remaining else 0


def _summarize_part(jobs: list[Job], commit: str) -> None:
    print(f"{jobs[0].part}\n  jobs:    {_counts(Counter(_state(job, commit) for job in jobs))}")
    results = sorted(filter(None, map(Job.last_result, jobs)), key=lambda result: result.began)
    if not results:
        return
    tests = Counter()
    for result in results:
        for count, outcome in re.findall(r"(\d+) (passed|failed|skipped|xfailed|error)", result.last_line):
            tests[outcome] += int(count)
    minutes = sum(result.seconds for result in results) / 60
    cpu_minutes = sum(result.cpu_seconds for result in results) / 60
    print(f"  tests:   {_counts(tests)}")
    print(f"  time:    {minutes:.0f} min in all jobs together, {cpu_minutes:.0f} min of CPU")
    print(f"  commits: {' '.join(dict.fromkeys(result.commit for result in results))}")


def _counts(counter: Counter) -> str:
    return ", ".join(f"{count} {name}" for name, count in counter.most_common())
