"""Divides a limited number of slots (open DNS queries or connections) fairly among clients. No I/O."""

from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")

PATIENCE_S = 2.5
"""How long a slot must be idle before its client may take it over for a new query or connection.

The delay also breaks DNS forwarding loops, in which each query causes another.
"""


class Shares(Generic[T]):
    """A pool of slots. When it is full, the client that holds the most loses its least recently used slot."""

    def __init__(self, slots: int, evict: Callable[[T], None]) -> None:
        self._free, self._evict = slots, evict
        self._held: dict[str, dict[T, float]] = {}  # by client: when each item was last used, oldest first

    def admit(self, client: str, item: T, now: float) -> bool:
        """Give ``item`` a slot, if necessary by evicting another item. Return False if it gets none."""
        if not self._free:
            largest = max(self._held, key=lambda each: len(self._held[each]))
            if len(self._held.get(client, ())) + 1 >= len(self._held[largest]) and client in self._held:
                largest = client
            oldest, since = next(iter(self._held[largest].items()))
            if largest == client and now - since < PATIENCE_S:
                return False
            self.release(largest, oldest)
            self._evict(oldest)
        self._held.setdefault(client, {})[item] = now
        self._free -= 1
        return True

    def touch(self, client: str, item: T, now: float) -> None:
        """Note that an item is in use, so that idle ones are evicted first."""
        if self.release(client, item):
            self.admit(client, item, now)

    def release(self, client: str, item: T) -> bool:
        """Free the slot of an item. Return False if it has none."""
        if self._held.get(client, {}).pop(item, None) is None:
            return False
        if not self._held[client]:
            del self._held[client]
        self._free += 1
        return True
