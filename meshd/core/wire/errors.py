"""Errors for rejected datagrams, streams and messages. The keys of REASONS appear in /metrics."""

from meshd.errors import MeshdError, PeerError
from meshd.model import HostId, text_id

REASONS: dict[str, str] = {
    # Framing errors, which even a sender without a key can cause.
    "short": "it is shorter than an empty sealed datagram",
    "long": "it exceeds the size limit for datagrams other than padded probes",
    "version": "its first byte is not this wire version",
    "type": "its type is unknown",
    "not-for-me": "it is addressed to another host or to an earlier start of this one",
    "unknown-key": "it is sealed with a key that is not on the ring",
    "unknown-session": "its sender's session is unknown",
    "retired-session": "its sender's session has been replaced by a later one",
    "counter": "its counter exceeds the limit for a session",
    "replayed": "it was received before, or is older than the replay window",
    "bad-tag": "it failed authentication",
    "rate-limited": "greetings are arriving faster than this host's rate limit",
    # Errors in authenticated session handshakes (greetings), whose sender holds a key.
    "own-session": "it is this host's own greeting",
    "own-id": "another process greets with this host's id: a cloned disk, or a greeting of an earlier start",
    "malformed": "its sealed body has the wrong size",
    "not-asked": "it does not match any pending request from this host",
    "expelled": "its sender was expelled from the cluster",
    "former-key": "its sender is unknown and uses a ring key that has been replaced",
    "no-host-key": "its sender's own key is not known",
    "stale": "it predates an incarnation that this host already knows",
    # Errors in TCP streams.
    "early-data": "data follows the greeting before it was answered",
    "wrong-host": "the other end is not the host that was asked for, or asks for another one",
    "record-length": "a record's length is out of bounds",
    "record-order": "a record is out of sequence",
    "blob-length": "a run of records is longer than any message",
    "broken": "the stream was already rejected",
    "cut-short": "the stream ended without an end record",
    "out-of-turn": "a message is unexpected on this stream",
    "bucket-count": "the bucket count is not a power of two",
    # Errors in the decrypted contents.
    "not-msgpack": "it is not valid msgpack, or exceeds the size limits",
    "too-deep": "it nests deeper than any message",
    "not-messages": "it is not an array of tagged messages",
    "bad-message": "a message has invalid fields",
    "bad-item": "an item has invalid fields",
    "local-kind": "an item is of a kind that never leaves its host",
}
"""The description of each reason for rejecting input."""


class WireError(PeerError):
    """Input was rejected and had no effect.

    ``answer`` is an optional datagram to send back to the source. It is never longer than the input.
    """

    code = "wire"

    def __init__(self, reason: str, detail: str = "", *, answer: bytes | None = None) -> None:
        what = REASONS[reason]
        super().__init__(f"{what}: {detail}" if detail else what)
        self.reason = reason
        self.answer = answer


class UnknownSession(PeerError):
    """Nothing can be encrypted for a host, because no handshake has established that host's session yet."""

    code = "unknown-session"

    def __init__(self, host: HostId) -> None:
        super().__init__(f"there is no session with host {text_id(host)}")
        self.host = host


class SessionExhausted(MeshdError):
    """This session has used all its nonces. Nothing was sent."""

    code = "session-exhausted"

    def __init__(self) -> None:
        super().__init__(
            "this session has reached the limit of datagrams that one key may encrypt", "restart meshd"
        )
