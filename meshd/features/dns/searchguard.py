"""Keeps a container's resolver from finding a cluster name in a search domain. No I/O.

If `db` has no address of the queried type, a resolver goes on to `db.corp.example`, which may be an outside
machine. That query looks like one for the machine's full name. Only the query before it differs.
"""

from collections.abc import Iterable

from meshd.features.dns.message import Question, Reply
from meshd.features.dns.zone import DOMAIN, answer_with_addresses

SEARCH_S = 10.0  # how long a search may go on after its last query; glibc retries after 5 s
SEARCHES_MAX = 256


class SearchGuard:
    """One container's recent queries for cluster names that got no address."""

    def __init__(self) -> None:
        self._deadlines: dict[tuple[str, int], float] = {}  # by short name and record type, oldest first

    def note(self, question: Question, now: float) -> None:
        """Note that a query for a cluster name got no address."""
        key = short_name(question.name), question.type
        self._deadlines.pop(key, None)
        self._deadlines[key] = now + SEARCH_S
        if len(self._deadlines) > SEARCHES_MAX:
            del self._deadlines[next(iter(self._deadlines))]

    def blocks(self, question: Question, domains: Iterable[str], now: float) -> bool:
        """Return whether a query continues such a lookup in one of the search domains ``domains``."""
        name = question.name
        stems = (name.removesuffix(f".{each}") for each in domains if name.endswith(f".{each}"))
        return any(self._deadlines.get((short_name(stem), question.type), now) > now for stem in stems)


def empty_reply(question: Question) -> Reply:
    """Return the reply to a query that the guard blocks."""
    return Reply(question, answer_with_addresses(question.type, ()), question.size)


def short_name(name: str) -> str:
    """Return a name without the cluster's domain."""
    return name.removesuffix(f".{DOMAIN}")
