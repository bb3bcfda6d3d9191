"""An encrypted stream between two hosts. No I/O.

It carries blobs, each a msgpack array of messages (wire/codec.py). After the handshake (wire/handshake.py),
each direction is a sequence of frames, which the code calls records, as TLS does:

    length 4 | sealed (flag 1 | part of a blob) | tag 16         the length is that of what follows it

Nonces count from 0 under a key for this stream and direction, so a lost, reordered or repeated frame fails to
verify. A stream that closes without an end frame was truncated. The receiver buffers at most one greeting
during the handshake, and at most one incomplete frame afterwards.
"""

from collections.abc import Callable
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from meshd.config import STREAM_BLOB_MAX_BYTES, STREAM_RECORD_BYTES, TAG_BYTES
from meshd.core.wire.errors import WireError
from meshd.core.wire.handshake import GREETING_BYTES, Handshake, Refuses
from meshd.core.wire.header import NONCE_BYTES
from meshd.core.wire.keys import Keyring
from meshd.model import HostId, SessionId

LENGTH_BYTES = 4
_FLAG_BYTES = 1
_PART_BYTES = STREAM_RECORD_BYTES - _FLAG_BYTES
_SMALLEST = _FLAG_BYTES + TAG_BYTES
_LARGEST = STREAM_RECORD_BYTES + TAG_BYTES

_MORE: Final = 0  # frame flag: the blob (an encoded array of messages) continues in the next frame
_LAST: Final = 1  # frame flag: the blob (an encoded array of messages) ends in this frame
_END: Final = 2  # frame flag: the sender closes its direction of the stream


class _DirectionCipher:
    """The cipher for one direction of a stream, and the frame counter that serves as its nonce."""

    __slots__ = ("_aead", "_count")

    def __init__(self, key: bytes) -> None:
        self._aead = AESGCM(key)
        self._count = 0

    def _nonce(self) -> bytes:
        nonce = self._count.to_bytes(NONCE_BYTES, "big")
        self._count += 1
        return nonce

    def seal(self, record: bytes) -> bytes:
        length = (len(record) + TAG_BYTES).to_bytes(LENGTH_BYTES, "big")
        return length + self._aead.encrypt(self._nonce(), record, length)

    def open(self, length: bytes, sealed: bytes) -> bytes:
        try:
            return self._aead.decrypt(self._nonce(), sealed, length)
        except InvalidTag:
            raise WireError("bad-tag") from None


