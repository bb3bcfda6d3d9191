"""Lets a host answer before this host believes a peer's verdict that it has failed.

A verdict is a MEMBER record with the state "failed". After a crash, every host has suspected the accused for
a while when the verdict arrives, and believes it at once. But hosts that return from a partition bring
verdicts about hosts that nobody else has missed.

Such a verdict is *held*: it is not stored or forwarded, and causes no event. This host sends it only to the
accused, which refutes it or, if it has done so already, replies with its newer record. The refutation then
replaces the verdict on all hosts, so their digests match again. Every version of meshd answers in this way.

If the accused stays silent, this host starts an ordinary suspicion, which other hosts can deliver too. It
believes the verdict if that suspicion is not refuted either.
"""

import math

import msgspec

from meshd.core.swim.members import PARTICIPATES, Member, MemberTable
from meshd.core.swim.outbox import Outbox
from meshd.core.swim.overload import OverloadDetector
from meshd.messages import News
from meshd.model import HostId, Item

# A verdict is believed once this host has suspected the accused for this long. It is well below
# SUSPICION_MIN_S, the earliest time for a verdict, so that the news of a crash is not delayed.
BELIEVE_AFTER_S = 1.0
ASK_INTERVAL_S = 0.25  # how often a held verdict is sent to the accused
ASKS_MAX = 5  # the accused becomes suspect after this many unanswered attempts
# Further verdicts are dropped, so that their answers cannot overflow the socket. Anti-entropy repeats them.
HELD_MAX = 256


class _PendingFailureVerdict(msgspec.Struct):
    verdict: Item
    asks: int = 0  # how often the verdict has been sent to the accused


def is_credible(accused: Member, now: float) -> bool:
    """Return whether a verdict about a member may be believed without asking that member."""
    if accused.state not in PARTICIPATES:
        return True
    return accused.suspicion is not None and now - accused.suspicion.since >= BELIEVE_AFTER_S


class PendingFailureVerdicts:
    """The verdicts that wait for an answer from the accused."""

    def __init__(self, roster: MemberTable, overload: OverloadDetector, out: Outbox) -> None:
        self._roster = roster
        self._overload = overload
        self._outbox = out
        self._held: dict[HostId, _PendingFailureVerdict] = {}
        self.deadline = math.inf
        """When ``tick`` is due, in monotonic seconds."""

    def hold(self, verdict: Item, now: float) -> None:
        """Hold a verdict, and send it to the accused."""
        if held := self._held.get(verdict.id):
            held.verdict = max(held.verdict, verdict, key=lambda item: item.version)
        elif len(self._held) < HELD_MAX:
            held = self._held[verdict.id] = _PendingFailureVerdict(verdict)
            self._send_verdict_to_accused(held)
            self.deadline = min(self.deadline, self._next_round_time(now))

    def tick(self, now: float) -> tuple[list[Member], list[Item]]:
        """Ask the accused again. Return the members to suspect, and the verdicts to believe."""
        silent: list[Member] = []
        believed: list[Item] = []
        for host, held in list(self._held.items()):
            accused = self._roster.members[host]
            # A restarting host cannot answer. If it does not come back, the probes will notice.
            if accused.version >= held.verdict.version or accused.restarting(now):
                del self._held[host]
            elif is_credible(accused, now):
                del self._held[host]
                believed.append(held.verdict)
            else:
                if held.asks >= ASKS_MAX and accused.suspicion is None:
                    silent.append(accused)
                self._send_verdict_to_accused(held)
        self.deadline = self._next_round_time(now) if self._held else math.inf
        return silent, believed

    def _send_verdict_to_accused(self, held: _PendingFailureVerdict) -> None:
        held.asks += 1
        self._outbox.sends.append((held.verdict.id, News((held.verdict,))))

    def _next_round_time(self, now: float) -> float:
        return now + ASK_INTERVAL_S * self._overload.slowdown
