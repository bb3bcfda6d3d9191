"""The ring key: which one is the cluster's, since when this host sends with it, and how a host that lacks it gets it.

A record (Kind.RING_KEY) tells everybody *which* key is the cluster's, and goes the way of all news. The key
itself goes from host to host: who lacks it asks one that has it (wire/ringask.py), and is answered under the
key that the two have in common. So a host that was off during any number of rotations gets back by itself.
Who is given the key is decided in gate.py.

A new key is read at once and sent with USE_AFTER_S later, when the others have it; the former one is read for KEEP_S more.
After an expulsion the former one is dropped at once: who is late is not understood, and asks.

Expulsions count first in a key's version. The operator has signed that number, so an expelled host cannot make a key that
stands above the one that was made without it."""

import hashlib
import math
from collections import OrderedDict
from collections.abc import Callable, Container
from typing import NamedTuple

from meshd.config import INCARNATION_MAX
from meshd.model import ID_BYTES, HostId, Item, Kind, RingKeyFacts, Version
from meshd.node.authority import Authority, Trust
from meshd.wire.errors import WireError
from meshd.wire.header import NONCE_BYTES, Type
from meshd.wire.hostkeys import expulsion, pair_key
from meshd.wire.keys import RING_KEYS_MAX, SECRET_BYTES, Keyring, RingKey
from meshd.wire.ringask import (
    QUESTION_BYTES,
    Answer,
    Given,
    Question,
    open_answer,
    open_question,
    question_of,
    seal_answer,
    seal_question,
)

USE_AFTER_S = 2.0  # from the record to sending with the key: it is everywhere by then
KEEP_S = 60.0  # the former key is read for so long
ASK_AGAIN_S = 0.25
QUESTIONS_OPEN = 256
QUESTION_S = 5.0

FOUNDING = Version(0, 0, bytes(ID_BYTES))
"""Version of the key that the cluster began with."""


class Reply(NamedTuple):
    """What an answer came to."""

    answer: Answer | None  # None: it brought a key that no trusted operator has proved
    host: HostId  # who answered; b"" for the answer to a token


class _Asked(NamedTuple):
    """An open question."""

    key: bytes  # of its answer
    at: float
    host: HostId  # b"" where it was asked with a token


