"""Repairs missed updates. Probes carry a digest of all records, and hosts whose digests differ compare them.

A small difference is repaired over UDP (spread/repair.py), and a large one by a sync over TCP (sync.py).
"""

import math
from collections import Counter
from collections.abc import Callable

from meshd import messages as msg
from meshd.config import SYNC_TIMEOUT_S
from meshd.core.node.events import SyncWanted
from meshd.core.node.freshness import StaleStateGuard
from meshd.core.node.sender import Sender
from meshd.core.node.survey import ComparedPeers
from meshd.core.node.sync import record_request_messages
from meshd.core.node.sync_status import SyncStatus
from meshd.core.spread import repair
from meshd.core.state.store import Store
from meshd.model import Address, HostId

JOIN_SYNCS = 2  # how many peers a joining host exchanges all records with at once, in case one peer is slow
# The most digest buckets whose 8-byte hashes fit in one datagram. With more, anti-entropy uses TCP.
DATAGRAM_BUCKETS = 128
DATAGRAM_REPAIR_BUCKETS = 8  # if more digest buckets differ, anti-entropy uses TCP instead of UDP
# Anti-entropy starts after this many digest mismatches in a row. A single mismatch may only mean that an
# update is still in flight.
DIFFERING_CONTACTS = 2
REPAIR_IDLE_S = 0.5  # minimum interval between two anti-entropy exchanges with the same peer
STAMPS_PER_DATAGRAM = 20  # a stamp (a record's key and version) takes 50 bytes
# The most syncs (anti-entropy over TCP) that this host opens at once. After a partition, it would otherwise
# sync with all peers at the same time.
SYNCS_AT_ONCE = 8


