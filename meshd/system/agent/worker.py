"""A worker thread that runs blocking jobs for the event loop, one at a time and in order.

trio.to_thread.run_sync is not used, because its overhead per call (picking a thread, renaming it, and
yielding to the event loop) is as long as a short job.
"""

import queue
import threading
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Generic, TypeVar, TypeVarTuple

import trio

T = TypeVar("T")
Args = TypeVarTuple("Args")


class Worker:
    """A worker thread called ``name``. It starts with the first job, and exits when this object is freed."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._jobs: queue.SimpleQueue[_Job[Any] | None] = queue.SimpleQueue()
        self._started = False

    async def run(self, function: Callable[[*Args], T], *args: *Args) -> T:
        """Call ``function`` in the thread, after all earlier jobs, and return its result or raise its error.

        Once queued, the job runs to completion even if the caller is cancelled.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        if not self._started:
            self._started = True
            threading.Thread(target=_run_jobs, args=(self._jobs,), name=self._name, daemon=True).start()
            weakref.finalize(self, self._jobs.put, None)
        job = _Job(partial(function, *args))
        self._jobs.put(job)
        await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)
        return job.outcome()


class _Job(Generic[T]):
    """A call to run in the thread, on behalf of the waiting task that created this object."""

    def __init__(self, call: Callable[[], T]) -> None:
        self._call = call
        self._task = trio.lowlevel.current_task()
        self._token = trio.lowlevel.current_trio_token()
        self._returned: list[T] = []
        self._raised: BaseException | None = None

    def do(self) -> None:
        """Run the job in the worker thread, then wake the waiting task if the event loop still runs."""
        try:
            self._returned.append(self._call())
        except BaseException as error:
            self._raised = error
        try:
            self._token.run_sync_soon(trio.lowlevel.reschedule, self._task)
        except trio.RunFinishedError:
            return

    def outcome(self) -> T:
        """Return the call's result or raise its exception."""
        if self._raised is not None:
            try:
                raise self._raised
            finally:
                self._raised = None  # break the reference cycle through the traceback
        return self._returned[0]


def _run_jobs(jobs: "queue.SimpleQueue[_Job[Any] | None]") -> None:
    while (job := jobs.get()) is not None:
        job.do()
        del job  # free the job's objects without waiting for the next job
