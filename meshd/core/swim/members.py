"""The member table, and the rule that decides between conflicting claims about a member.

A claim is a MEMBER record, and the higher version wins, as in the store. Versions are compared by
incarnation; then by state, with left above failed above alive; and then by session. So "alive at incarnation
2" cannot revive a member that failed at 10, as it can in memberlist. And a delayed claim of failure at an old
incarnation cannot override a restarted host.

Suspicions are kept in memory and are not records. Only a higher incarnation refutes a suspicion: an alive
claim with the same one does not (SWIM 4.2).
"""

import enum
from collections.abc import Collection, Iterable, Mapping

import msgspec

from meshd.config import INCARNATION_MAX
from meshd.core.swim.ring import ProbeRing
from meshd.core.swim.suspicion import Suspicion
from meshd.messages import View
from meshd.model import Address, HostId, Item, Kind, MemberFacts, Rank, Version


class State(enum.StrEnum):
    """A member's state, as it is displayed."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    FAILED = "failed"
    LEFT = "left"


STATE_OF_RANK: Mapping[int, State] = {
    Rank.ALIVE: State.ALIVE,
    Rank.FAILED: State.FAILED,
    Rank.LEFT: State.LEFT,
}

VIEW_CODE: Mapping[State, int] = {State.ALIVE: 1, State.SUSPECT: 2, State.FAILED: 3, State.LEFT: 3}
"""The value of each member state in a ping or ack (``View.state``). 0 means that the sender does not know the
receiver.
"""

VIEW_ACCUSES = 2
"""A ``View.state`` of at least this value says that the receiver is suspect, failed or left."""

PARTICIPATES = frozenset({State.ALIVE, State.SUSPECT})

RTT_GAIN = 0.125  # the weight of a new sample in a member's smoothed round-trip time (alpha in RFC 6298)
RTTS_MIN, RTTS_KEPT = 3, 8  # how many round trips a member's distance is based on
JITTER_S = 0.15  # how much later than usual a distant member may answer


class Member(msgspec.Struct, eq=False):
    """One host, as this host sees it. Times are monotonic seconds."""

    id: HostId
    version: Version  # the version of the member's newest membership record
    facts: MemberFacts
    suspicion: Suspicion | None = None
    # Since when the member has answered only over TCP; None while UDP works.
    unanswered_since: float | None = None
    cut_off: bool = False  # the member answers other hosts, but not this one (cutlinks.py)
    rtt_s: float | None = None  # the smoothed round-trip time of direct acks, if any
    recent_rtts: tuple[float, ...] = ()  # the latest round-trip times, the newest last
    last_seen: float | None = None  # when the member's last authenticated datagram arrived; None if none has
    restart_incarnation: int = -1
    restart_until: float = 0.0

    @property
    def incarnation(self) -> int:
        """The incarnation in the member's newest membership record."""
        return self.version.incarnation

    @property
    def state(self) -> State:
        """The member's state, which compares equal to "alive", "suspect", "failed" or "left"."""
        return State.SUSPECT if self.suspicion is not None else STATE_OF_RANK[self.version.counter]

    @property
    def degraded(self) -> bool:
        """Whether the member answers only over TCP, and not over UDP."""
        return self.unanswered_since is not None

    @property
    def address(self) -> Address:
        """The address of the member's gossip socket."""
        return Address.unpack(self.facts.address, self.facts.port)

    @property
    def distance_s(self) -> float | None:
        """The shortest recent round-trip time, which short spells of load do not change; None at first."""
        return min(self.recent_rtts) if len(self.recent_rtts) >= RTTS_MIN else None

    @property
    def answer_s(self) -> float:
        """The shortest timeout that is reasonable at this member's distance."""
        return (self.distance_s or 0.0) + JITTER_S

    def note_rtt(self, rtt_s: float) -> None:
        """Add a sample of the round-trip time."""
        self.rtt_s = rtt_s if self.rtt_s is None else self.rtt_s + RTT_GAIN * (rtt_s - self.rtt_s)
        self.recent_rtts = (*self.recent_rtts, rtt_s)[-RTTS_KEPT:]

    def restarting(self, now: float) -> bool:
        """Return whether the member has announced a restart whose grace period is still running."""
        return now < self.restart_until and self.incarnation <= self.restart_incarnation

    def item(self, rank: Rank) -> Item:
        """Return the MEMBER record that declares this member alive, failed or left (``rank``).

        The record has the member's current incarnation. Every host builds the same record, so there is only
        one even if several hosts declare the member failed.
        """
        version = Version(self.incarnation, rank, self.facts.session)
        return Item(kind=Kind.MEMBER, id=self.id, version=version, body=self.facts)


