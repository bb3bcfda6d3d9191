"""Tracks which indices of each network are in use, and when the others were released.

The state is updated from endpoint records. Times are the caller's monotonic seconds. If an index was released
before this daemon started, its release time is when the tombstone was loaded.
"""

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Container

from meshd.config import COOLDOWN_S
from meshd.core.state.addresses.singles import occupied_indices, tombstone_index
from meshd.model import Endpoint, EndpointId, Item, Kind, NetworkId, Released

# Up to this many newly used indices are inserted into the sorted list one by one. With more, the whole list
# is sorted again. Among 100,000 indices, an insert takes 10 us and a sort 2 ms.
INSERTS_SINGLE_MAX = 64

_KINDS = (Kind.ENDPOINT, Kind.LOCAL_ENDPOINT)


class NetworkIndexUsage:
    """The usage of one network's indices."""

    def __init__(self) -> None:
        # Maps each index to the live endpoints that use it. Several endpoints can mean an address conflict.
        self.holders: dict[int, tuple[EndpointId, ...]] = {}
        self.released: dict[int, float] = {}
        """Maps an index to the time of its last known release. The index may be in use again since."""
        self.former: dict[int, tuple[EndpointId, ...]] = {}
        """Index -> the deleted endpoints that had it, according to their tombstones."""
        self.kept: dict[int, tuple[int, ...]] = {}
        """Index -> the ranks of the containers that had it and may return (addresses/former.py)."""
        self._used: list[int] = []
        # Newly used indices, which are merged into the sorted list only when that list is read. Inserting
        # 100,000 indices one by one would take quadratic time.
        self._new: list[int] = []

    @property
    def used(self) -> list[int]:
        """The indices in use, sorted. The caller must not modify the result."""
        if len(self._new) <= INSERTS_SINGLE_MAX:
            for index in self._new:
                insort(self._used, index)
        else:
            self._used = sorted(self._used + self._new)
        self._new.clear()
        return self._used

    def take(self, index: int, endpoint: EndpointId) -> None:
        """Record that an endpoint uses an index."""
        holders = self.holders.get(index, ())
        if not holders:
            self._new.append(index)
        if endpoint not in holders:
            self.holders[index] = (*holders, endpoint)

    def drop(self, index: int, endpoint: EndpointId) -> bool:
        """Remove an endpoint from an index. Returns True if that left the index unused."""
        holders = self.holders.get(index, ())
        if endpoint not in holders:
            return False
        left = tuple(holder for holder in holders if holder != endpoint)
        if left:
            self.holders[index] = left
            return False
        del self.holders[index]
        used = self.used
        del used[bisect_left(used, index)]
        return True

    def is_cooling_down(self, index: int, now: float) -> bool:
        """Whether an index was released less than COOLDOWN_S ago."""
        at = self.released.get(index)
        return at is not None and now - at < COOLDOWN_S

    def unavailable_indices(self, now: float) -> set[int]:
        """Return the indices that are in use or recently released, and so must not be granted to others."""
        return {*self.holders, *(index for index in self.released if self.is_cooling_down(index, now))}


Place = tuple[NetworkId, int]
"""An index of a network."""


