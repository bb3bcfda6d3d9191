"""Keeps a host that may have been restored from a backup from granting the same addresses twice.

To the daemon, a restored disk looks like a reboot, and a reverted VM snapshot looks like a jump of the clock.
After a reboot or a jump, a host therefore grants no addresses until it has compared its state with hosts that
it knew before. Hosts that it meets later do not count, because they may have learnt everything from it.

A host that starts without records is *incomplete* until its first sync has ended. It notes that on disk by
listing itself among the hosts to compare with, which earlier versions ignore.
"""

from collections.abc import Callable

from meshd.core.node.survey import ComparedPeers
from meshd.core.state.store import Store
from meshd.core.swim.members import Member, State
from meshd.model import HostId, Item, Kind, Unchecked, Version

# How many live peers (if there are that many) to compare records with, because a single peer may be out of
# date too.
PEERS = 2
# The most members to list on disk as candidates for that comparison. Together with this host's own entry,
# they must fit in one array of a record (ARRAY_MAX).
CANDIDATES_MAX = 1000


class StaleStateGuard:
    """Tracks whether this host must still compare its state with peers before it grants addresses.

    The peers to compare with are stored on disk, so that a restart of the daemon does not skip the
    comparison. ``others`` returns the other members, and ``merge`` stores a record.
    """

    def __init__(
        self,
        me: HostId,
        store: Store,
        survey: ComparedPeers,
        others: Callable[[], list[Member]],
        merge: Callable[[Item, HostId | None, float], None],
    ) -> None:
        self._me = me
        self._store = store
        self._survey = survey
        self._others = others
        self._merge = merge
        self._compared: set[HostId] = set()

    def require_comparison(self, now: float) -> None:
        """Stop granting addresses until this host has compared its state with the members that it knows."""
        self._compared.clear()
        if not self._remaining_candidates() and (others := self._others()):
            self._store_hosts_to_compare(
                (*self._choose_peers_to_compare(others), *self._initial_sync_marker()), now
            )

    def _choose_peers_to_compare(self, others: list[Member]) -> list[HostId]:
        """Choose the members to compare with. In a large cluster, hosts that were alive are preferred.

        Each host starts after its own id, so that hosts that reboot together do not all choose the same ones.
        """
        ranked = sorted(others, key=lambda each: (each.state != State.ALIVE, each.id < self._me, each.id))
        return [member.id for member in ranked[:CANDIDATES_MAX]]

    @property
    def lacks_initial_sync(self) -> bool:
        """Whether this host has never had all of its cluster's records."""
        return self._me in self._hosts_to_compare()

    def note_empty_start(self, now: float) -> None:
        """Note that this host has started without records."""
        if not self.lacks_initial_sync:
            self._store_hosts_to_compare((*self._hosts_to_compare(), self._me), now)

    def mark_initial_sync_done(self, now: float) -> None:
        """Note that this host has had all of its cluster's records."""
        if self.lacks_initial_sync:
            self._store_hosts_to_compare(
                tuple(each for each in self._hosts_to_compare() if each != self._me), now
            )

    def _initial_sync_marker(self) -> tuple[HostId, ...]:
        return (self._me,) if self._me in self._hosts_to_compare() else ()

    def compared(self, peer: HostId, now: float) -> None:
        """Note that this host has all of a peer's records. After enough such peers, it may grant again."""
        if self._hosts_to_compare() not in ((), (self._me,)):
            self._compared.add(peer)
            if not self._pending():
                self._store_hosts_to_compare(self._initial_sync_marker(), now)

    def waiting_for(self, now: float) -> list[Member]:
        """Return the peers to compare state with before granting addresses, and start syncing with some."""
        pending = self._pending()
        self._survey.sync_uncompared_members(
            [member for member in pending if member.state == State.ALIVE][:PEERS], now
        )
        return pending

    def _pending(self) -> list[Member]:
        former = self._remaining_candidates()
        missing = [member for member in former if member.id not in self._compared]
        done = len(former) - len(missing)
        enough = done >= PEERS or (done and all(member.state != State.ALIVE for member in missing))
        return [] if enough else missing

    def _remaining_candidates(self) -> list[Member]:
        """Return the candidates for the comparison that are still members, in the order of preference."""
        listed = self._hosts_to_compare()
        if not listed:
            return []
        current = {member.id: member for member in self._others()}
        return [current[host] for host in listed if host in current]

    def _hosts_to_compare(self) -> tuple[HostId, ...]:
        body = self._store.body(Kind.UNCHECKED, self._me)
        return body.hosts if isinstance(body, Unchecked) else ()

    def _store_hosts_to_compare(self, hosts: tuple[HostId, ...], now: float) -> None:
        me = self._me
        before = self._store.get(Kind.UNCHECKED, self._me)
        version = Version(0, 0 if before is None else before.version.counter + 1, me)
        self._merge(Item(Kind.UNCHECKED, me, version, Unchecked(hosts)), None, now)
