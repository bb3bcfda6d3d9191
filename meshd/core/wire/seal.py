"""Encrypts (seals) and decrypts (opens) datagrams with AES-256-GCM, under per-session keys.

A datagram is bound to its receiver's id and current session, which are authenticated but not sent. So it
cannot be replayed to another receiver or after a restart. Within a session a sliding window rejects replays,
and a replaced session is never accepted again (sessions.py). None of this needs a clock or a disk: ``now`` is
used only for rate limits and to expire challenges.
"""

from collections import OrderedDict
from collections.abc import Callable, Set

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from meshd.config import DATAGRAM_MAX_BYTES, HEADER_BYTES, PLAINTEXT_MAX_BYTES, TAG_BYTES
from meshd.core.wire.errors import SessionExhausted, UnknownSession, WireError
from meshd.core.wire.header import (
    COUNTER,
    COUNTER_BYTES,
    NONCE,
    PREFIX,
    SOURCE,
    TAG_SIZE,
    VERSION,
    PayloadType,
    session_header_tags,
)
from meshd.core.wire.hello_exchange import HelloExchange
from meshd.core.wire.keys import Keyring, derive_datagram_key
from meshd.core.wire.opened import DecryptedPayload, Opened
from meshd.core.wire.sessions import PeerSession, Sessions
from meshd.model import Address, HostId, SessionId

# The size limit for a datagram that holds only an MTU probe, which may fill the underlay's MTU.
MTU_PROBE_MAX_BYTES = 65535
# The most datagrams that a session may encrypt: enough for 1,300 years at 6,500 a second.
SESSION_PACKETS_MAX = 2**48
KEYS_CACHED = 1024  # cached AES-GCM ciphers (2.5 kB each); enough for all peers heard in one probe period

_DATA = int(PayloadType.DATA)
_KEY_ID = slice(2, 4)
_DESTINATION_TAG = slice(4, 8)
_DATAGRAM_MIN_BYTES = HEADER_BYTES + TAG_BYTES
_PROBE_MAX_BYTES = MTU_PROBE_MAX_BYTES - _DATAGRAM_MIN_BYTES


