"""Decides whether this host holds one LAN address. No I/O.

Gossip decides who tries. Each host that is on the address's LAN publishes a claim. While no live host claims
to hold the address, the best candidates probe it by ARP or neighbour discovery, and one takes it only after
silence. So a suspicion is enough to start, and a false one moves nothing.

A holder keeps the address until another host is better suited, and then names that host as its heir. The heir
takes the address without probing, so there is no gap.

If two hosts hold the address, as after a partition, the LAN and the gossip can each end that: a holder that
hears another's announcement yields (rules.py), and so does one that learns of a higher term.
"""

import enum
import math
from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from meshd.model import HostId, LanClaim, Rng

PROBE_S = 0.25  # how long a probe waits for its answer
SILENT_PROBES = 4  # unanswered probes after which the first candidate takes the address
STAGGER_PROBES = 4  # each further candidate needs this many more, in case those before it are dead too
# A host whose witnesses are silent too may just be cut off. It waits until gossip would have shown that and,
# if it is then alone, for longer than a switch port takes to start forwarding.
CUT_OFF_PROBES, ALONE_PROBES = 40, 240
CANDIDATES_MAX = 3  # the number of candidates that probe a vacant address
WATCH_S = 1.0  # the interval of probes while a machine answers that is not a live holder
VERIFY_S = 10.0  # the interval at which the first candidate checks that the live holder answers
UNANSWERED_PROBES = 12  # unanswered probes after which the live holder is reported as silent
ANNOUNCE_S = 10.0
LISTEN_S = 1.0  # the interval at which a holder checks whether it has heard another's announcement
# How long another host must be better suited before it becomes the heir. Hosts learn of a change to the
# backends at slightly different times, which must not move the address.
OUTMATCHED_S = 3.0
# How long a holder keeps an address that no service has. An address that passes from one service to another
# therefore stays where it is.
LINGER_S = 3.0


class Action(enum.Enum):
    """What the caller must do with the address."""

    NONE = enum.auto()
    PROBE = enum.auto()  # ask the LAN who has the address, and report the answer at the next step
    TAKE = enum.auto()  # add the address to the NIC, and announce it
    ANNOUNCE = enum.auto()
    RELEASE = enum.auto()


class ElectionInputs(NamedTuple):
    """What this host knows about the address."""

    own: LanClaim  # how well this host is suited; the election fills in the other fields
    peers: Mapping[HostId, LanClaim]  # the claims of the other hosts whose daemons are alive
    wanted: bool = True  # a service has the address
    held: bool = False  # this host's kernel has the address
    silenced: bool = False  # this host's kernel has heard another machine use the address
    answer: bytes = b""  # the MAC that has answered the last probe
    next_term: int = 1  # higher than the terms of all claims, including those of failed hosts
    isolated: bool = False  # no witness answers, although one should (witness.py)


def candidate_rank(claim: LanClaim) -> tuple[bool, bool, int, bool]:
    """Return how well a host is suited. An address leaves a live holder only for a higher value."""
    return not claim.leaving, not claim.cut_off, claim.services, not claim.drained


def ranked_candidates(claims: Mapping[HostId, LanClaim]) -> list[HostId]:
    """Return the hosts that could take the address, the best first."""
    able = (host for host, claim in claims.items() if claim.mac and not claim.leaving)
    return sorted(
        able, key=lambda host: (candidate_rank(claims[host]), claims[host].local, host), reverse=True
    )


