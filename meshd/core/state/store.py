"""The store of versioned records (``Item``). It decides which of two records wins, and which are void.

The higher Version wins, regardless of who delivers the records and in which order. So merging needs no clock.

Tombstones are also collected without clocks. Each host numbers the ENDPOINT records that it writes. To get
rid of its tombstones, it rewrites its live records with higher numbers, and then publishes a *floor* in its
HOST record. Records numbered at or below their writer's floor are void: they are dropped and refused, so a
host that returns after months cannot revive them. All endpoint records of a forgotten host are void too. The
tombstone of an endpoint that has moved between hosts is renumbered like a live record and so never dropped,
because an older record from its former host may still be live somewhere.

A record that an expelled host wrote can be *withdrawn*. For that purpose, the store remembers recently
replaced records.

This module must not depend on networks, addresses or the wire format.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence, Set

import msgspec

from meshd.config import TOMBSTONES_MIN
from meshd.core.state.digest import DigestTable
from meshd.model import FIRST_LOCAL_KIND, MOVED, RESTORABLE, Body, HostFacts, HostId, Item, Key, Kind, Version

# This many recently changed records keep their previous versions, so that an expelled host's write can be
# undone. For any other record, the previous version must come from a peer.
HISTORY_KEYS = 1024
HISTORY_DEPTH = 8


class Change(msgspec.Struct, frozen=True):
    """One effect of a merge: ``item`` has replaced ``before``."""

    key: Key
    item: Item | None  # None if the record was removed, for example because it became void
    before: Item | None

    @property
    def body(self) -> Body:
        """The record's new body, or None if the record is gone."""
        return None if self.item is None or self.item.dead else self.item.body

    @property
    def former(self) -> Body:
        """The record's previous body, or None if the record is new."""
        return None if self.before is None or self.before.dead else self.before.body


