"""The gossip core of one host. No I/O.

Its inputs are datagrams, records and the time. Its outputs are datagrams, events and one deadline. After
every call that takes ``now``, the caller (agent/gossip.py or tests/sim/world.py) must drain
``take_datagrams`` and ``take_events`` and set a timer for ``deadline``. swim/ decides which hosts are alive,
the store decides which record wins, and wire/seal.py decides whose datagrams are accepted.

Node routes each input to the part that handles it, and merges records into the store. Each part owns its
state:

    sender.py        the outgoing datagrams
    broadcast.py     the gossip neighbours, and the new records to forward to them
    anti_entropy.py  the repairs of missed updates
    fetches.py       the requests for large records
    routes.py        the path to each peer, where NAT or a relay is involved
    sync_status.py   whether this host is in sync with its peers
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache

import msgspec

from meshd import messages as msg
from meshd.config import (
    DATAGRAM_MAX_BYTES,
    INCARNATION_AHEAD_MAX,
    MTU_MIN_V4,
    MTU_MIN_V6,
)
from meshd.core.node import key_exchange
from meshd.core.node.anti_entropy import AntiEntropy
from meshd.core.node.authority import MembershipAuthority, TrustCredentials
from meshd.core.node.broadcast import Broadcaster
from meshd.core.node.dismissal import RemovalConfirmation
from meshd.core.node.events import (
    Changed,
    FeatureMessageReceived,
    FetchWanted,
    JoinRequested,
    KeyringChanged,
    NodeEvent,
    PathMtuChanged,
    RingKeyRefused,
    RouteChanged,
    SessionRenewed,
    StreamProbeWanted,
    TopologyChanged,
)
from meshd.core.node.fetches import LargeRecordFetches
from meshd.core.node.freshness import StaleStateGuard
from meshd.core.node.gate import AdmissionGate, JoinApplicant
from meshd.core.node.hello_schedule import HelloSchedule
from meshd.core.node.key_exchange import KeyExchange
from meshd.core.node.membership_guard import MembershipGuard
from meshd.core.node.pathmtu import MeasuredPath, PathMtu
from meshd.core.node.ringkeys import FOUNDING, RingKeys
from meshd.core.node.routes import Routes
from meshd.core.node.sender import Sender
from meshd.core.node.survey import ComparedPeers
from meshd.core.node.sync import SyncSession
from meshd.core.node.sync_status import SyncStatus
from meshd.core.plan import names
from meshd.core.state.store import Store
from meshd.core.swim.core import Swim
from meshd.core.swim.events import DigestSeen, LinkCut, MemberDegraded, StreamProbe, SwimEvent, WildClaim
from meshd.core.swim.members import Member, State, is_valid_claim
from meshd.core.swim.outbox import drain
from meshd.core.wire.codec import decode_messages, encode_message, is_probe
from meshd.core.wire.errors import WireError
from meshd.core.wire.items import is_ip
from meshd.core.wire.key_exchange import KeyRequestStatus
from meshd.core.wire.keys import Keyring
from meshd.core.wire.opened import DecryptedPayload, HandshakeCompleted, HandshakeRequest, UnknownSessionReply
from meshd.core.wire.seal import Sealer
from meshd.model import (
    FIRST_LOCAL_KIND,
    ID_BYTES,
    Address,
    Admission,
    Forgotten,
    Grant,
    HostFacts,
    HostId,
    Item,
    Kind,
    MemberFacts,
    Opaque,
    Rank,
    Rng,
    SessionId,
    Version,
)

# Of the records received in one sync (anti-entropy over TCP), at most this many are forwarded by gossip.
# Other hosts get the rest by their own anti-entropy.
FLOOD_SYNC_MAX_ITEMS = 500
PATIENCE_MAX = 2.5  # keeps the usual timeout of a query below those of a stream and of meshctl

_GONE = ("failed", "left")
_SWIM_MESSAGES = (msg.Ping, msg.Ack, msg.PingReq, msg.Nack, msg.IndirectAck, msg.Suspect, msg.Restarting)
_ROUTE_MESSAGES = (msg.Challenge, msg.Response)
_PROBES = (msg.Ping, msg.Ack, msg.PathAsk, msg.PathAnswer)
_UNSETTLED = -math.inf
_ANSWERS = (msg.Ack, msg.Nack, msg.IndirectAck, msg.MtuAck)
# How many decoded datagrams are cached. Several neighbours often forward an update as the same plaintext.
DATAGRAMS_REMEMBERED = 64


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
        self._events: list[NodeEvent] = []
        # Until this time, no part but the failure detector has work to do. An idle host only exchanges
        # probes, and asking each part after each of them would only add cache misses.
        self._settled_until = _UNSETTLED
        self._decoded = lru_cache(DATAGRAMS_REMEMBERED)(decode_messages)
        self._path_mtu = PathMtu(rng, self._minimum_mtu, lambda peer: self.swim.members[peer].answer_s)
        self.heard_from: dict[HostId, Address] = {}
        """The source address of each host's last datagram."""
        self._greeted: dict[HostId, tuple[int, SessionId]] = {}
        """The highest incarnation that each host has stated in a handshake, and its session then."""
        self.seen_at: dict[HostId, bytes] = {}
        """For each peer that cannot follow NAT: this host's packed address in the last TCP probe."""
        self._wall_offset_s = wall_offset_s
        self.heard_at = -math.inf
        """When a datagram from another host was last read."""
        self.records_read_at = -math.inf
        """When records from another host were last read in a sync over TCP."""
        self.alone_until = now
        """When this host last went from having no live peer to having one, or else when it started."""
        self._tcp_only_peers: set[HostId] = set()
        """The peers that answer only over TCP. Cleared whenever any peer answers over UDP."""
        self.swim = Swim(
            me, facts, incarnation=incarnation, rng=rng, now=now, wall_offset_s=wall_offset_s,
            digest=lambda: store.digest,
        )  # fmt: skip
        self.routes = Routes(self.swim, store, names.cluster_mark(trust.cluster), rng, self._save_route, now)
        own = Address.unpack(facts.address, facts.port)
        self.hello_schedule = HelloSchedule(
            own, seeds, rng, now, self._send_hello, self._hello_unanswered, self.routes.address_of
        )
        known = self._known_incarnation
        self.sealer = Sealer(me, facts.session, keyring, entropy, lambda: self.swim.incarnation, known)
        self._sender = Sender(
            self.sealer, self.address_of, self.hello_schedule.start_handshake, self.counters, now
        )
        self._broadcaster = Broadcaster(me, self._sender, rng)
        self._fetches = LargeRecordFetches(store)
        self.sync_status = SyncStatus(self.swim, self.emit, now)
        self.ring = RingKeys(me, trust, keyring, entropy, now)
        self.authority = authority = MembershipAuthority(me, trust, store)
        self.gate = gate = AdmissionGate(me, store, self.ring, authority)
        self.survey = ComparedPeers(self._sync_with_member)
        self.freshness = StaleStateGuard(me, store, self.survey, self.others, self.merge)
        self.anti_entropy = AntiEntropy(
            store, self._sender, self.sync_status, self.survey, self.freshness, self.address_of, self.emit,
            self.counters,
        )  # fmt: skip
        self.dismissal = RemovalConfirmation(
            self.swim, store, authority, self.survey, rng, self.emit, self._store_own_removal
        )
        self.key_exchange = KeyExchange(
            self.ring, gate, authority, facts.key, rng, self._sender.send_datagram,
            self.routes.addresses, self._send_key_records, self.dismissal.can_confirm_removal,
        )  # fmt: skip
        self._warden = MembershipGuard(
            self, store, authority, gate, self.ring, self.swim, self.sealer, self.dismissal, self._sender,
            self.sync_status,
        )  # fmt: skip
        self._load(now)

    def _load(self, now: float) -> None:
        self._warden.load(now)
        for item in self.store.all(Kind.HOST):
            self._update_peer_underlay_mtu(item, now)
        for item in sorted(
            map(self._warden.effective_member_record, self.store.all(Kind.MEMBER)), key=lambda item: item.id
        ):
            self.swim.load(item, now)
            self.update_peer(item, now)
            self.follow_member(item.id, now)
        self.routes.finish_loading(now)
        for item in self.store.all(Kind.RING_KEY):
            self.key_exchange.handle_key_record(item, None, now)
        self._flush(now)

    # --- inputs ---------------------------------------------------------------------------------------------
    def receive(self, datagram: bytes, source: Address, now: float) -> None:
        """Process one datagram from the network."""
        self.receive_all([(datagram, source)], now)

    def receive_all(self, datagrams: Iterable[tuple[bytes, Address]], now: float) -> None:
        """Process a batch of datagrams and forward their updates together.

        Rejected datagrams are counted in ``counters``.
        """
        for datagram, source in datagrams:
            if not self._open(datagram, source, now):
                self._settled_until = _UNSETTLED
            self._process_swim_output(now)
        self._flush_messages(now)

    def _open(self, datagram: bytes, source: Address, now: float) -> bool:
        """Process a datagram. Return whether it held only probes, and came from the expected address."""
        try:
            if datagram[1:2] and datagram[1] in key_exchange.TYPES:
                self._handle_key_exchange(datagram, source, now)
                return False
            opened = self.sealer.open(datagram, source, now)
            if not isinstance(opened, UnknownSessionReply):
                self._check_sender(opened, int.from_bytes(datagram[2:4], "big"), now)
            if isinstance(opened, DecryptedPayload):
                self.heard_from[opened.host] = source
                messages = self._decoded(opened.plaintext)
                if len(datagram) > DATAGRAM_MAX_BYTES and not is_probe(messages):
                    raise WireError("long")
        except WireError as error:
            self.counters[f"refused {error.reason}"] += 1
            if error.reason == "unknown-key":
                self.key_exchange.note_unknown_key(source, now)
            if error.answer is not None:
                self._sender.send_datagram(error.answer, source)
            return False
        if isinstance(opened, DecryptedPayload):
            return self._read(opened.host, messages, source, now)
        if not isinstance(
            opened, UnknownSessionReply
        ) and opened.incarnation <= self._max_plausible_incarnation(now):
            stated = opened.incarnation, opened.session
            self._greeted[opened.host] = max(stated, self._greeted.get(opened.host, stated))
        match opened:
            case HandshakeRequest() if opened.host != self.me:
                self._sender.send_datagram(opened.reply, source)
            case HandshakeCompleted():
                self._handshake_done(opened, source, now)
            case UnknownSessionReply():
                self.hello_schedule.start_handshake(source, now)
        return False

    def _read(self, peer: HostId, messages: Iterable[msg.Message], source: Address, now: float) -> bool:
        self.swim.note_datagram(peer, now)
        self.heard_at = now
        routine = self.routes.heard(peer, source, now)
        for message in messages:
            self.counters[type(message).__name__] += 1
            routine = routine and isinstance(message, _PROBES)
            if not routine and isinstance(message, _ROUTE_MESSAGES):
                self.routes.receive(peer, message, source, now)
            else:
                self._dispatch(peer, message, now)
        return routine

    def tick(self, now: float) -> None:
        """Run the timers that are due. Call at or after ``deadline``."""
        if now >= self.swim.deadline():
            self.swim.tick(now)
        if now < self._settled_until:
            self._process_swim_output(now)
            self._flush_messages(now)
            return
        if now >= self._path_mtu.deadline():
            self._path_mtu.tick(now)
        self.routes.tick(now)
        if now >= self.hello_schedule.deadline():
            self.hello_schedule.tick(self.swim.members, now)
        if now >= self.key_exchange.deadline():
            self.key_exchange.tick(self.swim.alive_ids(), now)
        for member in self.dismissal.tick(self.heard_at, now):
            self.key_exchange.ask(member.id, now, self.routes.address_of(member))
        self._flush(now)

    def put(self, items: Iterable[Item], now: float) -> None:
        """Merge and broadcast this host's own new records, which must already be on disk."""
        for item in items:
            self._accept_record(self.authority.sign(item), None, now)
        self._flush(now)

    def send(self, to: HostId, *messages: msg.Message, now: float) -> None:
        """Send messages to one host in this order, together in one datagram where they fit."""
        self._sender.send_messages(to, messages)
        self._flush_messages(now)

    def set_underlay_mtu(self, mtu: int, now: float) -> None:
        """Set the underlay MTU, which is the upper limit for path MTU discovery."""
        self._path_mtu.underlay(mtu, now)
        self._flush(now)

    def measure_paths(self, now: float) -> None:
        """Measure the path MTU to every live peer again, because the underlay may have changed."""
        self._path_mtu.measure(now)
        self._flush(now)

    def measure_path(self, peer: HostId, now: float) -> None:
        """Measure the path MTU to one peer at once. Poll ``measuring`` for completion."""
        self._path_mtu.measure_immediately(peer, now)
        self._flush(now)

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
        if is_ip(seen) and not (member is not None and self.routes.takes_part(member)):
            self.seen_at[peer] = seen
        self.swim.stream_pong(peer, nonce, now)
        self.anti_entropy.sync_with(peer, now)
        self._flush(now)

    def move(self, address: Address, now: float) -> None:
        """Switch this host to ``address`` and announce it.

        Datagrams drained after this call must be sent from the new socket.
        """
        self.hello_schedule.own = address
        self.swim.move(address, now)
        self.routes.moved(now)
        self._flush(now)

    def set_tunnel(self, up: bool, now: float) -> None:
        """Say whether this host's WireGuard tunnel works, which a path through a relay needs."""
        self.routes.set_tunnel(up, now)
        self._flush(now)

    def seen_before_joining(self, peer: HostId, seen: bytes, now: float) -> None:
        """Mark this host as hidden, because a member that it does not know yet sees it at ``seen``."""
        self.routes.seen_before_joining(peer, seen)
        self._flush(now)

    def offer_relay(self, offered: bool, now: float) -> None:
        """Announce whether other hosts may use this one as a relay."""
        facts = self.swim.members[self.me].facts
        self.swim.describe(msgspec.structs.replace(facts, no_relay=not offered), now)
        self.routes.own_record_changed()
        self._flush(now)

    def renew(self, why: str, now: float) -> None:
        """Switch to a new session, as after a restart, and drop unsent datagrams.

        Needed if this host may be a VM that was reverted to a snapshot. Its datagram counter has then gone
        back too, so keeping the session would reuse nonces.
        """
        self._sender.drop_datagrams()
        self.anti_entropy.restart()
        self.sealer.renew(self._entropy(ID_BYTES))
        self._events.append(SessionRenewed(why))
        self.freshness.require_comparison(now)
        self.hello_schedule.restart(now)
        self.hello_schedule.join(self.swim.members, now)  # first, so that peers can decrypt the update
        self.swim.renew(self.sealer.session, now)
        self._flush(now)

    def leave(self, now: float) -> None:
        """Leave the cluster permanently. All hosts remove this one from their members."""
        self.swim.leave(now)
        self.routes.own_record_changed()
        self._flush(now)

    def restarting(self, now: float, duration_s: float) -> None:
        """Announce that this host will be back within ``duration_s``."""
        self.swim.restarting(now, duration_s)
        self._flush(now)

    def take_fetched(self, item: Item, peer: HostId, now: float) -> None:
        """Merge a large record that the caller has fetched in response to a FetchWanted event."""
        self._accept_record(item, peer, now)
        self._flush(now)

    def sync_session(self, peer: HostId, now: Callable[[], float]) -> SyncSession:
        """Create this host's side of a sync (anti-entropy over TCP) with ``peer``.

        Records are merged as they arrive. ``now`` is a clock, which is read for each message.
        """
        count = 0

        def take(items: Iterable[Item], source: HostId) -> None:
            nonlocal count
            at = self.records_read_at = now()
            for item in items:
                count += 1
                flood = self.anti_entropy.joined and count <= FLOOD_SYNC_MAX_ITEMS
                self._accept_record(item, source, at, flood=flood)
            self._flush(at)

        return SyncSession(self.store, peer, take)

    def sync_ended(self, peer: HostId, ok: bool, now: float) -> None:
        """Record the outcome of the anti-entropy exchange over TCP that a SyncWanted event requested."""
        self.anti_entropy.sync_ended(peer, ok, now)
        self._flush(now)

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

    @property
    def paths(self) -> Mapping[HostId, MeasuredPath]:
        """The measured path MTU to each live peer."""
        return self._path_mtu.paths

    def take_events(self) -> list[NodeEvent]:
        """Drain the pending events."""
        return drain(self._events)

    def deadline(self) -> float:
        """Monotonic seconds when ``tick`` must be called next; may be inf."""
        others = self._next_component_deadline() if self._settled_until == _UNSETTLED else self._settled_until
        return min(self.swim.deadline(), others)

    def _next_component_deadline(self) -> float:
        return min(
            self._sender.outbox.deadline(),
            self.hello_schedule.deadline(),
            self._path_mtu.deadline(),
            self.key_exchange.deadline(),
            self.dismissal.deadline,
            self.routes.deadline(),
        )

    def address_of(self, host: HostId) -> Address | None:
        """Return the address in use for a member, or else the source of the host's last datagram."""
        member = self.swim.members.get(host)
        if member is None:
            return self.heard_from.get(host)
        # A host that has left has no path any more, but must still be told if it was expelled.
        if member.facts.hidden and member.state is State.LEFT:
            return self.heard_from.get(host, member.address)
        return self.routes.address_of(member)

    def others(self) -> list[Member]:
        """Return the other hosts, running or not, that have not left and were not forgotten or expelled."""
        present = (m for m in self.swim.members.values() if m.state != State.LEFT and m.id != self.me)
        return [member for member in present if self.store.get(Kind.FORGOTTEN, member.id) is None]

    def uncompared_members(self, now: float) -> list[Member]:
        """Return the members whose records this host has not compared with its own since a host was removed.

        Also starts anti-entropy over TCP with those that are alive. This host must not take over a forgotten
        host's address blocks until the list is empty.
        """
        return self.survey.sync_missing(self.others(), now)

    def use_seeds(self, seeds: Sequence[Address]) -> None:
        """Replace the seeds: the configured addresses that this host contacts to find the cluster."""
        self.hello_schedule.seeds = tuple(seeds)

    def in_sync(self, now: float) -> bool:
        """Return whether this host may delete kernel objects that it has no record of (sync_status.py)."""
        return self.sync_status.in_sync(now)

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
        return max(now - max(self.agreed_at, self.alone_until), 0.0)

    def _sync_with_member(self, member: Member, now: float) -> bool:
        return self.anti_entropy.request_sync(member.id, member.address, now)

    # --- greetings ------------------------------------------------------------------------------------------
    def _hello_unanswered(self, address: Address, now: float) -> None:
        self.key_exchange.request_key_from(address, now)

    def _send_hello(self, address: Address, now: float) -> None:
        self._settled_until = _UNSETTLED
        self._sender.send_datagram(self.sealer.hello(now), address)

    def _handshake_done(self, greeted: HandshakeCompleted, source: Address, now: float) -> None:
        """Handle a completed handshake. Sync with the peer if it is new, or if this host is still joining."""
        self.hello_schedule.answered(source)
        if greeted.host == self.me:
            return
        self.heard_from[greeted.host] = source
        self.routes.heard(greeted.host, source, now)
        if self.swim.incarnation < greeted.my_incarnation_there <= self._max_plausible_incarnation(now):
            self.swim.raise_incarnation(greeted.my_incarnation_there, now)
        member = self.swim.members.get(greeted.host)
        if self.anti_entropy.needs_first_sync or member is None or member.state in _GONE:
            self.anti_entropy.request_sync(greeted.host, source, now)

    # --- ring keys ------------------------------------------------------------------------------------------
    def rotate(self, now: float, wall_ms: int) -> Item:
        """Create a new ring key and return its record.

        The caller must save the keyring from the KeyringChanged event to disk before it commits the record.
        """
        item = self.ring.make(self.authority, now, wall_ms)
        self._flush(now)
        return item

    def ring_key_due(self, now: float) -> bool:
        """Return whether this host should replace the ring key now, because an expelled host may have it."""
        return self.dismissal.record is None and self.key_exchange.rotation_due(
            self.me, self.swim.alive_ids(), now
        )

    def admit(self, applicant: JoinApplicant, source: Address, now: float, wall_ms: int) -> None:
        """Send the ring key or a refusal to a host that wants to join with a token.

        The caller must first commit the records that AdmissionGate.admission_records returns for that host.
        """
        self.key_exchange.answer_applicant(applicant, source, now, wall_ms)

    def why_refused(self, host: HostId, key_id: int) -> str:
        """Return why a host that uses the ring key ``key_id`` is rejected, or "" if it is accepted.

        Only known hosts may use a ring key from before the last rotation. An unknown host must have taken
        that key from an old join token, and a rotation invalidates tokens.
        """
        if host in self.authority.expelled:
            return "expelled"
        if key_id == self.ring.key.id or self.ring.version == FOUNDING:
            return ""
        return "former-key" if host not in self.swim.members or host in self.store.excluded_hosts else ""

    def _check_sender(
        self, opened: HandshakeRequest | HandshakeCompleted | DecryptedPayload, key_id: int, now: float
    ) -> None:
        if reason := self.why_refused(opened.host, key_id):
            raise WireError(reason)
        if key_id == self.ring.key.id:
            self._warden.begin_admission(opened, now)

    def _handle_key_exchange(self, datagram: bytes, source: Address, now: float) -> None:
        """Process a request for the ring key, or an answer to one. Raises WireError."""
        reply = self.key_exchange.receive(datagram, source, now)
        if reply is None:
            return
        if isinstance(reply, JoinRequested):
            self._events.append(reply)
        elif reply.answer in (KeyRequestStatus.GIVEN, KeyRequestStatus.IN_USE):
            self.dismissal.cancel()
            # Switch to the new ring key first, so that it encrypts the HELLO that starts the handshake.
            self._flush(now)
            self._send_hello(source, now)
        else:
            self._events.append(RingKeyRefused())
            self.dismissal.refused(reply.answer, reply.host, now, self.wall_ms(now))

    def _send_key_records(self, host: HostId, had: Version) -> None:
        for item in self.gate.expulsion_records(had):
            self._sender.send_record([host], item)

    def _store_own_removal(self, record: Item, now: float) -> None:
        """Store the record that this host was forgotten, now that the other members have confirmed it."""
        # This host learnt of its removal by being refused the ring key, so it can never sync with a peer.
        if record.version == FOUNDING:
            self.sync_status.reset(now, in_sync=True)
        self.merge(record, None, now, flood=False)

    # --- called by Warden, which also uses ``merge`` and ``update_peer``
    # ------------------------------------------
    def emit(self, *events: NodeEvent) -> None:
        """Queue events for ``take_events``."""
        self._events += events

    @property
    def established(self) -> bool:
        """Whether this host has joined its cluster, or is the cluster's first host."""
        if len(self.swim.members) > 1:
            return self.anti_entropy.joined
        return {*self.hello_schedule.seeds} <= {self.hello_schedule.own}

    def wall_ms(self, now: float) -> int:
        """Estimate the wall clock, in unix milliseconds."""
        return int(1000 * (now + self._wall_offset_s))

    def _max_plausible_incarnation(self, now: float) -> int:
        return self.wall_ms(now) + INCARNATION_AHEAD_MAX

    def _known_incarnation(self, host: HostId) -> int:
        member = self.swim.members.get(host)
        return member.incarnation if member is not None else 0

    # --- messages -------------------------------------------------------------------------------------------
    def _dispatch(self, sender: HostId, message: msg.Message, now: float) -> None:
        if isinstance(message, _ANSWERS):
            self._tcp_only_peers.clear()
        match message:
            case msg.Ping(you=claim) | msg.Ack(you=claim) | (msg.Suspect() as claim) if (
                claim.incarnation > self._max_plausible_incarnation(now)
            ):
                self.counters["refused wild claim"] += 1
            case _ if isinstance(message, _SWIM_MESSAGES):
                self.swim.receive(sender, message, now)
            case msg.News():
                for item in message.items:
                    self._accept_record(item, sender, now)
            case msg.Announce():
                missing = self._fetches.start(message.stamps, now)
                if missing and (address := self.address_of(sender)) is not None:
                    self._events.append(FetchWanted(sender, address, missing))
            case msg.Buckets():
                self.anti_entropy.compare_buckets(sender, message, now)
            case msg.Stamps():
                self.anti_entropy.compare_record_versions(sender, message)
            case msg.Want():
                self.anti_entropy.send_requested_records(sender, message)
            case msg.MtuProbe():
                self._sender.send_messages(sender, [msg.MtuAck(message.nonce)])
            case msg.MtuAck():
                self._path_mtu.answered(sender, message.nonce, now)
            case (
                msg.SyncOpen() | msg.StreamPing() | msg.StreamPong() | msg.Query() | msg.Reply() | msg.Done()
            ):
                self.counters["refused stream message in datagram"] += 1
            case _:
                self._events.append(FeatureMessageReceived(sender, message))

    # --- records --------------------------------------------------------------------------------------------
    def _accept_record(self, item: Item, source: HostId | None, now: float, *, flood: bool = True) -> None:
        """Validate and merge one record. If it is new to this host and ``flood`` is set, gossip it on."""
        if item.kind == Kind.MEMBER and not (is_valid_claim(item) and self._is_refutable(item, source, now)):
            # Do not store an invalid membership record: the host that it describes might be unable to refute
            # it.
            self.counters["refused wild claim"] += 1
            self._events.append(WildClaim(item.id, item.version.incarnation))
            return
        if self._warden.must_validate(item) and self.store.is_newer(item):
            accepted = self._warden.validate(item, source, now)
            if accepted is None:
                return
            item = accepted
        # A host that is still joining has only its disk to go by, and so believes its peers.
        may_doubt = item.kind == Kind.MEMBER and source is not None and self.anti_entropy.joined
        if may_doubt and self.swim.hold_if_doubtful(item, now):
            return
        self.merge(item, source, now, flood=flood)

    def _is_refutable(self, item: Item, source: HostId | None, now: float) -> bool:
        return source is None or item.version.incarnation <= self._max_plausible_incarnation(now)

    def merge(self, item: Item, source: HostId | None, now: float, *, flood: bool = True) -> None:
        """Merge a record that has passed validation. If it is newer than the stored one, act on it."""
        self._settled_until = _UNSETTLED
        changes = self.store.merge(item)
        if not changes:
            mine = self.store.lookup(item.key)
            if source is None or mine is None:
                return
            if mine.version == item.version:
                self._broadcaster.note_duplicate(item, source)
            elif flood and mine.version > item.version:  # the sender's version is older: send it ours
                self._sender.send_record([source], mine)
            return
        self._events += [Changed(change, source) for change in changes]
        self.survey.note(item)
        if item.kind == Kind.MEMBER:
            # Admit the host first, so that its admission spreads ahead of its membership record.
            self._warden.admit_if_ready(item.id, now)
        if flood and item.kind < FIRST_LOCAL_KIND:
            self._broadcaster.queue(item, source)
        self._update_peer_underlay_mtu(item, now)
        if self._warden.must_validate(item):
            self._warden.apply_stored_record(item, now)
        if item.kind == Kind.RING_KEY:
            self.key_exchange.handle_key_record(item, source, now)
        if item.kind == Kind.MEMBER:
            item = self._warden.effective_member_record(item)
            self.update_peer(item, now)
            if item.id in self.swim.members or item.id not in self.store.excluded_hosts:
                self.swim.observe(item, now)
            else:
                # The host is new and not admitted. Track it without events, because its admission may follow.
                self.swim.load(item, now)
            self.follow_member(item.id, now)
        elif source is not None and self._is_own_record(item):
            what = "a peer holds newer records of this host than its own disk"
            self.distrust(f"{what}: the state was lost or rolled back", now)

    def _is_own_record(self, item: Item) -> bool:
        """Return whether only this host can have written a record, which should then be on this host's disk.

        Records of unknown kinds never count, because this version cannot tell what their id refers to.
        """
        if isinstance(item.body, Opaque | Forgotten | Admission):
            return False
        donor = item.body.donor if isinstance(item.body, Grant) else None
        return self.me in (item.id, item.origin, donor)

    def update_peer(self, item: Item, now: float) -> None:
        """Update the gossip neighbours, current sessions and measured paths from a member record."""
        facts = item.body
        if not isinstance(facts, MemberFacts) or item.id == self.me:
            return
        self.ring.remember_public_key(item.id, facts.key)
        if item.version.counter == Rank.ALIVE:
            if len(self._broadcaster.neighbours) == 1:
                self.alone_until = now
            self._broadcaster.neighbours.add(item.id)
            # A host that was off may get a record of the peer's previous run after a handshake with its
            # present one. Following that record would retire the live session, which cannot be undone.
            incarnation, session = self._greeted.get(item.id, (0, facts.session))
            if session == facts.session or incarnation <= item.version.incarnation:
                self.sealer.set_session(item.id, facts.session)
        else:
            # When a failed host is back, anti-entropy updates it.
            self._broadcaster.neighbours.remove(item.id)
            self._path_mtu.remove(item.id)

    def follow_member(self, host: HostId, now: float) -> None:
        """Update the path to a host after the failure detector has applied the host's record."""
        self.routes.member_changed(host, now)
        self._choose_measured_path(host, now)

    def _choose_measured_path(self, host: HostId, now: float) -> None:
        """Measure the MTU of the path to a live host, unless the path leads through the tunnel or nowhere."""
        member = self.swim.members.get(host)
        if member is None or host == self.me or member.version.counter != Rank.ALIVE:
            return
        reach = self.routes.reach(host)
        if reach.kind in ("relay", "none"):
            self._path_mtu.remove(host)
        else:
            self._path_mtu.add(host, reach.address, now)

    def _save_route(self, item: Item, now: float) -> None:
        self.merge(item, None, now)

    def _update_peer_underlay_mtu(self, item: Item, now: float) -> None:
        """Pass the underlay MTU from another host's record to path MTU discovery."""
        if isinstance(item.body, HostFacts) and item.id != self.me:
            self._path_mtu.set_peer_underlay(item.id, item.body.underlay_mtu, now)

    # --- draining -------------------------------------------------------------------------------------------
    def _flush(self, now: float) -> None:
        """Do the work that follows every input: switch ring keys, forward new records and pack datagrams."""
        self.sync_status.check_recovered(now)
        self.key_exchange.settle(now)
        if (ring := self.ring.ring(now)) != self.sealer.keyring:
            rotated = ring.primary != self.sealer.keyring.primary
            self.sealer.keyring = ring
            self._fetches.clear()  # peers may have refused fetches that used the former ring key
            self._events.append(KeyringChanged(ring, rotated))
        self._process_swim_output(now)
        self._process_route_output(now)
        self._broadcaster.flush()
        for peer in self._path_mtu.take_changed():
            self._events.append(PathMtuChanged(peer))
        for probe in self._path_mtu.take_probes():
            self._sender.send_mtu_probe(probe)
        self._sender.flush(now)
        # After an event, a later step above may have made work for an earlier one.
        is_busy = self._events or self._sender.outbox.deadline() < math.inf
        self._settled_until = _UNSETTLED if is_busy else self._next_component_deadline()

    def _flush_messages(self, now: float) -> None:
        """Like ``_flush``, after an input that may have done no more than queue messages."""
        if now < self._settled_until and not self.sync_status.recovering and not self.swim.has_output():
            self._sender.flush(now)
        else:
            self._flush(now)

    def _process_route_output(self, now: float) -> None:
        if self.routes.settle(now):
            self._events.append(TopologyChanged())
        self._process_swim_output(now)  # this host's own record may have changed
        for peer, message, address in self.routes.take_sends():
            self._sender.send_to_address(peer, message, address, now)
        for peer in self.routes.take_changed():
            self._choose_measured_path(peer, now)
            self._events.append(RouteChanged(peer))

    def _process_swim_output(self, now: float) -> None:
        """Process the records, messages and events from the failure detector, until none remain."""
        while self.swim.has_output():
            items = self.swim.take_member_records()
            flood = self.swim.take_broadcast_messages()
            sends = self.swim.take_sends()
            events = self.swim.take_events()
            for item in items:
                self._accept_record(item, None, now)
            for claim, exclude in flood:
                self._broadcaster.flood(claim, exclude)
            for host, message in sends:
                member = self.swim.members.get(host)
                if isinstance(message, msg.Ping) and member is not None and member.state == "failed":
                    # Start a handshake too. If both hosts have restarted, neither knows the other's session,
                    # so the ping cannot be encrypted.
                    self.hello_schedule.start_handshake(self.routes.address_of(member), now)
                self._sender.outbox.urgent(host, encode_message(message))
            for event in events:
                self._handle_swim_event(event, now)

    def _minimum_mtu(self, peer: HostId) -> int:
        address = self.address_of(peer) or self.hello_schedule.own
        return MTU_MIN_V4 if len(address.packed) == 4 else MTU_MIN_V6

    def _handle_swim_event(self, event: SwimEvent, now: float) -> None:
        if isinstance(event, DigestSeen):
            self.anti_entropy.compare_digest(event.peer, event.digest, now)
            return
        self._settled_until = _UNSETTLED
        self.hello_schedule.advance_round(now)
        match event:
            case LinkCut():
                self.routes.check(event.id, now)
                self._events.append(event)
            case StreamProbe():
                self.routes.check(event.target, now)
                if (address := self.address_of(event.target)) is not None:
                    self._events.append(StreamProbeWanted(event.target, address, event.nonce))
            case MemberDegraded(degraded=True):
                self._events.append(event)
                self._note_tcp_only(event.id, now)
            case _:
                self._events.append(event)

    def _note_tcp_only(self, peer: HostId, now: float) -> None:
        """Note a peer that answers over TCP but not UDP, and switch to a new session if that may help.

        If two peers in a row (or the only peer) answer only over TCP, they are probably rejecting this host's
        session. If a new session does not help, the network is at fault, so there is no second switch.
        """
        self._tcp_only_peers.add(peer)
        if len(self._tcp_only_peers) == min(2, len(self.swim.alive_ids()) - 1):
            self.renew("no other host accepts this host's UDP datagrams, although TCP works", now)