class Election:
    """This host's part in the election for one address. ``term`` is that of its claim before a restart."""

    def __init__(self, me: HostId, rng: Rng, term: int = 0) -> None:
        self._me = me
        self._rng = rng
        self.deadline = math.inf
        """When to call ``step`` again, unless the situation changes first."""
        self._term = term
        self._heir = b""
        self._announce_at: float | None = None
        self._rivals: dict[HostId, int] = {}  # the terms of other live holders
        self._outmatched_at = self._unwanted_at = math.inf
        self._watched: HostId | None = None  # the live holder that the probes are about, if any
        self._probed_at: float | None = None  # when the probe was sent whose answer is awaited
        self._probe_at = 0.0
        self._misses = 0  # consecutive unanswered probes
        self._answer = b""
        self._isolated = False

    @property
    def is_probe_unanswered(self) -> bool:
        """Whether the last probe went unanswered."""
        return self._misses > 0

    @property
    def is_probing(self) -> bool:
        """Whether the next step needs ``ElectionInputs.answer``."""
        return self._probed_at is not None

    def claim(self, own: LanClaim) -> LanClaim:
        """Return the claim to publish, given how well this host is suited."""
        unanswered = self._watched is not None and self._misses >= UNANSWERED_PROBES
        answer = self._answer if self._watched is None else b""
        return replace(own, term=self._term, heir=self._heir, answer=answer, unanswered=unanswered)

    def step(self, now: float, situation: ElectionInputs) -> Action:
        """Decide what to do next."""
        self.deadline = math.inf
        if situation.held:
            return self._step_as_holder(now, situation)
        self._resign()
        return self._step_as_standby(now, situation)

    def _step_as_holder(self, now: float, situation: ElectionInputs) -> Action:
        own = situation.own
        self._term = self._term or 1
        rivals = {host: claim.term for host, claim in situation.peers.items() if claim.term}
        self._unwanted_at = math.inf if situation.wanted else min(self._unwanted_at, now)
        outranked = any((term, host) > (self._term, self._me) for host, term in rivals.items())
        if situation.silenced or outranked or not own.mac or now >= self._unwanted_at + LINGER_S:
            self._resign()
            self._reset_probe_state()
            # Two hosts that have silenced each other must not try again at the same moment.
            self.deadline = self._probe_at = now + self._rng.random() * WATCH_S
            return Action.RELEASE
        self._heir = self._choose_next_holder(now, situation)
        self.deadline = now + LISTEN_S
        if self._announce_at is None:
            # The address was found in the kernel. Another host may have taken it while the daemon was down.
            self._announce_at = now + ANNOUNCE_S
        # A rival's announcements may have drawn clients to it.
        due = now >= self._announce_at or rivals != self._rivals
        self._rivals = rivals
        if not due:
            return Action.NONE
        self._announce_at = now + ANNOUNCE_S
        return Action.ANNOUNCE

    def _choose_next_holder(self, now: float, situation: ElectionInputs) -> bytes:
        own = situation.own
        peers = situation.peers
        better = [
            host for host in ranked_candidates(peers) if candidate_rank(peers[host]) > candidate_rank(own)
        ]
        if not better or not situation.wanted:
            self._outmatched_at = math.inf
            return b""
        self._outmatched_at = min(self._outmatched_at, now)
        if not (own.leaving or own.drained or now >= self._outmatched_at + OUTMATCHED_S):
            return b""
        return self._heir if self._heir in better else better[0]

    def _resign(self) -> None:
        self._term = 0
        self._heir = b""
        self._announce_at = None
        self._rivals = {}
        self._outmatched_at = self._unwanted_at = math.inf

    def _reset_probe_state(self) -> None:
        self._probed_at = None
        self._misses = 0
        self._answer = b""

    def _step_as_standby(self, now: float, situation: ElectionInputs) -> Action:
        peers = situation.peers
        line = ranked_candidates({**peers, self._me: situation.own}) if situation.wanted else []
        holders = (host for host in peers if peers[host].term)
        holder = max(holders, key=lambda host: (peers[host].term, host), default=None)
        if holder != self._watched:
            self._reset_probe_state()
            self._watched, self._probe_at = holder, now if holder is None else now + WATCH_S
        if holder is not None and peers[holder].heir == self._me and self._me in line:
            return self._take(now, situation)
        line = [host for host in line if host != holder]
        probing = line[:CANDIDATES_MAX] if holder is None else [] if situation.own.routed else line[:1]
        if self._me not in probing:
            self._reset_probe_state()
            return Action.NONE
        self._record_probe_result(now, situation.answer)
        if self._isolated and not situation.isolated:
            self._misses = 0  # the LAN never got those probes
        self._isolated = situation.isolated
        needed = (CUT_OFF_PROBES if peers else ALONE_PROBES) if self._isolated else SILENT_PROBES
        if holder is None and self._misses >= needed + STAGGER_PROBES * line.index(self._me):
            return self._take(now, situation)
        if self._probed_at is None and now >= self._probe_at:
            self._probed_at, self.deadline = now, now + PROBE_S
            return Action.PROBE
        self.deadline = self._probe_at if self._probed_at is None else self._probed_at + PROBE_S
        return Action.NONE

    def _record_probe_result(self, now: float, answer: bytes) -> None:
        """Evaluate the last probe. Silence is counted in probes, so a stall of this daemon does not count."""
        if self._probed_at is None or now < self._probed_at + PROBE_S:
            return
        self._misses = 0 if answer else self._misses + 1
        self._answer = answer
        settled = answer or self._misses >= UNANSWERED_PROBES
        if self._watched is None:
            self._probe_at = self._probed_at + WATCH_S if answer else now
        else:
            self._probe_at = now + VERIFY_S if settled else now
        self._probed_at = None

    def _take(self, now: float, situation: ElectionInputs) -> Action:
        self._reset_probe_state()
        self._term = situation.next_term
        self._watched = None
        self._rivals = {host: claim.term for host, claim in situation.peers.items() if claim.term}
        self._announce_at, self.deadline = now + ANNOUNCE_S, now + LISTEN_S
        return Action.TAKE
