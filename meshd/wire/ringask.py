"""The datagrams by which a host gets the cluster's ring key from another one: KEY_ASK or JOIN_ASK, then KEY_GIVE.

    question  header 24 | asker's id 16 | sealed: question 16, version held 32, asker's public key 32, zeros | tag 16
    answer    header 24 | question 16   | sealed: answer 1, version 32, key id 2, key 32, expelled 16, signature 64 | tag 16

A KEY_ASK and its answer are sealed under the key that the two hosts have in common (hostkeys.py). A JOIN_ASK and its answer
are sealed under an invitation's key, whose id is in the header. A question is as long as its answer, so that nobody can use
a host to multiply traffic. Decides layout only; node/gate.py decides who gets what."""

import enum
import struct
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from meshd.config import HEADER_BYTES
from meshd.model import ID_BYTES, HostId, Version
from meshd.wire.errors import WireError
from meshd.wire.header import NOBODY, NONCE, NONCE_BYTES, PREFIX, VERSION, Type
from meshd.wire.keys import RingKey

QUESTION_BYTES = 16
_QUESTION = struct.Struct(">16sQQ16s32s")
_ANSWER = struct.Struct(">BQQ16sH32s16s64s")
_CLEAR = slice(HEADER_BYTES, HEADER_BYTES + ID_BYTES)
_SEALED = slice(HEADER_BYTES + ID_BYTES, None)
_NO_TAG = bytes(4)


class Answer(enum.IntEnum):
    """What becomes of a question."""

    GIVEN = 0  # others begin to send with it in a moment
    IN_USE = 1  # others send with it
    USED_UP = 2  # the invitation was for one host, and another has come by it
    EXPIRED = 3
    REVOKED = 4  # earlier versions ignore this answer and the following ones
    OUTDATED = 5  # the token was made under an earlier ring key
    NOT_ADMITTED = 6
    FORGOTTEN = 7
    EXPELLED = 8


class Question(NamedTuple):
    """``question``: random bytes that the answer repeats. ``version``: of the ring key that the asker has."""

    question: bytes
    version: Version
    public: bytes


class Given(NamedTuple):
    """A ring key, which is the cluster's in this ``version``. ``expelled``, ``signature``: as in RingKeyFacts."""

    version: Version
    key: RingKey
    expelled: bytes = b""
    signature: bytes = b""


def seal_question(
    kind: Type, key_id: int, key: bytes, asker: HostId, question: Question, nonce: bytes
) -> bytes:
    """Make a question. ``key_id``: the invitation's, otherwise 0."""
    text, version, public = question
    body = _QUESTION.pack(text, *version, public).ljust(_ANSWER.size, b"\0")
    return _seal(kind, key_id, key, asker, body, nonce)


def asker_of(datagram: bytes) -> HostId:
    """Return who says that it asks. Raises WireError for a datagram shorter than its answer."""
    if len(datagram) < HEADER_BYTES + ID_BYTES + _ANSWER.size + 16:
        raise WireError("short")
    return datagram[_CLEAR]


def open_question(key: bytes, datagram: bytes) -> Question:
    """Verify a question that ``asker_of`` has read. Raises WireError."""
    text, *version, public = _QUESTION.unpack_from(_open(key, datagram))
    return Question(text, Version(*version), public)


def seal_answer(key: bytes, question: bytes, answer: Answer, given: Given, nonce: bytes) -> bytes:
    """Make an answer."""
    version, ring_key, expelled, signature = given
    body = _ANSWER.pack(answer, *version, ring_key.id, ring_key.secret, expelled, signature)
    return _seal(Type.KEY_GIVE, 0, key, question, body, nonce)


def question_of(datagram: bytes) -> bytes:
    """Return which question this answers."""
    return datagram[_CLEAR]


def open_answer(key: bytes, datagram: bytes) -> tuple[int, Given]:
    """Verify an answer. Raises WireError."""
    body = _open(key, datagram)
    if len(body) < _ANSWER.size:
        raise WireError("malformed", "KEY_GIVE")
    answer, incarnation, counter, writer, key_id, secret, expelled, signature = _ANSWER.unpack_from(body)
    given = Given(Version(incarnation, counter, writer), RingKey(key_id, secret), expelled, signature)
    return answer, given


def _seal(kind: Type, key_id: int, key: bytes, clear: bytes, body: bytes, nonce: bytes) -> bytes:
    header = PREFIX.pack(VERSION, kind, key_id) + NOBODY + _NO_TAG + nonce[:NONCE_BYTES]
    return header + clear + AESGCM(key).encrypt(header[NONCE], body, header + clear)


def _open(key: bytes, datagram: bytes) -> bytes:
    try:
        return AESGCM(key).decrypt(datagram[NONCE], datagram[_SEALED], datagram[: _CLEAR.stop])
    except (InvalidTag, ValueError):
        raise WireError("bad-tag") from None