class EncryptedStream:
    """One end of a stream.

    Pass received bytes to ``receive``, and after every call write the result of ``outgoing`` to the socket.
    After a WireError, close the connection.
    """

    def __init__(self, handshake: Handshake, first: bytes) -> None:
        self._handshake = handshake
        self._inbound = bytearray()
        self._outbound = bytearray(first)
        self._partial_message = bytearray()  # the parts of an incomplete message array received so far
        self._waiting: list[bytes] = []  # frames to send once the handshake is complete
        self._peer: HostId | None = None
        self._send_cipher: _DirectionCipher | None = None
        self._receive_cipher: _DirectionCipher | None = None
        self._finished = False
        self._broken = False
        self.established = False
        """Whether the other end has proved that it holds a ring key and is not replaying a handshake."""
        self.closed_cleanly = False
        """Whether the other end has sent its end frame. A connection that closes earlier was truncated."""

    @classmethod
    def initiator(
        cls,
        host: HostId,
        session: SessionId,
        keyring: Keyring,
        entropy: Callable[[int], bytes],
        expect: HostId | None,
    ) -> "EncryptedStream":
        """Create the connecting end. ``expect`` is the host that must answer, or None to accept any host."""
        handshake = Handshake(host, session, keyring, entropy, initiates=True, expect=expect)
        return cls(handshake, handshake.greeting())

    @classmethod
    def responder(
        cls,
        host: HostId,
        session: SessionId,
        keyring: Keyring,
        entropy: Callable[[int], bytes],
        refuses: Refuses | None = None,
    ) -> "EncryptedStream":
        """Create the accepting end. It accepts every host unless ``refuses`` gives a reason not to."""
        handshake = Handshake(host, session, keyring, entropy, initiates=False, expect=None, refuses=refuses)
        return cls(handshake, b"")

    @property
    def peer(self) -> HostId | None:
        """The host at the other end; None until the handshake is complete."""
        return self._peer if self.established else None

    # --- sending ----------------------------------------------------------------------------------------
    def send(self, plaintext: bytes) -> None:
        """Queue an encoded array of messages, to be sent once the handshake is complete.

        Raises ValueError above STREAM_BLOB_MAX_BYTES.
        """
        if self._finished:
            raise ValueError("the stream is finished: nothing can be sent after it")
        if len(plaintext) > STREAM_BLOB_MAX_BYTES:
            raise ValueError(
                f"{len(plaintext)} bytes do not fit in a blob; at most {STREAM_BLOB_MAX_BYTES} do"
            )
        at = 0
        while len(plaintext) - at > _PART_BYTES:
            self._queue(_MORE, plaintext[at : at + _PART_BYTES])
            at += _PART_BYTES
        self._queue(_LAST, plaintext[at:])

    def finish(self) -> None:
        """Close the sending direction. Receiving continues."""
        if not self._finished:
            self._finished = True
            self._queue(_END, b"")

    def outgoing(self) -> bytes:
        """Return and clear the bytes to be written to the socket."""
        taken = bytes(self._outbound)
        self._outbound.clear()
        return taken

    def _queue(self, flag: int, part: bytes) -> None:
        record = bytes((flag,)) + part
        if self._send_cipher is not None and self.established:
            self._outbound += self._send_cipher.seal(record)
        else:
            self._waiting.append(record)

    # --- receiving --------------------------------------------------------------------------------------
    def receive(self, data: bytes) -> list[bytes]:
        """Process received bytes, and return the encoded message arrays that are now complete.

        After a WireError, the stream is unusable.
        """
        if self._broken:
            raise WireError("broken")
        try:
            self._inbound += data
            if self._receive_cipher is None:
                self._read_greeting()
                return []
            return self._decrypt_inbound_frames(self._receive_cipher)
        except WireError:
            self._broken = True
            for buffer in (self._inbound, self._outbound, self._partial_message, self._waiting):
                buffer.clear()
            raise

    def _read_greeting(self) -> None:
        # The other end must not send anything after its handshake message until this end has replied.
        if len(self._inbound) > GREETING_BYTES:
            raise WireError("early-data")
        if len(self._inbound) < GREETING_BYTES:
            return
        agreed = self._handshake.read(bytes(self._inbound))
        self._inbound.clear()
        self._peer = agreed.peer
        self._send_cipher, self._receive_cipher = (
            _DirectionCipher(agreed.send),
            _DirectionCipher(agreed.receive),
        )
        self._outbound += agreed.reply
        if not agreed.reply:  # we are the initiator, and the responder has echoed our challenge
            self._mark_established(self._send_cipher)

    def _mark_established(self, sends: _DirectionCipher) -> None:
        self.established = True
        for record in self._waiting:
            self._outbound += sends.seal(record)
        self._waiting.clear()

    def _decrypt_inbound_frames(self, receives: _DirectionCipher) -> list[bytes]:
        blobs: list[bytes] = []
        at = 0
        while len(self._inbound) - at >= LENGTH_BYTES:
            body = at + LENGTH_BYTES
            length = bytes(self._inbound[at:body])
            end = body + int.from_bytes(length, "big")
            if not _SMALLEST <= end - body <= _LARGEST:
                raise WireError("record-length")
            if len(self._inbound) < end:
                break
            record = receives.open(length, bytes(self._inbound[body:end]))
            at = end
            if not self.established and self._send_cipher is not None:
                self._mark_established(self._send_cipher)
            if (blob := self._handle_frame(record[0], record[1:])) is not None:
                blobs.append(blob)
        del self._inbound[:at]
        return blobs

    def _handle_frame(self, flag: int, part: bytes) -> bytes | None:
        """Process one decrypted frame. If it completes an encoded message array, return that array."""
        if self.closed_cleanly:
            raise WireError("record-order", "a record follows the end")
        if flag == _END and not part and not self._partial_message:
            self.closed_cleanly = True
            return None
        if flag not in (_MORE, _LAST) or (flag == _MORE and not part):
            raise WireError("record-order")
        if len(self._partial_message) + len(part) > STREAM_BLOB_MAX_BYTES:
            raise WireError("blob-length")
        self._partial_message += part
        if flag == _MORE:
            return None
        blob = bytes(self._partial_message)
        self._partial_message.clear()
        return blob
