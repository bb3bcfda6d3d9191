"""The exchange of HELLO, HELLO_ACK and WHO, by which two hosts learn each other's session.

A WHO says that a datagram came from an unknown session, and asks for a HELLO. A HELLO may be a replay, but a
HELLO_ACK cannot be, because it echoes a fresh challenge. All three are encrypted with random nonces under a
key of the sender's session (keys.py, hello_key). An answer uses the same ring key as the request, because a
requester that was off during a rotation lacks the new one. hello.py has the layouts.
"""

from collections import OrderedDict
from collections.abc import Callable

from meshd.config import HEADER_BYTES, TAG_BYTES
from meshd.core.wire.errors import WireError
from meshd.core.wire.header import (
    NOBODY,
    NONCE,
    NONCE_BYTES,
    SOURCE,
    TAG_SIZE,
    PayloadType,
    session_header_tags,
)
from meshd.core.wire.hello import (
    CHALLENGE_BYTES,
    Hello,
    HelloAck,
    open_greeting,
    pack_ack,
    pack_hello,
    seal_greeting,
    unpack_ack,
    unpack_hello,
    unpack_unknown_session_reply,
)
from meshd.core.wire.keys import Keyring, RingKey
from meshd.core.wire.opened import HandshakeCompleted, HandshakeRequest, Opened, UnknownSessionReply
from meshd.core.wire.rate import TokenBucket
from meshd.core.wire.replay import ReplayWindow
from meshd.core.wire.sessions import Sessions
from meshd.model import Address, HostId, SessionId

WHO_PER_S = 20.0  # rate limit, across all sources, on the replies (WHO) to datagrams from unknown sessions
# Rate limit, across all sources, on the handshake requests (HELLO) that this host processes.
HELLO_PER_S = 500.0
CHALLENGES_OPEN = 1024  # the most unanswered handshake requests to remember; the oldest are forgotten first
# Time limit for the answer to a handshake request, so that a delayed answer cannot override newer state.
CHALLENGE_S = 5.0


