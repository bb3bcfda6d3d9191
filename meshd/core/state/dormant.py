"""Keeps the contents of removed networks out of the features' lookup tables.

A removed network's services, rules and isolations stay in the store, because the removal can still be undone
(networks/removal.py). But the tables that features derive from them take several times as much memory. So
once a removed network has no endpoints, it becomes *dormant*: the features are told that its contents are
gone. If the network is restored, they get its contents again.
"""

from collections.abc import Callable, Iterator, Set

from meshd.core.state import edits
from meshd.core.state.store import Change, Store
from meshd.model import Item, Kind, NetworkId

NETWORKS = (Kind.NETWORK, Kind.LOCAL_NETWORK)
CONTENTS = (*edits.CONTENTS, Kind.LOCAL_SERVICE, Kind.LOCAL_RULE, Kind.LOCAL_ISOLATION)


class RemovedNetworkFilter:
    """Passes changes on to ``index``, except those to the contents of dormant networks."""

    def __init__(self, store: Store, index: Callable[[Change], None]) -> None:
        self._store = store
        self._index = index
        self._removed: set[NetworkId] = set()  # the removed networks that are not dormant yet
        self._dormant: set[NetworkId] = set()

    def index(self, change: Change) -> None:
        """Follow a change to any record."""
        if change.key.kind in NETWORKS:
            self._handle_network_change(change)
        elif change.key.kind in CONTENTS:
            change = Change(
                change.key, self.record_unless_dormant(change.item), self.record_unless_dormant(change.before)
            )
            if change.item is None and change.before is None:
                return
        self._index(change)

    def record_unless_dormant(self, item: Item | None) -> Item | None:
        """Return a record, or None if it is a service, rule or isolation of a dormant network."""
        if item is not None and item.kind in CONTENTS and _network_of(item) in self._dormant:
            return None
        return item

    def mark_removed_networks_dormant(self, in_use: Callable[[NetworkId], bool]) -> set[NetworkId]:
        """Make the removed networks dormant, except those that are still in use. Return their ids."""
        unused = {network for network in self._removed if not in_use(network)}
        self._removed -= unused
        self._dormant |= unused
        return unused

    def report_contents_removed(self, networks: Set[NetworkId]) -> None:
        """Report the contents of networks that have just become dormant as gone."""
        if networks:
            for item in self._records_in_networks(networks):
                self._index(Change(item.key, None, item))

    def _handle_network_change(self, change: Change) -> None:
        network = change.key.id
        if change.item is not None and change.item.dead:
            if network not in self._dormant:
                self._removed.add(network)
            return
        self._removed.discard(network)
        if network in self._dormant:
            self._dormant.remove(network)
            for item in self._records_in_networks({network}):
                self._index(Change(item.key, item, None))

    def _records_in_networks(self, networks: Set[NetworkId]) -> Iterator[Item]:
        return (item for kind in CONTENTS for item in self._store.all(kind) if _network_of(item) in networks)


def _network_of(item: Item) -> NetworkId:
    return getattr(item.body, "network", b"")
