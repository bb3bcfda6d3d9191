"""Runs the features' periodic jobs (Hooks.jobs). A job that fails is retried in the next round."""

import inspect
import time
from collections.abc import Callable, Sequence

import structlog
import trio

from meshd.errors import MeshdError
from meshd.system.agent import wakeups
from meshd.system.agent.activity import ActivityTracker
from meshd.system.agent.hooks import PeriodicJob

log = structlog.get_logger()

HOUSEKEEPING_S = 5.0  # minimum interval between two rounds of the periodic jobs
QUIET_S = 30.0  # how often a quiet daemon runs the jobs that do not poll

REST, REST_AT_MOST_S = 1000.0, 30.0
"""After each round, sleep for REST times the CPU time that it used, up to REST_AT_MOST_S. A round visits
every network and endpoint, so with 1,000 of them a fixed interval would constantly use 1 % of a core.
"""


async def run(
    jobs: Sequence[PeriodicJob], in_sync: Callable[[float], bool], activity: ActivityTracker
) -> None:
    """Run the jobs in rounds until cancelled. ``in_sync`` says if this host's records match its peers'.

    The caller may append to ``jobs`` at any time.
    """
    started_at = full_round_at = trio.current_time()
    last_run: dict[int, float] = {}
    rest = HOUSEKEEPING_S
    cost = 0.0
    while True:
        await trio.sleep_until(wakeups.aligned_deadline_after(rest))
        now = trio.current_time()
        used = time.process_time()
        if activity.is_quiet and now + rest - full_round_at <= QUIET_S + wakeups.SHIFT_S and in_sync(now):
            due = [number for number, job in enumerate(jobs) if job.polls and job.polls()]
        else:
            due = [*range(len(jobs))]
            full_round_at = now
        for number in due:
            job = jobs[number]
            if now - last_run.get(number, started_at) >= job.every_s - wakeups.SHIFT_S and (
                not job.needs_sync or in_sync(now)
            ):
                last_run[number] = now
                await _run_job(job, activity)
        # Other tasks and threads run during a round, so a single expensive round says nothing about the jobs.
        before = cost
        cost = time.process_time() - used
        rest = pause_after_round(min(before, cost))


async def _run_job(job: PeriodicJob, activity: ActivityTracker) -> None:
    try:
        if (result := job.run()) is not None and inspect.isawaitable(result):
            await result
    except MeshdError as error:
        log.warning("housekeeping", error=error.what, seldom=True)
        activity.note()


def pause_after_round(used: float) -> float:
    """Return how long to pause after a round of periodic jobs that took ``used`` seconds of CPU time."""
    return max(HOUSEKEEPING_S, min(REST * used, REST_AT_MOST_S))
