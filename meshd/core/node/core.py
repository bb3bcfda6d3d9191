"""The gossip core of one host. No I/O.

Its inputs are datagrams, records and the time. Its outputs are datagrams, events and one deadline. After
every call that takes ``now``, the caller (agent/gossip.py or tests/sim/world.py) must drain
``take_datagrams`` and ``take_events`` and set a timer for ``deadline``. swim/ decides which hosts are alive,
the store decides which record wins, and wire/seal.py decides whose datagrams are accepted.

Node creates the parts and is their interface to the caller. A datagram passes through these:

    receiver.py      authenticates and decodes it, and completes handshakes
    dispatch.py      passes each message to the part that handles it
    records.py       validates records and merges them into the store
    peers.py         updates sessions, gossip neighbours and paths from member records
    swim_output.py   acts on the failure detector's conclusions
    scheduler.py     collects the parts' output, and runs their timers
    broadcast.py     forwards new records to the gossip neighbours
    sender.py        packs and encrypts the outgoing datagrams
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from meshd import messages as msg
from meshd.config import MTU_MIN_V4, MTU_MIN_V6
from meshd.core.node.anti_entropy import AntiEntropy
from meshd.core.node.authority import MembershipAuthority, TrustCredentials
from meshd.core.node.broadcast import Broadcaster
from meshd.core.node.direct import DirectPaths
from meshd.core.node.dismissal import RemovalConfirmation
from meshd.core.node.dispatch import MessageDispatcher
from meshd.core.node.events import JoinRequested, NodeEvent, RingKeyRefused, SessionRenewed
from meshd.core.node.fetches import LargeRecordFetches
from meshd.core.node.freshness import StaleStateGuard
from meshd.core.node.gate import AdmissionGate, JoinApplicant
from meshd.core.node.hello_schedule import HelloSchedule
from meshd.core.node.key_exchange import KeyExchange
from meshd.core.node.membership_guard import MembershipGuard
from meshd.core.node.pathmtu import MeasuredPath, PathMtuDiscovery
from meshd.core.node.peers import PeerTracker
from meshd.core.node.pending import UNSETTLED, PendingWork
from meshd.core.node.receiver import Receiver
from meshd.core.node.records import RecordMerger
from meshd.core.node.ringkeys import FOUNDING, RingKeys
from meshd.core.node.routes import PeerPathSelector
from meshd.core.node.scheduler import Scheduler
from meshd.core.node.sender import Sender
from meshd.core.node.survey import ComparedPeers
from meshd.core.node.swim_output import SwimOutputHandler
from meshd.core.node.sync import SyncSession
from meshd.core.node.sync_status import SyncStatus
from meshd.core.node.wallclock import WallClock
from meshd.core.plan import names
from meshd.core.state.store import Store
from meshd.core.swim.core import Swim
from meshd.core.swim.members import Member
from meshd.core.swim.outbox import drain
from meshd.core.wire.items import has_ip_address_length
from meshd.core.wire.key_exchange import KeyRequestStatus
from meshd.core.wire.keys import Keyring
from meshd.core.wire.seal import Sealer
from meshd.model import ID_BYTES, Address, HostId, Item, MemberFacts, Rng, Version

# Of the records received in one sync (anti-entropy over TCP), at most this many are forwarded by gossip.
# Other hosts get the rest by their own anti-entropy.
FLOOD_SYNC_MAX_ITEMS = 500
PATIENCE_MAX = 2.5  # keeps the usual timeout of a query below those of a stream and of meshctl


class Node:
    """The gossip core of one host, for one run of its daemon."""

    def __init__(
        self,
        *,
        me: HostId,
        facts: MemberFacts,
        incarnation: int,
        store: Store,
        keyring: Keyring,
        trust: TrustCredentials,
        entropy: Callable[[int], bytes],
        rng: Rng,
        now: float,
        wall_offset_s: float,
        seeds: Sequence[Address] = (),
    ) -> None:
        """Create the core from ``store``, which holds the records loaded from disk.

        ``incarnation`` is the start time in unix milliseconds. ``wall_offset_s`` is the wall clock minus
        ``now``, and need not be exact. ``facts.session`` must never have been used before.
        """
        self.me = me
        self.store = store
        self.counters: Counter[str] = Counter()
        self._entropy = entropy
        self._pending = PendingWork()
        self._clock = WallClock(wall_offset_s)
        self.seen_at: dict[HostId, bytes] = {}
        """For each peer that cannot follow NAT: this host's packed address in the last TCP probe."""
        self.records_read_at = -math.inf
        """When records from another host were last read in a sync over TCP."""

        # Peers, and the paths to them.
        self._path_mtu = PathMtuDiscovery(
            rng, self._minimum_mtu, lambda peer: self.swim.members[peer].answer_s
        )
        self.swim = Swim(
            me,
            facts,
            incarnation=incarnation,
            rng=rng,
            now=now,
            wall_offset_s=wall_offset_s,
            digest=lambda: store.digest,
        )
        self.routes = PeerPathSelector(
            self.swim, store, names.cluster_alias_mark(trust.cluster), rng, self._save_route, now
        )
        self.direct = DirectPaths(self.swim, self.routes, self._path_mtu, rng)
        self.hello_schedule = HelloSchedule(
            own=Address.unpack(facts.address, facts.port),
            seeds=seeds,
            rng=rng,
            now=now,
            hello=self._send_hello,
            unanswered=self._hello_unanswered,
            address_of=self.routes.address_of,
        )
        self.sealer = Sealer(
            me, facts.session, keyring, entropy, lambda: self.swim.incarnation, self._known_incarnation
        )
        self.ring = RingKeys(me, trust, keyring, entropy, now)
        self.peers = PeerTracker(
            store=store,
            swim=self.swim,
            routes=self.routes,
            sealer=self.sealer,
            ring=self.ring,
            path_mtu=self._path_mtu,
            now=now,
        )

        # Sending records, and repairing missed updates.
        self._sender = Sender(
            self.sealer, self.peers.address_of, self.hello_schedule.start_handshake, self.counters, now
        )
        self._broadcaster = Broadcaster(self.peers.neighbours, self._sender, rng)
        self._fetches = LargeRecordFetches(store)
        self.sync_status = SyncStatus(self.swim, self._pending.emit, now)
        self.survey = ComparedPeers(self._sync_with_member)
        self.freshness = StaleStateGuard(me, store, self.survey, self.peers.others, self.merge)
        self.anti_entropy = AntiEntropy(
            store=store,
            sender=self._sender,
            status=self.sync_status,
            survey=self.survey,
            freshness=self.freshness,
            address_of=self.peers.address_of,
            request=self._pending.emit,
            counters=self.counters,
        )

        # Trust.
        self.authority = MembershipAuthority(me, trust, store)
        self.gate = AdmissionGate(me, store, self.ring, self.authority)
        self.dismissal = RemovalConfirmation(
            self.swim, store, self.authority, self.survey, rng, self._pending.emit, self._store_own_removal
        )
        self.key_exchange = KeyExchange(
            keys=self.ring,
            gate=self.gate,
            authority=self.authority,
            public=facts.key,
            rng=rng,
            send=self._sender.send_datagram,
            addresses=self.routes.addresses,
            send_records=self._send_key_records,
            confirms=self.dismissal.can_confirm_removal,
        )
        self._membership_guard = MembershipGuard(
            store=store,
            authority=self.authority,
            gate=self.gate,
            ring=self.ring,
            swim=self.swim,
            sealer=self.sealer,
            dismissal=self.dismissal,
            sender=self._sender,
            sync_status=self.sync_status,
            peers=self.peers,
            pending=self._pending,
            clock=self._clock,
            counters=self.counters,
            merge=self.merge,
            is_established=self.has_joined_cluster,
        )

        # The path of an input, from its end to its beginning.
        self.records = RecordMerger(
            store=store,
            swim=self.swim,
            routes=self.routes,
            peers=self.peers,
            pending=self._pending,
            clock=self._clock,
            counters=self.counters,
            sender=self._sender,
            broadcaster=self._broadcaster,
            membership_guard=self._membership_guard,
            anti_entropy=self.anti_entropy,
            survey=self.survey,
            key_exchange=self.key_exchange,
            sync_status=self.sync_status,
        )
        self._swim_output = SwimOutputHandler(
            swim=self.swim,
            routes=self.routes,
            direct=self.direct,
            peers=self.peers,
            pending=self._pending,
            sender=self._sender,
            broadcaster=self._broadcaster,
            anti_entropy=self.anti_entropy,
            records=self.records,
            hello_schedule=self.hello_schedule,
            renew_session=self.renew,
        )
        dispatcher = MessageDispatcher(
            swim=self.swim,
            routes=self.routes,
            direct=self.direct,
            path_mtu=self._path_mtu,
            peers=self.peers,
            pending=self._pending,
            clock=self._clock,
            counters=self.counters,
            sender=self._sender,
            anti_entropy=self.anti_entropy,
            records=self.records,
            fetches=self._fetches,
        )
        self._receiver = Receiver(
            store=store,
            swim=self.swim,
            routes=self.routes,
            sealer=self.sealer,
            ring=self.ring,
            peers=self.peers,
            clock=self._clock,
            counters=self.counters,
            sender=self._sender,
            membership_guard=self._membership_guard,
            anti_entropy=self.anti_entropy,
            key_exchange=self.key_exchange,
            hello_schedule=self.hello_schedule,
            dispatcher=dispatcher,
            authority=self.authority,
            handle_key_exchange=self._handle_key_exchange,
        )

        self._scheduler = Scheduler(
            swim=self.swim,
            routes=self.routes,
            direct=self.direct,
            sealer=self.sealer,
            ring=self.ring,
            path_mtu=self._path_mtu,
            peers=self.peers,
            pending=self._pending,
            sender=self._sender,
            broadcaster=self._broadcaster,
            key_exchange=self.key_exchange,
            sync_status=self.sync_status,
            fetches=self._fetches,
            hello_schedule=self.hello_schedule,
            dismissal=self.dismissal,
            swim_output=self._swim_output,
        )

        self.records.load(now)
        self._scheduler.flush(now)

    # --- inputs ---------------------------------------------------------------------------------------------
    def receive(self, datagram: bytes, source: Address, now: float) -> None:
        """Process one datagram from the network."""
        self.receive_all([(datagram, source)], now)

    def receive_all(self, datagrams: Iterable[tuple[bytes, Address]], now: float) -> None:
        """Process a batch of datagrams and forward their updates together.

        Rejected datagrams are counted in ``counters``.
        """
        for datagram, source in datagrams:
            if not self._receiver.receive(datagram, source, now):
                self._pending.settled_until = UNSETTLED
            self._swim_output.process(now)
        self._scheduler.flush_messages(now)

    def tick(self, now: float) -> None:
        """Run the timers that are due. Call at or after ``deadline``."""
        self._scheduler.tick(now)

    def put(self, items: Iterable[Item], now: float) -> None:
        """Merge and broadcast this host's own new records, which must already be on disk."""
        for item in items:
            self.records.accept(self.authority.sign(item), None, now)
        self._scheduler.flush(now)

    def merge(self, item: Item, source: HostId | None, now: float, *, flood: bool = True) -> None:
        """Merge a record without validating it. It is forwarded at the next flush."""
        self.records.merge(item, source, now, flood=flood)

    def send(self, to: HostId, *messages: msg.Message, now: float) -> None:
        """Send messages to one host in this order, together in one datagram where they fit."""
        self._sender.send_messages(to, messages)
        self._scheduler.flush_messages(now)

    def set_underlay_mtu(self, mtu: int, now: float) -> None:
        """Set the underlay MTU, which is the upper limit for path MTU discovery."""
        self._path_mtu.underlay(mtu, now)
        self._scheduler.flush(now)

    def measure_paths(self, now: float) -> None:
        """Measure the path MTU to every live peer again, because the underlay may have changed."""
        self._path_mtu.measure(now)
        self._scheduler.flush(now)

    def test_fragments(self, wanted: bool, now: float) -> None:
        """Set whether to test all paths for IP fragments, rather than only the narrow ones."""
        self._path_mtu.test_fragments(wanted, now)
        self._scheduler.flush(now)

    def measure_path(self, peer: HostId, now: float) -> None:
        """Measure the path MTU to one peer at once. Poll ``measuring`` for completion."""
        self._path_mtu.measure_immediately(peer, now)
        self._scheduler.flush(now)

    def measuring(self, peer: HostId) -> bool:
        """Return whether the path MTU to a peer is still being measured."""
        return self._path_mtu.measuring(peer)

    def known_path_mtu(self, peer: HostId) -> int:
        """Return the largest packet size known so far to reach a host."""
        return self._path_mtu.carries(peer)

    def stream_pong(self, peer: HostId, nonce: int, now: float, seen: bytes = b"") -> None:
        """Process a peer's answer to the TCP probe that follows an unanswered UDP ping.

        Since UDP is not getting through to this peer, a sync over TCP is started too. That sync is also how
        two daemons with the same identity learn of each other. ``seen`` is this host's packed address as the
        peer saw it.
        """
        member = self.swim.members.get(peer)
        if has_ip_address_length(seen) and not (member is not None and self.routes.manages_path_to(member)):
            self.seen_at[peer] = seen
        self.swim.stream_pong(peer, nonce, now)
        self.anti_entropy.sync_with(peer, now)
        self._scheduler.flush(now)

    def move(self, address: Address, now: float) -> None:
        """Switch this host to ``address`` and announce it.

        Datagrams drained after this call must be sent from the new socket.
        """
        self.hello_schedule.own = address
        self.swim.move(address, now)
        self.routes.moved(now)
        self._scheduler.flush(now)

    def set_tunnel(self, up: bool, now: float) -> None:
        """Say whether this host's WireGuard tunnel works, which a path through a relay needs."""
        self.routes.set_tunnel(up, now)
        self._scheduler.flush(now)

    def seen_before_joining(self, peer: HostId, seen: bytes, now: float) -> None:
        """Mark this host as hidden, because a member that it does not know yet sees it at ``seen``."""
        self.routes.seen_before_joining(peer, seen)
        self._scheduler.flush(now)

    def offer_relay(self, offered: bool, now: float) -> None:
        """Announce whether other hosts may use this one as a relay."""
        facts = self.swim.members[self.me].facts
        self.swim.describe(msgspec.structs.replace(facts, no_relay=not offered), now)
        self.routes.own_record_changed()
        self._scheduler.flush(now)

    def allow_direct_paths(self, allowed: bool, now: float) -> None:
        """Announce whether this host tries direct paths to hosts behind other NAT routers."""
        facts = self.swim.members[self.me].facts
        self.swim.describe(msgspec.structs.replace(facts, no_direct=not allowed), now)
        self._scheduler.flush(now)

    def begin_direct_attempt(
        self, peer: HostId, own: msg.OutsideEndpoint | None, other: msg.OutsideEndpoint | None, now: float
    ) -> None:
        """Try a direct path to one of ``direct.due_peers``, with the endpoints that its relay reports."""
        self.direct.begin(peer, own, other, now)
        self._scheduler.flush(now)

    def return_to_relays(self, now: float) -> None:
        """Give up the direct paths between NAT routers, because the daemon is about to stop."""
        self.direct.return_to_relays()
        self._scheduler.flush(now)

    def renew(self, why: str, now: float) -> None:
        """Switch to a new session, as after a restart, and drop unsent datagrams.

        Needed if this host may be a VM that was reverted to a snapshot. Its datagram counter has then gone
        back too, so keeping the session would reuse nonces.
        """
        self._sender.drop_datagrams()
        self.anti_entropy.restart()
        self.direct.return_to_relays()  # as the peers do when they see the new session
        self.sealer.renew(self._entropy(ID_BYTES))
        self._pending.events.append(SessionRenewed(why))
        self.freshness.require_comparison(now)
        self.hello_schedule.restart(now)
        self.hello_schedule.join(self.swim.members, now)  # first, so that peers can decrypt the update
        self.swim.renew(self.sealer.session, now)
        self._scheduler.flush(now)

    def leave(self, now: float) -> None:
        """Leave the cluster permanently. All hosts remove this one from their members."""
        self.swim.leave(now)
        self.routes.own_record_changed()
        self._scheduler.flush(now)

    def restarting(self, now: float, duration_s: float) -> None:
        """Announce that this host will be back within ``duration_s``."""
        self.swim.restarting(now, duration_s)
        self._scheduler.flush(now)

    def take_fetched(self, item: Item, peer: HostId, now: float) -> None:
        """Merge a large record that the caller has fetched in response to a FetchWanted event."""
        self.records.accept(item, peer, now)
        self._scheduler.flush(now)

    def sync_session(self, peer: HostId, now: Callable[[], float]) -> SyncSession:
        """Create this host's side of a sync (anti-entropy over TCP) with ``peer``.

        Records are merged as they arrive. ``now`` is a clock, which is read for each message.
        """
        count = 0

        def merge_records(items: Iterable[Item], source: HostId) -> None:
            nonlocal count
            received_at = now()
            self.records_read_at = received_at
            for item in items:
                count += 1
                flood = self.anti_entropy.joined and count <= FLOOD_SYNC_MAX_ITEMS
                self.records.accept(item, source, received_at, flood=flood)
            self._scheduler.flush(received_at)

        return SyncSession(self.store, peer, merge_records)

    def sync_ended(self, peer: HostId, ok: bool, now: float, *, requested: bool = True) -> None:
        """Record the outcome of a sync over TCP. ``requested`` is whether a SyncWanted event began it."""
        self.anti_entropy.sync_ended(peer, ok, now, requested=requested)
        self._scheduler.flush(now)

    def distrust(self, why: str, now: float) -> None:
        """Assume that this host has lost records, until its digest matches its peers' again (``in_sync``).

        This triggers the alarm ``rolled-back``. The event ``relearnt`` clears the alarm once the digests
        match.
        """
        self.sync_status.distrust(why, now)

    # --- outputs --------------------------------------------------------------------------------------------
    def take_datagrams(self) -> list[tuple[bytes, Address]]:
        """Drain the datagrams to send, in order."""
        return drain(self._sender.datagrams)

    def take_probes(self) -> list[tuple[bytes, Address]]:
        """Drain the MTU probes, which must be sent without fragmentation.

        A probe that exceeds the local interface's MTU counts as lost. No probes are produced until
        ``set_underlay_mtu`` has been called.
        """
        return drain(self._sender.mtu_probes)

    def take_punches(self) -> list[tuple[bytes, Address, int]]:
        """Drain the datagrams that must leave from WireGuard's port unfragmented, each with its TTL."""
        return drain(self._sender.punches)

    @property
    def paths(self) -> Mapping[HostId, MeasuredPath]:
        """The measured path MTU to each live peer."""
        return self._path_mtu.paths

    def take_events(self) -> list[NodeEvent]:
        """Drain the pending events."""
        return drain(self._pending.events)

    def deadline(self) -> float:
        """Monotonic seconds when ``tick`` must be called next; may be inf."""
        return self._scheduler.deadline()

    def address_of(self, host: HostId) -> Address | None:
        """Return the address in use for a member, or else the source of the host's last datagram."""
        return self.peers.address_of(host)

    def others(self) -> list[Member]:
        """Return the other hosts, running or not, that have not left and were not forgotten or expelled."""
        return self.peers.others()

    def uncompared_members(self, now: float) -> list[Member]:
        """Return the members whose records this host has not compared with its own since a host was removed.

        Also starts anti-entropy over TCP with those that are alive. This host must not take over a forgotten
        host's address blocks until the list is empty.
        """
        return self.survey.sync_uncompared_members(self.others(), now)

    def use_seeds(self, seeds: Sequence[Address]) -> None:
        """Replace the seeds: the configured addresses that this host contacts to find the cluster."""
        self.hello_schedule.seeds = tuple(seeds)

    def in_sync(self, now: float) -> bool:
        """Return whether this host may delete kernel objects that it has no record of (sync_status.py)."""
        return self.sync_status.in_sync(now)

    def has_joined_cluster(self) -> bool:
        """Return whether this host has joined its cluster, or is the cluster's first host."""
        if len(self.swim.members) > 1:
            return self.anti_entropy.joined
        return {*self.hello_schedule.seeds} <= {self.hello_schedule.own}

    @property
    def agreed_at(self) -> float:
        """When this host last had all of a peer's records: their digests matched, or a sync succeeded."""
        return self.anti_entropy.agreed_at

    @property
    def slowdown(self) -> int:
        """The factor by which work that can wait should slow down; 1 unless the cluster is overloaded."""
        return self.swim.overload.slowdown

    @property
    def patience(self) -> float:
        """The factor for timeouts on peers' answers; 1 unless the cluster is overloaded."""
        return min(self.slowdown, PATIENCE_MAX)

    def seconds_without_digest_match(self, now: float) -> float:
        """Return for how long this host has had a live peer without matching any peer's records."""
        return max(now - max(self.agreed_at, self.peers.alone_until), 0.0)

    # --- ring keys ------------------------------------------------------------------------------------------
    def rotate(self, now: float, wall_ms: int) -> Item:
        """Create a new ring key and return its record.

        The caller must save the keyring from the KeyringChanged event to disk before it commits the record.
        """
        item = self.ring.make(self.authority, now, wall_ms)
        self._scheduler.flush(now)
        return item

    def ring_key_due(self, now: float) -> bool:
        """Return whether this host should replace the ring key now, because an expelled host may have it."""
        if self.dismissal.record is not None:
            return False
        return self.key_exchange.rotation_due(self.me, self.swim.alive_and_suspect_ids(), now)

    def admit(self, applicant: JoinApplicant, source: Address, now: float, wall_ms: int) -> None:
        """Send the ring key or a refusal to a host that wants to join with a token.

        The caller must first commit the records that AdmissionGate.admission_records returns for that host.
        """
        self.key_exchange.answer_join_request(applicant, source, now, wall_ms)

    def why_refused(self, host: HostId, key_id: int) -> str:
        """Return why a host that uses the ring key ``key_id`` is rejected, or "" if it is accepted."""
        return self._receiver.why_refused(host, key_id)

    # --- callbacks of the parts -----------------------------------------------------------------------------
    def _sync_with_member(self, member: Member, now: float) -> bool:
        return self.anti_entropy.request_sync(member.id, member.address, now)

    def _hello_unanswered(self, address: Address, now: float) -> None:
        self.key_exchange.request_key_from(address, now)

    def _send_hello(self, address: Address, now: float) -> None:
        self._pending.settled_until = UNSETTLED
        self._sender.send_datagram(self.sealer.hello(now), address)

    def _handle_key_exchange(self, datagram: bytes, source: Address, now: float) -> None:
        """Process a request for the ring key, or an answer to one. Raises WireError."""
        reply = self.key_exchange.receive(datagram, source, now)
        if reply is None:
            return
        if isinstance(reply, JoinRequested):
            self._pending.events.append(reply)
        elif reply.answer in (KeyRequestStatus.GIVEN, KeyRequestStatus.IN_USE):
            self.dismissal.cancel()
            # Switch to the new ring key first, so that it encrypts the HELLO that starts the handshake.
            self._scheduler.flush(now)
            self._send_hello(source, now)
        else:
            self._pending.events.append(RingKeyRefused())
            self.dismissal.refused(reply.answer, reply.host, now, self._clock.unix_ms(now))

    def _send_key_records(self, host: HostId, key_version: Version) -> None:
        for item in self.gate.expulsion_records(key_version):
            self._sender.send_record([host], item)

    def _store_own_removal(self, record: Item, now: float) -> None:
        """Store the record that this host was forgotten, now that the other members have confirmed it."""
        # This host learnt of its removal by being refused the ring key, so it can never sync with a peer.
        if record.version == FOUNDING:
            self.sync_status.reset(now, in_sync=True)
        self.merge(record, None, now, flood=False)

    def _known_incarnation(self, host: HostId) -> int:
        member = self.swim.members.get(host)
        return member.incarnation if member is not None else 0

    def _save_route(self, item: Item, now: float) -> None:
        self.merge(item, None, now)

    def _minimum_mtu(self, peer: HostId) -> int:
        address = self.address_of(peer) or self.hello_schedule.own
        return MTU_MIN_V4 if len(address.packed) == 4 else MTU_MIN_V6
