"""The event bus behind `meshctl events`.

Publishing never blocks. A subscriber that falls too far behind loses its queued events and receives a
``resync`` event instead.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import trio

EVENTS_KEPT = 256  # events kept as history; a subscriber that lags by twice as many gets `resync`

Event = dict[str, Any]  # ``{"time": unix seconds, "kind": str, ...}``, serialisable as JSON


class Subscription:
    """An endless async iterator of events, which queues at most 2 * EVENTS_KEPT."""

    def __init__(self, wall: Callable[[], float], first: list[Event]) -> None:
        self._wall = wall
        self._queue: deque[Event] = deque(first)
        self._more = trio.Event()

    def push(self, event: Event) -> None:
        """Queue an event without blocking. A full queue is first replaced by a ``resync`` event."""
        if len(self._queue) >= 2 * EVENTS_KEPT:
            self._queue.clear()
            self._queue.append({"time": self._wall(), "kind": "resync"})
        self._queue.append(event)
        self._more.set()

    def __aiter__(self) -> "Subscription":
        return self

    async def __anext__(self) -> Event:
        while not self._queue:
            self._more = trio.Event()
            await self._more.wait()
        return self._queue.popleft()


class EventBus:
    """Keeps the last EVENTS_KEPT events and delivers new ones. ``wall`` returns Unix time in seconds."""

    def __init__(self, wall: Callable[[], float]) -> None:
        self._wall = wall
        self._kept: deque[Event] = deque(maxlen=EVENTS_KEPT)
        self._watchers: set[Subscription] = set()

    def publish(self, kind: str, **fields: Any) -> None:
        """Record an event and deliver it to all subscribers. Call from the trio thread."""
        event: Event = {"time": self._wall(), "kind": kind, **fields}
        self._kept.append(event)
        for watcher in self._watchers:
            watcher.push(event)

    def kept(self) -> list[Event]:
        """Return the last events, oldest first."""
        return list(self._kept)

    @contextmanager
    def subscribe(self, *, history: bool = False) -> Iterator[Subscription]:
        """Subscribe to new events. With ``history``, the stored events are delivered first."""
        watcher = Subscription(self._wall, self.kept() if history else [])
        self._watchers.add(watcher)
        try:
            yield watcher
        finally:
            self._watchers.discard(watcher)
