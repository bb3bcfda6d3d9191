"""Tracks the peers that this host has compared its state with since the last removal of any host.

A comparison is a completed sync, or a probe that carried an equal digest. Afterwards this host has every
record that the peer had, and has offered its own to the peer. This needs no special message, so it works with
every version of meshd.

Irreversible steps, such as taking over a forgotten host's addresses, wait for a comparison with all hosts.
That reveals every grant that the forgotten host made, and every expulsion that this host has missed
(docs/internals/addresses.md, docs/internals/keys.md).
"""

from collections.abc import Callable, Iterable

from meshd.core.swim.members import PARTICIPATES, Member
from meshd.model import NO_PARENT, Grant, HostId, Item, Kind, Rank


class ComparedPeers:
    """Tracks the peers that this host has compared its state with.

    ``sync`` starts a sync with a member, or returns False if too many syncs are open.
    """

    def __init__(self, sync: Callable[[Member, float], bool]) -> None:
        self._sync = sync
        self._compared: set[HostId] = set()
        # The peers with a running sync (anti-entropy over TCP) that began after the last removal of a host.
        self._begun: set[HostId] = set()
        # The peers that have been offered this host's member record. The first sync with any other peer is no
        # comparison: until its end, that peer may take itself for the heir in this host's place.
        self._introduced: set[HostId] = set()
        self._queue: list[Member] = []

    def note(self, item: Item) -> None:
        """If a new record removes a host or may change heirs, require a new comparison with every peer.

        The removed host may have sent its last records to a peer after this host had compared with that peer.
        Likewise, the previous heir may have acted since.
        """
        left = item.kind == Kind.MEMBER and item.version.counter == Rank.LEFT
        # Grants of a network's first index appoint successors or change its last heir.
        changes_heirs = (
            isinstance(item.body, Grant) and item.body.start == 0 and item.body.parent != NO_PARENT
        )
        if left or changes_heirs or item.kind in (Kind.FORGOTTEN, Kind.ROLL):
            self._compared.clear()
            self._begun.clear()

    def matched(self, peer: HostId) -> None:
        """Record that a peer's digest equals this host's."""
        self._compared.add(peer)
        self._introduced.add(peer)

    def sync_began(self, peer: HostId) -> None:
        """Record that this host has started anti-entropy over TCP with ``peer``."""
        self._begun.add(peer)

    def sync_ended(self, peer: HostId, ok: bool, now: float) -> None:
        """Record the outcome of anti-entropy over TCP with ``peer``, and start the queued exchanges."""
        if ok and peer in self._begun and peer in self._introduced:
            self._compared.add(peer)
        if ok:
            self._introduced.add(peer)
        self._begun.discard(peer)
        self._start_queued_syncs(now)

    def sync_uncompared_members(self, members: Iterable[Member], now: float) -> list[Member]:
        """Return the ``members`` that this host has not compared state with, and sync with the live ones."""
        missing = [member for member in members if member.id not in self._compared]
        self._queue = [*dict.fromkeys([*self._queue, *missing])]
        self._start_queued_syncs(now)
        return missing

    def _start_queued_syncs(self, now: float) -> None:
        while self._queue:
            member = self._queue[-1]
            if (
                member.state in PARTICIPATES
                and member.id not in self._compared
                and not self._sync(member, now)
            ):
                return
            self._queue.pop()
