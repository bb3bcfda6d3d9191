"""The only way for a feature to change records: to disk first, then to memory and to the other hosts."""

from collections.abc import Callable, Sequence

import trio

from meshd.core.state.store import Change, Store
from meshd.core.wire.codec import decode_item, encode_item
from meshd.model import HostId, Item, Key, Version, carries_authority
from meshd.system.agent.diskwriter import DiskWriter
from meshd.system.agent.gossip import GossipDriver
from meshd.system.agent.reports import RecordSuperseded


class RecordWriter:
    """Writes this host's changes to the records.

    ``on_dropped`` is called for each host-local record that a commit deletes, and ``report`` for each record
    that loses against a newer version.
    """

    def __init__(
        self,
        me: HostId,
        store: Store,
        disk: DiskWriter,
        gossip: GossipDriver,
        on_dropped: Callable[[Change], None],
        report: Callable[[RecordSuperseded], None],
    ) -> None:
        self._me = me
        self._store = store
        self._disk = disk
        self._gossip = gossip
        self._on_dropped = on_dropped
        self._report = report
        # The records that ``commit`` has just written, so that ``journal`` does not write them again.
        self._already_journaled: set[tuple[Key, Version]] = set()
        self._sequence = store.highest_own_sequence(me)

    def journal(self, item: Item) -> None:
        """Queue a record that the store has accepted for the journal, unless ``commit`` has written it."""
        if (item.key, item.version) in self._already_journaled:
            self._already_journaled.discard((item.key, item.version))
        else:
            self._disk.write_later(item)

    async def commit(self, items: Sequence[Item], forget: Sequence[Key] = ()) -> None:
        """Write records to disk, then put them in the in-memory store and broadcast them.

        ``forget`` names host-local records to delete in the same write. The commit completes even if the
        caller is cancelled, because the store must match the disk.

        Raises Unavailable if the write fails, in which case nothing has changed.
        """
        node = self._gossip.node
        items = [node.authority.sign(item) if carries_authority(item) else item for item in items]
        for item in items:
            # Raises if a field is out of range, since peers would reject such a record.
            decode_item(encode_item(item), local=True)

        def publish() -> None:
            for key in forget:
                self._on_dropped(Change(key, None, self._store.drop(key)))
            self._already_journaled = {(item.key, item.version) for item in items}
            node.put(items, self._gossip.now())
            self._gossip.pump()
            # Drop leftovers: records that the store rejected as not newer caused no event.
            self._already_journaled.clear()
            for item in items:
                stored = self._store.lookup(item.key)
                if stored is not None and stored.version > item.version:
                    self._report(RecordSuperseded(item))

        with trio.CancelScope(shield=True):
            await self._disk.commit([*items, *forget], publish)

    async def on_disk(self) -> None:
        """Wait until all queued journal entries are on disk. Raises Unavailable."""
        await self._disk.commit(())

    def next_endpoint_sequence(self) -> int:
        """Return the sequence number for this host's next ENDPOINT write. Numbers are never reused."""
        self._sequence = max(self._sequence, self._store.highest_own_sequence(self._me)) + 1
        return self._sequence

    async def garbage_collect_tombstones(self) -> None:
        """If this host's endpoints have left many tombstones, write the records that let hosts drop them.

        Call periodically: one call renumbers the live endpoint records, and a later call raises the floor.
        """
        items = self._store.collect(self._me)
        if items:
            # ``Store.collect`` has used new sequence numbers, which ``next_endpoint_sequence`` must not
            # return again.
            self._sequence = max(self._sequence, *(item.seq for item in items))
            await self.commit(items)
