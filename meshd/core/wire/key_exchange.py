"""The layouts of the datagrams that transfer the ring key: KEY_ASK or JOIN_ASK, answered by KEY_GIVE.

    request  header 24 | requester's id 16 | sealed | tag 16
             sealed: request id 16, version held 32, requester's public key 32, zeros
    answer   header 24 | request id 16 | sealed | tag 16
             sealed: answer 1, version 32, key id 2, key 32, expelled 16, signature 64

A KEY_ASK and its answer are encrypted with the two hosts' pairwise key (hostkeys.py). A JOIN_ASK and its
answer are encrypted with a token's key, whose id is in the request's header. A request is as long as its
answer, so a host cannot be used to amplify traffic. node/gate.py decides which hosts get the key.
"""

import enum
import struct
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from meshd.config import HEADER_BYTES
from meshd.core.wire.errors import WireError
from meshd.core.wire.header import NOBODY, NONCE, NONCE_BYTES, PREFIX, VERSION, PayloadType
from meshd.core.wire.keys import RingKey
from meshd.model import ID_BYTES, HostId, Version

QUESTION_BYTES = 16
_QUESTION = struct.Struct(">16sQQ16s32s")
_ANSWER = struct.Struct(">BQQ16sH32s16s64s")
_CLEAR = slice(HEADER_BYTES, HEADER_BYTES + ID_BYTES)
_SEALED = slice(HEADER_BYTES + ID_BYTES, None)
_NO_TAG = bytes(4)


class KeyRequestStatus(enum.IntEnum):
    """The outcome of a request for the ring key."""

    GIVEN = 0  # the ring key is enclosed, and the cluster will start sending with it shortly
    IN_USE = 1  # the ring key is enclosed, and the cluster already sends with it
    USED_UP = 2  # the join token was for a single host, and another host has used it
    EXPIRED = 3
    REVOKED = 4  # the token was revoked. Earlier versions ignore this value and all higher ones
    OUTDATED = 5  # the join token was made before the last rotation of the ring key
    NOT_ADMITTED = 6
    FORGOTTEN = 7
    EXPELLED = 8
    # The requester is marked as forgotten, but an expelled host may have forged the mark (node/dismissal.py).
    FORGOTTEN_UNCONFIRMED = 9


class KeyRequest(NamedTuple):
    """A request for the ring key."""

    question: bytes  # random bytes that the answer echoes
    version: Version  # the version of the ring key that the requester holds
    public: bytes


class VersionedKey(NamedTuple):
    """A ring key with its version, which includes the number of expulsions so far.

    ``signature`` proves that number: it is the operator's signature of the latest expulsion, that of the host
    ``expelled``.
    """

    version: Version
    key: RingKey
    expelled: bytes = b""
    signature: bytes = b""


def seal_request(
    kind: PayloadType, key_id: int, key: bytes, asker: HostId, question: KeyRequest, nonce: bytes
) -> bytes:
    """Build a request for the ring key. ``key_id`` identifies the join token, or is 0 if none is used."""
    text, version, public = question
    body = _QUESTION.pack(text, *version, public).ljust(_ANSWER.size, b"\0")
    return _encrypt_datagram(kind, key_id, key, asker, body, nonce)


def requester_of(datagram: bytes) -> HostId:
    """Return the unverified id of the requester. Raises WireError if the request is too short."""
    if len(datagram) < HEADER_BYTES + ID_BYTES + _ANSWER.size + 16:
        raise WireError("short")
    return datagram[_CLEAR]


def open_request(key: bytes, datagram: bytes) -> KeyRequest:
    """Verify and decrypt a request. Call ``requester_of`` first, to check the length. Raises WireError."""
    text, *version, public = _QUESTION.unpack_from(_decrypt_datagram(key, datagram))
    return KeyRequest(text, Version(*version), public)


def seal_answer(
    key: bytes, question: bytes, answer: KeyRequestStatus, given: VersionedKey, nonce: bytes
) -> bytes:
    """Build the answer to a key request."""
    version, ring_key, expelled, signature = given
    body = _ANSWER.pack(answer, *version, ring_key.id, ring_key.secret, expelled, signature)
    return _encrypt_datagram(PayloadType.KEY_GIVE, 0, key, question, body, nonce)


def request_id_of(datagram: bytes) -> bytes:
    """Return the random bytes that identify the request that this datagram answers."""
    return datagram[_CLEAR]


def open_answer(key: bytes, datagram: bytes) -> tuple[int, VersionedKey]:
    """Decrypt the answer to a ring key request. Returns (answer code, enclosed key). Raises WireError."""
    body = _decrypt_datagram(key, datagram)
    if len(body) < _ANSWER.size:
        raise WireError("malformed", "KEY_GIVE")
    answer, incarnation, counter, writer, key_id, secret, expelled, signature = _ANSWER.unpack_from(body)
    given = VersionedKey(Version(incarnation, counter, writer), RingKey(key_id, secret), expelled, signature)
    return answer, given


def _encrypt_datagram(
    kind: PayloadType, key_id: int, key: bytes, clear: bytes, body: bytes, nonce: bytes
) -> bytes:
    header = PREFIX.pack(VERSION, kind, key_id) + NOBODY + _NO_TAG + nonce[:NONCE_BYTES]
    return header + clear + AESGCM(key).encrypt(header[NONCE], body, header + clear)


def _decrypt_datagram(key: bytes, datagram: bytes) -> bytes:
    try:
        return AESGCM(key).decrypt(datagram[NONCE], datagram[_SEALED], datagram[: _CLEAR.stop])
    except (InvalidTag, ValueError):
        raise WireError("bad-tag") from None