class Sealer:
    """Encrypts and decrypts datagrams for one host, in one session at a time.

    ``session`` is 16 random bytes chosen at this start. ``known_incarnation(host)`` returns the host's latest
    known incarnation, or 0. A handshake with a lower incarnation does not establish a session.
    """

    def __init__(
        self,
        host: HostId,
        session: SessionId,
        keyring: Keyring,
        entropy: Callable[[int], bytes],
        incarnation: Callable[[], int],
        known_incarnation: Callable[[HostId], int],
    ) -> None:
        self._host = host
        self._sessions = Sessions(host)
        self._hello_arguments = entropy, incarnation, known_incarnation
        self._receive_ciphers: OrderedDict[tuple[bytes, PeerSession], AESGCM] = OrderedDict()
        self._keyring = keyring
        self.renew(session)

    @property
    def keyring(self) -> Keyring:
        """The keyring. All its keys are accepted, and the primary one is used for sending."""
        return self._keyring

    @keyring.setter
    def keyring(self, keyring: Keyring) -> None:
        """Replace the keyring. This is allowed at any time."""
        self._keyring = keyring
        self._receive_ciphers.clear()  # do not keep cached ciphers for ring keys that were dropped
        self._prefix = PREFIX.pack(VERSION, PayloadType.DATA, keyring.primary.id)
        self._send_cipher = AESGCM(derive_datagram_key(keyring.primary, self.session, self._host))

    # --- sessions ---------------------------------------------------------------------------------------
    def renew(self, session: SessionId) -> None:
        """Switch to a new session. The peers' replay windows are kept."""
        self.session = session
        self._source_tags = session_header_tags(session)
        # Identifies this session as the destination in datagram headers; the socket filter matches on it.
        self.tag = self._source_tags[:TAG_SIZE]
        self._binding = self._host + session
        self._counter = 0
        self._hello_exchange = HelloExchange(self._host, session, self._sessions, *self._hello_arguments)
        self.keyring = self._keyring

    def set_session(self, host: HostId, session: SessionId) -> bool:
        """Make ``session``, which comes from ``host``'s member record, the current session of that host.

        The previous session is never accepted again. Returns whether ``session`` is now current.
        """
        return self._sessions.set_current(host, session)

    def expel(self, host: HostId) -> None:
        """Permanently stop exchanging data and handshakes with ``host``."""
        self._sessions.expelled.add(host)
        self._sessions.forget(host)

    @property
    def expelled(self) -> Set[HostId]:
        """The expelled hosts, whose datagrams are rejected."""
        return self._sessions.expelled

    def session_of(self, host: HostId) -> SessionId | None:
        """Return the current session of ``host``, or None if none has been verified."""
        peer = self._sessions.current(host)
        return None if peer is None else peer.session

    def ring_key_of(self, host: HostId) -> int:
        """Return the id of the ring key that encrypted the last datagram from ``host``, or -1 if unknown."""
        peer = self._sessions.current(host)
        return -1 if peer is None else peer.ring_key

    # --- sending ----------------------------------------------------------------------------------------
    def seal(self, to: HostId, plaintext: bytes, *, probe: bool = False) -> bytes:
        """Encrypt up to PLAINTEXT_MAX_BYTES for the host ``to``.

        An MTU ``probe`` may be as large as IP allows.

        Raises UnknownSession, or ValueError if the plaintext is too long.
        """
        peer = self._sessions.current(to)
        if peer is None:
            raise UnknownSession(to)
        max_bytes = _PROBE_MAX_BYTES if probe else PLAINTEXT_MAX_BYTES
        if len(plaintext) > max_bytes:
            raise ValueError(f"{len(plaintext)} bytes do not fit a datagram; at most {max_bytes} do")
        counter = self._counter
        if counter >= SESSION_PACKETS_MAX:
            raise SessionExhausted
        self._counter = counter + 1
        header = self._prefix + peer.destination + self._source_tags + counter.to_bytes(COUNTER_BYTES, "big")
        return header + self._send_cipher.encrypt(header[NONCE], plaintext, header + peer.binding)

    def hello(self, now: float) -> bytes:
        """Build a handshake request (HELLO). It names no receiver; the answer identifies the responding host.

        Each request can be answered once, within CHALLENGE_S, so build a new request for each address.
        """
        return self._hello_exchange.hello(self._keyring.primary, now)

    # --- receiving --------------------------------------------------------------------------------------
    def open(self, datagram: bytes, source: Address, now: float) -> Opened:
        """Verify and decrypt one datagram from ``source``.

        Raises WireError. If the error has an ``answer``, the caller must send it to ``source``.
        """
        if len(datagram) < _DATAGRAM_MIN_BYTES:
            raise WireError("short")
        if datagram[0] != VERSION:
            raise WireError("version")
        # The limit is higher for DATA, which may be an MTU probe. The caller checks that it is one.
        max_bytes = MTU_PROBE_MAX_BYTES if datagram[1] == _DATA else DATAGRAM_MAX_BYTES
        if len(datagram) > max_bytes:
            raise WireError("long")
        if datagram[1] != _DATA:
            return self._hello_exchange.open(self._keyring, datagram, source, now, self._counter)
        if datagram[_DESTINATION_TAG] != self.tag:
            raise WireError("not-for-me")
        peer = self._sessions.find(datagram[SOURCE])
        if peer is None:
            raise self._unknown_session_error(datagram, now)
        counter = int.from_bytes(datagram[COUNTER], "big")
        if not peer.window.is_fresh(counter):  # before decrypting, so that replays are cheap
            raise WireError("replayed")
        if counter >= SESSION_PACKETS_MAX:
            raise WireError("counter")
        cipher = self._receive_cipher(datagram, peer)
        header = datagram[:HEADER_BYTES]
        try:
            plaintext = cipher.decrypt(header[NONCE], datagram[HEADER_BYTES:], header + self._binding)
        except InvalidTag:
            raise WireError("bad-tag") from None
        peer.window.mark(counter)
        peer.ring_key = int.from_bytes(datagram[_KEY_ID], "big")
        # The datagram is bound to this host's current session, so it cannot be an old replay. It therefore
        # proves the sender's session, if that was known only from a handshake request.
        is_new_session = False
        if not self._sessions.is_current(peer):
            is_new_session = self._sessions.set_current(peer.host, peer.session)
        return DecryptedPayload(peer.host, plaintext, is_new_session)

    def _receive_cipher(self, datagram: bytes, peer: PeerSession) -> AESGCM:
        """Return the cipher for ``peer``'s datagrams under this datagram's ring key."""
        cache_key = datagram[_KEY_ID], peer
        if cache_key in self._receive_ciphers:
            self._receive_ciphers.move_to_end(cache_key)
        else:
            self._receive_ciphers[cache_key] = AESGCM(
                derive_datagram_key(self._keyring.key_of(datagram), peer.session, peer.host)
            )
            if len(self._receive_ciphers) > KEYS_CACHED:
                self._receive_ciphers.popitem(last=False)
        return self._receive_ciphers[cache_key]

    def _unknown_session_error(self, datagram: bytes, now: float) -> WireError:
        """Build the error for a datagram from an unknown session, with a reply that asks for a handshake."""
        key = self._keyring.key_of(datagram)
        if self._sessions.is_retired(datagram[SOURCE]):
            return WireError("retired-session")
        return WireError("unknown-session", answer=self._hello_exchange.who(key, datagram, now))
