"""The results of Sealer.open for an authenticated datagram."""

import msgspec

from meshd.model import Address, HostId, SessionId


class Data(msgspec.Struct, frozen=True, gc=False):
    """A payload from ``host``'s current session. ``first`` is set if it has just proved that session."""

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

    The caller must check both incarnations against the maximum.
    """

    host: HostId
    session: SessionId
    incarnation: int
    # The incarnation that the peer has on record for this host, or 0. If it is above the present one, it is
    # from an earlier run.
    my_incarnation_there: int


class Who(msgspec.Struct, frozen=True):
    """The host at ``source`` could not read a datagram and must be greeted. Reported once per datagram."""

    source: Address


Opened = Data | Greeting | Greeted | Who
