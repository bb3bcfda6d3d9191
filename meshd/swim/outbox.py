"""Collects the output of swim's components until the caller drains it."""

from typing import TypeVar

from meshd.messages import Message, Restarting, Suspect
from meshd.model import HostId, Item
from meshd.swim.events import SwimEvent

T = TypeVar("T")
Flood = tuple[Suspect | Restarting, HostId | None]
"""A message for the ring neighbours, and the neighbour from which it came, if any."""


class Outbox:
    """Pending output. Each list is in the order in which its entries were produced."""

    def __init__(self) -> None:
        self.sends: list[tuple[HostId, Message]] = []
        self.flood: list[Flood] = []
        self.items: list[Item] = []
        self.events: list[SwimEvent] = []


def drain(queue: list[T]) -> list[T]:
    """Empty a list and return its former contents."""
    taken = queue.copy()
    queue.clear()
    return taken
