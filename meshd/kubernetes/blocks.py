"""Splits overlapping ranges into disjoint ones, as nftables' interval sets require. No I/O."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator

from meshd.kubernetes.rules import EVERYTHING, Ports, Span


def merged(ports: Iterable[Ports]) -> list[Ports]:
    """Return the fewest ranges that cover the same ports, in order."""
    found: list[Ports] = []
    for each in sorted(ports):
        if each == EVERYTHING:
            return [each]
        if found and found[-1].protocol == each.protocol and each.first <= found[-1].last + 1:
            found[-1] = found[-1]._replace(last=max(found[-1].last, each.last))
        else:
            found.append(each)
    return found


def disjoint(allowed: Iterable[tuple[Span, Ports]], size: int) -> Iterator[tuple[Span, Ports]]:
    """Yield pairs that allow the same as those with addresses of ``size`` bytes, and that do not overlap."""
    edges: dict[int, Counter[Ports]] = defaultdict(Counter)
    for span, ports in allowed:
        if span.size == size:
            edges[span.first][ports] += 1
            edges[span.last + 1][ports] -= 1
    active = Counter[Ports]()
    since: dict[Ports, int] = {}  # the address from which each of the current port ranges applies
    for address in sorted(edges):
        active += edges[address]
        now = {ports: since.pop(ports, address) for ports in merged(active)}
        yield from ((Span(size, first, address - 1), ports) for ports, first in since.items())
        since = now
