"""The layouts of the greetings HELLO, HELLO_ACK and WHO, by which two hosts learn each other's session.

    HELLO      id 16 | session 16 | incarnation 8 | challenge 16 | zeros to the size of a HELLO_ACK
    HELLO_ACK  id 16 | session 16 | challenge 16 | incarnation known of you 8 | my incarnation 8
    WHO        nonce 12 of the datagram that could not be read

A HELLO is as long as its answer, and a WHO is no longer than any datagram that carries a probe, so a host
cannot be used to amplify traffic. Trailing bytes are ignored, so that a newer version can add fields.
hello_exchange.py decides which greetings to trust.
"""

import struct
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from meshd.config import HEADER_BYTES
from meshd.core.wire.errors import WireError
from meshd.core.wire.header import NONCE, NONCE_BYTES, PREFIX, VERSION, PayloadType
from meshd.core.wire.keys import RingKey, hello_key
from meshd.model import HostId, SessionId

CHALLENGE_BYTES = 16
_HELLO = struct.Struct(">16s16sQ16s")
_ACK = struct.Struct(">16s16s16sQQ")
HELLO_BODY_BYTES = _ACK.size


class Hello(NamedTuple):
    """The first datagram of a handshake, in which a host announces its session and incarnation."""

    host: HostId
    session: SessionId
    incarnation: int
    challenge: bytes


class HelloAck(NamedTuple):
    """The answer in a handshake. ``known`` is the requester's incarnation as the responder knows it, or 0."""

    host: HostId
    session: SessionId
    challenge: bytes
    known: int
    incarnation: int


def pack_hello(hello: Hello) -> bytes:
    """Pack the body of a handshake request (HELLO)."""
    return _HELLO.pack(*hello).ljust(HELLO_BODY_BYTES, b"\0")


def unpack_hello(body: bytes) -> Hello:
    """Read the body of a handshake request (HELLO).

    Raises WireError if the request is shorter than its answer, because answering would amplify traffic.
    """
    if len(body) < HELLO_BODY_BYTES:
        raise WireError("malformed", "HELLO")
    return Hello(*_HELLO.unpack_from(body))


def pack_ack(ack: HelloAck) -> bytes:
    """Pack the body of a handshake answer (HELLO_ACK)."""
    return _ACK.pack(*ack)


def unpack_ack(body: bytes) -> HelloAck:
    """Read the body of a handshake answer (HELLO_ACK). Raises WireError if it is too short."""
    if len(body) < _ACK.size:
        raise WireError("malformed", "HELLO_ACK")
    return HelloAck(*_ACK.unpack_from(body))


def seal_greeting(
    key: RingKey,
    kind: PayloadType,
    destination: bytes,
    tag: bytes,
    nonce: bytes,
    body: bytes,
    binding: bytes = b"",
) -> bytes:
    """Encrypt a handshake datagram. ``tag`` identifies the sender's session in the header.

    ``binding`` is authenticated but not sent, so the receiver must already know it.
    """
    header = PREFIX.pack(VERSION, kind, key.id) + destination + tag + nonce
    return header + AESGCM(hello_key(key, tag)).encrypt(nonce, body, header + binding)


def open_greeting(key: RingKey, sealed: bytes, binding: bytes = b"") -> bytes:
    """Verify and decrypt a handshake datagram, and return its body. Raises WireError."""
    header = sealed[:HEADER_BYTES]
    try:
        aead = AESGCM(hello_key(key, header[8:12]))
        return aead.decrypt(header[NONCE], sealed[HEADER_BYTES:], header + binding)
    except InvalidTag:
        raise WireError("bad-tag") from None


def unpack_unknown_session_reply(body: bytes) -> bytes:
    """Return the nonce that an "unknown session" reply (WHO) quotes. Raises WireError if it is too short."""
    if len(body) < NONCE_BYTES:
        raise WireError("malformed", "WHO")
    return body[:NONCE_BYTES]