def is_valid_claim(item: Item) -> bool:
    """Return whether a MEMBER record is valid.

    Never store an invalid record, because the host that it describes could not refute it.
    """
    return (
        item.kind == Kind.MEMBER
        and item.version.incarnation <= INCARNATION_MAX
        and item.version.counter in STATE_OF_RANK
        and isinstance(item.body, MemberFacts)
        and item.version.writer == item.body.session
        and not item.dead
    )


class MemberTable:
    """All known members, including this host, and the sets derived from them."""

    def __init__(self, me: HostId) -> None:
        self.me = me
        self.members: dict[HostId, Member] = {}
        self.ring = ProbeRing(me)
        self.failed: list[HostId] = []
        # The gossip address of every other member that has not left.
        self.addresses: dict[HostId, Address] = {}

    def apply(self, item: Item) -> tuple[Member, State | None, MemberFacts | None] | None:
        """Apply a MEMBER record, and return (member, previous state, previous facts).

        Returns None if the record is not newer than the known version.
        """
        facts = item.body
        version = item.version
        if not isinstance(facts, MemberFacts):
            return None
        member = self.members.get(item.id)
        if member is None:
            member = self.members[item.id] = Member(item.id, version, facts)
            self._update_derived_sets(member, None)
            return member, None, None
        if version <= member.version:
            return None
        claim = STATE_OF_RANK[version.counter]
        before = member.state
        old_facts = member.facts
        suspicion = member.suspicion
        if suspicion and (claim is not State.ALIVE or version.incarnation > suspicion.incarnation):
            member.suspicion = None
        member.version = version
        member.facts = facts
        self._update_derived_sets(member, before)
        return member, before, old_facts

    def view(self, host: HostId) -> View:
        """Return the known incarnation and state of ``host``, to send to that host in a ping or ack."""
        member = self.members.get(host)
        return View(0, 0) if member is None else View(member.incarnation, VIEW_CODE[member.state])

    def has_peers(self) -> bool:
        """Return whether any other host is alive, suspect or failed, and so needs to be pinged."""
        return len(self.ring) > 1 or bool(self.failed)

    def _update_derived_sets(self, member: Member, before: State | None) -> None:
        after = member.state
        if after is State.LEFT:
            self.addresses.pop(member.id, None)
        elif member.id != self.me:
            self.addresses[member.id] = member.address
        if (before is State.FAILED) != (after is State.FAILED):
            (self.failed.append if after is State.FAILED else self.failed.remove)(member.id)
        if (before in PARTICIPATES) != (after in PARTICIPATES):
            (self.ring.add if after in PARTICIPATES else self.ring.remove)(member.id)


def hosts_by_name(members: Iterable[Member], gone: Collection[HostId]) -> dict[str, HostId | None]:
    """Return the host that each name refers to.

    If hosts share a name, a live host takes precedence over a failed one, and a failed one over one that has
    left. In a tie, the name maps to None and the hosts must be identified by id.
    """
    found: dict[str, tuple[int, HostId | None]] = {}
    for member in members:
        weight = 0 if member.id in gone else 1 if member.state == State.FAILED else 2
        best, _ = found.get(member.facts.name, (-1, None))
        if weight >= best:
            found[member.facts.name] = weight, member.id if weight > best else None
    return {name: host for name, (_, host) in found.items()}
