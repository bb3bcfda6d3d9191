"""Maps a network's indices to addresses and back.

A network has one or more *spaces*, which are non-overlapping ranges of indices. Within a space, an index
stands for one address of each family, so one grant covers both.

In a subnet, address = base + (index - start). A network's subnets do not overlap, so no address has two
indices, and the owner of an index owns its addresses. This module does not know who owns an index or which
are in use.
"""

import functools
import ipaddress
import itertools
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

import msgspec

from meshd.core.state.networks.retired import all_subnets
from meshd.core.state.networks.vips import vips_of
from meshd.errors import BadRequest
from meshd.model import Item, Network

V6_INDEX_BITS = 16  # an IPv6-only network allocates from only 2**16 addresses of its /64

Prefix = ipaddress.IPv4Network | ipaddress.IPv6Network
Ip = ipaddress.IPv4Address | ipaddress.IPv6Address

QUOTED_MAX_CHARS = 80
"""The most characters of the caller's input that an error message quotes."""


NETWORKS_KEPT = 4096
"""The size of the caches that have an entry per network. An attach needs a network's layout five times."""

T = TypeVar("T")

_built: dict[bytes, tuple[Network, "AddressLayout"]] = {}
_cache_clearers: list[Callable[[], None]] = [_built.clear]


def cache_per_network(function: Callable[..., T], size: int = NETWORKS_KEPT) -> Callable[..., T]:
    """Cache a function of a network's id or subnet, until the next ``clear_network_caches``."""
    cached = functools.lru_cache(size)(function)
    _cache_clearers.append(cached.cache_clear)
    return cached


def clear_network_caches() -> None:
    """Empty the caches of all networks, to free the entries of removed ones."""
    for clear in _cache_clearers:
        clear()


BARE = {4: 1 << 8, 6: 1 << 16}
"""By IP version, the distance between two addresses that end in .0 (IPv4) or :0 (IPv6). An endpoint gets such
an address only by requesting it.
"""

RANGE_FIRST = "range-first"
"""An option that the daemon sets itself, to align the IPv4 and IPv6 ``--ip-range``.

If the two ranges have different offsets in their subnets, there may be no index that lies in both. With this
option, the IPv6 numbering is rotated so that both ranges start at the same index. Earlier versions do not
know the option and refuse such networks.
"""

OWN_ADDRESS, BROADCAST = "the subnet's own address", "the broadcast address"
EXCLUDED = "excluded"
"""Texts that say why an address is never allocated. EXCLUDED is for addresses given to ``--exclude``."""


class DisjointIpRanges(BadRequest):
    """No index lies in both the IPv4 and the IPv6 ``--ip-range``, so nothing can be allocated."""


class IndexedSubnet(msgspec.Struct, frozen=True):
    """A subnet and its position among the network's indices."""

    prefix: Prefix
    start: int  # the subnet's first index
    # Rotates the numbering (see RANGE_FIRST): index ``start`` maps to the address at this offset in the
    # subnet, and later indices wrap around at the subnet's end.
    turn: int = 0

    @property
    def end(self) -> int:
        """The first index after the subnet."""
        return self.start + self.prefix.num_addresses

    def address(self, index: int) -> Ip:
        """Return the address of an index in ``[start, end)``."""
        return self.prefix.network_address + self.offset(index)

    def offset(self, index: int) -> int:
        """Return the offset of an index's address within the subnet."""
        offset = index - self.start
        return (offset + self.turn) % self.prefix.num_addresses if self.turn else offset

    def index(self, address: Ip) -> int | None:
        """Return the index of an address, or None if it is outside the subnet."""
        if address.version != self.prefix.version or address not in self.prefix:
            return None
        offset = int(address) - int(self.prefix.network_address)
        return self.start + (offset - self.turn) % self.prefix.num_addresses


