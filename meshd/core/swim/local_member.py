"""This host's own membership record (its claim), and its responses to other hosts' claims about it.

A claim that would override this host's own is refuted with a higher incarnation (SWIM 4.2). Two processes
with the same identity (clones) would refute each other forever, so a host refutes a clone at most once per
CLONE_REFUTE_S. The process whose address has just changed is assumed to be the copy, and gives up the
identity if the other one is running.
"""

import enum
import math

import msgspec

from meshd.config import INCARNATION_MAX
from meshd.model import HostId, Item, Kind, MemberFacts, Rank, SessionId, Version

# The minimum interval between refutations of a clone (another process with this host's identity). Without it,
# the two would refute each other at line rate.
CLONE_REFUTE_S = 1.0
# After refuting this many claims about itself that had a higher incarnation, a host suspects that a clone is
# running, and rate-limits its refutations. Records left by the host's earlier run (after a rollback of clock
# and disk) need only one or two refutations.
CLONE_OUTBIDS = 3

NEWCOMER_S = 60.0
"""For this long after changing its address, a host that finds a clone of itself gives up the identity.

A clone is normally noticed within seconds. If it is noticed later, the two could not reach each other and
each has its own state by then, so the operator has to choose which one stays.
"""

LEAP, ANSWERS_WITHIN = 1_000_000, 16
"""The test for a running clone, used by a host that has just changed its address.

On seeing a higher claim to its identity, the host raises its incarnation to LEAP above that claim's. A
running clone refutes that with an incarnation at most ANSWERS_WITHIN higher still. Leftover claims from this
host's own earlier runs are never that high.
"""

CLONE_QUIET_S = 60.0
"""A clone (another process with this host's identity) counts as stopped after this much silence. A running
clone is heard every second or two.
"""


class ClaimResult(enum.Enum):
    """The outcome of evaluating a claim: another host's report of this host's state and incarnation."""

    # The claim is ignored: it is older than this host's record, or refutations are rate-limited.
    STALE = enum.auto()
    WILD = enum.auto()  # the claim is ignored, because its incarnation is too high to refute
    OUTBID = enum.auto()  # this host has raised its incarnation above the claim's
    # The claim called this host suspect, failed or left, and this host has raised its incarnation.
    REFUTED = enum.auto()
    CLONED = enum.auto()  # the first claim from another process with this identity
    YIELDED = enum.auto()  # the claim is from a running process that had this host's identity first


