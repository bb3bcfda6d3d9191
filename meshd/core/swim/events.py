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
    """The member has been declared failed. Failed members are still pinged, to notice their return."""


class MemberLeft(StateChanged, frozen=True):
    """The member left or was forgotten."""


class MemberChanged(msgspec.Struct, frozen=True):
    """A live member's details have changed, because it has a new address, name or version, or restarted."""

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
    """The member answers only over TCP, because UDP datagrams are lost in one or both directions."""

    id: HostId
    degraded: bool  # True when the problem begins, False when UDP works again


class LinkCut(msgspec.Struct, frozen=True):
    """The member answers other hosts, but answers this host over neither UDP nor TCP."""

    id: HostId
    cut: bool  # True when the problem begins; False when the member answers again, fails or leaves


class MemberRestarting(msgspec.Struct, frozen=True):
    """The member will be back within ``duration_s`` seconds."""

    id: HostId
    duration_s: float


class SelfAccused(msgspec.Struct, frozen=True):
    """Another host claimed that this host is suspect, failed or left, and this host has refuted the claim."""

    incarnation: int
    accuser: HostId | None  # the host that made the claim, or None if it is unknown


class Cloned(msgspec.Struct, frozen=True):
    """Another process is running with this host's identity."""

    session: SessionId
    facts: MemberFacts
    yields: bool = False  # True if the other process had the identity first, so that this daemon must stop


class WildClaim(msgspec.Struct, frozen=True):
    """A report about the host ``id`` was ignored as invalid, for example for an excessive incarnation."""

    id: HostId
    incarnation: int


class DigestSeen(msgspec.Struct, frozen=True):
    """A peer has reported the digest of its records."""

    peer: HostId
    digest: bytes


class StreamProbe(msgspec.Struct, frozen=True):
    """Asks the caller to ping ``target`` over TCP with ``nonce``, and to pass a reply to Swim.stream_pong."""

    target: HostId
    nonce: int


class Paused(msgspec.Struct, frozen=True):
    """This host was not running, and missed its deadline by ``duration_s`` seconds."""

    duration_s: float


SwimEvent = (
    MemberAlive | MemberChanged | MemberSuspect | MemberFailed | MemberLeft | MemberDegraded
    | MemberRestarting | SelfAccused | Cloned | WildClaim | DigestSeen | StreamProbe | Paused | LinkCut
)  # fmt: skip