class Store:
    """All the records that this host knows, both gossiped and local."""

    def __init__(self, secret: bytes) -> None:
        """Create an empty store. ``secret`` is the cluster-wide hash key of the digest, and never changes."""
        self._by_kind: defaultdict[int, dict[bytes, Item]] = defaultdict(dict, {kind: {} for kind in Kind})
        # The ids of the endpoint records that each host has written.
        self._by_origin: dict[HostId, dict[bytes, None]] = {}
        self._highest_seq: dict[HostId, int] = {}  # of the endpoint records seen from each host
        # The ids of the tombstones of endpoints on host-local networks.
        self._local_tombstones: dict[bytes, None] = {}
        self._history: dict[Key, list[Item]] = {}  # replaced records, oldest first
        self.digests = DigestTable(secret)
        self.excluded_hosts: set[HostId] = set()
        """The hosts that are not admitted to the cluster. Their endpoint records are dropped and refused."""

    @property
    def digest(self) -> bytes:
        """The 16-byte digest, which is equal on two hosts if they have the same gossiped records."""
        return self.digests.root

    def get(self, kind: int, item_id: bytes) -> Item | None:
        """Return the record or tombstone, or None."""
        return self._by_kind[kind].get(item_id)

    def body(self, kind: int, item_id: bytes) -> Body:
        """Return the body of the record or tombstone, or None."""
        item = self._by_kind[kind].get(item_id)
        return None if item is None else item.body

    def live(self, kind: int) -> Iterator[Item]:
        """Yield the records of a kind, except tombstones."""
        return (item for item in self._by_kind[kind].values() if not item.dead)

    def all(self, kind: int) -> Iterator[Item]:
        """Yield the records of a kind, including tombstones."""
        return iter(self._by_kind[kind].values())

    def everything(self) -> Iterator[Item]:
        """Yield every record of every kind."""
        for items in self._by_kind.values():
            yield from items.values()

    def snapshot(self) -> Iterator[Item]:
        """Yield records that rebuild this store and its history when they are merged in this order."""
        for replaced in self._history.values():
            yield from replaced
        yield from self.everything()

    def lookup(self, key: Key) -> Item | None:
        """Return the record with this key, or None."""
        return self._by_kind.get(key.kind, {}).get(key.id)

    def floor(self, origin: HostId) -> int:
        """Return the sequence number at or below which the endpoint records of host ``origin`` are void."""
        item = self._by_kind[Kind.HOST].get(origin)
        return item.body.floor if item is not None and isinstance(item.body, HostFacts) else 0

    def is_void(self, item: Item) -> bool:
        """Return whether an endpoint record is void.

        It is void if its sequence number is at or below its writer's floor, or if the writer is forgotten or
        not admitted to the cluster.
        """
        return item.kind == Kind.ENDPOINT and (
            item.seq <= self.floor(item.origin)
            or item.origin in self._by_kind[Kind.FORGOTTEN]
            or item.origin in self.excluded_hosts
        )

    def would_accept(self, item: Item) -> bool:
        """Return whether ``merge`` would accept this record."""
        stored = self._by_kind[item.kind].get(item.id)
        return (stored is None or item.version > stored.version) and not self.is_void(item)

    def merge(self, item: Item) -> list[Change]:
        """Store a record if it is newer than the stored version and not void. Return the resulting changes.

        The list is empty if the record is refused. Otherwise the record's Change comes first, followed by the
        removals of any endpoint records that the new record has made void.
        """
        if not self.would_accept(item):
            return []
        key = item.key
        records = self._by_kind[item.kind]
        before = records.get(item.id)
        records[item.id] = item
        if item.kind < FIRST_LOCAL_KIND:
            self.digests.put(key, item.version)
        changes = [Change(key, item, before)]
        if item.kind == Kind.ENDPOINT:
            if before is not None:
                self._by_origin.get(before.origin, {}).pop(item.id, None)
            self._by_origin.setdefault(item.origin, {})[item.id] = None
            self._highest_seq[item.origin] = max(item.seq, self._highest_seq.get(item.origin, 0))
        elif item.kind == Kind.LOCAL_ENDPOINT and item.dead:
            self._local_tombstones[item.id] = None
        elif item.kind == Kind.LOCAL_ENDPOINT:
            self._local_tombstones.pop(item.id, None)
        elif item.kind in (Kind.HOST, Kind.FORGOTTEN):
            changes += self._drop_void_endpoints(item.id)
        if before is not None and item.kind in RESTORABLE:
            self._add_to_history(before)
        return changes

    def _add_to_history(self, item: Item) -> None:
        replaced = [*self._history.pop(item.key, ()), item]
        # If a record has too many earlier versions, drop the oldest version by the host that wrote the most
        # of them. So one host cannot push out the versions that other hosts wrote.
        if len(replaced) > HISTORY_DEPTH:
            writers = [each.version.writer for each in replaced]
            busiest_writer = max(writers, key=writers.count)
            del replaced[writers.index(busiest_writer)]
        self._history[item.key] = replaced
        if len(self._history) > HISTORY_KEYS:
            del self._history[next(iter(self._history))]

    def history(self, key: Key) -> Sequence[Item]:
        """Return the remembered earlier versions of a record, oldest first."""
        return self._history.get(key, ())

    def forget_history(self, key: Key) -> None:
        """Discard the remembered earlier versions of a record."""
        self._history.pop(key, None)

    def withdraw(self, item: Item, is_valid: Callable[[Item], bool]) -> Change:
        """Remove a stored record, and restore its latest earlier version that ``is_valid``, if any."""
        replaced = [each for each in self._history.pop(item.key, ()) if is_valid(each)]
        if not replaced:
            del self._by_kind[item.kind][item.id]
            self.digests.remove(item.key)
            return Change(item.key, None, item)
        restored = replaced.pop()
        self._by_kind[item.kind][item.id] = restored
        self._history[item.key] = replaced
        self.digests.put(item.key, restored.version)
        return Change(item.key, restored, item)

    def drop_host_endpoints(self, origin: HostId) -> list[Change]:
        """Drop a host's endpoint records, and refuse new ones while the host is in ``excluded_hosts``."""
        self.excluded_hosts.add(origin)
        return self._drop_void_endpoints(origin)

    def drop(self, key: Key) -> Item | None:
        """Delete a local record (ATTACHMENT) outright. Gossiped records need a tombstone instead."""
        if key.kind < FIRST_LOCAL_KIND:
            raise ValueError("only local items can be dropped")
        if key.kind == Kind.LOCAL_ENDPOINT:
            self._local_tombstones.pop(key.id, None)
        return self._by_kind[key.kind].pop(key.id, None)

    def local_tombstones(self) -> Set[bytes]:
        """Return the ids of the tombstones of endpoints on host-local networks. Do not modify the result."""
        return self._local_tombstones.keys()

    def _drop_void_endpoints(self, origin: HostId) -> list[Change]:
        """Drop the endpoint records written by the host ``origin`` that have become void."""
        endpoints = self._by_kind[Kind.ENDPOINT]
        void_records = [
            endpoints[id_] for id_ in self._by_origin.get(origin, ()) if self.is_void(endpoints[id_])
        ]
        for item in void_records:
            del endpoints[item.id]
            self._by_origin[origin].pop(item.id, None)
            self.digests.remove(item.key)
        return [Change(item.key, None, item) for item in void_records]

    def highest_own_sequence(self, me: HostId) -> int:
        """Return the highest sequence number that host ``me`` is known to have used for endpoints."""
        return max(self._highest_seq.get(me, 0), self.floor(me))

    def collect(self, me: HostId) -> list[Item]:
        """Return the records to write so that this host's tombstones can be dropped, or [] if few exist.

        Collection takes two calls. The first rewrites the live records, and the tombstones of endpoints that
        have moved between hosts, with sequence numbers above all other tombstones. The second raises the
        floor. In between, the caller must wait for the rewritten records to spread: a host that received the
        new floor first would briefly remove live endpoints.
        """
        endpoints = self._by_kind[Kind.ENDPOINT]
        own_records = [endpoints[id_] for id_ in sorted(self._by_origin.get(me, ()))]
        kept_records = [item for item in own_records if not item.dead or item.version.counter >= MOVED]
        tombstone_seqs = [item.seq for item in own_records if item.dead and item.version.counter < MOVED]
        threshold = max(TOMBSTONES_MIN, len(kept_records))
        highest = self.highest_own_sequence(me)
        floor = min((item.seq for item in kept_records), default=highest + 1) - 1
        droppable = [seq for seq in tombstone_seqs if seq <= floor]
        if len(droppable) > threshold:
            return self._host_record_with_floor(me, floor)
        if len(tombstone_seqs) <= threshold:
            return []
        last_tombstone_seq = max(tombstone_seqs)
        records_to_renumber = [item for item in kept_records if item.seq < last_tombstone_seq]
        return [
            msgspec.structs.replace(item, version=_next_version(item.version), seq=highest + number)
            for number, item in enumerate(records_to_renumber, start=1)
        ]

    def _host_record_with_floor(self, me: HostId, floor: int) -> list[Item]:
        host = self._by_kind[Kind.HOST].get(me)
        if host is None or not isinstance(host.body, HostFacts):
            return []
        body = msgspec.structs.replace(host.body, floor=floor)
        return [
            msgspec.structs.replace(host, version=Version(floor, host.version.counter + 1, me), body=body)
        ]


def _next_version(version: Version) -> Version:
    return version._replace(counter=version.counter + 1)
