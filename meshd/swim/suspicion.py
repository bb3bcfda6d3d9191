"""How long a suspicion lasts before it becomes a verdict (Lifeguard IV-B, "LHA-Suspicion").

More independent accusers make it shorter, from SUSPICION_MAX_S for one to SUSPICION_MIN_S for k others. An unhealthy
accuser (health.py) gives more time."""

import math

from meshd.model import HostId

SUSPICION_MIN_S = 2.0  # with enough confirmations: a refutation takes 2 round trips, maybe a scheduler stall
SUSPICION_MAX_S = 4.5  # without any: all are probed once a period, so 3 independent probes have failed
SUSPICION_CONFIRMATIONS = 2  # k of Lifeguard IV-B: so many others bring the time down to the minimum


def wanted_confirmations(participants: int) -> int:
    """Return k, how many others can confirm: neither accuser nor accused counts."""
    return max(0, min(SUSPICION_CONFIRMATIONS, participants - 2))


def timeout(confirmations: int, k: int, min_s: float, max_s: float) -> float:
    """Return the seconds from first accusation to verdict: max - (max - min) * log(c + 1) / log(k + 1). With ``k`` < 1
    nobody could ever confirm, so it is ``min_s``."""
    if k < 1:
        return min_s
    share = math.log(confirmations + 1) / math.log(k + 1)
    return max(min_s, max_s - (max_s - min_s) * share)


class Suspicion:
    """One member's suspicion at one incarnation. ``since``: monotonic seconds, pushed back by local pauses. ``scale``:
    local health + 1 when it began; not raised later, or failing probes of a dead host would delay its verdict."""

    __slots__ = ("accusers", "incarnation", "scale", "since")

    def __init__(self, incarnation: int, since: float, scale: int) -> None:
        self.incarnation = incarnation
        self.since = since
        self.scale = scale
        self.accusers: set[HostId] = set()

    def accuse(self, accuser: HostId, k: int) -> bool:
        """Count an accuser. Return True if it is new and worth passing on: the first and up to ``k`` others."""
        if accuser in self.accusers:
            return False
        self.accusers.add(accuser)
        return len(self.accusers) <= k + 1

    def remaining(self, now: float, k: int) -> float:
        """Seconds left until the verdict; negative when overdue."""
        allowed = timeout(len(self.accusers) - 1, k, SUSPICION_MIN_S, SUSPICION_MAX_S) * self.scale
        return self.since + allowed - now

    def deadline(self, k: int) -> float:
        """Monotonic seconds of the verdict."""
        return self.remaining(0.0, k)


class Suspicions:
    """The members under suspicion. The next verdict's time is cached: it changes seldom and is asked for often."""

    def __init__(self) -> None:
        self._by_host: dict[HostId, Suspicion] = {}
        self._first: tuple[int, float] | None = None

    def __contains__(self, host: object) -> bool:
        return host in self._by_host

    def __len__(self) -> int:
        return len(self._by_host)

    def start(self, host: HostId, suspicion: Suspicion) -> None:
        """Begin a suspicion, in place of an older one of the same host."""
        self._by_host[host] = suspicion
        self._first = None

    def stop(self, host: HostId) -> None:
        """End a suspicion without a verdict, if there is one."""
        if self._by_host.pop(host, None) is not None:
            self._first = None

    def changed(self) -> None:
        """Drop the cached deadline: an accuser was added."""
        self._first = None

    def push_back(self, by_s: float) -> None:
        """Prolong all by ``by_s``, in which this host was not running and no refutation could reach it."""
        for suspicion in self._by_host.values():
            suspicion.since += by_s
        self._first = None

    def first(self, k: int) -> float:
        """Return the monotonic seconds of the next verdict, inf if none is pending."""
        if self._first is None or self._first[0] != k:
            deadlines = (suspicion.deadline(k) for suspicion in self._by_host.values())
            self._first = (k, min(deadlines, default=math.inf))
        return self._first[1]

    def due(self, now: float, k: int) -> list[HostId]:
        """Return the hosts whose verdict is due."""
        if self.first(k) > now:
            return []
        return [host for host, suspicion in self._by_host.items() if suspicion.deadline(k) <= now]