class RingKeys:
    """The ring keys of one host. After each call that takes ``now``, ``ring`` may be another one."""

    def __init__(
        self, me: HostId, trust: Trust, ring: Keyring, entropy: Callable[[int], bytes], now: float
    ) -> None:
        self._me = me
        self._trust = trust
        self._entropy = entropy
        self._given = Given(FOUNDING, ring.primary, bytes(ID_BYTES), b"")
        self._others = dict.fromkeys(ring.keys[1:], math.inf)  # also read -> until when
        self._use_at = now
        self._publics: dict[HostId, bytes] = {}
        self._questions: OrderedDict[bytes, _Asked] = OrderedDict()
        self._wanted = FOUNDING
        self._ask_at = math.inf

    # --- which keys -----------------------------------------------------------------------------------------
    @property
    def version(self) -> Version:
        """Of the ring key that this host has."""
        return self._given.version

    @property
    def key(self) -> RingKey:
        """The newest ring key that this host has."""
        return self._given.key

    def ring(self, now: float) -> Keyring:
        """Return the keys to read, the one to send with first."""
        self._others = {key: until for key, until in self._others.items() if until > now}
        keys = [self._given.key, *self._others]
        if now >= self._use_at:
            self._use_at = math.inf
        if self._use_at < math.inf and self._others:
            keys[:2] = keys[1], keys[0]
        return Keyring(tuple(keys[:RING_KEYS_MAX]))

    def deadline(self) -> float:
        """Monotonic seconds when ``ring`` changes, or ``due_to_ask`` is to be called; may be inf."""
        return min([self._ask_at, self._use_at, *self._others.values()])

    def keep_only(self, keys: Container[RingKey]) -> None:
        """Stop reading all former keys but these."""
        self._others = {key: until for key, until in self._others.items() if key in keys}

    def give_way(self) -> None:
        """Let any key with as many expulsions replace this host's."""
        self._given = self._given._replace(version=FOUNDING._replace(incarnation=self.version.incarnation))

    def can_make(self, authority: Authority) -> bool:
        """Return whether this host knows enough of the expulsions to make a key that replaces the present
        one. A host that is left out makes none: others that are left out would get it, and it could later
        become the cluster's."""
        known = max((body.number for body in authority.expelled.values()), default=0)
        return authority.complete and authority.on_record(self._me) and known >= self._wanted.incarnation

    def make(self, authority: Authority, now: float, wall_ms: int) -> Item:
        """Make a new ring key. The record is to be committed once the ring is on disk."""
        latest = max(authority.expelled.items(), key=lambda each: (each[1].number, each[0]), default=None)
        expelled, signature, number = bytes(ID_BYTES), b"", 0
        if latest is not None:
            expelled, signature, number = latest[0], latest[1].signature, latest[1].number
        same = self._wanted.counter + 1 if number == self._wanted.incarnation else 0
        version = Version(number, max(wall_ms, same), self._me)
        taken = {key.id for key in (self._given.key, *self._others)}
        key_id = next(each for each in iter(self._random_id, None) if each not in taken)
        key = RingKey(key_id, self._entropy(SECRET_BYTES))
        self._take(Given(version, key, expelled, signature), now, in_use=False)
        facts = RingKeyFacts(key.id, check(key), authority.without, expelled, signature, authority.stamp)
        return Item(Kind.RING_KEY, bytes(ID_BYTES), version, facts)

    def _random_id(self) -> int:
        return int.from_bytes(self._entropy(2), "big")

    def _take(self, given: Given, now: float, *, in_use: bool, joining: bool = False) -> None:
        alone = joining or given.version.incarnation > self._given.version.incarnation
        former = {self._given.key: math.inf, **self._others}
        former.pop(given.key, None)
        self._others = {} if alone else {key: min(until, now + KEEP_S) for key, until in former.items()}
        self._given = given
        self._use_at = now if alone or in_use else now + USE_AFTER_S
        if given.version >= self._wanted:
            self._wanted, self._ask_at = given.version, math.inf

    # --- what others say ------------------------------------------------------------------------------------
    def proved(self, version: Version, expelled: bytes, signature: bytes) -> bool:
        """Return whether a ring key's version can be right: the operator has expelled as many hosts as it counts, and
        later keys can stand above it."""
        text = expulsion(self._trust.cluster, expelled, version.incarnation)
        expelled_so_many = not version.incarnation or self._trust.signed(signature, text)
        return version.counter <= INCARNATION_MAX and expelled_so_many

    def told(self, version: Version, facts: RingKeyFacts, now: float) -> bool:
        """Take the record of the cluster's ring key, which is ``proved``. Return whether this host lacks that key."""
        if version <= self._given.version:
            return False
        for key in (self._given.key, *self._others):
            if (key.id, check(key)) == (facts.key_id, facts.check):  # from disk, before its record
                self._take(Given(version, key, facts.expelled, facts.signature), now, in_use=True)
                return False
        self._wanted, self._ask_at = max(version, self._wanted), now + ASK_AGAIN_S
        return True

    def know(self, host: HostId, public: bytes) -> None:
        """Note a host's public key. The first one stands, since a host's key never changes."""
        if public and host != self._me:
            self._publics.setdefault(host, public)

    def public(self, host: HostId) -> bytes:
        """Return a host's public key, b"" if it is not known."""
        return self._publics.get(host, b"")

    def _pair_key(self, host: HostId, ids: tuple[HostId, HostId]) -> bytes | None:
        """Return the key in common with ``host``; None where its own key is not known, or is no key."""
        try:
            return pair_key(self._trust.secret, self._publics[host], ids)
        except (KeyError, ValueError):
            return None

    # --- asking ---------------------------------------------------------------------------------------------
    def due_to_ask(self, now: float) -> bool:
        """Return whether somebody is to be asked for the cluster's ring key now."""
        if now < self._ask_at:
            return False
        self._ask_at = now + ASK_AGAIN_S
        return True

    def ask(self, host: HostId, now: float) -> bytes | None:
        """Make the question whether ``host`` has a newer ring key; None where its own key is not known."""
        key = self._pair_key(host, (self._me, host))
        return None if key is None else self._question(Type.KEY_ASK, 0, _Asked(key, now, host), b"")

    def ask_to_join(self, token: RingKey, public: bytes, now: float) -> bytes:
        """Make the question of a host that has a token with this key."""
        return self._question(Type.JOIN_ASK, token.id, _Asked(token.secret, now, b""), public)

    def _question(self, kind: Type, key_id: int, asked: _Asked, public: bytes) -> bytes:
        text = self._entropy(QUESTION_BYTES)
        self._questions[text] = asked
        if len(self._questions) > QUESTIONS_OPEN:
            self._questions.popitem(last=False)
        question = Question(text, self._given.version, public)
        return seal_question(kind, key_id, asked.key, self._me, question, self._entropy(NONCE_BYTES))

    def answered(self, datagram: bytes, now: float) -> Reply | None:
        """Take an answer. Return what it said, None where it brought nothing new. Raises WireError."""
        asked = self._questions.get(question_of(datagram))
        if asked is None or now - asked.at > QUESTION_S:
            raise WireError("not-asked")
        answer, given = open_answer(asked.key, datagram)
        del self._questions[question_of(datagram)]
        if answer > max(Answer):  # a later version's
            return None
        if answer not in (Answer.GIVEN, Answer.IN_USE):
            return Reply(Answer(answer), asked.host)
        joining = not asked.host and self._given.version == FOUNDING
        if not (joining or given.version > self._given.version):
            return None if asked.host else Reply(Answer(answer), b"")  # a token is accepted all the same
        if not self.proved(given.version, given.expelled, given.signature):
            return Reply(None, asked.host)
        self._take(given, now, in_use=answer == Answer.IN_USE, joining=joining)
        return Reply(Answer(answer), asked.host)

    def forget_questions(self) -> None:
        """Accept no answer to a question that is open: the host that was asked may have been expelled
        since."""
        self._questions.clear()

    # --- answering ------------------------------------------------------------------------------------------
    def read_question(self, host: HostId, datagram: bytes) -> tuple[bytes, Question]:
        """Verify a host's KEY_ASK. Return the key of its answer, and the question. Raises WireError."""
        if (key := self._pair_key(host, (host, self._me))) is None:
            raise WireError("no-host-key")
        return key, open_question(key, datagram)

    def answer(self, key: bytes, question: Question, refusal: Answer | None, now: float) -> bytes:
        """Make the answer to a question, under ``key``. ``refusal``: the verdict of Gate.refusal."""
        given = Given(FOUNDING, RingKey(0, bytes(SECRET_BYTES)), b"", b"")
        answer = refusal
        if answer is None:
            given, answer = self._given, Answer.GIVEN if now < self._use_at < math.inf else Answer.IN_USE
        return seal_answer(key, question.question, answer, given, self._entropy(NONCE_BYTES))


def check(key: RingKey) -> bytes:
    """Return 8 bytes by which a ring key is recognised, and which say nothing of it."""
    return hashlib.sha256(b"meshd/1 ring key" + key.secret).digest()[:8]