class IndexSpace(msgspec.Struct, frozen=True):
    """A contiguous range ``[start, end)`` of one network's indices."""

    network: bytes
    name: str
    # The subnets that these indices stand for: at most one per IP family, IPv4 first.
    subnets: tuple[IndexedSubnet, ...]
    start: int
    size: int
    reserved: tuple[int, ...]  # the indices that are never allocated, sorted
    reasons: tuple[str, ...]  # why each index in ``reserved`` is never allocated, in the same order
    # The indices [start, end) that are allocated automatically (``--ip-range``). The range is either empty
    # or, like the whole space, an aligned block whose size is a power of two.
    auto: tuple[int, int]
    retired: bool = False  # one of the subnets is retired, so ``auto`` is empty

    @property
    def end(self) -> int:
        """The first index after the space."""
        return self.start + self.size

    @property
    def prefixes(self) -> tuple[Prefix, ...]:
        """The subnets as plain prefixes."""
        return tuple(subnet.prefix for subnet in self.subnets)

    def ips(self, index: int) -> tuple[bytes, ...]:
        """Return the packed addresses of an index, IPv4 first."""
        return tuple(subnet.address(index).packed for subnet in self.subnets)

    def text(self, index: int) -> str:
        """Return an index's address for display: the IPv4 one, if it has both."""
        return str(self.subnets[0].address(index))

    def format_block_as_cidr(self, start: int, size: int) -> str:
        """Format an aligned block as a CIDR prefix, IPv4 if possible. ``size`` must be a power of two."""
        first = self.subnets[0]
        return f"{first.address(start)}/{first.prefix.max_prefixlen - (size.bit_length() - 1)}"

    def why_reserved(self, index: int) -> str | None:
        """Return why an index is never allocated, or None if it is not reserved."""
        at = bisect_left(self.reserved, index)
        return self.reasons[at] if at < len(self.reserved) and self.reserved[at] == index else None

    def ends_in_zero(self, index: int) -> bool:
        """Return whether an address of this index ends in .0 or :0.

        Some programs reject such addresses, so endpoints get them only on request.
        """
        return any(subnet.offset(index) % BARE[subnet.prefix.version] == 0 for subnet in self.subnets)

    def usable(self, start: int, end: int) -> int:
        """Count the indices in ``[start, end)`` that may be chosen for an endpoint. Requires start <= end."""
        kept = self.reserved[bisect_left(self.reserved, start) : bisect_left(self.reserved, end)]
        alike = 0
        for number, subnet in enumerate(self.subnets):
            step = BARE[subnet.prefix.version]
            first = start + -subnet.offset(start) % step
            # Count the addresses that end in .0 or :0. An index whose two addresses both do counts once.
            if not number or self.subnets[0].offset(first) % BARE[4]:
                alike += len(range(first, end, step))
        return end - start - len(kept) - alike + sum(map(self.ends_in_zero, kept))

    def part(self, start: int, end: int) -> tuple[int, int]:
        """Clip ``[start, end)`` to this object's indices. The result may be an empty range."""
        low = max(start, self.start)
        return low, max(low, min(end, self.end))

    def clip_to_auto_range(self, start: int, end: int) -> tuple[int, int]:
        """Clip ``[start, end)`` to the automatically allocated indices. The result may be an empty range."""
        low = max(start, self.auto[0])
        return low, max(low, min(end, self.auto[1]))


