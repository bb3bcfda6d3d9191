"""The map of versioned items: which of two items stands, and which are void.

The higher Version wins, whoever brings it and in whatever order. So merging needs no clock.

Tombstones are collected without clocks too. An origin numbers its ENDPOINT items and publishes a *floor* in its HOST
item, after writing all its live items anew above it. Items at or below their origin's floor are void: they are dropped
and refused, so a host that is back after months revives nothing. Void are also all endpoint items of a forgotten host.
The tombstone of an endpoint that was on several hosts stays above all floors, since an older item of its former host
may still be alive somewhere.

An item that an expelled host wrote can be *withdrawn*. For that the store remembers the items that recent
changes have replaced. Must not know networks, addresses or the wire."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence, Set

import msgspec

from meshd.config import TOMBSTONES_MIN
from meshd.model import FIRST_LOCAL_KIND, MOVED, HostFacts, HostId, Item, Key, Kind, Version
from meshd.spread.digest import DigestTable

REVERSIBLE = (Kind.NETWORK, Kind.RECORD, Kind.FORGOTTEN)  # the kinds whose replaced items are remembered
HISTORY_KEYS = 1024  # the latest changed; for older ones, a withdrawal relies on peers
HISTORY_DEPTH = 8


class Change(msgspec.Struct, frozen=True):
    """What a merge did: ``item`` stands in place of ``before``. ``item`` None: it became void."""

    key: Key
    item: Item | None
    before: Item | None


class Store:
    """All items this host knows, gossiped and local."""

    def __init__(self, secret: bytes) -> None:
        """``secret``: the cluster's, for the digest; never rotated."""
        self._kinds: defaultdict[int, dict[bytes, Item]] = defaultdict(dict, {kind: {} for kind in Kind})
        self._by_origin: dict[HostId, dict[bytes, None]] = {}
        self._highest: dict[HostId, int] = {}  # sequence seen of each origin
        self._ended: dict[bytes, None] = {}  # LOCAL_ENDPOINT items that are dead
        self._history: dict[Key, list[Item]] = {}  # replaced items, oldest first
        self.digests = DigestTable(secret)
        self.shut_out: set[HostId] = set()
        """Hosts that are not admitted. Their endpoint items are void."""

    @property
    def digest(self) -> bytes:
        """16 bytes; equal at two hosts when they hold the same gossiped items."""
        return self.digests.root

    def get(self, kind: int, item_id: bytes) -> Item | None:
        """Return the item, dead or alive, or None."""
        return self._kinds[kind].get(item_id)

    def live(self, kind: int) -> Iterator[Item]:
        """Yield the items of a kind that are not dead."""
        return (item for item in self._kinds[kind].values() if not item.dead)

    def all(self, kind: int) -> Iterator[Item]:
        """Yield the items of a kind, tombstones included."""
        return iter(self._kinds[kind].values())

    def everything(self) -> Iterator[Item]:
        """Yield every item of every kind."""
        for items in self._kinds.values():
            yield from items.values()

    def snapshot(self) -> Iterator[Item]:
        """Yield the items that rebuild this store, with its history, when they are merged in this order."""
        for replaced in self._history.values():
            yield from replaced
        yield from self.everything()

    def lookup(self, key: Key) -> Item | None:
        """Return the item under ``key`` or None."""
        return self._kinds.get(key.kind, {}).get(key.id)

    def floor(self, origin: HostId) -> int:
        """Return the sequence at and below which this origin's endpoint items are void."""
        item = self._kinds[Kind.HOST].get(origin)
        return item.body.floor if item is not None and isinstance(item.body, HostFacts) else 0

    def void(self, item: Item) -> bool:
        """Whether the origin's floor has passed this item, or the origin was forgotten or is shut out."""
        return item.kind == Kind.ENDPOINT and (
            item.seq <= self.floor(item.origin)
            or item.origin in self._kinds[Kind.FORGOTTEN]
            or item.origin in self.shut_out
        )

    def newer(self, item: Item) -> bool:
        """Whether ``merge`` would take this item."""
        mine = self._kinds[item.kind].get(item.id)
        return (mine is None or item.version > mine.version) and not self.void(item)

    def merge(self, item: Item) -> list[Change]:
        """Take the item if it is newer. Returns what changed, the item first; [] when it was not newer or void."""
        if not self.newer(item):
            return []
        kind = self._kinds[item.kind]
        before = kind.get(item.id)
        kind[item.id] = item
        if item.kind < FIRST_LOCAL_KIND:
            self.digests.put(item.key, item.version)
        changes = [Change(item.key, item, before)]
        if item.kind == Kind.ENDPOINT:
            if before is not None:
                self._by_origin.get(before.origin, {}).pop(item.id, None)
            self._by_origin.setdefault(item.origin, {})[item.id] = None
            self._highest[item.origin] = max(item.seq, self._highest.get(item.origin, 0))
        elif item.kind == Kind.LOCAL_ENDPOINT:
            self._file_local(item)
        elif item.kind in (Kind.HOST, Kind.FORGOTTEN):
            changes += self._sink(item.id)
        if before is not None and item.kind in REVERSIBLE:
            self._remember(before)
        return changes

    def _remember(self, item: Item) -> None:
        replaced = [*self._history.pop(item.key, ()), item]
        if (
            len(replaced) > HISTORY_DEPTH
        ):  # thin out one author's run, so that it does not push out the others
            writers = [each.version.writer for each in replaced]
            del replaced[writers.index(max(writers, key=writers.count))]
        self._history[item.key] = replaced
        if len(self._history) > HISTORY_KEYS:
            del self._history[next(iter(self._history))]

    def history(self, key: Key) -> Sequence[Item]:
        """Return the remembered items that the present one has replaced, oldest first."""
        return self._history.get(key, ())

    def forget_history(self, key: Key) -> None:
        """Remember none of the items that the present one has replaced."""
        self._history.pop(key, None)

    def withdraw(self, item: Item, stands: Callable[[Item], bool]) -> Change:
        """Remove an item that is in the store, and put back the latest replaced one that ``stands``, if
        any."""
        replaced = [each for each in self._history.pop(item.key, ()) if stands(each)]
        if not replaced:
            del self._kinds[item.kind][item.id]
            self.digests.remove(item.key)
            return Change(item.key, None, item)
        restored = self._kinds[item.kind][item.id] = replaced.pop()
        self._history[item.key] = replaced
        self.digests.put(item.key, restored.version)
        return Change(item.key, restored, item)

    def shut(self, origin: HostId) -> list[Change]:
        """Drop a host's endpoint items, and refuse them for as long as the host is in ``shut_out``."""
        self.shut_out.add(origin)
        return self._sink(origin)

    def drop(self, key: Key) -> Item | None:
        """Forget a local item (ATTACHMENT) altogether. Gossiped items are never dropped: they die."""
        if key.kind < FIRST_LOCAL_KIND:
            raise ValueError("only local items can be dropped")
        if key.kind == Kind.LOCAL_ENDPOINT:
            self._ended.pop(key.id, None)
        return self._kinds[key.kind].pop(key.id, None)

    def ended_locals(self) -> Set[bytes]:
        """Return the ids of ended endpoints of this host's own networks that are still remembered. Not to be
        changed."""
        return self._ended.keys()

    def _file_local(self, item: Item) -> None:
        if item.dead:
            self._ended[item.id] = None
        else:
            self._ended.pop(item.id, None)

    def _sink(self, origin: HostId) -> list[Change]:
        """Drop what has become void of this origin's."""
        endpoints = self._kinds[Kind.ENDPOINT]
        gone = [endpoints[i] for i in self._by_origin.get(origin, ()) if self.void(endpoints[i])]
        for item in gone:
            del endpoints[item.id]
            self._by_origin[origin].pop(item.id, None)
            self.digests.remove(item.key)
        return [Change(item.key, None, item) for item in gone]

    def own_sequence(self, me: HostId) -> int:
        """Return the highest sequence known of this origin; the next write must be above it."""
        return max(self._highest.get(me, 0), self.floor(me))

    def collect(self, me: HostId) -> list[Item]:
        """Return the items to write so that this origin's tombstones can go, [] while there is little to gain.

        A call gives one of two steps. First, live items (and those that MOVED) are written anew above all tombstones.
        The floor is raised only when these had time to arrive, for which the caller waits: a host that heard of the
        floor first would take live endpoints down for a moment."""
        endpoints = self._kinds[Kind.ENDPOINT]
        own = [endpoints[i] for i in sorted(self._by_origin.get(me, ()))]
        stay = [item for item in own if not item.dead or item.version.counter >= MOVED]
        dead = [item.seq for item in own if item.dead and item.version.counter < MOVED]
        enough = max(TOMBSTONES_MIN, len(stay))
        highest = self.own_sequence(me)
        floor = min((item.seq for item in stay), default=highest + 1) - 1
        if sum(seq <= floor for seq in dead) > enough:
            return self._raised(me, floor)
        if len(dead) <= enough:
            return []
        last = max(dead)
        low = [item for item in stay if item.seq < last]
        return [
            msgspec.structs.replace(item, version=_next(item.version), seq=highest + number)
            for number, item in enumerate(low, start=1)
        ]

    def _raised(self, me: HostId, floor: int) -> list[Item]:
        host = self._kinds[Kind.HOST].get(me)
        if host is None or not isinstance(host.body, HostFacts):
            return []
        body = msgspec.structs.replace(host.body, floor=floor)
        return [
            msgspec.structs.replace(host, version=Version(floor, host.version.counter + 1, me), body=body)
        ]


def _next(version: Version) -> Version:
    return version._replace(counter=version.counter + 1)