class HelloExchange:
    """Runs the UDP handshakes of this host's session, and records peers' sessions in ``sessions``."""

    def __init__(
        self,
        host: HostId,
        session: SessionId,
        sessions: Sessions,
        entropy: Callable[[int], bytes],
        incarnation: Callable[[], int],
        known_incarnation: Callable[[HostId], int],
    ) -> None:
        self._host = host
        self._session = session
        self._sessions = sessions
        self._entropy = entropy
        self._incarnation = incarnation
        self._known_incarnation = known_incarnation
        source = session_header_tags(session)
        self._tag = source[:TAG_SIZE]
        self._session_tag = source[TAG_SIZE:]
        self._binding = host + session
        self._open_challenges: OrderedDict[bytes, float] = OrderedDict()  # unanswered challenge -> time sent
        # The counters of the datagrams that "unknown session" replies (WHO) have quoted, to reject a replayed
        # reply.
        self._unread = ReplayWindow()
        self._who_limit = TokenBucket(WHO_PER_S)
        self._hello_limit = TokenBucket(HELLO_PER_S)
        # Replies (HELLO_ACK, WHO) have a separate rate limit, so that a flood of handshake requests does not
        # block them.
        self._answers = TokenBucket(HELLO_PER_S)

    # --- sending ----------------------------------------------------------------------------------------
    def hello(self, key: RingKey, now: float) -> bytes:
        """Build a handshake request (HELLO) with a new challenge, which can be answered for CHALLENGE_S."""
        challenge = self._entropy(CHALLENGE_BYTES)
        self._open_challenges[challenge] = now
        if len(self._open_challenges) > CHALLENGES_OPEN:
            self._open_challenges.popitem(last=False)
        body = pack_hello(Hello(self._host, self._session, self._incarnation(), challenge))
        return self._seal(PayloadType.HELLO, key, NOBODY, body)

    def who(self, key: RingKey, unread: bytes, now: float) -> bytes | None:
        """Build the reply (WHO) to a datagram from an unknown session, which asks for a handshake.

        Returns None if the reply would be longer than the datagram ``unread``, or exceed the rate WHO_PER_S.
        """
        if len(unread) < HEADER_BYTES + NONCE_BYTES + TAG_BYTES or not self._who_limit.take(now):
            return None
        return self._seal(PayloadType.WHO, key, unread[SOURCE][:TAG_SIZE], unread[NONCE])

    def _seal(
        self, kind: PayloadType, key: RingKey, destination: bytes, body: bytes, binding: bytes = b""
    ) -> bytes:
        return seal_greeting(key, kind, destination, self._tag, self._entropy(NONCE_BYTES), body, binding)

    # --- receiving --------------------------------------------------------------------------------------
    def open(self, ring: Keyring, datagram: bytes, source: Address, now: float, sealed: int) -> Opened:
        """Verify a HELLO, HELLO_ACK or WHO, whose minimum length the caller has checked. Raises WireError.

        ``sealed`` is the number of DATA datagrams that this session has sent.
        """
        match datagram[1]:
            case PayloadType.HELLO:
                key, body = self._decrypt(ring, datagram, NOBODY, self._hello_limit, now)
                return self._handle_hello(key, unpack_hello(body))
            case PayloadType.HELLO_ACK:
                _, body = self._decrypt(ring, datagram, self._tag, self._answers, now, self._binding)
                return self._handle_ack(unpack_ack(body), now)
            case PayloadType.WHO:
                _, body = self._decrypt(ring, datagram, self._tag, self._answers, now)
                return self._handle_unknown_session_reply(unpack_unknown_session_reply(body), source, sealed)
        raise WireError("type")

    def _handle_hello(self, key: RingKey, hello: Hello) -> HandshakeRequest:
        if hello.session == self._session:
            raise WireError("own-session")
        # A handshake request with this host's id comes from a daemon on a clone of this disk. That daemon
        # checks at start whether the original is running. Answer, so that it finds out.
        if hello.host == self._host:
            raise WireError("own-id", answer=self._build_ack(key, hello, 0))
        if hello.host in self._sessions.expelled:
            raise WireError("expelled")
        if self._sessions.is_retired(session_header_tags(hello.session)):
            raise WireError("retired-session")
        known = self._known_incarnation(hello.host)
        # A HELLO with an old incarnation is answered, so that a sender whose clock went back can raise its
        # incarnation and retry. But its session is not accepted: otherwise a replayed HELLO, followed by a
        # delayed datagram, would replace the sender's current session.
        if hello.incarnation >= known:
            self._sessions.add_candidate(hello.host, hello.session)
        return HandshakeRequest(
            hello.host, hello.session, hello.incarnation, self._build_ack(key, hello, known)
        )

    def _build_ack(self, key: RingKey, hello: Hello, known: int) -> bytes:
        """Build the answer to a handshake request. ``known`` is the requester's recorded incarnation."""
        ack = HelloAck(self._host, self._session, hello.challenge, known, self._incarnation())
        to = session_header_tags(hello.session)[:TAG_SIZE]
        binding = hello.host + hello.session
        return self._seal(PayloadType.HELLO_ACK, key, to, pack_ack(ack), binding)

    def _handle_ack(self, ack: HelloAck, now: float) -> HandshakeCompleted:
        asked_at = self._open_challenges.pop(ack.challenge, None)
        if asked_at is None or now - asked_at > CHALLENGE_S:
            raise WireError("not-asked")
        if ack.host != self._host:
            if ack.incarnation < self._known_incarnation(ack.host):
                raise WireError("stale")
            if not self._sessions.set_current(ack.host, ack.session):
                raise WireError("retired-session")
        return HandshakeCompleted(ack.host, ack.session, ack.incarnation, ack.known)

    def _handle_unknown_session_reply(
        self, nonce: bytes, source: Address, sealed: int
    ) -> UnknownSessionReply:
        counter = int.from_bytes(nonce[TAG_SIZE:], "big")
        if nonce[:TAG_SIZE] != self._session_tag or counter >= sealed:
            raise WireError("not-asked")
        if not self._unread.is_fresh(counter):
            raise WireError("replayed")
        self._unread.mark(counter)
        return UnknownSessionReply(source)

    def _decrypt(
        self,
        ring: Keyring,
        datagram: bytes,
        destination: bytes,
        bucket: TokenBucket,
        now: float,
        binding: bytes = b"",
    ) -> tuple[RingKey, bytes]:
        if datagram[4:8] != destination:
            raise WireError("not-for-me")
        key = ring.key_of(datagram)
        if not bucket.take(now):
            raise WireError("rate-limited")
        return key, open_greeting(key, datagram, binding)