class OwnMemberRecord:
    """This host's membership record, whose incarnation rises to refute other reports about this host."""

    def __init__(self, me: HostId, facts: MemberFacts, incarnation: int) -> None:
        self._me = me
        self._facts = facts
        self._past_sessions: set[SessionId] = set()
        self._cloned = False
        self._refutations = (
            0  # how many reports about this host had a higher incarnation than its current one
        )
        self._may_refute_at = 0.0
        self._newcomer_until = -math.inf
        self._leapt = False
        self.clone_heard_at = -math.inf
        """When another process last claimed this identity."""
        self._set_member_record(min(incarnation, INCARNATION_MAX), Rank.ALIVE)

    def restore_incarnation(self, item: Item, now: float) -> None:
        """Raise this host's incarnation above that of ``item``, the MEMBER record from its previous run.

        That run's session is remembered, so that its records are not mistaken for another process's.
        """
        self._past_sessions.add(item.version.writer)
        if isinstance(item.body, MemberFacts):
            self._detect_address_change(item.body, now)
        if self.incarnation <= item.version.incarnation < INCARNATION_MAX:
            self._raise_incarnation_above(item.version.incarnation)

    def evaluate_own_record(self, item: Item, now: float) -> ClaimResult:
        """Evaluate a MEMBER record about this host."""
        if self.left or item.version <= self.item.version:
            return ClaimResult.STALE
        if item.version.incarnation >= INCARNATION_MAX:
            return ClaimResult.WILD
        rank = item.version.counter
        session = item.version.writer
        first = False
        if rank == Rank.ALIVE and now < self._newcomer_until:
            if self._leapt and item.version.incarnation - self.incarnation <= ANSWERS_WITHIN:
                return ClaimResult.YIELDED
            self._leapt = True
            above = item.version.incarnation
            self._raise_incarnation_above(above + LEAP if above + LEAP < INCARNATION_MAX else above)
            return ClaimResult.OUTBID
        if rank == Rank.ALIVE:
            if session in self._past_sessions:
                # A record from an earlier session of this host may be a leftover. A second such record means
                # that another process is running with this host's identity.
                self._past_sessions.discard(session)
            else:
                first = now - self.clone_heard_at > CLONE_QUIET_S
                self._cloned = True
                self.clone_heard_at = now
        if not self._refute(item.version.incarnation, now, at_once=first):
            return ClaimResult.STALE
        if rank != Rank.ALIVE:
            return ClaimResult.REFUTED
        return ClaimResult.CLONED if first else ClaimResult.OUTBID

    def evaluate_accusation(self, incarnation: int, now: float) -> ClaimResult:
        """Evaluate a report that this host is suspect, failed or left, and refute the report if necessary."""
        if self.left or incarnation < self.incarnation:
            return ClaimResult.STALE
        if incarnation >= INCARNATION_MAX:
            return ClaimResult.WILD
        return ClaimResult.REFUTED if self._refute(incarnation, now) else ClaimResult.STALE

    def evaluate_alive_claim(self, incarnation: int, now: float) -> ClaimResult:
        """Evaluate a peer's view that this host is alive at ``incarnation``."""
        if self.left or incarnation <= self.incarnation:
            return ClaimResult.STALE
        if incarnation >= INCARNATION_MAX:
            return ClaimResult.WILD
        return ClaimResult.OUTBID if self._refute(incarnation, now) else ClaimResult.STALE

    def leave(self) -> None:
        """Leave permanently. No claims are refuted afterwards."""
        self._set_member_record(self.incarnation, Rank.LEFT)

    def move(self, facts: MemberFacts, now: float) -> None:
        """Publish new details of this host, such as a new address, at a higher incarnation."""
        before = self._facts
        self._facts = facts
        self._detect_address_change(before, now)
        if not self.left:
            self._raise_incarnation_above(self.incarnation)

    def _detect_address_change(self, before: MemberFacts, now: float) -> None:
        if (before.address, before.port) != (self._facts.address, self._facts.port):
            self._newcomer_until = now + NEWCOMER_S

    def renew(self, session: SessionId, now: float) -> None:
        """Switch to a new session. The old one is remembered, so as not to mistake it for a clone's."""
        self._past_sessions.add(self._facts.session)
        self.move(msgspec.structs.replace(self._facts, session=session), now)

    def _refute(self, incarnation: int, now: float, *, at_once: bool = False) -> bool:
        """Raise the incarnation above ``incarnation``. Returns False if CLONE_REFUTE_S forbids that for now.

        A clone is recognised by the session in its MEMBER record, but pings and acks report only its
        incarnation. If this host always refuted those reports at once, the clone's record would be outdated
        on arrival, and be ignored. So after CLONE_OUTBIDS raises, the rate limit applies even if no clone is
        known.
        """
        self._refutations += incarnation > self.incarnation
        if self._cloned or self._refutations >= CLONE_OUTBIDS:
            if now < self._may_refute_at and not at_once:
                return False
            self._may_refute_at = now + CLONE_REFUTE_S
        self._raise_incarnation_above(incarnation)
        return True

    def _raise_incarnation_above(self, incarnation: int) -> None:
        self._set_member_record(max(self.incarnation, incarnation) + 1, Rank.ALIVE)

    def _set_member_record(self, incarnation: int, rank: Rank) -> None:
        version = Version(incarnation, rank, self._facts.session)
        self.item = Item(kind=Kind.MEMBER, id=self._me, version=version, body=self._facts)
        self.incarnation: int = incarnation
        self.left: bool = rank == Rank.LEFT  # whether this host has left permanently
        self.pending = True  # this host's membership record has changed, and has yet to be broadcast
