"""Exchanges ring keys with other hosts: chooses when and where to request one, and answers requests.

ringkeys.py decides which key is current, and gate.py decides which hosts get it.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from meshd.core.node.authority import MembershipAuthority
from meshd.core.node.events import JoinRequested
from meshd.core.node.gate import AdmissionGate, JoinApplicant, RingKeyOutdated, token_record_body
from meshd.core.node.ringkeys import QUESTION_S, Reply, RingKeys
from meshd.core.wire.errors import WireError
from meshd.core.wire.header import PayloadType
from meshd.core.wire.key_exchange import KeyRequest, KeyRequestStatus, requester_of
from meshd.core.wire.keys import RingKey
from meshd.core.wire.rate import TokenBucket
from meshd.model import Address, HostId, Item, RingKeyFacts, Rng, Version

TYPES = frozenset({PayloadType.KEY_ASK, PayloadType.JOIN_ASK, PayloadType.KEY_GIVE})
QUESTIONS_PER_S = 200.0  # rate limit for ring key requests from all sources; each costs 0.2 ms
# A datagram encrypted with an unknown ring key triggers a request for that key, at most at this rate.
UNREADABLE_PER_S = 20.0
ASKED_AT_ONCE = 2
WAITING_MAX = 64  # the most key requests that are queued until this host has the current ring key
# A new ring key normally follows an expulsion at once. If no new key appears within this time, another host
# creates the key.
DUE_AFTER_S = 2.0
# If an announced ring key has not arrived within this time, assume that the only host that had it is down.
LOST_AFTER_S = 20.0
# Hosts take turns, in order of id, to create a missing ring key. Each host waits this much longer than the
# host before it.
NEXT_MAKER_S = 10.0
OFFER_EVERY_S = 1.0
# After this many unanswered attempts to join with a token, a host slows down. The same number is then the
# interval between attempts, in seconds.
OFFER_SLOWLY_AFTER = 60


class KeyRefusal(NamedTuple):
    """The latest answer to a ring key request that did not provide the key."""

    reply: Reply
    at: float


class _PendingRequest(NamedTuple):
    """A member's request for the ring key that was verified, but has not been answered yet."""

    key: bytes
    question: KeyRequest
    source: Address
    at: float


