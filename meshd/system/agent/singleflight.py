"""Lets concurrent callers share one run of an expensive computation."""

from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from typing import Generic, TypeVar
from weakref import WeakValueDictionary

import trio

K = TypeVar("K", bound=Hashable)
T = TypeVar("T")


class SingleFlight(Generic[T]):
    """Shares a computation's result between concurrent callers, who must not modify it.

    A caller that arrives during a run waits for the next run, so a result is never older than the call.
    """

    def __init__(self, work: Callable[[], Awaitable[T]]) -> None:
        self._work = work
        self._lock = trio.Lock()
        # A list that will receive the result of the next run, for the callers that wait for it.
        self._next: list[T] | None = None

    async def get(self) -> T:
        """Return the result of a run that started after this call, or raise its exception."""
        if self._next is None:
            self._next = []
        mine = self._next
        async with self._lock:
            if not mine:
                if self._next is mine:
                    self._next = None
                mine.append(await self._work())
            return mine[0]


class SingleFlightByKey(Generic[K, T]):
    """Like SingleFlight, with a separate computation for each key."""

    def __init__(self, work: Callable[[K], Awaitable[T]]) -> None:
        self._work = work
        # The computation for each key. It stays in this dictionary only while a caller waits for its result.
        self._flights: WeakValueDictionary[K, SingleFlight[T]] = WeakValueDictionary()

    async def get(self, question: K) -> T:
        """Return the result of a run that started after this call, or raise its exception."""
        return await self._flights.setdefault(question, SingleFlight(partial(self._work, question))).get()
