"""The event bus behind `meshctl events`.

Publishing never blocks. A subscriber that falls too far behind loses its queued events and receives a
``resync`` event instead.
"""

from collections import deque
from collections.abc import AsyncGenerator, Callable
from typing import Any

import trio

# The number of events kept as history. A subscriber that falls twice as many events behind loses them, and
# receives a `resync` event instead.
EVENTS_KEPT = 256

Event = dict[str, Any]  # ``{"time": unix seconds, "kind": str, ...}``, serialisable as JSON


class EventBus:
    """Keeps the last EVENTS_KEPT events and delivers new ones. ``wall`` returns Unix time in seconds."""

    def __init__(self, wall: Callable[[], float]) -> None:
        self._wall = wall
        self._recent: deque[Event] = deque(maxlen=EVENTS_KEPT)
        self._queues: dict[object, deque[Event]] = {}
        self._subscribers = trio.lowlevel.ParkingLot()  # the subscribers that are waiting for an event

    def publish(self, kind: str, **fields: Any) -> None:
        """Record an event and deliver it to all subscribers. Call from the trio thread."""
        event: Event = {"time": self._wall(), "kind": kind, **fields}
        self._recent.append(event)
        for queue in self._queues.values():
            if len(queue) >= 2 * EVENTS_KEPT:
                queue.clear()
                queue.append({"time": event["time"], "kind": "resync"})
            queue.append(event)
        self._subscribers.unpark_all()

    def recent(self) -> list[Event]:
        """Return the last events, oldest first."""
        return list(self._recent)

    async def follow(self) -> AsyncGenerator[Event, None]:
        """Yield the kept events, and then new ones until the generator is closed."""
        subscriber = object()
        queue = self._queues[subscriber] = deque(self._recent)
        try:
            while True:
                while queue:
                    yield queue.popleft()
                await self._subscribers.park()
        finally:
            del self._queues[subscriber]
