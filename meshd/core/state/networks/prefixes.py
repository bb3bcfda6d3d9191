"""A lookup structure of the IP prefixes in use, which finds overlaps without comparing every prefix.

If two prefixes overlap, one contains the other. So there are two cases to check: an existing prefix starts
inside the new one, or it contains the new one's first address. The second check takes one lookup per prefix
length in use.
"""

import functools
import ipaddress
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from meshd.core.state.addresses.layout import Prefix, cache_per_network


class UsedPrefix(NamedTuple):
    """A prefix that is in use."""

    prefix: Prefix
    what: str  # what uses the prefix, such as ``network blue`` or ``route 10.0.0.0/8 of host2``
    host: str = ""  # the name of the host that has the route; empty for a network


class UsedPrefixSet:
    """A set of used prefixes of both families. A prefix may have several users."""

    def __init__(self, taken: Iterable[UsedPrefix] = ()) -> None:
        # What uses each prefix, keyed by (IP version, first address, prefix length).
        self._users: dict[tuple[int, int, int], list[UsedPrefix]] = {}
        # Per IP version, each prefix's first address and length, sorted.
        self._first: dict[int, list[tuple[int, int]]] = {4: [], 6: []}
        self._lengths: dict[int, Counter[int]] = {4: Counter(), 6: Counter()}
        # Per IP version, the contiguous ranges of used addresses, sorted.
        self._used_ranges: dict[int, list[tuple[int, int]]] = {4: [], 6: []}
        # The IP versions whose ranges of used addresses must be recomputed, because a prefix was removed.
        self._removed: set[int] = set()
        for each in taken:
            self.add(each)

    def add(self, taken: UsedPrefix) -> None:
        """Mark a prefix as used."""
        version, first, length = key = _prefix_sort_key(taken.prefix)
        users = self._users.setdefault(key, [])
        users.append(taken)
        if len(users) == 1:
            insort(self._first[version], (first, length))
            self._lengths[version][length] += 1
            if version not in self._removed:
                _merge_range(self._used_ranges[version], first, first + taken.prefix.num_addresses)

    def remove(self, taken: UsedPrefix) -> None:
        """Undo ``add``."""
        version, first, length = key = _prefix_sort_key(taken.prefix)
        self._users[key].remove(taken)
        if not self._users[key]:
            del self._users[key], self._first[version][bisect_left(self._first[version], (first, length))]
            self._lengths[version] -= Counter([length])
            self._removed.add(version)

    def find_overlapping_prefix(self, prefix: Prefix) -> UsedPrefix | None:
        """Return a used prefix that overlaps ``prefix``, or None.

        That is the largest used prefix that contains ``prefix`` or, if there is none, the first one inside
        it.
        """
        version = prefix.version
        first = int(prefix.network_address)
        bits = prefix.max_prefixlen
        for length in sorted(self._lengths[version]):
            if length > prefix.prefixlen:
                break
            if around := self._users.get((version, first >> (bits - length) << (bits - length), length)):
                return around[0]
        firsts = self._first[version]
        at = bisect_left(firsts, (first, 0))
        if at < len(firsts) and firsts[at][0] < first + prefix.num_addresses:
            return self._users[version, *firsts[at]][0]
        return None

    def first_free_address_after(self, taken: UsedPrefix) -> int:
        """Return the first unused address after ``taken``, which must be in this set."""
        version = taken.prefix.version
        first = int(taken.prefix.network_address)
        if version in self._removed:
            self._removed.remove(version)
            self._used_ranges[version] = []
            for start, length in self._first[version]:
                size = 1 << (taken.prefix.max_prefixlen - length)
                _merge_range(self._used_ranges[version], start, start + size)
        stretches = self._used_ranges[version]
        return stretches[bisect_right(stretches, first, key=lambda stretch: stretch[0]) - 1][1]


def _prefix_sort_key(prefix: Prefix) -> tuple[int, int, int]:
    return prefix.version, int(prefix.network_address), prefix.prefixlen


def _merge_range(stretches: list[tuple[int, int]], start: int, end: int) -> None:
    """Merge a range into a sorted list of non-adjacent ranges."""
    low = bisect_left(stretches, start, key=lambda stretch: stretch[1])
    high = bisect_right(stretches, end, key=lambda stretch: stretch[0])
    if low < high:
        start = min(start, stretches[low][0])
        end = max(end, stretches[high - 1][1])
    stretches[low:high] = [(start, end)]


def next_address_if_taken(prefix: Prefix, taken: Iterable[UsedPrefixSet]) -> int | None:
    """Return the next address to try if ``prefix`` is taken, or None if it is free.

    The next address is the end of the contiguous used range that ``prefix`` overlaps.
    """
    met = [(some, found) for some in taken if (found := some.find_overlapping_prefix(prefix)) is not None]
    return max((some.first_free_address_after(found) for some, found in met), default=None)


def find_overlap(prefix: Prefix, taken: Iterable[UsedPrefixSet]) -> UsedPrefix | None:
    """Return a prefix from any of these sets that overlaps ``prefix``, or None."""
    return next(filter(None, (some.find_overlapping_prefix(prefix) for some in taken)), None)


def parse_used_prefix(text: str, what: str, host: str = "") -> UsedPrefix | None:
    """Parse a prefix that a peer published. Returns None for a default route or invalid text.

    A peer's mistake must not stop this host from creating networks.
    """
    prefix = _parse_prefix_or_none(text)
    return UsedPrefix(prefix, what, host) if prefix is not None and prefix.prefixlen else None


@functools.partial(cache_per_network, size=1 << 14)  # each new network needs all hosts' routes parsed
def _parse_prefix_or_none(text: str) -> Prefix | None:
    try:
        return ipaddress.ip_network(text, strict=False)
    except ValueError:
        return None
