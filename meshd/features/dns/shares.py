"""Divides a limited number of slots (open DNS queries or connections) fairly among clients. No I/O."""

from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")

PATIENCE_S = 2.5
"""How long a client's open query or connection must be idle before that client's next one may evict it.

The delay also breaks DNS forwarding loops, in which each query causes another.
"""


class FairSlotPool(Generic[T]):
    """A pool of slots. When it is full, the client that holds the most loses its least recently used slot."""

    def __init__(self, slots: int, evict: Callable[[T], None]) -> None:
        self._free = slots
        self._evict = evict
        # For each client: its open queries or connections with the time of their last use, oldest first.
        self._slots_by_client: dict[str, dict[T, float]] = {}

    def admit(self, client: str, item: T, now: float) -> bool:
        """Give a query or connection a slot, if necessary by evicting another. Return False if refused."""
        if not self._free:
            largest = max(self._slots_by_client, key=lambda each: len(self._slots_by_client[each]))
            if (
                len(self._slots_by_client.get(client, ())) + 1 >= len(self._slots_by_client[largest])
                and client in self._slots_by_client
            ):
                largest = client
            oldest, since = next(iter(self._slots_by_client[largest].items()))
            if largest == client and now - since < PATIENCE_S:
                return False
            self.release(largest, oldest)
            self._evict(oldest)
        self._slots_by_client.setdefault(client, {})[item] = now
        self._free -= 1
        return True

    def touch(self, client: str, item: T, now: float) -> None:
        """Note that a query or connection is active, so that idle ones are evicted before it."""
        if self.release(client, item):
            self.admit(client, item, now)

    def release(self, client: str, item: T) -> bool:
        """Free the slot of a query or connection. Return False if it had no slot."""
        if self._slots_by_client.get(client, {}).pop(item, None) is None:
            return False
        if not self._slots_by_client[client]:
            del self._slots_by_client[client]
        self._free += 1
        return True
