"""The handshake of a stream: a 104-byte greeting each way, after which both ends have the same two keys.

    header 24 | sealed (id 16 | session 16 | challenge 16 | 16 more) | tag 16
    "16 more": the initiator sends the host id that it expects, or zeros; the responder echoes the challenge

The keys depend on both challenges, so replaying a greeting gains nothing. stream.py handles the encrypted
frames that follow.
"""

from collections.abc import Callable
from typing import NamedTuple

from meshd.config import HEADER_BYTES, TAG_BYTES
from meshd.core.wire.errors import WireError
from meshd.core.wire.header import NOBODY, NONCE_BYTES, TAG_SIZE, VERSION, PayloadType, session_header_tags
from meshd.core.wire.hello import CHALLENGE_BYTES, open_greeting, seal_greeting
from meshd.core.wire.keys import Keyring, RingKey, stream_keys
from meshd.model import ID_BYTES, HostId, SessionId

ANYBODY = bytes(ID_BYTES)
GREETING_BYTES = HEADER_BYTES + 2 * ID_BYTES + 2 * CHALLENGE_BYTES + TAG_BYTES

Refuses = Callable[[HostId, int], str]
"""A callback that takes a connecting host and its ring key's id, and returns why it is refused, or ""."""


class HandshakeResult(NamedTuple):
    """The result of a handshake: the peer, a key for each direction, and the ``reply`` to send."""

    peer: HostId
    send: bytes
    receive: bytes
    reply: bytes


class Handshake:
    """One end of a TCP stream's handshake.

    If ``expect`` is set, the connecting end accepts only that host.
    """

    def __init__(
        self,
        host: HostId,
        session: SessionId,
        keyring: Keyring,
        entropy: Callable[[int], bytes],
        *,
        initiates: bool,
        expect: HostId | None,
        refuses: Refuses | None = None,
    ) -> None:
        self._host = host
        self._session = session
        self._keyring = keyring
        self._entropy = entropy
        self._expect = expect
        self._refuses = refuses
        self._initiates = initiates
        self._challenge = entropy(CHALLENGE_BYTES)

    def greeting(self) -> bytes:
        """Build the first handshake message, which the connecting end sends."""
        return self._seal(self._keyring.primary, PayloadType.STREAM_HELLO, self._expect or ANYBODY, b"")

    def read(self, greeting: bytes) -> HandshakeResult:
        """Verify the other end's handshake message, which has GREETING_BYTES bytes. Raises WireError.

        The connecting end can trust the result. The accepting end cannot until the first frame decrypts with
        the agreed key, because the message may be a replay.
        """
        if greeting[0] != VERSION:
            raise WireError("version")
        if greeting[1] != (PayloadType.STREAM_ANSWER if self._initiates else PayloadType.STREAM_HELLO):
            raise WireError("type")
        key = self._keyring.key_of(greeting)
        body = open_greeting(key, greeting, self._host + self._session if self._initiates else b"")
        host, session, challenge, more = (body[at : at + ID_BYTES] for at in range(0, len(body), ID_BYTES))
        if host == self._host:
            raise WireError("own-id")
        if self._refuses is not None and (reason := self._refuses(host, key.id)):
            raise WireError(reason)
        if self._initiates:  # the responder must echo this end's challenge
            if more != self._challenge:
                raise WireError("not-asked")
            if self._expect not in (None, host):
                raise WireError("wrong-host")
            ids = (self._host, host)
            sessions = (self._session, session)
            return HandshakeResult(host, *stream_keys(key, ids, sessions, (self._challenge, challenge)), b"")
        if more not in (ANYBODY, self._host):
            raise WireError("wrong-host")
        ids = (host, self._host)
        sessions = (session, self._session)
        receive, send = stream_keys(key, ids, sessions, (challenge, self._challenge))
        # Encrypt the answer with the ring key that the connecting host used, even if this host normally sends
        # with another key.
        reply = self._seal(key, PayloadType.STREAM_ANSWER, challenge, host + session)
        return HandshakeResult(host, send, receive, reply)

    def _seal(self, key: RingKey, kind: PayloadType, more: bytes, binding: bytes) -> bytes:
        tag = session_header_tags(self._session)[:TAG_SIZE]
        body = self._host + self._session + self._challenge + more
        return seal_greeting(key, kind, NOBODY, tag, self._entropy(NONCE_BYTES), body, binding)
