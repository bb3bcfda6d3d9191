"""Lists of ipBlocks, and the addresses that they match. No I/O.

An address is a number here: its bytes after a leading 1. So both families fit into one sorted list, and no
range of one touches a range of the other.
"""

import bisect
import contextlib
import ipaddress
import itertools
import weakref
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from meshd.runtimes.kubernetes.protocol import IpBlock

Span = tuple[int, int]
"""The first address of a range, and the first one after it."""


def ip_to_int(ip: bytes) -> int:
    """Return the number of a packed address."""
    return int.from_bytes(b"\1" + ip)


def int_to_packed_ip(address: int) -> bytes:
    """Return the packed form of an address's number."""
    return address.to_bytes(address.bit_length() // 8 + 1)[1:]


def cidr_range(cidr: str) -> Span:
    """Return the addresses of a CIDR. Raises ValueError."""
    network = ipaddress.ip_network(cidr, strict=False)
    first = ip_to_int(network.network_address.packed)
    return first, first + (1 << network.max_prefixlen - network.prefixlen)


FAMILIES = {4: cidr_range("0.0.0.0/0"), 6: cidr_range("::/0")}


class IpBlockList:
    """The addresses of a rule's ipBlocks. A malformed block has none. See ``shared_ip_block_list``."""

    def __init__(self, blocks: Iterable[IpBlock]) -> None:
        plain: list[Span] = []
        self._holed: list[tuple[Span, list[int]]] = []  # the blocks with exceptions, and the edges of those
        for block in blocks:
            with contextlib.suppress(ValueError):
                if block.exceptions:
                    self._holed.append(
                        (cidr_range(block.cidr), _range_boundaries(map(cidr_range, block.exceptions)))
                    )
                else:
                    plain.append(cidr_range(block.cidr))
        self._plain = _range_boundaries(plain)
        self.edges = _range_boundaries(
            [*plain, *(piece for each in self._holed for piece in _subtract_ranges(*each))]
        )
        """The sorted addresses at which a matching range begins or has ended."""

    def __contains__(self, ip: bytes) -> bool:
        return _is_in_ranges(self.edges, ip_to_int(ip))

    def ranges(self) -> Iterator[Span]:
        """Yield the matching ranges that are less than a whole address family, in order."""
        return (each for each in _boundaries_to_ranges(self.edges) if each not in FAMILIES.values())

    def covers(self, version: int) -> bool:
        """Return whether all addresses of an IP version match."""
        return [*FAMILIES[version]] in (self.edges[:2], self.edges[-2:])

    def matches_node(self, ip: bytes, own: Iterable[bytes]) -> bool:
        """Return whether a node matches. It has ``ip`` on the pod network, and ``own`` on its NICs.

        A block matches by any of these addresses, unless it excepts one in ``own``.
        """
        nics = [*map(ip_to_int, own)]
        return any(
            _is_in_ranges(self._plain, address)
            or any(
                first <= address < end and not any(_is_in_ranges(holes, each) for each in (address, *nics))
                for (first, end), holes in self._holed
            )
            for address in (ip_to_int(ip), *nics)
            if _is_in_ranges(self.edges, address)
        )


_IN_USE = weakref.WeakValueDictionary[tuple[IpBlock, ...], IpBlockList]()


def shared_ip_block_list(blocks: tuple[IpBlock, ...]) -> IpBlockList:
    """Return one object for all equal lists, because clusters often copy a list into every namespace."""
    return _IN_USE.get(blocks) or _IN_USE.setdefault(blocks, IpBlockList(blocks))


def disjoint_ranges(lists: Iterable[IpBlockList]) -> Iterator[tuple[Span, frozenset[IpBlockList]]]:
    """Yield ranges that do not overlap, each with the lists that match it. Whole families are left out."""
    toggled: dict[int, list[IpBlockList]] = defaultdict(list)
    for blocks in {*lists}:
        for edge in itertools.chain.from_iterable(blocks.ranges()):
            toggled[edge].append(blocks)
    matching = frozenset[IpBlockList]()
    for first, end in itertools.pairwise(sorted(toggled)):
        if matching := matching.symmetric_difference(toggled[first]):
            yield (first, end), matching


def _range_boundaries(spans: Iterable[Span]) -> list[int]:
    edges: list[int] = []
    for first, end in sorted(spans):
        if edges and first <= edges[-1]:
            edges[-1] = max(edges[-1], end)
        else:
            edges += first, end
    return edges


def _boundaries_to_ranges(edges: Sequence[int]) -> Iterator[Span]:
    return zip(edges[::2], edges[1::2], strict=True)


def _is_in_ranges(edges: Sequence[int], address: int) -> bool:
    return bisect.bisect_right(edges, address) % 2 == 1


def _subtract_ranges(whole: Span, holes: Sequence[int]) -> Iterator[Span]:
    first, end = whole
    edges = [first, *(min(max(each, first), end) for each in holes), end]
    return (each for each in _boundaries_to_ranges(edges) if each[0] < each[1])
