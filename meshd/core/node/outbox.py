"""Packs outgoing messages into datagrams and paces them. Nothing is dropped.

Urgent messages are sent at once. Record updates fill whole datagrams and are limited in bytes per second,
with this host's own updates ahead of relayed ones.
"""

from collections import defaultdict, deque
from collections.abc import Iterable

from meshd.config import PLAINTEXT_MAX_BYTES
from meshd.core.wire.codec import encode_news_message, join_messages
from meshd.messages import MAX_ITEMS_PER_MESSAGE
from meshd.model import HostId

# Rate limit (64 Mbit/s) for all record updates, whether this host wrote them or forwards them.
NEWS_BYTES_PER_S = 8_000_000
# How much may be sent at once before the rate limit applies: about 800 full datagrams.
NEWS_BURST_BYTES = 1_000_000

_OVERHEAD = 16  # room for the msgpack array headers around the records in a datagram, rounded up


class _PeerSendQueue:
    """The messages and records waiting for one host."""

    __slots__ = ("own", "relayed", "urgent")

    def __init__(self) -> None:
        self.urgent: deque[bytes] = deque()
        self.own: deque[bytes] = deque()
        self.relayed: deque[bytes] = deque()


class Outbox:
    """Outgoing messages, queued per host. One token bucket limits the rate of all record updates."""

    def __init__(self, now: float) -> None:
        self._queues: defaultdict[HostId, _PeerSendQueue] = defaultdict(_PeerSendQueue)
        self._tokens = float(NEWS_BURST_BYTES)
        self._filled_at = now
        self._is_rate_limited = False

    def queue_urgent(self, to: HostId, message: bytes) -> None:
        """Queue an encoded message that is not paced, such as a probe, an answer or a suspicion."""
        self._queues[to].urgent.append(message)

    def queue_record(self, to: Iterable[HostId], item: bytes, *, own: bool) -> None:
        """Queue one encoded record for several hosts. ``own`` gives this host's updates priority."""
        for host in to:
            queue = self._queues[host]
            if own:
                queue.own.append(item)
            else:
                queue.relayed.append(item)

    def deadline(self) -> float:
        """When ``pack`` can send more, inf when nothing waits."""
        if not self._is_rate_limited:
            return float("inf")
        return self._filled_at + max(0.0, 1.0 - self._tokens) / NEWS_BYTES_PER_S + 0.001

    def pack(self, now: float) -> list[tuple[HostId, bytes]]:
        """Return the plaintexts to send now. Updates beyond the rate limit stay queued."""
        self._tokens = min(NEWS_BURST_BYTES, self._tokens + (now - self._filled_at) * NEWS_BYTES_PER_S)
        self._filled_at = now
        plaintexts: list[tuple[HostId, bytes]] = []
        if not self._queues:
            return plaintexts
        # This host's updates go to all hosts before any forwarded updates do.
        for host, queue in self._queues.items():
            while queue.urgent or (self._tokens > 0 and queue.own):
                plaintexts.append((host, self._fill_datagram(queue, queue.own)))
        for host, queue in list(self._queues.items()):
            while self._tokens > 0 and queue.relayed:
                plaintexts.append((host, self._fill_datagram(queue, queue.relayed)))
            if not (queue.own or queue.relayed):
                del self._queues[host]
        self._is_rate_limited = bool(self._queues)
        return plaintexts

    def _fill_datagram(self, queue: _PeerSendQueue, items: deque[bytes]) -> bytes:
        """Fill one datagram from ``queue``: urgent messages first, then records within the rate limit."""
        messages: list[bytes] = []
        room = PLAINTEXT_MAX_BYTES - _OVERHEAD
        while queue.urgent and (not messages or len(queue.urgent[0]) <= room):
            messages.append(queue.urgent.popleft())
            room -= len(messages[-1])
        records: list[bytes] = []
        while items and len(records) < MAX_ITEMS_PER_MESSAGE and self._tokens > 0:
            if len(items[0]) > room and (messages or records):  # an empty datagram takes any record
                break
            records.append(items.popleft())
            room -= len(records[-1])
            self._tokens -= len(records[-1])
        if records:
            messages.append(encode_news_message(records))
        return join_messages(messages)