class AddressLayout(msgspec.Struct, frozen=True):
    """The mapping between all of a network's indices and addresses."""

    network: bytes
    name: str
    subnets: tuple[IndexedSubnet, ...]
    # The network's ranges of indices, in the order in which addresses are allocated from them.
    spaces: tuple[IndexSpace, ...]
    kept: dict[Ip, str]  # addresses that are never allocated, with the reason
    # Maps an address size (4 or 16 bytes) to the prefix length, if all subnets of that family share one.
    lengths: dict[int, int]

    @classmethod
    def of(cls, item: Item) -> "AddressLayout":
        """Return the cached layout of a NETWORK or LOCAL_NETWORK record.

        Raises BadRequest if the network is removed or its subnets are invalid.
        """
        if not isinstance(item.body, Network):
            raise BadRequest(f"network {item.id.hex()[:8]} has been removed")
        known = _built.get(item.id)
        if known is not None and known[0] is item.body:
            return known[1]
        layout = cls.build(item.id, item.body)
        if len(_built) >= NETWORKS_KEPT:
            _built.clear()
        _built[item.id] = item.body, layout
        return layout

    @classmethod
    def build(cls, network_id: bytes, network: Network) -> "AddressLayout":
        """Compute a network's layout.

        Raises BadRequest if it has no subnet, a subnet is not in CIDR notation, two subnets share indices, or
        ``--ip-range`` leaves no index to allocate.
        """
        subnets = tuple(IndexedSubnet(_parse_prefix(each.cidr), each.start) for each in all_subnets(network))
        if not subnets:
            raise BadRequest(f"network {network.name} has no subnet")
        kept = _reserved_addresses(network)
        spaces = _group_subnets_by_space(network, subnets)
        if RANGE_FIRST in network.options:
            turned = _aligned_to_v4_range(network, spaces)
            subnets = tuple(turned.get(subnet, subnet) for subnet in subnets)
            spaces = [tuple(turned.get(subnet, subnet) for subnet in of) for of in spaces]
        parts = [_build_index_space(network_id, network, subnets, kept, of) for of in spaces]
        if all(part.auto[0] == part.auto[1] and not part.retired for part in parts):
            raise DisjointIpRanges(
                f"network {network.name}: no address lies in every ip-range ({', '.join(network.ip_range)})"
            )
        return cls(network_id, network.name, subnets, tuple(parts), kept, _prefix_length_by_family(subnets))

    @property
    def end(self) -> int:
        """The first index after the network's last subnet."""
        return max(space.end for space in self.spaces)

    @property
    def text(self) -> str:
        """The subnets that give out addresses, for display."""
        return ", ".join(map(str, self.active_prefixes))

    @property
    def active_spaces(self) -> list[IndexSpace]:
        """The ranges of indices that are not retired."""
        return [space for space in self.spaces if not space.retired]

    @property
    def active_prefixes(self) -> list[Prefix]:
        """The subnets that give out addresses."""
        return [*dict.fromkeys(prefix for space in self.active_spaces for prefix in space.prefixes)]

    def is_retired(self, ip: bytes) -> bool:
        """Return whether an address is in a retired subnet, or is paired with one that is."""
        index = self.index_of(ip)
        space = None if index is None else self.index_space_containing(index)
        if space is not None:
            return space.retired
        return not any(parse_address(ip) in prefix for prefix in self.active_prefixes)

    def check_not_retired(self, ips: Sequence[bytes]) -> None:
        """Raise BadRequest if one of the network's addresses ``ips`` is retired."""
        for ip in filter(self.is_retired, ips):
            address = parse_address(ip)
            if any(address in prefix for prefix in self.active_prefixes):
                what = f"{address} is paired with an address in a retired subnet of network {self.name}"
                raise BadRequest(what, "omit the address, or give only an IPv4 address")
            what = f"{address} belongs to a retired subnet of network {self.name}"
            raise BadRequest(what, f"choose an address in {self.text}, or omit the address")

    def index_space_containing(self, index: int) -> IndexSpace | None:
        """Return the range of indices that contains ``index``, or None."""
        return next((space for space in self.spaces if space.start <= index < space.end), None)

    def _subnet_of(self, address: Ip) -> IndexedSubnet:
        found = next((subnet for subnet in self.subnets if subnet.index(address) is not None), None)
        if found is None:
            raise BadRequest(
                f"{address} is not in any subnet of network {self.name} ({self.text})",
                "choose an address in one of these subnets, or omit --ip",
            )
        return found

    def index_of(self, ip: str | bytes) -> int | None:
        """Return the index of a textual or packed address, or None if it has none.

        For addresses without an index, see state/addresses/singles.py. Raises BadRequest if the address is
        invalid or outside the subnets.
        """
        address = parse_address(ip)
        index = self._subnet_of(address).index(address)
        return None if index is None or self.index_space_containing(index) is None else index

    def why_reserved(self, ip: str | bytes) -> str | None:
        """Return why an address is never allocated, or None. Raises BadRequest like ``index_of``.

        The address of the other IP family that has the same index is not considered.
        """
        address = parse_address(ip)
        prefix = self._subnet_of(address).prefix
        if address == prefix.network_address:
            return OWN_ADDRESS
        if prefix.version == 4 and address == prefix.broadcast_address:
            return BROADCAST
        return self.kept.get(address)

    def parse_requested_ips(self, ips: Sequence[str | bytes]) -> tuple[bytes, ...]:
        """Parse an endpoint's requested addresses, and return them packed, IPv4 first.

        Raises BadRequest if one is outside all subnets, or if two are of the same family.
        """
        found = sorted(dict.fromkeys(map(parse_address, ips)), key=lambda address: address.version)
        for address in found:
            self._subnet_of(address)
        if len({address.version for address in found}) < len(found):
            raise BadRequest(
                f"too many addresses ({' and '.join(map(str, found))}): an endpoint has one address per IP "
                f"family on network {self.name}",
                "give one --ip, or one for IPv4 and one for IPv6",
            )
        return tuple(address.packed for address in found)

    def common_index_of_ips(self, ips: Sequence[bytes]) -> int | None:
        """Return the index that all of ``ips`` share, or None if there is none."""
        indices = {self.index_of(ip) for ip in ips}
        return indices.pop() if len(indices) == 1 else None

    def ips(self, index: int) -> tuple[bytes, ...]:
        """Return the packed addresses of an index, IPv4 first, or () if the network has no such index."""
        space = self.index_space_containing(index)
        return space.ips(index) if space is not None else ()

    def prefix_length_of(self, ip: bytes) -> int:
        """Return the prefix length of the subnet that contains the packed address ``ip``.

        For an address outside all subnets, the result may be 32 or 128.
        """
        if len(ip) in self.lengths:
            return self.lengths[len(ip)]
        address = ipaddress.ip_address(ip)
        return next((s.prefix.prefixlen for s in self.subnets if address in s.prefix), len(ip) * 8)


