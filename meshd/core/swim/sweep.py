"""Finds all the members that a partition has cut off, instead of one in each probe period.

If a probe's target and most of its helpers are silent, this host either has a bad connection or has lost many
members at once. The health score (health.py) assumes the former, and slows the probes down. A *sweep* tells
the two apart by pinging all members together, in several rounds.

In a partition, each member answers promptly or never, so the silent ones are declared failed. A late answer
shows packet loss, overload or the end of the partition, and cancels the sweep.

A sweep gossips no suspicions, so a short outage costs the other hosts nothing. Hosts that still reach a
member do not believe the sweep's verdict on it (verdicts.py).
"""

import math

from meshd.core.swim.events import StreamProbe
from meshd.core.swim.members import Member, MemberTable, State
from meshd.core.swim.outbox import Outbox
from meshd.core.swim.overload import OverloadDetector
from meshd.messages import PingReq
from meshd.model import HostId, Rng, Version

ROUND_S = 0.5
ROUNDS = 10  # together, they last longer than a suspicion that no other host confirms
PROMPT_ROUNDS = 3  # an answer after this many rounds is late
STREAM_PROBES = 3  # how many of the silent members are also pinged over TCP, once each
# Limit on the members in one sweep, so that their acks cannot overflow the socket. The next failed probe
# starts another sweep.
MEMBERS_MAX = 128


class PartitionSweep:
    """This host's sweep, if one is running."""

    def __init__(self, roster: MemberTable, overload: OverloadDetector, out: Outbox, rng: Rng) -> None:
        self._roster = roster
        self._overload = overload
        self._outbox = out
        self._rng = rng
        self._silent: dict[int, Member] = {}  # the members that have not answered, by their pings' nonce
        self._versions: dict[HostId, Version] = {}  # the versions of the members' records at the start
        self._helpers: list[HostId] = []  # the members that have answered directly
        self._rounds = 0
        self._began = -math.inf
        self._lost: set[HostId] = set()  # the members that sweeps have declared failed since the last reunion
        self.deadline = math.inf
        """When ``tick`` is due, in monotonic seconds."""

    def start(self, now: float) -> None:
        """Start a sweep, unless one is running."""
        if self.deadline < math.inf:
            return
        peers = [self._roster.members[host] for host in self._roster.ring.ids() if host != self._roster.me]
        chosen = self._rng.sample(peers, min(len(peers), MEMBERS_MAX))
        self._silent = {self._rng.randrange(1, 2**63): member for member in chosen}
        self._versions = {member.id: member.version for member in chosen}
        self._helpers = []
        self._rounds = 0
        self._began = now
        self.deadline = now

    def cancel(self) -> None:
        """End the sweep without a verdict."""
        self._silent = {}
        self.deadline = math.inf

    def answered(self, nonce: int) -> None:
        """Note that the member whose pings have this nonce is alive."""
        if self._silent.pop(nonce, None) is not None and self._rounds > PROMPT_ROUNDS:
            self.cancel()

    def stream_pong(self, nonce: int) -> None:
        """Cancel the sweep if a silent member has answered over TCP, because the others may do so too."""
        if nonce in self._silent:
            self.cancel()

    def partition_ended(self, member: Member) -> bool:
        """Return whether ``member`` is the first to come back of those that sweeps have declared failed."""
        if member.id not in self._lost or member.state is not State.ALIVE:
            return False
        self._lost.clear()
        return True

    def tick(self, now: float) -> tuple[list[tuple[HostId, int]], list[Member]]:
        """End a round. Return the (target, nonce) pairs of the next pings, and the members that are lost."""
        for nonce, member in list(self._silent.items()):
            if member.last_seen is not None and member.last_seen >= self._began:
                self._helpers.append(member.id)
                self.answered(nonce)
            elif member.version != self._versions[member.id] or member.degraded or member.restarting(now):
                self._silent.pop(nonce, None)  # its silence proves nothing
        if self._rounds == ROUNDS or not self._silent:
            lost = list(self._silent.values())
            self._lost.update(member.id for member in lost)
            self.cancel()
            return [], lost
        pings = [(member.id, nonce) for nonce, member in self._silent.items()]
        if self._helpers:
            for target, nonce in pings:
                self._outbox.sends.append((self._rng.choice(self._helpers), PingReq(nonce, target)))
        if self._rounds == PROMPT_ROUNDS:
            self._outbox.events += [StreamProbe(target, nonce) for target, nonce in pings[:STREAM_PROBES]]
        self._rounds += 1
        self.deadline = now + ROUND_S * self._overload.slowdown
        return pings, []
