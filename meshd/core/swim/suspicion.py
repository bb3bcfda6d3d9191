"""How long a member stays suspect before it is declared failed (Lifeguard IV-B, "LHA-Suspicion").

A suspicion lasts SUSPICION_MAX_S if only one host accuses the member. Each further accuser shortens it, down
to SUSPICION_MIN_S after k confirmations. A host with a poor health score (health.py) waits longer.
"""

import math

import msgspec

from meshd.model import HostId

# How long a suspicion lasts once enough other hosts confirm it. That leaves the suspect two round trips and a
# scheduler stall in which to refute it.
SUSPICION_MIN_S = 2.0
# How long a suspicion lasts if no other host confirms it. Every host is probed once per period, so by then 3
# independent probes of a dead host have failed.
SUSPICION_MAX_S = 4.5
# After this many other hosts confirm a suspicion, it lasts only SUSPICION_MIN_S (k in Lifeguard IV-B).
SUSPICION_CONFIRMATIONS = 2


def wanted_confirmations(participants: int) -> int:
    """Return how many confirmations reduce a suspicion to its minimum duration (k in Lifeguard).

    Of the ``participants``, the first accuser and the suspected host cannot confirm.
    """
    return max(0, min(SUSPICION_CONFIRMATIONS, participants - 2))


def suspicion_timeout(confirmations: int, k: int, min_s: float, max_s: float) -> float:
    """Return a suspicion's duration in seconds: max - (max - min) * log(c + 1) / log(k + 1).

    If ``k`` < 1, no host could ever confirm, so the result is ``min_s``.
    """
    if k < 1:
        return min_s
    share = math.log(confirmations + 1) / math.log(k + 1)
    return max(min_s, max_s - (max_s - min_s) * share)


class Suspicion(msgspec.Struct, eq=False):
    """The suspicion about one member at one incarnation."""

    incarnation: int
    since: float  # when the suspicion began, in monotonic seconds; moved later if this host is paused
    # The factor for the timeout: this host's health score + 1 when the suspicion began. Only overload raises
    # it later. Failed probes of a dead host worsen the score too, and must not delay the verdict on it.
    scale: int
    accusers: set[HostId] = set()

    def accuse(self, accuser: HostId, k: int) -> bool:
        """Add a host that suspects the member, and return whether to gossip its accusation.

        Only the first accusation and ``k`` confirmations by other hosts are gossiped.
        """
        if accuser in self.accusers:
            return False
        self.accusers.add(accuser)
        return len(self.accusers) <= k + 1

    def deadline(self, k: int) -> float:
        """Return when the suspicion expires, in monotonic seconds."""
        return (
            self.since
            + suspicion_timeout(len(self.accusers) - 1, k, SUSPICION_MIN_S, SUSPICION_MAX_S) * self.scale
        )


class Suspicions:
    """All current suspicions. The next expiry is cached, because it is read often and rarely changes."""

    def __init__(self) -> None:
        self._by_host: dict[HostId, Suspicion] = {}
        self._next_expiry: tuple[int, float] | None = None

    def __len__(self) -> int:
        return len(self._by_host)

    def start(self, host: HostId, suspicion: Suspicion) -> None:
        """Start a suspicion, replacing any older one about the same host."""
        self._by_host[host] = suspicion
        self._next_expiry = None

    def stop(self, host: HostId) -> None:
        """Cancel the suspicion about a host, if there is one."""
        if self._by_host.pop(host, None) is not None:
            self._next_expiry = None

    def suspects_accused_by(self, accuser: HostId) -> list[HostId]:
        """Return the suspects that ``accuser`` has accused."""
        return [host for host, suspicion in self._by_host.items() if accuser in suspicion.accusers]

    def invalidate_deadline(self) -> None:
        """Drop the cached deadline. Call this after adding an accuser, which shortens a suspicion."""
        self._next_expiry = None

    def extend(self, by_s: float) -> None:
        """Extend all suspicions by ``by_s``, during which this host could not receive refutations."""
        for suspicion in self._by_host.values():
            suspicion.since += by_s
        self._next_expiry = None

    def raise_timeout_scale(self, scale: int) -> None:
        """Raise the factor for each suspicion's timeout to at least ``scale``."""
        for suspicion in self._by_host.values():
            if suspicion.scale < scale:
                suspicion.scale = scale
                self._next_expiry = None

    def next_expiry(self, k: int) -> float:
        """Return when the next suspicion expires, in monotonic seconds; inf if there is none."""
        if self._next_expiry is None or self._next_expiry[0] != k:
            deadlines = (suspicion.deadline(k) for suspicion in self._by_host.values())
            self._next_expiry = (k, min(deadlines, default=math.inf))
        return self._next_expiry[1]

    def due(self, now: float, k: int) -> list[HostId]:
        """Return the hosts whose suspicion has expired."""
        if self.next_expiry(k) > now:
            return []
        return [host for host, suspicion in self._by_host.items() if suspicion.deadline(k) <= now]
