"""Authenticates and decodes incoming datagrams, and completes handshakes."""

from collections import Counter
from collections.abc import Callable
from functools import lru_cache

from meshd.config import DATAGRAM_MAX_BYTES
from meshd.core.node.anti_entropy import AntiEntropy
from meshd.core.node.authority import MembershipAuthority
from meshd.core.node.dispatch import MessageDispatcher
from meshd.core.node.hello_schedule import HelloSchedule
from meshd.core.node.key_exchange import TYPES as KEY_EXCHANGE_TYPES
from meshd.core.node.key_exchange import KeyExchange
from meshd.core.node.membership_guard import MembershipGuard
from meshd.core.node.peers import PeerTracker
from meshd.core.node.ringkeys import FOUNDING, RingKeys
from meshd.core.node.routes import PeerPathSelector
from meshd.core.node.sender import Sender
from meshd.core.node.wallclock import WallClock
from meshd.core.state.store import Store
from meshd.core.swim.core import Swim
from meshd.core.wire.codec import decode_messages, is_mtu_probe
from meshd.core.wire.errors import WireError
from meshd.core.wire.opened import DecryptedPayload, HandshakeCompleted, HandshakeRequest, UnknownSessionReply
from meshd.core.wire.seal import Sealer
from meshd.model import Address, HostId

_GONE = ("failed", "left")
# How many decoded datagrams are cached. Several neighbours often forward an update as the same plaintext.
DATAGRAMS_REMEMBERED = 64


class Receiver:
    """The receiving half of a Node.

    ``handle_key_exchange`` is called with each request for the ring key, and each answer to one. It may raise
    WireError.
    """

    def __init__(
        self,
        *,
        store: Store,
        swim: Swim,
        routes: PeerPathSelector,
        sealer: Sealer,
        ring: RingKeys,
        peers: PeerTracker,
        clock: WallClock,
        counters: Counter[str],
        sender: Sender,
        membership_guard: MembershipGuard,
        anti_entropy: AntiEntropy,
        key_exchange: KeyExchange,
        hello_schedule: HelloSchedule,
        dispatcher: MessageDispatcher,
        authority: MembershipAuthority,
        handle_key_exchange: Callable[[bytes, Address, float], None],
    ) -> None:
        self._me = swim.me
        self._store = store
        self._swim = swim
        self._routes = routes
        self._sealer = sealer
        self._ring = ring
        self._peers = peers
        self._clock = clock
        self._counters = counters
        self._sender = sender
        self._membership_guard = membership_guard
        self._anti_entropy = anti_entropy
        self._key_exchange = key_exchange
        self._hello_schedule = hello_schedule
        self._dispatcher = dispatcher
        self._authority = authority
        self._handle_key_exchange = handle_key_exchange
        self._decode_cached = lru_cache(DATAGRAMS_REMEMBERED)(decode_messages)

    def receive(self, datagram: bytes, source: Address, now: float) -> bool:
        """Process a datagram. Return whether it held only probes, and came from the expected address."""
        try:
            if len(datagram) > 1 and datagram[1] in KEY_EXCHANGE_TYPES:
                self._handle_key_exchange(datagram, source, now)
                return False
            opened = self._sealer.open(datagram, source, now)
            if not isinstance(opened, UnknownSessionReply):
                key_id = int.from_bytes(datagram[2:4], "big")
                self._check_sender(opened, key_id, now)
            if isinstance(opened, DecryptedPayload):
                self._peers.heard_from[opened.host] = source
                messages = self._decode_cached(opened.plaintext)
                if len(datagram) > DATAGRAM_MAX_BYTES and not is_mtu_probe(messages):
                    raise WireError("long")
        except WireError as error:
            self._counters[f"refused {error.reason}"] += 1
            if error.reason == "unknown-key":
                self._key_exchange.note_unknown_key(source, now)
            if error.answer is not None:
                self._sender.send_datagram(error.answer, source)
            return False
        if isinstance(opened, DecryptedPayload):
            return self._dispatcher.dispatch(opened.host, messages, source, now)
        self._handle_handshake(opened, source, now)
        return False

    def why_refused(self, host: HostId, key_id: int) -> str:
        """Return why a host that uses the ring key ``key_id`` is rejected, or "" if it is accepted.

        Only known hosts may use a ring key from before the last rotation. An unknown host must have taken
        that key from an old join token, and a rotation invalidates tokens.
        """
        if host in self._authority.expelled:
            return "expelled"
        if key_id == self._ring.key.id or self._ring.version == FOUNDING:
            return ""
        if host not in self._swim.members or host in self._store.excluded_hosts:
            return "former-key"
        return ""

    def _check_sender(
        self, opened: HandshakeRequest | HandshakeCompleted | DecryptedPayload, key_id: int, now: float
    ) -> None:
        if reason := self.why_refused(opened.host, key_id):
            raise WireError(reason)
        if key_id == self._ring.key.id:
            self._membership_guard.begin_admission(opened, now)

    def _handle_handshake(
        self, opened: HandshakeRequest | HandshakeCompleted | UnknownSessionReply, source: Address, now: float
    ) -> None:
        if isinstance(opened, UnknownSessionReply):
            self._hello_schedule.start_handshake(source, now)
            return
        if opened.incarnation <= self._clock.max_plausible_incarnation(now):
            self._peers.note_handshake(opened.host, opened.incarnation, opened.session)
        if isinstance(opened, HandshakeCompleted):
            self._handshake_done(opened, source, now)
        elif opened.host != self._me:
            self._sender.send_datagram(opened.reply, source)
            # A joining host behind NAT may send no other datagram before this host first probes it. A request
            # can be replayed from anywhere, so it must not disturb the path to a host that is already known.
            if opened.host not in self._swim.members:
                self._routes.heard(opened.host, source, now)

    def _handshake_done(self, handshake: HandshakeCompleted, source: Address, now: float) -> None:
        """Handle a completed handshake. Sync with the peer if it is new, or if this host is still joining."""
        self._hello_schedule.answered(source)
        if handshake.host == self._me:
            return
        self._peers.heard_from[handshake.host] = source
        self._routes.heard(handshake.host, source, now)
        if (
            self._swim.incarnation
            < handshake.my_incarnation_there
            <= self._clock.max_plausible_incarnation(now)
        ):
            self._swim.raise_incarnation(handshake.my_incarnation_there, now)
        member = self._swim.members.get(handshake.host)
        if self._anti_entropy.needs_first_sync or member is None or member.state in _GONE:
            self._anti_entropy.request_sync(handshake.host, source, now)
