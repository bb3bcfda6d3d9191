"""Tracks the cluster's ring key, switches to a new one, and fetches it if this host lacks it.

A gossiped record (Kind.RING_KEY) announces *which* key is current. A host that lacks the key itself requests
it from a peer (wire/key_exchange.py), which encrypts the answer with a key that only those two hosts share.
So a host that was off during any number of rotations recovers by itself. gate.py decides which hosts get the
key.

A new key is accepted at once, and used for sending after USE_AFTER_S, when the other hosts have it. The
previous key is still accepted for KEEP_S. After an expulsion, the previous key is dropped at once, and a host
that still uses it must request the new one.

The number of expulsions is the most significant part of a key's version. The operator signs that number, so
an expelled host cannot create a key with a higher version than the key made after its expulsion.
"""

import hashlib
import math
from collections import OrderedDict
from collections.abc import Callable, Container
from typing import NamedTuple

from meshd.config import INCARNATION_MAX
from meshd.core.node.authority import MembershipAuthority, TrustCredentials
from meshd.core.wire.errors import WireError
from meshd.core.wire.header import NONCE_BYTES, PayloadType
from meshd.core.wire.hostkeys import derive_pairwise_key, expulsion_text_to_sign
from meshd.core.wire.key_exchange import (
    QUESTION_BYTES,
    KeyRequest,
    KeyRequestStatus,
    VersionedKey,
    open_answer,
    open_request,
    request_id_of,
    seal_answer,
    seal_request,
)
from meshd.core.wire.keys import RING_KEYS_MAX, SECRET_BYTES, Keyring, RingKey
from meshd.model import ID_BYTES, HostId, Item, Kind, RingKeyFacts, Version

# The delay between publishing a new key's record and sending with that key, so that all hosts have it.
USE_AFTER_S = 2.0
KEEP_S = 60.0  # after a rotation, the previous ring key is still accepted for this long
ASK_AGAIN_S = 0.25
QUESTIONS_OPEN = 256
QUESTION_S = 5.0

FOUNDING = Version(0, 0, bytes(ID_BYTES))
"""Version of the key that the cluster began with."""


class Reply(NamedTuple):
    """The outcome of a key request."""

    # The answer code; None if the enclosed ring key's version lacks a valid operator signature.
    answer: KeyRequestStatus | None
    host: HostId  # the host that answered; b"" if the request was made with a join token


class _SentRequest(NamedTuple):
    """A pending key request."""

    key: bytes  # the key that decrypts the answer
    at: float
    host: HostId  # the host that was asked; b"" if the request was made with a join token


