"""Starts tasks from event handlers, which cannot wait."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVarTuple

import structlog
import trio

from meshd.errors import MeshdError

log = structlog.get_logger()

Args = TypeVarTuple("Args")


class TaskSpawner:
    """Starts tasks in the daemon's nursery. Tasks that are requested before ``start`` are dropped."""

    def __init__(self) -> None:
        self._nursery: trio.Nursery | None = None

    def start(self, nursery: trio.Nursery) -> None:
        """Set the nursery in which the tasks run."""
        self._nursery = nursery

    @property
    def running(self) -> bool:
        """Whether ``start`` has been called, which happens after the stored records are loaded."""
        return self._nursery is not None

    def spawn(self, function: Callable[[*Args], Awaitable[None]], *args: *Args) -> None:
        """Start a task in the daemon's nursery. An exception from it stops the daemon."""
        if self._nursery is not None:
            self._nursery.start_soon(function, *args)

    def background(self, job: Callable[[*Args], Awaitable[object]], *args: *Args) -> None:
        """Run a job in the background. A MeshdError from it is logged and does not stop the daemon."""

        async def guarded() -> None:
            try:
                await job(*args)
            except MeshdError as error:
                name = (job.func if isinstance(job, partial) else job).__name__
                log.warning("background task failed", task=name, error=error.what, seldom=True)

        self.spawn(guarded)

    def as_background_handler(self, job: Callable[[*Args], Awaitable[object]]) -> Callable[[*Args], None]:
        """Return an event handler that passes its arguments to ``job``, and runs it in the background."""
        return lambda *args: self.background(job, *args)

    def batching_handler(
        self, job: Callable[[], None], delay_s: Callable[[], float]
    ) -> Callable[[object], None]:
        """Return an event handler that runs ``job`` after a delay, once for all events that arrive in it."""
        due = False

        async def run_later() -> None:
            nonlocal due
            await trio.sleep(delay_s())
            due = False
            job()

        def handle(_: object) -> None:
            nonlocal due
            if self.running and not due:
                due = True
                self.spawn(run_later)

        return handle