class KeyExchange:
    """Requests the ring key for this host, and answers other hosts' requests for it.

    ``send`` sends a datagram. ``addresses`` returns the other members' addresses. ``send_records`` is called
    with each member that was given the key, and the key version that it had before. ``confirms`` returns
    whether this host can confirm to a forgotten host that its removal is valid
    (RemovalConfirmation.can_confirm_removal).
    """

    def __init__(
        self,
        keys: RingKeys,
        gate: AdmissionGate,
        authority: MembershipAuthority,
        public: bytes,
        rng: Rng,
        send: Callable[[bytes, Address], None],
        addresses: Callable[[], Mapping[HostId, Address]],
        send_records: Callable[[HostId, Version], None],
        confirms: Callable[[HostId, float], bool],
    ) -> None:
        self._keys = keys
        self._gate = gate
        self._authority = authority
        self._public = public
        self._rng = rng
        self._send = send
        self._addresses = addresses
        self._send_records = send_records
        self._confirms = confirms
        self._request_limit = TokenBucket(QUESTIONS_PER_S)
        self._unknown_key_limit = TokenBucket(UNREADABLE_PER_S)
        self._waiting: dict[HostId, _PendingRequest] = {}
        self._due_since = math.inf
        # Hashes of the expulsions and of the rolls that this host knew when its ring key was last up to date.
        self._basis: tuple[bytes, bytes] | None = None
        self._safe_keys: list[RingKey] = []  # ring keys that no expelled host can have, the newest last
        self._offer: tuple[RingKey, Sequence[Address]] | None = None
        self._offer_at = math.inf
        self._offers = 0
        self._token: RingKey | None = None  # replaces the token that this host started with
        self.refusal: KeyRefusal | None = None
        self.last_unknown_key = Address("", 0), -math.inf
        """The source address and time of the latest datagram that was encrypted with an unknown ring key."""

    def deadline(self) -> float:
        """Monotonic seconds when ``tick`` is due."""
        return min(self._offer_at, self._keys.deadline())

    def receive(self, datagram: bytes, source: Address, now: float) -> JoinRequested | Reply | None:
        """Process a request for the ring key, or an answer to such a request. Raises WireError.

        Returns JoinRequested for a request with a join token, Reply for an answer that matters, and otherwise
        None.
        """
        if datagram[1] == PayloadType.KEY_GIVE:
            return self._handle_answer(datagram, now)
        if not self._request_limit.take(now):
            raise WireError("rate-limited")
        host = requester_of(datagram)
        if datagram[1] == PayloadType.JOIN_ASK:
            return JoinRequested(datagram, source)
        self._answer_key_request(
            host, _PendingRequest(*self._keys.read_request(host, datagram), source, now), now
        )
        return None

    def settle(self, now: float) -> None:
        """If this host's ring key is up to date, answer the queued requests for that key.

        Also stops accepting former ring keys that an expelled host may have. Call this after every input.
        """
        basis = self._authority.without, self._authority.stamp
        known = basis == self._basis and self._safe_keys[-1] == self._keys.key
        if (known and not self._waiting) or not self._gate.current:
            return
        if not known:
            self._drop_unsafe_keys(basis, now)
        waiting = self._waiting
        self._waiting = {}
        for host, asked in waiting.items():
            if now - asked.at < QUESTION_S:
                self._answer_key_request(host, asked, now)

    def _drop_unsafe_keys(self, basis: tuple[bytes, bytes], now: float) -> None:
        """Stop accepting the former keys that an expelled host may have."""
        read = self._keys.ring(now).keys
        if self._basis is None or not self._authority.expelled:
            self._safe_keys = [*read]
        elif basis != self._basis:
            self._safe_keys = []
        self._safe_keys = [
            *(key for key in self._safe_keys if key in read and key != self._keys.key),
            self._keys.key,
        ]
        self._basis = basis
        self._keys.keep_only(self._safe_keys)

    # --- answering ------------------------------------------------------------------------------------------
    def _answer_key_request(self, host: HostId, asked: _PendingRequest, now: float) -> None:
        """Answer a member's request with the ring key or a refusal, or ask the member for its newer key.

        If this host's ring key may be outdated, the request is queued instead of answered. A member in good
        standing that already has the same key gets no answer.
        """
        theirs = asked.question.version
        mine = self._keys.version
        try:
            refusal = self._gate.refusal(host, self._keys.public(host))
        except RingKeyOutdated:
            refusal = None
            if theirs < mine:
                if len(self._waiting) < WAITING_MAX:
                    self._waiting[host] = asked
                return
        # The requester is marked as forgotten, but knows of an expulsion that this host missed. The expelled
        # host may have forged that mark. So do not refuse the requester, but ask it for its ring key.
        knows_more = refusal == KeyRequestStatus.FORGOTTEN and theirs.incarnation > mine.incarnation
        if knows_more or (refusal is None and theirs > mine):
            self.ask(host, now, asked.source)
        elif refusal is not None or theirs < mine:
            if refusal == KeyRequestStatus.FORGOTTEN and not self._confirms(host, now):
                refusal = KeyRequestStatus.FORGOTTEN_UNCONFIRMED
            self._send(self._keys.answer(asked.key, asked.question, refusal, now), asked.source)
            if refusal is None:
                self._send_records(host, theirs)

    def answer_join_request(
        self, applicant: JoinApplicant, source: Address, now: float, wall_ms: int
    ) -> None:
        """Send the ring key or a refusal to a host that has presented a join token."""
        try:
            refusal = self._gate.applicant_refusal(applicant, wall_ms)
        except RingKeyOutdated:
            return  # this host's ring key may be outdated; the joining host will ask again
        if refusal is None:
            self._keys.remember_public_key(applicant.host, applicant.question.public)
        secret = token_record_body(applicant.token).secret
        self._send(self._keys.answer(secret, applicant.question, refusal, now), source)

    # --- asking ---------------------------------------------------------------------------------------------
    def _handle_answer(self, datagram: bytes, now: float) -> Reply | None:
        reply = self._keys.answered(datagram, now)
        if reply is None:
            return None
        given = reply.answer in (KeyRequestStatus.GIVEN, KeyRequestStatus.IN_USE)
        self.refusal = None if given else KeyRefusal(reply, now)
        if not reply.host and reply.answer is not None:  # the join request was answered: stop repeating it
            self._offer, self._offer_at = None, math.inf
        if given:
            self._token = None
        return reply

    def rejoin_with_token(self, token: RingKey, addresses: Sequence[Address], now: float) -> None:
        """Rejoin the cluster: keep requesting the ring key with the join ``token`` until a host answers."""
        if token not in self._keys.ring(now).keys:
            if token != self._token:  # a late refusal of the previous token must not count for this one
                self._keys.cancel_requests()
            self._token = token
            self.refusal = None
            self._offer = (token, addresses)
            self._offer_at = now
            self._offers = 0

    def handle_key_record(self, item: Item, source: HostId | None, now: float) -> None:
        """Process the record that announces a ring key. If this host lacks the key, ask the sender for it."""
        lacks = isinstance(item.body, RingKeyFacts) and self._keys.note_key_record(
            item.version, item.body, now
        )
        if lacks and source is not None:
            self.ask(source, now)

    def tick(self, alive: Iterable[HostId], now: float) -> None:
        """Ask some ``alive`` hosts again for a missing ring key, and repeat any unanswered join request."""
        if self._keys.is_key_request_due(now):
            addresses = self._addresses()
            peers = [host for host in alive if host in addresses]
            for host in self._rng.sample(peers, min(ASKED_AT_ONCE, len(peers))):
                self.ask(host, now)
        if self._offer is not None and now >= self._offer_at:
            self._offers += 1
            pause_s = OFFER_EVERY_S if self._offers < OFFER_SLOWLY_AFTER else OFFER_SLOWLY_AFTER
            self._offer_at = now + pause_s
            token, seeds = self._offer
            for address in seeds:
                self._send(self._keys.ask_to_join(token, self._public, now), address)

    def note_unknown_key(self, source: Address, now: float) -> None:
        """Note a datagram that was encrypted with an unknown ring key, and ask its sender for that key."""
        self.last_unknown_key = source, now
        if self._unknown_key_limit.take(now):
            self.request_key_from(source, now)

    def request_key_from(self, address: Address, now: float) -> None:
        """Request the ring key from ``address``.

        If this host knows no members yet, it sends a join request with its latest token.
        """
        addresses = self._addresses()
        for host in [host for host, at in addresses.items() if at == address][-ASKED_AT_ONCE:]:
            self.ask(host, now)
        if not addresses:
            self._send(self._keys.ask_to_join(self._token or self._keys.key, self._public, now), address)

    def ask(self, host: HostId, now: float, address: Address | None = None) -> None:
        """Request the ring key from one member, if its public key and address are known."""
        address = address or self._addresses().get(host)
        if host in self._authority.expelled or not self._authority.has_key(host, self._keys.public(host)):
            return
        if address is not None and (question := self._keys.ask(host, now)) is not None:
            self._send(question, address)

    def rotation_due(self, me: HostId, alive: Iterable[HostId], now: float) -> bool:
        """Return whether ``me`` should replace the ring key because an expelled host may have it.

        That happens after expulsions on both sides of a partition, for example. Hosts wait for different
        times, in order of id, so that normally only one creates a key. Call periodically.
        """
        if self._gate.current or not (self._authority.expelled or self._keys.version.incarnation):
            self._due_since = math.inf
            return False
        self._due_since = min(self._due_since, now)
        waited_s = now - self._due_since
        if not self._keys.can_create_key(self._authority):
            # The version of this host's ring key may count an expulsion whose records never arrive, for
            # example because the expelled host made the key. Lower the version, so that another ring key can
            # replace this key.
            if waited_s >= LOST_AFTER_S:
                self._keys.demote_own_key_version()
            return False
        wait_s = LOST_AFTER_S if self._gate.key_covers_expulsions else DUE_AFTER_S
        return waited_s >= wait_s + NEXT_MAKER_S * sum(host < me for host in alive)
