"""Keeps packets from skipping another program's new rule for long, however busy the daemon is."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import trio

GRACE_S = 0.08  # a new rule must apply within 0.1 s


class Backstop:
    """Enters ``hold`` while a change has waited longer than GRACE_S to be dealt with.

    It does not do so at once, because conntrack keeps the flows that it has seen on the bridge.
    """

    def __init__(self, nursery: trio.Nursery, hold: Callable[[], AbstractContextManager[None]]) -> None:
        self._nursery = nursery
        self._hold = hold
        self._waiting: trio.Event | None = None  # set once the changes noted so far have been dealt with

    def note_change(self) -> None:
        """Start the time for a change."""
        if self._waiting is None:
            self._waiting = trio.Event()
            self._nursery.start_soon(self._hold_when_overdue, self._waiting, trio.current_time() + GRACE_S)

    @contextmanager
    def dealing_with_changes(self) -> Iterator[None]:
        """Count the changes that were noted before the ``with`` block as dealt with after it."""
        done = self._waiting
        self._waiting = None
        yield
        if done is not None:
            done.set()

    async def _hold_when_overdue(self, done: trio.Event, deadline: float) -> None:
        with trio.move_on_at(deadline):
            await done.wait()
        if not done.is_set():
            with self._hold():
                await done.wait()
