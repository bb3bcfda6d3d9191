"""The results of Sealer.open for an authenticated datagram."""

import msgspec

from meshd.model import Address, HostId, SessionId


class DecryptedPayload(msgspec.Struct, frozen=True, gc=False):
    """A decrypted payload from ``host``. ``first`` is true if it newly proves that host's session."""

    host: HostId
    plaintext: bytes
    first: bool = False


class HandshakeRequest(msgspec.Struct, frozen=True):
    """A received handshake request. It may be a replay, so it proves only that the session once existed."""

    host: HostId
    session: SessionId
    incarnation: int
    reply: bytes  # the handshake answer to send back; no longer than the request


class HandshakeCompleted(msgspec.Struct, frozen=True):
    """A completed handshake: ``host`` answered this host's challenge, which proves that its session is live.

    The caller must check that neither incarnation field exceeds the highest allowed value.
    """

    host: HostId
    session: SessionId
    incarnation: int
    # The incarnation that the peer has on record for this host, or 0. A value above this host's current
    # incarnation comes from an earlier run of this host.
    my_incarnation_there: int


class UnknownSessionReply(msgspec.Struct, frozen=True):
    """The host at ``source`` does not know this host's session, and asks for a new handshake."""

    source: Address


Opened = DecryptedPayload | HandshakeRequest | HandshakeCompleted | UnknownSessionReply