class AntiEntropy:
    """Starts and answers anti-entropy exchanges, and passes their outcome to the objects that wait for it.

    ``request`` asks the node's caller to run a sync.
    """

    def __init__(
        self,
        store: Store,
        sender: Sender,
        status: SyncStatus,
        survey: ComparedPeers,
        freshness: StaleStateGuard,
        address_of: Callable[[HostId], Address | None],
        request: Callable[[SyncWanted], None],
        counters: Counter[str],
    ) -> None:
        self._store = store
        self._sender = sender
        self._counters = counters
        self._status = status
        self._survey = survey
        self._freshness = freshness
        self._address_of = address_of
        self._request = request
        self.joined = False  # whether this host has had all of some peer's records in this session
        # When this host last had all of a peer's records: their digests matched, or a sync succeeded.
        self.agreed_at = -math.inf
        self._mismatches = 0  # how many digests in a row have differed from this host's
        self._repaired_at: dict[HostId, float] = {}  # when the last exchange with each peer began
        self._syncing: dict[HostId, float] = {}  # when each running sync began

    def restart(self) -> None:
        """Join the cluster again, because this host has a new session."""
        self._syncing.clear()
        self.joined = False

    @property
    def needs_first_sync(self) -> bool:
        """Whether this host is still joining, and should sync with the next peer that answers."""
        return not self.joined and len(self._syncing) < JOIN_SYNCS

    def compare_digest(self, peer: HostId, digest: bytes, now: float) -> None:
        """Compare a peer's digest with this host's. Start a repair after DIFFERING_CONTACTS mismatches."""
        if digest == self._store.digest:
            self._survey.matched(peer)
            self._mark_synced_with_peer(peer, now)
            # Evaluate now, so that a true result is cached before a peer with a matching digest can fail.
            self._status.in_sync(now)
            return
        self._status.matching.discard(peer)
        self._mismatches += 1
        if self._mismatches < DIFFERING_CONTACTS or now - self._repaired_at.get(peer, -1e9) < REPAIR_IDLE_S:
            return
        self._repaired_at[peer] = now
        if self._store.digests.count <= DATAGRAM_BUCKETS:
            self._repair_by_datagram(peer)
        else:
            self.sync_with(peer, now)

    def _mark_synced_with_peer(self, peer: HostId, now: float) -> None:
        """Note that this host has all of a peer's records."""
        self._freshness.compared(peer, now)
        # This peer may be new too, and lack the records that a sync with another one is still fetching.
        if self._syncing.keys() <= {peer}:
            self._freshness.mark_initial_sync_done(now)
        self._status.matching.add(peer)
        self.agreed_at = now
        self._mismatches = 0
        self.joined = True

    # --- over UDP -------------------------------------------------------------------------------------------
    def _repair_by_datagram(self, peer: HostId) -> None:
        self._counters["repairs"] += 1
        self._sender.send_messages(peer, repair.bucket_hash_messages(self._store, self._store.digests.count))

    def compare_buckets(self, peer: HostId, theirs: msg.Buckets, now: float) -> None:
        """Compare a peer's digest buckets with this host's, and continue the exchange.

        If few buckets differ, send the keys and versions of their records. If many differ, switch to TCP.
        """
        if theirs.count & (theirs.count - 1) or theirs.count > DATAGRAM_BUCKETS:
            self._counters["refused bucket count"] += 1
            return
        buckets = repair.differing_buckets(self._store, theirs)
        if not buckets:
            self._status.matching.add(peer)
            return
        messages = repair.stamp_messages_if_few(
            self._store,
            buckets,
            theirs.count,
            most_buckets=DATAGRAM_REPAIR_BUCKETS,
            limit=STAMPS_PER_DATAGRAM,
        )
        if messages is None:
            self.sync_with(peer, now)
        else:
            self._sender.send_messages(peer, messages)

    def compare_record_versions(self, peer: HostId, theirs: msg.Stamps) -> None:
        """Send a peer the records that are newer here, and ask for those that are newer there."""
        if not self._is_plausible_version_list(theirs):
            self._counters["refused bucket count"] += 1
            return
        send, want = repair.records_to_exchange(self._store, theirs)
        for item in send:
            self._sender.send_record([peer], item)
        self._sender.send_messages(peer, record_request_messages(want, STAMPS_PER_DATAGRAM))

    def _is_plausible_version_list(self, theirs: msg.Stamps) -> bool:
        """Return whether a peer's list of record versions plausibly answers this host's bucket hashes.

        Its bucket count may be half of this host's, because the digest table may have doubled meanwhile. A
        lower count is refused: each bucket would hold too many records for a repair over UDP.
        """
        own = self._store.digests.count
        count = theirs.count
        few = len({*theirs.buckets}) <= DATAGRAM_REPAIR_BUCKETS
        return few and not count & (count - 1) and 2 * count >= own

    def send_requested_records(self, peer: HostId, want: msg.Want) -> None:
        """Send a peer the records that it has asked for."""
        for item in repair.requested_records(self._store, want):
            self._sender.send_record([peer], item)

    # --- over TCP -------------------------------------------------------------------------------------------
    def sync_with(self, peer: HostId, now: float) -> None:
        """Request a sync with ``peer``, if its address is known."""
        if (address := self._address_of(peer)) is not None:
            self.request_sync(peer, address, now)

    def request_sync(self, peer: HostId, address: Address, now: float) -> bool:
        """Request a sync with ``peer``, unless one is already running.

        Returns False if the limit of concurrent syncs (SYNCS_AT_ONCE) is reached, and otherwise True.
        """
        if sum(now - since < SYNC_TIMEOUT_S for since in self._syncing.values()) >= SYNCS_AT_ONCE:
            return False
        if now - self._syncing.get(peer, -1e9) >= SYNC_TIMEOUT_S:
            self._syncing[peer] = now
            self._survey.sync_began(peer)
            self._counters["syncs"] += 1
            self._request(SyncWanted(peer, address))
        return True

    def sync_declined(self, peer: HostId, now: float) -> None:
        """Note that a requested sync was not opened, and that no records must be exchanged instead."""
        self._syncing.pop(peer, None)
        self._survey.sync_ended(peer, False, now)

    def sync_ended(self, peer: HostId, ok: bool, now: float, *, requested: bool = True) -> None:
        """Record the outcome of a sync."""
        # A sync that a feature has started is no comparison: it may have begun before a host's removal.
        if requested:
            self._syncing.pop(peer, None)
            self._survey.sync_ended(peer, ok, now)
        if ok:
            self._mark_synced_with_peer(peer, now)
        elif self._store.digests.count <= DATAGRAM_BUCKETS:
            self._repair_by_datagram(peer)  # TCP may be blocked where UDP is not