def parse_address(ip: str | bytes, what: str = "") -> Ip:
    """Parse a textual or packed address. Raises BadRequest, whose message starts with ``what``.

    A scope (``%eth0``) is refused, because it has no meaning on another host.
    """
    try:
        address = ipaddress.ip_address(ip)
    except ValueError:
        address = None
    if address is None or (isinstance(ip, str) and "%" in ip):
        raise BadRequest(f"{what}{ip[:QUOTED_MAX_CHARS]!r} is not an IPv4 or IPv6 address")
    return address


def index_count(prefix: Prefix, *, alone: bool) -> int:
    """Return how many indices a subnet provides.

    An IPv6 subnet that is ``alone``, not paired with an IPv4 subnet, has at most 2**V6_INDEX_BITS indices.
    """
    bits = prefix.max_prefixlen - prefix.prefixlen
    return 1 << (min(bits, V6_INDEX_BITS) if prefix.version == 6 and alone else bits)


def _prefix_length_by_family(subnets: Sequence[IndexedSubnet]) -> dict[int, int]:
    found: dict[int, set[int]] = {}
    for subnet in subnets:
        found.setdefault(subnet.prefix.max_prefixlen // 8, set()).add(subnet.prefix.prefixlen)
    return {size: min(lengths) for size, lengths in found.items() if len(lengths) == 1}


def _parse_prefix(cidr: str) -> Prefix:
    try:
        return ipaddress.ip_network(cidr)
    except ValueError as error:
        raise BadRequest(f"subnet {cidr!r}: {error}") from None


def _group_subnets_by_space(
    network: Network, subnets: Sequence[IndexedSubnet]
) -> list[tuple[IndexedSubnet, ...]]:
    """Group the subnets by the range of indices (space) they share. Raises BadRequest if spaces overlap.

    Each IPv4 subnet forms a space with the IPv6 subnet that covers its indices, preferably one with the same
    start. An IPv6 subnet forms its own space if no IPv4 subnet has the same start.

    If the network's creator was cloned or rolled back, it may have added a subnet inside another, with the
    same indices. That subnet is skipped instead of refused, since it is quarantined anyway
    (state/addresses/grants.py).
    """
    four = [subnet for subnet in subnets if subnet.prefix.version == 4]
    six = [subnet for subnet in subnets if subnet.prefix.version == 6]
    found: list[tuple[IndexedSubnet, ...]] = []
    for subnet in subnets:
        if subnet in four:
            covering = [each for each in six if each.start <= subnet.start and subnet.end <= each.end]
            covering.sort(key=lambda each: each.start != subnet.start)
            found.append((subnet, *covering[:1]))
        elif all(each.start != subnet.start for each in four):
            found.append((subnet,))
    found = [
        of
        for at, of in enumerate(found)
        if not any(
            _is_nested_subnet(of[0], other[0]) and (nth < at or other[0].prefix != of[0].prefix)
            for nth, other in enumerate(found)
            if nth != at
        )
    ]
    ranges = sorted((of[0].start, of[0].start + _index_space_size(of)) for of in found)
    if any(first[1] > second[0] for first, second in itertools.pairwise(ranges)):
        told = ", ".join(str(subnet.prefix) for subnet in subnets)
        raise BadRequest(f"network {network.name} has subnets whose address indices overlap ({told})")
    return found


def _aligned_to_v4_range(
    network: Network, spaces: Sequence[tuple[IndexedSubnet, ...]]
) -> dict[IndexedSubnet, IndexedSubnet]:
    """Map IPv6 subnets to renumbered copies, whose ``--ip-range`` starts at the IPv4 range's first index."""
    four = [text for text in network.ip_range if ":" not in text]
    turned: dict[IndexedSubnet, IndexedSubnet] = {}
    for text in network.ip_range:
        inner = _parse_prefix(text)
        for of in spaces:
            index = of[-1].index(inner.network_address) if inner.version == 6 else None
            if index is not None and of[-1] not in turned:
                first = _ip_range_indices(four, of)[0]
                turn = (index - first) % of[-1].prefix.num_addresses
                turned[of[-1]] = msgspec.structs.replace(of[-1], turn=turn)
    return turned


def _is_nested_subnet(subnet: IndexedSubnet, other: IndexedSubnet) -> bool:
    """Return whether all addresses of ``subnet`` are also in ``other``, with the same indices."""
    return other.index(subnet.prefix.network_address) == subnet.start and subnet.end <= other.end


def _index_space_size(of: Sequence[IndexedSubnet]) -> int:
    return index_count(of[0].prefix, alone=len(of) == 1)


def _build_index_space(
    network_id: bytes,
    network: Network,
    subnets: Sequence[IndexedSubnet],
    kept: Mapping[Ip, str],
    of: tuple[IndexedSubnet, ...],
) -> IndexSpace:
    start = of[0].start
    size = _index_space_size(of)
    candidates = [(subnet.index(subnet.prefix.network_address), OWN_ADDRESS) for subnet in of]
    if of[0].prefix.version == 4:
        candidates.append((start + size - 1, BROADCAST))
    candidates += [(subnet.index(ip), reason) for ip, reason in kept.items() for subnet in subnets]
    why: dict[int, str] = {}  # the indices that are never allocated, each with the first reason
    for index, reason in candidates:
        if index is not None and start <= index < start + size:
            why.setdefault(index, reason)
    reserved = tuple(sorted(why))
    reasons = tuple(why[index] for index in reserved)
    retired = any(each.cidr == str(subnet.prefix) for each in network.retired for subnet in of)
    auto = (start, start) if retired else _ip_range_indices(network.ip_range, of)
    return IndexSpace(network_id, network.name, of, start, size, reserved, reasons, auto, retired)


def _reserved_addresses(network: Network) -> dict[Ip, str]:
    told = [(subnet.gateway, "the gateway") for subnet in all_subnets(network)]
    told += [(ip, EXCLUDED) for ip in network.exclude]
    told += [
        (str(ip), "a virtual address, which endpoints configure themselves")
        for ip in vips_of(network.options)
    ]
    kept: dict[Ip, str] = {}
    for text, reason in told:
        kept.setdefault(parse_address(text, f"network {network.name}: "), reason)
    return kept


def _ip_range_indices(ip_range: Sequence[str], of: Sequence[IndexedSubnet]) -> tuple[int, int]:
    """Return the range [start, end) of indices that lie in both the IPv4 and the IPv6 ``--ip-range``."""
    start = of[0].start
    low = start
    high = start + _index_space_size(of)
    for text in ip_range:
        inner = _parse_prefix(text)
        for subnet in of:
            at = subnet.index(inner.network_address)
            if at is not None:
                low = max(low, at)
                high = min(high, at + inner.num_addresses)
    return (low, high) if low < high else (start, start)
