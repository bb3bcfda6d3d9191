"""Validates records, merges them into the store, and passes the new ones to the parts that act on them."""

from collections import Counter

from meshd.core.node.anti_entropy import AntiEntropy
from meshd.core.node.broadcast import Broadcaster
from meshd.core.node.events import Changed
from meshd.core.node.key_exchange import KeyExchange
from meshd.core.node.membership_guard import MembershipGuard
from meshd.core.node.peers import PeerTracker
from meshd.core.node.pending import UNSETTLED, PendingWork
from meshd.core.node.routes import PeerPathSelector
from meshd.core.node.sender import Sender
from meshd.core.node.survey import ComparedPeers
from meshd.core.node.sync_status import SyncStatus
from meshd.core.node.wallclock import WallClock
from meshd.core.state.store import Store
from meshd.core.swim.core import Swim
from meshd.core.swim.events import WildClaim
from meshd.core.swim.members import is_valid_claim
from meshd.model import FIRST_LOCAL_KIND, Admission, Forgotten, Grant, HostId, Item, Kind, Opaque


class RecordMerger:
    """The way into the store for every record, whether this host wrote it or a peer sent it."""

    def __init__(
        self,
        *,
        store: Store,
        swim: Swim,
        routes: PeerPathSelector,
        peers: PeerTracker,
        pending: PendingWork,
        clock: WallClock,
        counters: Counter[str],
        sender: Sender,
        broadcaster: Broadcaster,
        membership_guard: MembershipGuard,
        anti_entropy: AntiEntropy,
        survey: ComparedPeers,
        key_exchange: KeyExchange,
        sync_status: SyncStatus,
    ) -> None:
        self._me = swim.me
        self._store = store
        self._swim = swim
        self._routes = routes
        self._peers = peers
        self._pending = pending
        self._clock = clock
        self._counters = counters
        self._sender = sender
        self._broadcaster = broadcaster
        self._membership_guard = membership_guard
        self._anti_entropy = anti_entropy
        self._survey = survey
        self._key_exchange = key_exchange
        self._sync_status = sync_status

    def load(self, now: float) -> None:
        """Act on the records that were loaded from disk."""
        self._membership_guard.load(now)
        for item in self._store.all(Kind.HOST):
            self._peers.update_underlay_mtu(item, now)
        members = map(self._membership_guard.effective_member_record, self._store.all(Kind.MEMBER))
        for item in sorted(members, key=lambda item: item.id):
            self._swim.load(item, now)
            self._peers.update_peer(item, now)
            self._peers.update_path_to_member(item.id, now)
        self._routes.finish_loading(now)
        for item in self._store.all(Kind.RING_KEY):
            self._key_exchange.handle_key_record(item, None, now)

    def accept(self, item: Item, source: HostId | None, now: float, *, flood: bool = True) -> None:
        """Validate and merge one record. If it is new to this host and ``flood`` is set, gossip it on."""
        if item.kind == Kind.MEMBER and not (
            is_valid_claim(item) and self._has_plausible_incarnation(item, source, now)
        ):
            # The host that an invalid member record describes might be unable to refute it.
            self._counters["refused wild claim"] += 1
            self._pending.events.append(WildClaim(item.id, item.version.incarnation))
            return
        if self._membership_guard.must_validate(item) and self._store.would_accept(item):
            accepted = self._membership_guard.validate(item, source, now)
            if accepted is None:
                return
            item = accepted
        # A host that is still joining has only its disk to go by, and so believes its peers.
        may_doubt = item.kind == Kind.MEMBER and source is not None and self._anti_entropy.joined
        if may_doubt and self._swim.hold_if_doubtful(item, now):
            return
        self.merge(item, source, now, flood=flood)

    def _has_plausible_incarnation(self, item: Item, source: HostId | None, now: float) -> bool:
        return source is None or item.version.incarnation <= self._clock.max_plausible_incarnation(now)

    def merge(self, item: Item, source: HostId | None, now: float, *, flood: bool = True) -> None:
        """Merge a record that has passed validation. If it is newer than the stored one, act on it."""
        self._pending.settled_until = UNSETTLED
        changes = self._store.merge(item)
        if not changes:
            stored = self._store.lookup(item.key)
            if source is None or stored is None:
                return
            if stored.version == item.version:
                self._broadcaster.note_duplicate(item, source)
            elif flood and stored.version > item.version:  # the sender's version is older: send it ours
                self._sender.send_record([source], stored)
            return
        self._pending.events += [Changed(change, source) for change in changes]
        self._survey.note(item)
        if item.kind == Kind.MEMBER:
            # Admit the host first, so that its admission spreads ahead of its membership record.
            self._membership_guard.admit_if_ready(item.id, now)
        if flood and item.kind < FIRST_LOCAL_KIND:
            self._broadcaster.queue(item, source)
        self._peers.update_underlay_mtu(item, now)
        if self._membership_guard.must_validate(item):
            self._membership_guard.apply_stored_record(item, now)
        if item.kind == Kind.RING_KEY:
            self._key_exchange.handle_key_record(item, source, now)
        if item.kind == Kind.MEMBER:
            self._apply_member_record(item, now)
        elif source is not None and self._is_own_record(item):
            evidence = "a peer holds newer records of this host than its own disk"
            self._sync_status.distrust(f"{evidence}: the state was lost or rolled back", now)

    def _apply_member_record(self, item: Item, now: float) -> None:
        item = self._membership_guard.effective_member_record(item)
        self._peers.update_peer(item, now)
        if item.id in self._swim.members or item.id not in self._store.excluded_hosts:
            self._swim.observe(item, now)
        else:
            # The host is new and not admitted. Track it without events, because its admission may follow.
            self._swim.load(item, now)
        self._peers.update_path_to_member(item.id, now)

    def _is_own_record(self, item: Item) -> bool:
        """Return whether only this host can have written a record, which should then be on this host's disk.

        Records of unknown kinds never count, because this version cannot tell what their id refers to.
        """
        if isinstance(item.body, Opaque | Forgotten | Admission):
            return False
        donor = item.body.donor if isinstance(item.body, Grant) else None
        return self._me in (item.id, item.origin, donor)
