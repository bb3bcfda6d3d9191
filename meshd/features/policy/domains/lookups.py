"""Remembers which addresses one endpoint has received for the names in domain rules. No I/O.

An answer is *current* until its TTL and a grace period have passed, and allows new connections. After that it
is *lapsed*: it allows only open connections, and is forgotten once the endpoint has none to that address.
"""

import itertools
import math
from collections.abc import Iterable, Iterator, Set
from typing import NamedTuple

from meshd.core.state.indexed import discard_nested

ANSWERS_MAX = 2048  # limit on the (address, name) pairs of one endpoint
ALIASES_MAX = 256  # limit on the CNAME targets that are remembered for one endpoint
NAMES_PER_ALIAS_MAX = 4
GRACE_S = 30  # added to each TTL, because programs such as the JVM cache an answer for that long regardless
TTL_MAX_S = 86_400
RENEWAL_MIN_S = 10  # a smaller extension of an answer is no change, and so is not saved at once
LAPSED = 0.0  # the expiry time of a lapsed answer

Answer = tuple[bytes, str]
"""A packed address, and the name that resolved to it."""


class ResolvedNames(NamedTuple):
    """The names by which an endpoint knows one address."""

    current: tuple[str, ...] = ()
    lapsed: tuple[str, ...] = ()


class EndpointDnsAnswers:
    """The answers that one endpoint has received. Methods that change them return the affected addresses."""

    def __init__(self) -> None:
        self.expiry: dict[Answer, float] = {}  # least recently received first
        self.in_use: Set[bytes] = frozenset()  # the addresses to which the endpoint last had connections
        self._names: dict[bytes, set[str]] = {}
        self._next_expiry = math.inf
        # For each CNAME target: the names that lead to it, and until when.
        self._aliases: dict[str, dict[str, float]] = {}

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._names)

    def __getitem__(self, ip: bytes) -> ResolvedNames:
        names = sorted(self._names.get(ip, ()))
        current = tuple(name for name in names if self.expiry[ip, name] != LAPSED)
        return ResolvedNames(current, tuple(name for name in names if self.expiry[ip, name] == LAPSED))

    def add(self, ip: bytes, name: str, until: float) -> set[bytes]:
        """Record an answer. If there are too many, forget the oldest one that has no open connection."""
        before = self.expiry.pop((ip, name), None)
        changed = set() if before and until - before < RENEWAL_MIN_S else {ip}
        if len(self.expiry) >= ANSWERS_MAX:
            unused = (each for each in self.expiry if each[0] not in self.in_use)
            shared = (each for each in self.expiry if len(self._names[each[0]]) > 1)
            changed |= self.forget([next(itertools.chain(unused, shared, self.expiry))])
        self.expiry[ip, name] = max(until, before or LAPSED)
        self._names.setdefault(ip, set()).add(name)
        if until != LAPSED:
            self._next_expiry = min(self._next_expiry, until)
        return changed

    def expire(self, now: float) -> set[bytes]:
        """Mark the answers whose time is up as lapsed."""
        if now < self._next_expiry:
            return set()
        due = [answer for answer, until in self.expiry.items() if LAPSED < until <= now]
        self.expiry.update(dict.fromkeys(due, LAPSED))
        self._next_expiry = min(filter(None, self.expiry.values()), default=math.inf)
        return {ip for ip, _ in due}

    def lapsed(self) -> set[Answer]:
        """Return the answers that are kept only for open connections."""
        return {answer for answer, until in self.expiry.items() if until == LAPSED}

    def forget(self, answers: Iterable[Answer]) -> set[bytes]:
        """Remove answers."""
        changed = set()
        for ip, name in answers:
            del self.expiry[ip, name]
            discard_nested(self._names, ip, name)
            changed.add(ip)
        return changed

    def add_cname(self, target: str, name: str, until: float) -> None:
        """Record that ``name`` leads to ``target``, for a client that looks the target up separately."""
        names = self._aliases.pop(target, {})
        names.pop(name, None)
        self._aliases[target] = dict([*names.items(), (name, until)][-NAMES_PER_ALIAS_MAX:])
        if len(self._aliases) > ALIASES_MAX:
            del self._aliases[next(iter(self._aliases))]

    def leading_to(self, target: str, now: float) -> list[str]:
        """Return the names whose CNAME records lead to ``target``."""
        return [name for name, until in self._aliases.get(target, {}).items() if until > now]


def expiry_from_ttl(ttl: int, now: float) -> float:
    """Return until when a record that is received now allows new connections."""
    return now + min(ttl, TTL_MAX_S) + GRACE_S