class IndexUsageTracker:
    """The usage of all networks' indices."""

    def __init__(self) -> None:
        self._networks: defaultdict[NetworkId, NetworkIndexUsage] = defaultdict(NetworkIndexUsage)
        self._indices: dict[EndpointId, tuple[Place, ...]] = {}
        self._released: dict[EndpointId, Released] = {}  # the tombstones of released endpoints
        self._empty = NetworkIndexUsage()

    def of(self, network: NetworkId) -> NetworkIndexUsage:
        """Return one network's usage. The caller must not modify it."""
        return self._networks.get(network, self._empty)

    def trim(self, keep: Container[NetworkId]) -> None:
        """Drop the usage of all networks but ``keep``, unless a record or reservation refers to it."""
        for network, use in list(self._networks.items()):
            if network not in keep and not (use.holders or use.former or use.kept):
                del self._networks[network]

    def observe(self, item: Item, now: float) -> None:
        """Apply an ENDPOINT or LOCAL_ENDPOINT record that the store has accepted. Ignores other kinds."""
        if item.kind not in _KINDS:
            return
        body = item.body
        if isinstance(body, Released) and self._released.get(item.id) == body:
            return  # the tombstone was only rewritten, which must not restart the address's reuse delay
        self._forget_released_endpoint(item.id)
        if isinstance(body, Endpoint) and not item.dead:
            self._move(item.id, occupied_indices(body), now)
        elif isinstance(body, Released):
            self._move(item.id, (), now)
            self._released[item.id] = body
            network, index = tombstone_index(body.network, body.index)
            use = self._networks[network]
            use.former[index] = (*use.former.get(index, ()), item.id)
            if index not in use.holders:
                use.released[index] = now

    def forget(self, endpoint: EndpointId, now: float) -> None:
        """Free the indices of an endpoint whose record or tombstone the store has dropped."""
        self._forget_released_endpoint(endpoint)
        self._move(endpoint, (), now)

    def _forget_released_endpoint(self, endpoint: EndpointId) -> None:
        gone = self._released.pop(endpoint, None)
        if gone is None:
            return
        network, index = tombstone_index(gone.network, gone.index)
        former = self._networks[network].former
        left = tuple(other for other in former[index] if other != endpoint)
        if left:
            former[index] = left
        else:
            del former[index]

    def reserve(self, network: NetworkId, index: int, endpoint: EndpointId) -> None:
        """Mark an index as used while its endpoint is being created, so that no other attach takes it.

        ``observe`` makes the reservation permanent once the record is committed. ``unreserve`` cancels all of
        the endpoint's reservations.
        """
        has = self._indices.get(endpoint, ())
        if (network, index) not in has:
            self._move(endpoint, (*has, (network, index)), 0.0)

    def transfer_reservation(self, giver: EndpointId, taker: EndpointId) -> None:
        """Transfer all reserved indices from the endpoint ``giver`` to the endpoint ``taker``."""
        places = self._indices.get(giver, ())
        self.unreserve(giver)
        for network, index in places:
            self.reserve(network, index, taker)

    def unreserve(self, endpoint: EndpointId) -> None:
        """Undo ``reserve``. The indices were never announced, so they can be reused at once."""
        self.restore(endpoint, ())

    def indices_of(self, endpoint: EndpointId) -> tuple[Place, ...]:
        """Return the indices that an endpoint uses or has reserved."""
        return self._indices.get(endpoint, ())

    def restore(self, endpoint: EndpointId, had: tuple[Place, ...]) -> None:
        """Roll an endpoint's reservations back to ``had``, an earlier result of ``occupied_indices``."""
        for network, index in self._indices.pop(endpoint, ()):
            if (network, index) not in had:
                self._networks[network].drop(index, endpoint)
        if had:
            self._indices[endpoint] = had

    def has_index_in_network(self, endpoint: EndpointId, network: NetworkId) -> bool:
        """Return whether an endpoint uses any index of a network."""
        return any(place[0] == network for place in self._indices.get(endpoint, ()))

    def start_reuse_cooldown(self, network: NetworkId, index: int, now: float) -> None:
        """Record that an endpoint or a service has just released an index, which delays its reuse."""
        self._networks[network].released[index] = now

    def hold_for_returning_container(self, network: NetworkId, index: int, rank: int) -> None:
        """Have other endpoints avoid an index, because the container that released it may return."""
        kept = self._networks[network].kept
        kept[index] = (*kept.get(index, ()), rank)

    def release_container_hold(self, network: NetworkId, index: int, rank: int) -> None:
        """Undo ``hold_for_returning_container``."""
        kept = self._networks[network].kept
        if others := tuple(each for each in kept.pop(index, ()) if each != rank):
            kept[index] = others

    def _move(self, endpoint: EndpointId, to: tuple[Place, ...], now: float) -> None:
        was = self._indices.get(endpoint, ())
        if was == to:
            return
        for network, index in was:
            if (network, index) not in to and self._networks[network].drop(index, endpoint):
                self.start_reuse_cooldown(network, index, now)
        for network, index in to:
            self._networks[network].take(index, endpoint)
        if to:
            self._indices[endpoint] = to
        else:
            self._indices.pop(endpoint, None)
