"""Decides which announced records to fetch. A record that is too large to gossip is only announced."""

from collections.abc import Iterable

from meshd.core.state.store import Store
from meshd.messages import Stamp
from meshd.model import FIRST_LOCAL_KIND, Key, Version

FETCH_AGAIN_S = 3.0  # an announced record that has not arrived is requested again after this delay
# The most pending requests for large records to remember; a forgotten request may just be sent twice.
FETCHES_REMEMBERED = 1024


class LargeRecordFetches:
    """Remembers the large records that were requested, so that each is fetched from only one peer."""

    def __init__(self, store: Store) -> None:
        self._store = store
        # For each record that is being fetched: the requested version, and the time of the request.
        self._requests: dict[Key, tuple[Version, float]] = {}

    def start(self, announced: Iterable[Stamp], now: float) -> tuple[Key, ...]:
        """Return the keys to fetch: the announced records that this host lacks and is not fetching yet."""
        missing: list[Key] = []
        for stamp in announced:
            key = Key(stamp.kind, stamp.id)
            stored = self._store.lookup(key)
            request = self._requests.get(key)
            if stamp.kind >= FIRST_LOCAL_KIND or (stored is not None and stored.version >= stamp.version):
                continue
            if request is None or stamp.version > request[0] or now - request[1] >= FETCH_AGAIN_S:
                missing.append(key)
                self._requests[key] = (stamp.version, now)
        while len(self._requests) > FETCHES_REMEMBERED:
            del self._requests[next(iter(self._requests))]
        return tuple(missing)

    def clear(self) -> None:
        """Forget all requests, so that the next announcement of each record starts a new fetch."""
        self._requests.clear()