class RingKeys:
    """The ring keys of one host. Any call that takes ``now`` may change the result of ``ring``."""

    def __init__(
        self, me: HostId, trust: TrustCredentials, ring: Keyring, entropy: Callable[[int], bytes], now: float
    ) -> None:
        self._me = me
        self._trust = trust
        self._entropy = entropy
        self._current = VersionedKey(FOUNDING, ring.primary, bytes(ID_BYTES), b"")
        # The former ring keys that are still accepted, each with its expiry time.
        self._former_keys = dict.fromkeys(ring.keys[1:], math.inf)
        self._ring = ring  # the last result of ``ring``
        self._use_at = now
        self._public_keys: dict[HostId, bytes] = {}
        self._requests: OrderedDict[bytes, _SentRequest] = OrderedDict()
        self._wanted = FOUNDING
        self._ask_at = math.inf

    # --- which keys -----------------------------------------------------------------------------------------
    @property
    def version(self) -> Version:
        """The version of this host's newest ring key."""
        return self._current.version

    @property
    def key(self) -> RingKey:
        """The newest ring key that this host has."""
        return self._current.key

    def ring(self, now: float) -> Keyring:
        """Return the ring keys that this host accepts. The first is the key to encrypt with."""
        if not self._former_keys and self._use_at == math.inf and self._ring.keys == (self._current.key,):
            return self._ring  # the usual case, which every datagram asks for
        self._former_keys = {key: until for key, until in self._former_keys.items() if until > now}
        keys = [self._current.key, *self._former_keys]
        if now >= self._use_at:
            self._use_at = math.inf
        if self._use_at < math.inf and self._former_keys:
            keys[:2] = keys[1], keys[0]
        self._ring = Keyring(tuple(keys[:RING_KEYS_MAX]))
        return self._ring

    def deadline(self) -> float:
        """When the keyring next changes or a key request is due, in monotonic seconds; may be inf."""
        return min([self._ask_at, self._use_at, *self._former_keys.values()])

    def keep_only(self, keys: Container[RingKey]) -> None:
        """Stop accepting the former ring keys that are not in ``keys``."""
        self._former_keys = {key: until for key, until in self._former_keys.items() if key in keys}

    def demote_own_key_version(self) -> None:
        """Lower the version of this host's ring key, so that any key made after as many expulsions wins."""
        self._current = self._current._replace(
            version=FOUNDING._replace(incarnation=self.version.incarnation)
        )

    def can_create_key(self, authority: MembershipAuthority) -> bool:
        """Return whether this host may create a ring key: it is on the roll and has all expulsion records.

        If a host that is not on the roll created a key, other hosts that are not on the roll would get that
        key, and it could later become the cluster's key.
        """
        known = max((body.number for body in authority.expelled.values()), default=0)
        return authority.complete and authority.is_admitted(self._me) and known >= self._wanted.incarnation

    def make(self, authority: MembershipAuthority, now: float, wall_ms: int) -> Item:
        """Make a new ring key and return its record. Save the keyring before committing the record."""
        latest = max(authority.expelled.items(), key=lambda each: (each[1].number, each[0]), default=None)
        expelled = bytes(ID_BYTES)
        signature = b""
        number = 0
        if latest is not None:
            expelled = latest[0]
            signature = latest[1].signature
            number = latest[1].number
        same = self._wanted.counter + 1 if number == self._wanted.incarnation else 0
        version = Version(number, max(wall_ms, same), self._me)
        taken = {key.id for key in (self._current.key, *self._former_keys)}
        while (key_id := int.from_bytes(self._entropy(2), "big")) in taken:
            continue
        key = RingKey(key_id, self._entropy(SECRET_BYTES))
        self._adopt_ring_key(VersionedKey(version, key, expelled, signature), now, in_use=False)
        facts = RingKeyFacts(
            key.id, key_fingerprint(key), authority.without, expelled, signature, authority.stamp
        )
        return Item(Kind.RING_KEY, bytes(ID_BYTES), version, facts)

    def _adopt_ring_key(
        self, given: VersionedKey, now: float, *, in_use: bool, joining: bool = False
    ) -> None:
        alone = joining or given.version.incarnation > self._current.version.incarnation
        former = {self._current.key: math.inf, **self._former_keys}
        former.pop(given.key, None)
        self._former_keys = {} if alone else {key: min(until, now + KEEP_S) for key, until in former.items()}
        self._current = given
        self._use_at = now if alone or in_use else now + USE_AFTER_S
        if given.version >= self._wanted:
            self._wanted, self._ask_at = given.version, math.inf

    # --- other hosts' records -------------------------------------------------------------------------------
    def is_version_signed(self, version: Version, expelled: bytes, signature: bytes) -> bool:
        """Return whether a ring key's version (number of expulsions, counter, creator) is valid.

        The operator must have signed the number of expulsions, and the counter must be low enough for later
        keys to exceed it.
        """
        text = expulsion_text_to_sign(self._trust.cluster, expelled, version.incarnation)
        expelled_so_many = not version.incarnation or self._trust.signed(signature, text)
        return version.counter <= INCARNATION_MAX and expelled_so_many

    def note_key_record(self, version: Version, facts: RingKeyFacts, now: float) -> bool:
        """Process a ring key record whose version was verified. Return whether this host lacks that key."""
        if version <= self._current.version:
            return False
        for key in (self._current.key, *self._former_keys):
            # This host may have the announced key already: the keyring on disk stores keys without versions.
            if (key.id, key_fingerprint(key)) == (facts.key_id, facts.check):
                self._adopt_ring_key(
                    VersionedKey(version, key, facts.expelled, facts.signature), now, in_use=True
                )
                return False
        self._wanted, self._ask_at = max(version, self._wanted), now + ASK_AGAIN_S
        return True

    def remember_public_key(self, host: HostId, public: bytes) -> None:
        """Remember a host's public key. Later keys are ignored, since a host's key never changes."""
        if public and host != self._me:
            self._public_keys.setdefault(host, public)

    def public(self, host: HostId) -> bytes:
        """Return a host's public key, b"" if it is not known."""
        return self._public_keys.get(host, b"")

    def _pair_key(self, host: HostId, ids: tuple[HostId, HostId]) -> bytes | None:
        """Return the key that only this host and ``host`` share.

        Returns None if the public key of ``host`` is unknown or invalid.
        """
        try:
            return derive_pairwise_key(self._trust.secret, self._public_keys[host], ids)
        except (KeyError, ValueError):
            return None

    # --- asking ---------------------------------------------------------------------------------------------
    def is_key_request_due(self, now: float) -> bool:
        """Return whether it is time to request the cluster's ring key again."""
        if now < self._ask_at:
            return False
        self._ask_at = now + ASK_AGAIN_S
        return True

    def ask(self, host: HostId, now: float) -> bytes | None:
        """Build a request to ``host`` for a newer ring key. None if that host's public key is unknown."""
        key = self._pair_key(host, (self._me, host))
        return (
            None
            if key is None
            else self._build_request(PayloadType.KEY_ASK, 0, _SentRequest(key, now, host), b"")
        )

    def ask_to_join(self, token: RingKey, public: bytes, now: float) -> bytes:
        """Build a request for the ring key that is authenticated by a token."""
        return self._build_request(
            PayloadType.JOIN_ASK, token.id, _SentRequest(token.secret, now, b""), public
        )

    def _build_request(self, kind: PayloadType, key_id: int, asked: _SentRequest, public: bytes) -> bytes:
        text = self._entropy(QUESTION_BYTES)
        self._requests[text] = asked
        if len(self._requests) > QUESTIONS_OPEN:
            self._requests.popitem(last=False)
        question = KeyRequest(text, self._current.version, public)
        return seal_request(kind, key_id, asked.key, self._me, question, self._entropy(NONCE_BYTES))

    def answered(self, datagram: bytes, now: float) -> Reply | None:
        """Process the answer to a request for the ring key, and adopt the enclosed key if it is newer.

        Returns the outcome, or None if the answer changes nothing. Raises WireError.
        """
        asked = self._requests.get(request_id_of(datagram))
        if asked is None or now - asked.at > QUESTION_S:
            raise WireError("not-asked")
        answer, given = open_answer(asked.key, datagram)
        del self._requests[request_id_of(datagram)]
        if answer > max(KeyRequestStatus):  # an answer code from a later version of meshd
            return None
        if answer not in (KeyRequestStatus.GIVEN, KeyRequestStatus.IN_USE):
            return Reply(KeyRequestStatus(answer), asked.host)
        joining = not asked.host and self._current.version == FOUNDING
        if not (joining or given.version > self._current.version):
            # The key is not newer than this host's, but a join request still counts as accepted.
            return None if asked.host else Reply(KeyRequestStatus(answer), b"")
        if not self.is_version_signed(given.version, given.expelled, given.signature):
            return Reply(None, asked.host)
        self._adopt_ring_key(given, now, in_use=answer == KeyRequestStatus.IN_USE, joining=joining)
        return Reply(KeyRequestStatus(answer), asked.host)

    def cancel_requests(self) -> None:
        """Drop all pending ring key requests, so that late answers to them are ignored."""
        self._requests.clear()

    # --- answering ------------------------------------------------------------------------------------------
    def read_request(self, host: HostId, datagram: bytes) -> tuple[bytes, KeyRequest]:
        """Verify a host's request for the ring key. Raises WireError.

        Return the key with which to encrypt the answer, and the decoded request.
        """
        if (key := self._pair_key(host, (host, self._me))) is None:
            raise WireError("no-host-key")
        return key, open_request(key, datagram)

    def answer(self, key: bytes, question: KeyRequest, refusal: KeyRequestStatus | None, now: float) -> bytes:
        """Build the answer to a ring key request, encrypted with ``key``.

        The answer carries the ring key if ``refusal`` is None, and otherwise the reason for refusing.
        """
        given = VersionedKey(FOUNDING, RingKey(0, bytes(SECRET_BYTES)), b"", b"")
        answer = refusal
        if answer is None:
            given = self._current
            answer = KeyRequestStatus.GIVEN if now < self._use_at < math.inf else KeyRequestStatus.IN_USE
        return seal_answer(key, question.question, answer, given, self._entropy(NONCE_BYTES))


def key_fingerprint(key: RingKey) -> bytes:
    """Return an 8-byte hash that identifies a ring key without revealing it."""
    return hashlib.sha256(b"meshd/1 ring key" + key.secret).digest()[:8]
