"""Membership events, which the caller collects with Swim.take_events()."""

import msgspec

from meshd.model import HostId, MemberFacts, SessionId


class StateChanged(msgspec.Struct, frozen=True):
    """The fields that MemberAlive, MemberFailed and MemberLeft share."""

    id: HostId
    facts: MemberFacts
    incarnation: int
    was: str  # the member's previous state, or "" if the member was unknown


class MemberAlive(StateChanged, frozen=True):
    """The member is new, back from failed or left, or no longer suspect."""


class MemberFailed(StateChanged, frozen=True):
    """The member has been declared failed. It is still pinged for as long as it is known."""


class MemberLeft(StateChanged, frozen=True):
    """The member left or was forgotten."""


class MemberChanged(msgspec.Struct, frozen=True):
    """A live member's facts have changed, because it moved or was renamed, upgraded or restarted."""

    id: HostId
    facts: MemberFacts
    incarnation: int
    restarted: bool


class MemberSuspect(msgspec.Struct, frozen=True):
    """The member is suspect, because ``accuser`` (this host or another) could not reach it."""

    id: HostId
    incarnation: int
    accuser: HostId


class MemberDegraded(msgspec.Struct, frozen=True):
    """The member answers only over a stream, because datagrams are lost in one or both directions."""

    id: HostId
    degraded: bool  # False when datagrams work again


class MemberRestarting(msgspec.Struct, frozen=True):
    """The member will be back within ``duration_s`` seconds."""

    id: HostId
    duration_s: float


class SelfAccused(msgspec.Struct, frozen=True):
    """Another host claimed that this one is suspect, failed or left, and this host has refuted it."""

    incarnation: int
    accuser: HostId | None  # None if unknown


class Cloned(msgspec.Struct, frozen=True):
    """Another process is running with this host's identity."""

    session: SessionId
    facts: MemberFacts
    yields: bool = False  # the other process was there first, so this one must stop


class WildClaim(msgspec.Struct, frozen=True):
    """A claim about ``id`` was ignored because it is impossible, such as one above INCARNATION_MAX."""

    id: HostId
    incarnation: int


class DigestSeen(msgspec.Struct, frozen=True):
    """A peer has reported the digest of its records."""

    peer: HostId
    digest: bytes


class StreamProbe(msgspec.Struct, frozen=True):
    """The caller should send StreamPing(``nonce``) to ``target``, and pass a reply to Swim.stream_pong."""

    target: HostId
    nonce: int


class Paused(msgspec.Struct, frozen=True):
    """This host was not running, and missed its deadline by ``duration_s`` seconds."""

    duration_s: float


SwimEvent = (
    MemberAlive | MemberChanged | MemberSuspect | MemberFailed | MemberLeft | MemberDegraded
    | MemberRestarting | SelfAccused | Cloned | WildClaim | DigestSeen | StreamProbe | Paused
)  # fmt: skip
