"""Chooses the relays that this host asks for. No I/O.

A host asks for a relay by listing it in its membership record. The relay then forwards packets, and all hosts
take an address in its prefix. This host cannot know which members reach a lost peer, so it tries them in
turn.
"""

import math
from collections.abc import Collection, Iterable, Sequence

from meshd.core.swim.members import Member
from meshd.model import RELAYS_MAX, HostId

TRIAL_S = 6.0  # time for a relay to start; WireGuard repeats a lost handshake after 5 s
QUICK_TRIALS = 5
SLOW_TRIAL_S = 60.0  # later trials last longer, because each changes this host's membership record
TRIED_AT_ONCE = 3
# How long a relay stays listed after its last use. The peer's WireGuard may still be sending through it.
LINGER_S = 30.0


def ranked(members: Iterable[Member]) -> list[HostId]:
    """Order possible relays as all hosts do, so that few are needed. Those behind NAT come last."""
    return [m.id for m in sorted(members, key=lambda m: (m.facts.hidden, m.id))]


def on_trial(candidates: Sequence[HostId], searched_s: float) -> list[HostId]:
    """Return the candidates to try after a search of ``searched_s`` seconds. The first is tried alone."""
    if searched_s < TRIAL_S or not candidates:
        return [*candidates[:1]]
    slow_s = max(0.0, searched_s - QUICK_TRIALS * TRIAL_S)
    turn = int((searched_s - slow_s) // TRIAL_S + slow_s // SLOW_TRIAL_S)
    first = (turn - 1) * TRIED_AT_ONCE
    return [candidates[(first + n) % len(candidates)] for n in range(min(TRIED_AT_ONCE, len(candidates)))]


class Requests:
    """The relays to list in this host's membership record."""

    def __init__(self, listed: Iterable[HostId], now: float) -> None:
        self._until = dict.fromkeys(listed, now + LINGER_S)

    def deadline(self) -> float:
        """Return when a relay that is no longer needed is due to be dropped."""
        return min(self._until.values(), default=math.inf)

    def update(self, used: Collection[HostId], tried: Collection[HostId], now: float) -> tuple[HostId, ...]:
        """Return the list, sorted. If it is too long, relays that are in use are kept first."""
        needed = {*used, *tried}
        lingering = {relay: min(until, now + LINGER_S) for relay, until in self._until.items() if until > now}
        until = lingering | dict.fromkeys(needed, math.inf)
        kept = sorted(until, key=lambda relay: (relay not in used, -until[relay], relay))[:RELAYS_MAX]
        self._until = {relay: until[relay] for relay in kept}
        return tuple(sorted(kept))
