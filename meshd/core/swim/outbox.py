"""Collects the output of swim's components until the caller drains it."""

from typing import TypeVar

import msgspec

from meshd.core.swim.events import SwimEvent
from meshd.messages import Message, Restarting, Suspect
from meshd.model import HostId, Item

T = TypeVar("T")
Flood = tuple[Suspect | Restarting, HostId | None]
"""A message to gossip to all neighbours, and the neighbour from which it came, if any."""


class Outbox(msgspec.Struct):
    """Pending output. Each list is in the order in which its entries were produced."""

    sends: list[tuple[HostId, Message]] = []
    flood: list[Flood] = []
    items: list[Item] = []
    events: list[SwimEvent] = []


def drain(queue: list[T]) -> list[T]:
    """Empty a list and return its former contents."""
    if not queue:
        return []
    taken = queue.copy()
    queue.clear()
    return taken
