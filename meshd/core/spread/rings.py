"""Chooses the hosts to which updates are forwarded, using Rapid's K rings (ATC'18, section 4.1).

Every host derives the rings from the membership, so they are never transmitted. Each ring orders the hosts by
hash(ring, host id), and a host's neighbours are its successor and predecessor on each ring. Hosts that
disagree slightly about the membership disagree about only a few neighbours. Each message also goes to
RANDOM_NEIGHBOURS random hosts to cover such gaps.

Every host forwards a new update once to all its neighbours. Sending it to a limited number of random hosts,
as memberlist does, loses some updates (one in fifty at 90 hosts), which then have to wait for a full sync.
"""

import bisect
import hashlib

from meshd.model import HostId, Rng

# The number of orderings (rings) of the hosts. A host gossips to its two neighbours in each ring. In
# simulation, an update reaches the last of 1,000 hosts after 2.9 round trips at 1 % loss.
RINGS = 3
RANDOM_NEIGHBOURS = 1  # extra random recipients, in case hosts disagree about the membership and the rings


class GossipRings:
    """Several circular orderings (rings) of all live hosts, which determine this host's gossip neighbours."""

    def __init__(self, me: HostId) -> None:
        self._me = me
        self._rings: list[list[tuple[bytes, HostId]]] = [[] for _ in range(RINGS)]
        self._hosts: set[HostId] = set()
        self._sorted: list[HostId] = []  # ``_hosts`` in order, because sorting thousands per change is slow
        # These two are computed on demand, and reset when a host is added or removed.
        self._neighbours: tuple[HostId, ...] | None = None
        self._non_neighbours: list[HostId] | None = None
        self.add(me)

    def __len__(self) -> int:
        return len(self._hosts)

    def add(self, host: HostId) -> None:
        """Add a host to the candidates for gossip neighbours, if it is not among them."""
        if host in self._hosts:
            return
        self._hosts.add(host)
        bisect.insort(self._sorted, host)
        for number, ring in enumerate(self._rings):
            bisect.insort(ring, (_ring_position(number, host), host))
        self._neighbours = None
        self._non_neighbours = None

    def remove(self, host: HostId) -> None:
        """Remove a host from the candidates for gossip neighbours, if it is among them."""
        if host not in self._hosts or host == self._me:
            return
        self._hosts.discard(host)
        del self._sorted[bisect.bisect_left(self._sorted, host)]
        for number, ring in enumerate(self._rings):
            del ring[bisect.bisect_left(ring, (_ring_position(number, host), host))]
        self._neighbours = None
        self._non_neighbours = None

    def neighbours(self) -> tuple[HostId, ...]:
        """Return this host's up to 2 * RINGS distinct neighbours, in a fixed order."""
        if self._neighbours is None:
            neighbours: dict[HostId, None] = {}
            for number, ring in enumerate(self._rings):
                own_index = bisect.bisect_left(ring, (_ring_position(number, self._me), self._me))
                for step in (1, -1):
                    _, neighbour = ring[(own_index + step) % len(ring)]
                    neighbours[neighbour] = None
            neighbours.pop(self._me, None)
            self._neighbours = tuple(neighbours)
        return self._neighbours

    def targets(self, rng: Rng, exclude: HostId | None) -> tuple[HostId, ...]:
        """Return the recipients of one record: the neighbours and some random hosts, except ``exclude``."""
        if self._non_neighbours is None:
            self._non_neighbours = self._sorted.copy()
            for host in (self._me, *self.neighbours()):
                del self._non_neighbours[bisect.bisect_left(self._non_neighbours, host)]
        random_hosts = []
        if self._non_neighbours:
            random_hosts = rng.sample(self._non_neighbours, min(RANDOM_NEIGHBOURS, len(self._non_neighbours)))
        return tuple(host for host in (*self.neighbours(), *random_hosts) if host != exclude)


def _ring_position(ring: int, host: HostId) -> bytes:
    return hashlib.blake2b(host, digest_size=8, salt=ring.to_bytes(2, "big")).digest()
