"""Forwards new records, and swim's claims about hosts, to this host's gossip neighbours."""

from meshd.core.node.sender import Sender
from meshd.core.spread.rings import GossipRings
from meshd.core.wire.codec import encode_message
from meshd.messages import Message
from meshd.model import HostId, Item, Key, Rng


class Broadcaster:
    """Collects the records that one batch of inputs has brought, and forwards them together."""

    def __init__(self, neighbours: GossipRings, sender: Sender, rng: Rng) -> None:
        self._sender = sender
        self._rng = rng
        self._neighbours = neighbours
        # The records to forward, each with the peers that sent it to this host and so do not need it.
        self._queued: dict[Key, tuple[Item, set[HostId]]] = {}

    def queue(self, item: Item, source: HostId | None) -> None:
        """Queue a new record for the next ``flush``. ``source`` is the peer that sent it, if any."""
        sources = set() if source is None else {source}
        self._queued[item.key] = (item, sources)

    def note_duplicate(self, item: Item, source: HostId) -> None:
        """Note that ``source`` also has the stored version of a record, and so does not need it."""
        if item.key in self._queued:
            _, sources = self._queued[item.key]
            sources.add(source)

    def flood(self, claim: Message, exclude: HostId | None) -> None:
        """Send a message to the neighbours other than ``exclude``, without pacing."""
        encoded = encode_message(claim)
        for host in self._neighbours.targets(self._rng, exclude):
            self._sender.outbox.queue_urgent(host, encoded)

    def flush(self) -> None:
        """Forward the queued records in as few datagrams as possible.

        All the records go to the same hosts. A host is skipped if it has itself sent every one of them.
        """
        if not self._queued:
            return
        queued = self._queued
        self._queued = {}
        informed_hosts = set.intersection(*(sources for _, sources in queued.values()))
        targets = [host for host in self._neighbours.targets(self._rng, None) if host not in informed_hosts]
        for item, sources in queued.values():
            self._sender.send_record(targets, item, own=not sources)
