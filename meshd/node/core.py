"""The gossip core of one host. No I/O.

Its inputs are datagrams, records and the time. Its outputs are datagrams, events and one deadline. After
every call that takes ``now``, the caller (runtime/gossip.py or tests/sim/world.py) must drain
``take_datagrams`` and ``take_events`` and set a timer for ``deadline``. swim/ decides which hosts are alive,
the store decides which record wins, and wire/seal.py decides whose datagrams are accepted.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache

from meshd import messages as msg
from meshd.alarms import AlarmKind
from meshd.config import (
    DATAGRAM_MAX_BYTES,
    HEADER_BYTES,
    INCARNATION_MAX,
    MTU_MIN_V4,
    MTU_MIN_V6,
    SYNC_TIMEOUT_S,
    TAG_BYTES,
)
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
    Key,
    Kind,
    MemberFacts,
    Opaque,
    Rank,
    Rng,
    Version,
)
from meshd.node import key_exchange
from meshd.node.authority import Authority, Trust
from meshd.node.dismissal import Dismissal
from meshd.node.events import (
    Changed,
    FetchWanted,
    JoinAsked,
    NodeEvent,
    PathChanged,
    Received,
    Refused,
    Renewed,
    RingChanged,
    StreamProbeWanted,
    SyncWanted,
)
from meshd.node.freshness import Freshness
from meshd.node.gate import Applicant, Gate
from meshd.node.hello_schedule import HelloSchedule
from meshd.node.key_exchange import KeyExchange
from meshd.node.outbox import Outbox
from meshd.node.pathmtu import Path, PathMtu
from meshd.node.ringkeys import FOUNDING, RingKeys
from meshd.node.survey import Survey
from meshd.node.sync import SyncSession, wants
from meshd.node.warden import Warden
from meshd.spread import repair
from meshd.spread.rings import Rings
from meshd.state.store import Store
from meshd.swim.core import Swim
from meshd.swim.events import DigestSeen, MemberDegraded, StreamProbe, SwimEvent
from meshd.swim.members import Member, State, obeyed
from meshd.swim.outbox import drain
from meshd.wire.codec import decode_messages, encode_item, encode_message, encode_probe, is_probe, join
from meshd.wire.errors import WireError
from meshd.wire.items import is_ip
from meshd.wire.key_exchange import Answer
from meshd.wire.keys import Keyring
from meshd.wire.opened import Data, Greeted, Greeting, Who
from meshd.wire.seal import Sealer

ROLLED_BACK = AlarmKind("rolled-back", check="state", fatal=True, stops_allocation=True, doubts_state=True)
RELEARNT = AlarmKind("relearnt", ends=ROLLED_BACK)

# After this long without a live peer, a host trusts its own state enough to delete unknown kernel objects.
ALONE_S = 60.0

JOIN_SYNCS = 2  # how many peers a joining host exchanges all records with at once, in case one peer is slow
# The most digest buckets whose 8-byte hashes fit in one datagram. With more, anti-entropy uses TCP.
DATAGRAM_BUCKETS = 128
DATAGRAM_REPAIR_BUCKETS = 8  # if more digest buckets differ, anti-entropy uses TCP instead of UDP
# Anti-entropy starts after this many digest mismatches in a row. A single mismatch may only mean that an
# update is still in flight.
DIFFERING_CONTACTS = 2
ANNOUNCE_ABOVE_BYTES = 1000  # larger records are not gossiped: peers are told to fetch them over TCP
REPAIR_IDLE_S = 0.5  # minimum interval between two anti-entropy exchanges with the same peer
# Of the records received in one sync (anti-entropy over TCP), at most this many are forwarded by gossip.
# Other hosts get the rest by their own anti-entropy.
FLOOD_SYNC_MAX_ITEMS = 500
STAMPS_PER_DATAGRAM = 20  # a stamp (a record's key and version) takes 50 bytes
FETCH_AGAIN_S = 3.0  # an announced record that has not arrived is requested again after this delay
# The most pending requests for large records to remember; a forgotten request may just be sent twice.
FETCHES_REMEMBERED = 1024
# The most syncs (anti-entropy over TCP) that this host opens at once. After a partition, it would otherwise
# sync with all peers at the same time.
SYNCS_AT_ONCE = 8
IP_UDP_BYTES = {4: 28, 16: 48}  # size of the IP and UDP headers, by the size of an address

_GONE = ("failed", "left")
_SWIM_MESSAGES = (msg.Ping, msg.Ack, msg.PingReq, msg.Nack, msg.IndirectAck, msg.Suspect, msg.Restarting)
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
        trust: Trust,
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
        self._rng = rng
        self._entropy = entropy
        own = Address.unpack(facts.address, facts.port)
        self.greetings = HelloSchedule(own, seeds, rng, now, self._hello, self._unanswered)
        self._datagrams: list[tuple[bytes, Address]] = []
        self._probes: list[tuple[bytes, Address]] = []
        self._events: list[NodeEvent] = []
        self._outbox = Outbox(now)
        self._rings = Rings(me)
        # The new records to forward, each with the peers that sent it to this host and so do not need it.
        self._fresh: dict[Key, tuple[Item, set[HostId]]] = {}
        self._decoded = lru_cache(DATAGRAMS_REMEMBERED)(decode_messages)
        self._path_mtu = PathMtu(rng, self._floor)
        self.heard_from: dict[HostId, Address] = {}
        """The source address of each host's last datagram."""
        self.seen_at: dict[HostId, bytes] = {}
        """For each peer, this host's packed address as that peer saw it in the last TCP probe."""
        self._started = now
        self._joined = False
        self._equal: set[HostId] = set()
        self._in_sync = False
        self.agreed_at = float("-inf")
        """When this host last had all of a peer's records: their digests matched, or a sync succeeded."""
        self._differing = 0
        self._repaired_at: dict[HostId, float] = {}
        self._syncing: dict[HostId, float] = {}
        # For each large record that is being fetched: the requested version, and the time of the request.
        self._fetching: dict[Key, tuple[Version, float]] = {}
        self._relearning = False
        self._wall_offset_s = wall_offset_s
        self.heard_at = -math.inf
        """When a datagram from another host was last read."""
        self._unread_by: set[HostId] = set()
        """The peers that answer only over TCP. Cleared whenever any peer answers over UDP."""
        self.swim = Swim(
            me, facts, incarnation=incarnation, rng=rng, now=now, wall_offset_s=wall_offset_s,
            digest=lambda: store.digest,
        )  # fmt: skip
        known = self._known_incarnation
        self.sealer = Sealer(me, facts.session, keyring, entropy, lambda: self.swim.incarnation, known)
        self.ring = RingKeys(me, trust, keyring, entropy, now)
        self.authority = authority = Authority(me, trust, store)
        self.gate = gate = Gate(me, store, self.ring, authority)
        self.survey = Survey(lambda member, now: self._want_sync(member.id, member.address, now))
        self.freshness = Freshness(me, store, self.survey, self.others, self.merge)
        self.dismissal = Dismissal(self.swim, store, authority, self.survey, rng, self.emit, self._dismissed)
        self.ring_talk = KeyExchange(
            self.ring, gate, authority, facts.key, rng, self._send, lambda: self.swim.addresses,
            self._brief, self.dismissal.confirms,
        )  # fmt: skip
        self._warden = Warden(self, store, authority, gate, self.ring, self.swim, self.sealer, self.dismissal)
        self._load(now)

    def _load(self, now: float) -> None:
        self._warden.load(now)
        for item in self.store.all(Kind.HOST):
            self._note_underlay(item, now)
        for item in sorted(map(self._warden.seen, self.store.all(Kind.MEMBER)), key=lambda item: item.id):
            self.swim.load(item, now)
            self.place(item, now)
        for item in self.store.all(Kind.RING_KEY):
            self.ring_talk.told(item, None, now)
        self._settle(now)

    # --- inputs ---------------------------------------------------------------------------------------------
    def receive(self, datagram: bytes, source: Address, now: float) -> None:
        """Process one datagram from the network."""
        self.receive_all([(datagram, source)], now)

    def receive_all(self, datagrams: Iterable[tuple[bytes, Address]], now: float) -> None:
        """Process a batch of datagrams and forward their updates together.

        Rejected datagrams are counted in ``counters``.
        """
        for datagram, source in datagrams:
            self._open(datagram, source, now)
            self._carry(now)
        self._settle(now)

    def _open(self, datagram: bytes, source: Address, now: float) -> None:
        try:
            if datagram[1:2] and datagram[1] in key_exchange.TYPES:
                self._about_ring(datagram, source, now)
                return
            opened = self.sealer.open(datagram, source, now)
            if not isinstance(opened, Who):
                self._check_sender(opened, int.from_bytes(datagram[2:4], "big"), now)
            if isinstance(opened, Data):
                self.heard_from[opened.host] = source
                messages = self._decoded(opened.plaintext)
                if len(datagram) > DATAGRAM_MAX_BYTES and not is_probe(messages):
                    raise WireError("long")
        except WireError as error:
            self.counters[f"refused {error.reason}"] += 1
            if error.reason == "unknown-key":
                self.ring_talk.unreadable(source, now)
            if error.answer is not None:
                self._datagrams.append((error.answer, source))
            return
        match opened:
            case Greeting() if opened.host != self.me:
                self._send(opened.reply, source)
            case Greeted():
                self._greeted(opened, source, now)
            case Who():
                self.greetings.greet(source, now)
            case Data():
                self.swim.heard(opened.host, now)
                self.heard_at = now
                for message in messages:
                    self.counters[type(message).__name__] += 1
                    self._dispatch(opened.host, message, now)

    def tick(self, now: float) -> None:
        """Run the timers that are due. Call at or after ``deadline``."""
        if now >= self.swim.deadline():
            self.swim.tick(now)
        if now >= self._path_mtu.deadline():
            self._path_mtu.tick(now)
        self.greetings.tick(self.swim.members, now)
        self.ring_talk.tick(self.swim.alive_ids(), now)
        for member in self.dismissal.tick(self.heard_at, now):
            self.ring_talk.ask(member.id, now, member.address)
        self._settle(now)

    def put(self, items: Iterable[Item], now: float) -> None:
        """Merge and broadcast this host's own new records, which must already be on disk."""
        for item in items:
            self._take(self.authority.sign(item), None, now)
        self._settle(now)

    def send(self, to: HostId, *messages: msg.Message, now: float) -> None:
        """Send messages to one host in this order, together in one datagram where they fit."""
        self._urgent(to, messages)
        self._settle(now)

    def underlay(self, mtu: int, now: float) -> None:
        """Set the underlay MTU, which is the upper limit for path MTU discovery."""
        self._path_mtu.underlay(mtu, now)
        self._settle(now)

    def measure_paths(self, now: float) -> None:
        """Measure the path MTU to every live peer again, because the underlay may have changed."""
        self._path_mtu.measure(now)
        self._settle(now)

    def measure_path(self, peer: HostId, now: float) -> None:
        """Measure the path MTU to one peer at once. Poll ``measuring`` for completion."""
        self._path_mtu.measure_first(peer, now)
        self._settle(now)

    def measuring(self, peer: HostId) -> bool:
        """Return whether the path MTU to a peer is still being measured."""
        return self._path_mtu.measuring(peer)

    def carries(self, peer: HostId) -> int:
        """Return the largest packet size known so far to reach a host."""
        return self._path_mtu.carries(peer)

    def stream_pong(self, peer: HostId, nonce: int, now: float, seen: bytes = b"") -> None:
        """Process a peer's answer to the TCP probe that follows an unanswered UDP ping.

        Since UDP is not getting through to this peer, a sync over TCP is started too. That sync is also how
        two daemons with the same identity learn of each other. ``seen`` is this host's packed address as the
        peer saw it.
        """
        if is_ip(seen):
            self.seen_at[peer] = seen
        self.swim.stream_pong(peer, nonce, now)
        self._sync_with(peer, now)
        self._settle(now)

    def move(self, address: Address, now: float) -> None:
        """Switch this host to ``address`` and announce it.

        Datagrams drained after this call must be sent from the new socket.
        """
        self.greetings.own = address
        self.swim.move(address, now)
        self._settle(now)

    def renew(self, why: str, now: float) -> None:
        """Switch to a new session, as after a restart, and drop unsent datagrams.

        Needed if this host may be a VM that was reverted to a snapshot. Its datagram counter has then gone
        back too, so keeping the session would reuse nonces.
        """
        self._datagrams.clear()
        self._probes.clear()
        self._syncing.clear()
        self.sealer.renew(self._entropy(ID_BYTES))
        self._events.append(Renewed(why))
        self.freshness.doubt(now)
        self._joined = False
        self.greetings.restart(now)
        self.greetings.join(self.swim.members, now)  # first, so that peers can decrypt the update
        self.swim.renew(self.sealer.session, now)
        self._settle(now)

    def leave(self, now: float) -> None:
        """Leave the cluster permanently. All hosts remove this one from their members."""
        self.swim.leave(now)
        self._settle(now)

    def restarting(self, now: float, duration_s: float) -> None:
        """Announce that this host will be back within ``duration_s``."""
        self.swim.restarting(now, duration_s)
        self._settle(now)

    def take_fetched(self, item: Item, peer: HostId, now: float) -> None:
        """Merge a large record that the caller has fetched in response to a FetchWanted event."""
        self._take(item, peer, now)
        self._settle(now)

    def sync_session(self, peer: HostId, now: Callable[[], float]) -> SyncSession:
        """Create this host's side of a sync (anti-entropy over TCP) with ``peer``.

        Records are merged as they arrive. ``now`` is a clock, which is read for each message.
        """
        count = 0

        def take(items: Iterable[Item], source: HostId) -> None:
            nonlocal count
            at = now()
            for item in items:
                count += 1
                self._take(item, source, at, flood=self._joined and count <= FLOOD_SYNC_MAX_ITEMS)
            self._settle(at)

        return SyncSession(self.store, peer, take)

    def sync_ended(self, peer: HostId, ok: bool, now: float) -> None:
        """Record the outcome of the anti-entropy exchange over TCP that a SyncWanted event requested."""
        self._syncing.pop(peer, None)
        self.survey.sync_ended(peer, ok, now)
        if ok:
            self._agreed(peer, now)
        elif self.store.digests.count <= DATAGRAM_BUCKETS:
            self._repair_by_datagram(peer)  # TCP may be blocked where UDP is not
        self._settle(now)

    def distrust(self, why: str, now: float) -> None:
        """Assume that this host has lost records, until its digest matches its peers' again (``in_sync``).

        This triggers the alarm ``rolled-back``. The event ``relearnt`` clears the alarm once the digests
        match.
        """
        self._relearning = True
        self.set_in_sync(False, now)
        self._events.append(
            ROLLED_BACK(why, "wait for it to sync with the other hosts, and start any that are off")
        )

    # --- outputs --------------------------------------------------------------------------------------------
    def take_datagrams(self) -> list[tuple[bytes, Address]]:
        """Drain the datagrams to send, in order."""
        return drain(self._datagrams)

    def take_probes(self) -> list[tuple[bytes, Address]]:
        """Drain the MTU probes, which must be sent without fragmentation.

        A probe that exceeds the local interface's MTU counts as lost. No probes are produced until
        ``underlay`` has been called.
        """
        return drain(self._probes)

    @property
    def paths(self) -> Mapping[HostId, Path]:
        """The measured path MTU to each live peer."""
        return self._path_mtu.paths

    def take_events(self) -> list[NodeEvent]:
        """Drain the pending events."""
        return drain(self._events)

    def deadline(self) -> float:
        """Monotonic seconds when ``tick`` must be called next; may be inf."""
        parts = (self.swim, self._outbox, self.greetings, self._path_mtu, self.ring_talk)
        return min(self.dismissal.deadline, *(part.deadline() for part in parts))

    def address_of(self, host: HostId) -> Address | None:
        """Return a host's address from its member record, or else the source of its last datagram."""
        member = self.swim.members.get(host)
        return member.address if member is not None else self.heard_from.get(host)

    def others(self) -> list[Member]:
        """Return the other hosts, running or not, that have not left and were not forgotten or expelled."""
        present = (m for m in self.swim.members.values() if m.state != State.LEFT and m.id != self.me)
        return [member for member in present if self.store.get(Kind.FORGOTTEN, member.id) is None]

    def unheard(self, now: float) -> list[Member]:
        """Return the members whose records this host has not compared with its own since a host was removed.

        Also starts anti-entropy over TCP with those that are alive. This host must not take over a forgotten
        host's address blocks until the list is empty.
        """
        return self.survey.ask(self.others(), now)

    def use_seeds(self, seeds: Sequence[Address]) -> None:
        """Replace the seeds: the configured addresses that this host contacts to find the cluster."""
        self.greetings.seeds = tuple(seeds)

    def in_sync(self, now: float) -> bool:
        """Return whether this host may delete kernel objects that it has no record of.

        It may once its digest has matched those of two peers (or of the only one), or it has had no live peer
        for ALONE_S. The result stays true until ``distrust`` is called. After ``distrust``, the ALONE_S rule
        applies only if this host knows of no other member, not even a failed one.
        """
        if not self._in_sync:
            peers = [host for host in self.swim.alive_ids() if host != self.me]
            alone = not peers and now - self._started >= ALONE_S
            if self._relearning:
                others = [m for m in self.swim.members.values() if m.id != self.me and m.state != "left"]
                alone = alone and not others
            self._in_sync = alone or (bool(peers) and len(self._equal & set(peers)) >= min(2, len(peers)))
        return self._in_sync

    # --- greetings ------------------------------------------------------------------------------------------
    def _send(self, datagram: bytes, to: Address) -> None:
        self._datagrams.append((datagram, to))

    def _unanswered(self, address: Address, now: float) -> None:
        self.ring_talk.ask_at(address, now)

    def _hello(self, address: Address, now: float) -> None:
        self._datagrams.append((self.sealer.hello(now), address))

    def _greeted(self, greeted: Greeted, source: Address, now: float) -> None:
        """Handle a completed handshake. Sync with the peer if it is new, or if this host is still joining."""
        self.greetings.answered(source)
        if greeted.host == self.me:
            return
        self.heard_from[greeted.host] = source
        if self.swim.incarnation < greeted.my_incarnation_there <= INCARNATION_MAX:
            self.swim.raise_incarnation(greeted.my_incarnation_there, now)
        member = self.swim.members.get(greeted.host)
        if (not self._joined and len(self._syncing) < JOIN_SYNCS) or member is None or member.state in _GONE:
            self._want_sync(greeted.host, source, now)

    # --- ring keys ------------------------------------------------------------------------------------------
    def rotate(self, now: float, wall_ms: int) -> Item:
        """Create a new ring key and return its record.

        The caller must save the keyring from the RingChanged event to disk before it commits the record.
        """
        item = self.ring.make(self.authority, now, wall_ms)
        self._settle(now)
        return item

    def ring_key_due(self, now: float) -> bool:
        """Return whether this host should replace the ring key now, because an expelled host may have it."""
        return self.dismissal.record is None and self.ring_talk.due(self.me, self.swim.alive_ids(), now)

    def admit(self, applicant: Applicant, source: Address, now: float, wall_ms: int) -> None:
        """Send the ring key or a refusal to a host that wants to join with a token.

        The caller must first commit the records that Gate.paperwork returns for that host.
        """
        self.ring_talk.answer_applicant(applicant, source, now, wall_ms)

    def refuses(self, host: HostId, key_id: int) -> str:
        """Return why a host that uses the ring key ``key_id`` is rejected, or "" if it is accepted.

        Only known hosts may use a ring key from before the last rotation. An unknown host must have taken
        that key from an old join token, and a rotation invalidates tokens.
        """
        if host in self.authority.expelled:
            return "expelled"
        if key_id == self.ring.key.id or self.ring.version == FOUNDING:
            return ""
        return "former-key" if host not in self.swim.members or host in self.store.shut_out else ""

    def _check_sender(self, opened: Greeting | Greeted | Data, key_id: int, now: float) -> None:
        if reason := self.refuses(opened.host, key_id):
            raise WireError(reason)
        if key_id == self.ring.key.id:
            self._warden.used_newest_key(opened, now)

    def _about_ring(self, datagram: bytes, source: Address, now: float) -> None:
        """Process a request for the ring key, or an answer to one. Raises WireError."""
        reply = self.ring_talk.receive(datagram, source, now)
        if reply is None:
            return
        if isinstance(reply, JoinAsked):
            self._events.append(reply)
        elif reply.answer in (Answer.GIVEN, Answer.IN_USE):
            self.dismissal.cancel()
            # Switch to the new ring key first, so that it encrypts the HELLO that starts the handshake.
            self._settle(now)
            self._hello(source, now)
        else:
            self._events.append(Refused())
            self.dismissal.refused(reply.answer, reply.host, now, self.wall_ms(now))

    def _brief(self, host: HostId, had: Version) -> None:
        for item in self.gate.briefing(had):
            self._news([host], item, own=False)

    def _dismissed(self, record: Item, now: float) -> None:
        """Store the record that this host was forgotten, now that the other members have confirmed it."""
        # This host learnt of its removal by being refused the ring key, so it can never sync with a peer.
        if record.version == FOUNDING:
            self.set_in_sync(True, now)
        self.merge(record, None, now, flood=False)

    # --- called by Warden, which also uses ``merge`` and ``place`` ------------------------------------------
    def emit(self, *events: NodeEvent) -> None:
        """Queue events for ``take_events``."""
        self._events += events

    def send_at_once(self, host: HostId, item: Item, now: float) -> None:
        """Send one record to a host at once, without pacing, if that host's session is known."""
        if self.sealer.session_of(host) is not None:
            self._seal(host, join([encode_message(msg.News((item,)))]), now)

    def set_in_sync(self, in_sync: bool, now: float) -> None:
        """Set the result of ``in_sync``. After False, this host must compare digests with its peers again."""
        self._in_sync, self._started = in_sync, now
        self._equal.clear()

    @property
    def established(self) -> bool:
        """Whether this host has joined its cluster, or is the cluster's first host."""
        if len(self.swim.members) > 1:
            return self._joined
        return {*self.greetings.seeds} <= {self.greetings.own}

    def wall_ms(self, now: float) -> int:
        """Estimate the wall clock, in unix milliseconds."""
        return int(1000 * (now + self._wall_offset_s))

    def _known_incarnation(self, host: HostId) -> int:
        member = self.swim.members.get(host)
        return member.incarnation if member is not None else 0

    # --- messages -------------------------------------------------------------------------------------------
    def _dispatch(self, sender: HostId, message: msg.Message, now: float) -> None:
        if isinstance(message, _ANSWERS):
            self._unread_by.clear()
        match message:
            case msg.News():
                for item in message.items:
                    self._take(item, sender, now)
            case msg.Announce():
                self._announced(sender, message, now)
            case msg.Buckets():
                self._compare_buckets(sender, message, now)
            case msg.Stamps():
                if not self._asked_for(message):
                    self.counters["refused bucket count"] += 1
                    return
                send, want = repair.compare(self.store, message)
                for item in send:
                    self._news([sender], item, own=False)
                self._urgent(sender, wants(want, STAMPS_PER_DATAGRAM))
            case msg.Want():
                for item in repair.wanted(self.store, message):
                    self._news([sender], item, own=False)
            case msg.MtuProbe():
                self._urgent(sender, [msg.MtuAck(message.nonce)])
            case msg.MtuAck():
                self._path_mtu.answered(sender, message.nonce, now)
            case _ if isinstance(message, _SWIM_MESSAGES):
                self.swim.receive(sender, message, now)
            case (
                msg.SyncOpen() | msg.StreamPing() | msg.StreamPong() | msg.Query() | msg.Reply() | msg.Done()
            ):
                self.counters["refused stream message in datagram"] += 1
            case _:
                self._events.append(Received(sender, message))

    def _announced(self, sender: HostId, message: msg.Announce, now: float) -> None:
        """Fetch the announced records that this host lacks, unless it is already fetching them."""
        missing: list[Key] = []
        for stamp in message.stamps:
            key = Key(stamp.kind, stamp.id)
            mine = self.store.lookup(key)
            asked = self._fetching.get(key)
            if stamp.kind >= FIRST_LOCAL_KIND or (mine is not None and mine.version >= stamp.version):
                continue
            if asked is None or stamp.version > asked[0] or now - asked[1] >= FETCH_AGAIN_S:
                missing.append(key)
                self._fetching[key] = (stamp.version, now)
        if missing and (address := self.address_of(sender)) is not None:
            self._events.append(FetchWanted(sender, address, tuple(missing)))
        while len(self._fetching) > FETCHES_REMEMBERED:
            del self._fetching[next(iter(self._fetching))]

    def _compare_buckets(self, sender: HostId, theirs: msg.Buckets, now: float) -> None:
        """Compare a peer's digest buckets with this host's, and continue the anti-entropy exchange.

        If few buckets differ, send the keys and versions of their records. If many differ, switch to TCP.
        """
        if theirs.count & (theirs.count - 1) or theirs.count > DATAGRAM_BUCKETS:
            self.counters["refused bucket count"] += 1
            return
        buckets = repair.differing(self.store, theirs)
        if not buckets:
            self._equal.add(sender)
            return
        messages = repair.few_stamps(
            self.store, buckets, theirs.count, most_buckets=DATAGRAM_REPAIR_BUCKETS, limit=STAMPS_PER_DATAGRAM
        )
        if messages is None:
            self._sync_with(sender, now)
        else:
            self._urgent(sender, messages)

    def _asked_for(self, theirs: msg.Stamps) -> bool:
        """Return whether a peer's list of record versions plausibly answers this host's bucket hashes.

        Its bucket count may be half of this host's, because the digest table may have doubled meanwhile. A
        lower count is refused: each bucket would hold too many records for a repair over UDP.
        """
        own, count = self.store.digests.count, theirs.count
        few = len({*theirs.buckets}) <= DATAGRAM_REPAIR_BUCKETS
        return few and not count & (count - 1) and 2 * count >= own

    def _take(self, item: Item, source: HostId | None, now: float, *, flood: bool = True) -> None:
        """Validate and merge one record. If it is new to this host and ``flood`` is set, gossip it on."""
        if item.kind == Kind.MEMBER and not obeyed(item):
            # Do not store an invalid membership record: the host that it describes might be unable to refute
            # it.
            self.counters["refused wild claim"] += 1
            # Swim ignores the invalid record, but reports it with a WildClaim event.
            self.swim.observe(item, now)
            return
        if self._warden.watches(item) and self.store.newer(item):
            accepted = self._warden.judge(item, source, now)
            if accepted is None:
                return
            item = accepted
        self.merge(item, source, now, flood=flood)

    def merge(self, item: Item, source: HostId | None, now: float, *, flood: bool = True) -> None:
        """Merge a record that has passed validation. If it is newer than the stored one, act on it."""
        changes = self.store.merge(item)
        if not changes:
            mine = self.store.lookup(item.key)
            if source is None or mine is None:
                return
            if mine.version == item.version and item.key in self._fresh:
                self._fresh[item.key][1].add(source)
            elif flood and mine.version > item.version:  # the sender's version is older: send it ours
                self._news([source], mine, own=False)
            return
        self._events += [Changed(change, source) for change in changes]
        self.survey.note(item)
        if item.kind == Kind.MEMBER:
            # Admit the host first, so that its admission spreads ahead of its membership record.
            self._warden.sponsor(item.id, now)
        if flood and item.kind < FIRST_LOCAL_KIND:
            self._fresh[item.key] = item, {source} if source is not None else set()
        self._note_underlay(item, now)
        if self._warden.watches(item):
            self._warden.follow(item, now)
        if item.kind == Kind.RING_KEY:
            self.ring_talk.told(item, source, now)
        if item.kind == Kind.MEMBER:
            item = self._warden.seen(item)
            self.place(item, now)
            if item.id in self.swim.members or item.id not in self.store.shut_out:
                self.swim.observe(item, now)
            else:
                # The host is new and not admitted. Track it without events, because its admission may follow.
                self.swim.load(item, now)
        elif source is not None and self._mine(item):
            what = "a peer holds newer records of this host than its own disk"
            self.distrust(f"{what}: the state was lost or rolled back", now)

    def _mine(self, item: Item) -> bool:
        """Return whether only this host can have written a record, which should then be on this host's disk.

        Records of unknown kinds never count, because this version cannot tell what their id refers to.
        """
        if isinstance(item.body, Opaque | Forgotten | Admission):
            return False
        donor = item.body.donor if isinstance(item.body, Grant) else None
        return self.me in (item.id, item.origin, donor)

    def place(self, item: Item, now: float) -> None:
        """Update the gossip neighbours, current sessions and measured paths from a member record."""
        facts = item.body
        if not isinstance(facts, MemberFacts) or item.id == self.me:
            return
        self.ring.know(item.id, facts.key)
        if item.version.counter == Rank.ALIVE:
            self._rings.add(item.id)
            self.sealer.learn(item.id, facts.session)
            self._path_mtu.add(item.id, Address.unpack(facts.address, facts.port), now)
        else:
            self._rings.remove(item.id)  # when a failed host is back, anti-entropy updates it
            self._path_mtu.remove(item.id)

    def _note_underlay(self, item: Item, now: float) -> None:
        """Pass the underlay MTU from another host's record to path MTU discovery."""
        if isinstance(item.body, HostFacts) and item.id != self.me:
            self._path_mtu.told(item.id, item.body.underlay_mtu, now)

    def _pass_on(self) -> None:
        """Forward the new records in as few datagrams as possible.

        All the records go to the same hosts. A host is skipped if it has itself sent every one of them.
        """
        if not self._fresh:
            return
        fresh, self._fresh = self._fresh, {}
        know_all = set.intersection(*(senders for _, senders in fresh.values()))
        targets = [host for host in self._rings.targets(self._rng, None) if host not in know_all]
        for item, senders in fresh.values():
            self._news(targets, item, own=not senders)

    def _urgent(self, to: HostId, messages: Iterable[msg.Message]) -> None:
        for message in messages:
            self._outbox.urgent(to, encode_message(message))

    def _news(self, targets: Iterable[HostId], item: Item, *, own: bool) -> None:
        encoded = encode_item(item)
        if len(encoded) <= ANNOUNCE_ABOVE_BYTES:
            self._outbox.news(targets, encoded, own=own)
            return
        announce = encode_message(msg.Announce(stamps=(msg.Stamp(item.kind, item.id, item.version),)))
        for host in targets:
            self._outbox.urgent(host, announce)

    # --- digests and repair ---------------------------------------------------------------------------------
    def _digest_seen(self, peer: HostId, digest: bytes, now: float) -> None:
        """Compare a peer's digest with this host's. Start a repair after DIFFERING_CONTACTS mismatches."""
        if digest == self.store.digest:
            self.survey.matched(peer)
            self._agreed(peer, now)
            # Evaluate now, so that a true result is cached before a peer with a matching digest can fail.
            self.in_sync(now)
            return
        self._equal.discard(peer)
        self._differing += 1
        if self._differing < DIFFERING_CONTACTS or now - self._repaired_at.get(peer, -1e9) < REPAIR_IDLE_S:
            return
        self._repaired_at[peer] = now
        if self.store.digests.count <= DATAGRAM_BUCKETS:
            self._repair_by_datagram(peer)
        else:
            self._sync_with(peer, now)

    def _agreed(self, peer: HostId, now: float) -> None:
        """Note that this host has all of a peer's records."""
        self.freshness.compared(peer, now)
        # This peer may be new too, and lack the records that a sync with another one is still fetching.
        if self._syncing.keys() <= {peer}:
            self.freshness.completed(now)
        self._equal.add(peer)
        self.agreed_at, self._differing, self._joined = now, 0, True

    def _sync_with(self, peer: HostId, now: float) -> None:
        if (address := self.address_of(peer)) is not None:
            self._want_sync(peer, address, now)

    def _repair_by_datagram(self, peer: HostId) -> None:
        self.counters["repairs"] += 1
        self._urgent(peer, repair.bucket_messages(self.store, self.store.digests.count))

    def _want_sync(self, peer: HostId, address: Address, now: float) -> bool:
        """Request anti-entropy over TCP with ``peer``, unless such a sync is already running.

        Returns False if the limit of concurrent syncs (SYNCS_AT_ONCE) is reached, and otherwise True.
        """
        if sum(now - since < SYNC_TIMEOUT_S for since in self._syncing.values()) >= SYNCS_AT_ONCE:
            return False
        if now - self._syncing.get(peer, -1e9) >= SYNC_TIMEOUT_S:
            self._syncing[peer] = now
            self.survey.sync_began(peer)
            self.counters["syncs"] += 1
            self._events.append(SyncWanted(peer, address))
        return True

    # --- draining -------------------------------------------------------------------------------------------
    def _settle(self, now: float) -> None:
        """Do the work that follows every input: switch ring keys, forward new records and pack datagrams."""
        if self._relearning and self.in_sync(now):
            self._relearning = False
            what = "this host has recovered its lost or rolled-back state"
            self._events.append(RELEARNT(f"{what}, as far as its peers (if any) know it"))
        self.ring_talk.settle(now)
        if (ring := self.ring.ring(now)) != self.sealer.keyring:
            rotated = ring.primary != self.sealer.keyring.primary
            self.sealer.keyring = ring
            self._fetching.clear()  # peers may have refused fetches that used the former ring key
            self._events.append(RingChanged(ring, rotated))
        self._carry(now)
        self._pass_on()
        self._events += [PathChanged(peer) for peer in self._path_mtu.take_changed()]
        for probe in self._path_mtu.take_probes():
            self._pad(probe.peer, probe.nonce, probe.size)
        for host, plaintext in self._outbox.pack(now):
            self._seal(host, plaintext, now)

    def _carry(self, now: float) -> None:
        """Process the records, messages and events from the failure detector, until none remain."""
        while True:
            items, flood = self.swim.take_items(), self.swim.take_flood()
            sends, events = self.swim.take_sends(), self.swim.take_events()
            if not (items or flood or sends or events):
                break
            for item in items:
                self._take(item, None, now)
            for claim, exclude in flood:
                encoded = encode_message(claim)
                for host in self._rings.targets(self._rng, exclude):
                    self._outbox.urgent(host, encoded)
            for host, message in sends:
                member = self.swim.members.get(host)
                if isinstance(message, msg.Ping) and member is not None and member.state == "failed":
                    # Start a handshake too. If both hosts have restarted, neither knows the other's session,
                    # so the ping cannot be encrypted.
                    self.greetings.greet(member.address, now)
                self._outbox.urgent(host, encode_message(message))
            for event in events:
                self._swim_event(event, now)

    def _pad(self, peer: HostId, nonce: int, size: int) -> None:
        """Queue an MTU probe, padded so that its IP packet has ``size`` bytes.

        If the peer's session is unknown, nothing is sent. The regular pings will trigger a handshake, and the
        probe is retried.
        """
        address = self.address_of(peer)
        if address is not None and self.sealer.session_of(peer) is not None:
            room = size - IP_UDP_BYTES[len(address.packed)] - HEADER_BYTES - TAG_BYTES
            self._probes.append((self.sealer.seal(peer, encode_probe(nonce, room), probe=True), address))

    def _floor(self, peer: HostId) -> int:
        address = self.address_of(peer) or self.greetings.own
        return MTU_MIN_V4 if len(address.packed) == 4 else MTU_MIN_V6

    def _swim_event(self, event: SwimEvent, now: float) -> None:
        if not isinstance(event, DigestSeen):
            self.greetings.hurry(now)
        match event:
            case DigestSeen():
                self._digest_seen(event.peer, event.digest, now)
            case StreamProbe():
                if (address := self.address_of(event.target)) is not None:
                    self._events.append(StreamProbeWanted(event.target, address, event.nonce))
            case MemberDegraded(degraded=True):
                self._events.append(event)
                self._unread(event.id, now)
            case _:
                self._events.append(event)

    def _unread(self, peer: HostId, now: float) -> None:
        """Note a peer that answers over TCP but not UDP, and switch to a new session if that may help.

        If two peers in a row (or the only peer) answer only over TCP, they are probably rejecting this host's
        session. If a new session does not help, the network is at fault, so there is no second switch.
        """
        self._unread_by.add(peer)
        if len(self._unread_by) == min(2, len(self.swim.alive_ids()) - 1):
            self.renew("no other host accepts this host's UDP datagrams, although TCP works", now)

    def _seal(self, host: HostId, plaintext: bytes, now: float) -> None:
        address = self.address_of(host)
        if address is None:
            self.counters["no address"] += 1
        elif self.sealer.session_of(host) is None:
            self.counters["no session"] += 1
            self.greetings.greet(address, now)
        else:
            self._datagrams.append((self.sealer.seal(host, plaintext), address))
