"""The results of Sealer.open for an authenticated datagram."""

import msgspec

from meshd.model import Address, HostId, SessionId


class Data(msgspec.Struct, frozen=True, gc=False):
    """A payload from ``host``'s current session. ``first`` is set if this datagram verified that session."""

    host: HostId
    plaintext: bytes
    first: bool = False


class Greeting(msgspec.Struct, frozen=True):
    """A received HELLO. It may be a replay, so it shows only that this session of ``host`` once existed."""

    host: HostId
    session: SessionId
    incarnation: int
    reply: bytes  # the HELLO_ACK to send back; no longer than the HELLO


class Greeted(msgspec.Struct, frozen=True):
    """``host`` answered this host's challenge, which proves its session.

    The caller must check that neither incarnation field exceeds the highest allowed value.
    """

    host: HostId
    session: SessionId
    incarnation: int
    # The incarnation that the peer has on record for this host, or 0. A value above this host's current
    # incarnation comes from an earlier run of this host.
    my_incarnation_there: int


class Who(msgspec.Struct, frozen=True):
    """The host at ``source`` could not read a datagram because it lacks our session, and needs a HELLO."""

    source: Address


Opened = Data | Greeting | Greeted | Who
