"""Which addresses an index of a network stands for. A network has one or more *spaces*: ranges of indices that do not
overlap. In a space one index stands for an address of each family, so one grant covers both.

In a subnet, address = base + (index - start). Subnets of a network do not overlap, so no address has two indices, and
who owns the index owns the address. Must not know who owns an index or which are in use."""

import ipaddress
import itertools
from bisect import bisect_left
from collections.abc import Mapping, Sequence

import msgspec

from meshd.errors import BadRequest
from meshd.model import Item, Network, Subnet
from meshd.state.networks.vips import vips_of

V6_INDEX_BITS = 16  # a v6-only network allocates among this many indices of its /64

Prefix = ipaddress.IPv4Network | ipaddress.IPv6Network
Ip = ipaddress.IPv4Address | ipaddress.IPv6Address

QUOTED_MAX_CHARS = 80
"""As much of a caller's text as an error line repeats."""


NETWORKS_KEPT = 4096
"""Networks whose layout is kept beside the record that it was made of: an attach asks for it five times."""

_built: dict[bytes, tuple[Network, "Layout"]] = {}

BARE = {4: 1 << 8, 6: 1 << 16}
"""By family: of so many addresses one ends in .0 or :0."""

RANGE_FIRST = "range-first"
"""An option that the daemon sets by itself, where the IPv6 ``--ip-range`` is not as far from its subnet's
beginning as the IPv4 one: no index would lie in both. With it, IPv6 addresses are counted so that both ranges
begin together. Earlier versions do not know it and leave such networks alone."""

OWN_ADDRESS, BROADCAST = "the subnet's own address", "the broadcast address"
EXCLUDED = "excluded"
"""Why an address is never handed out; EXCLUDED: by ``--exclude``."""


class NoRange(BadRequest):
    """No index has an address in all ranges of automatic choice."""


class Placed(msgspec.Struct, frozen=True):
    """A subnet and its first index, which stands for the subnet's own address, or for one ``turn`` addresses
    further. Then the last index stands for the address before that."""

    prefix: Prefix
    start: int
    turn: int = 0

    @property
    def end(self) -> int:
        """The first index that the subnet has no address for."""
        return self.start + self.prefix.num_addresses

    def address(self, index: int) -> Ip:
        """Give the address of an index in ``[start, end)``."""
        return self.prefix.network_address + self.offset(index)

    def offset(self, index: int) -> int:
        """Say how far the address of an index is from the subnet's own."""
        offset = index - self.start
        return (offset + self.turn) % self.prefix.num_addresses if self.turn else offset

    def index(self, address: Ip) -> int | None:
        """Give the index of an address; None for one outside."""
        if address.version != self.prefix.version or address not in self.prefix:
            return None
        offset = int(address) - int(self.prefix.network_address)
        return self.start + (offset - self.turn) % self.prefix.num_addresses


class IndexSpace(msgspec.Struct, frozen=True):
    """The indices ``[start, end)`` of one network. ``subnets``: at most one of each family, IPv4 first; each
    covers the whole space. ``reserved``: sorted indices that are never handed out; ``reasons``: why, in the same
    order. ``auto``: the range of automatic choice (``--ip-range``); empty, or an aligned power of two like
    ``size``."""

    network: bytes
    name: str
    subnets: tuple[Placed, ...]
    start: int
    size: int
    reserved: tuple[int, ...]
    reasons: tuple[str, ...]
    auto: tuple[int, int]

    @property
    def end(self) -> int:
        """The first index after the space."""
        return self.start + self.size

    @property
    def prefixes(self) -> tuple[Prefix, ...]:
        """The subnets without their place."""
        return tuple(subnet.prefix for subnet in self.subnets)

    def _addresses(self, index: int) -> tuple[Ip, ...]:
        return tuple(subnet.address(index) for subnet in self.subnets)

    def ips(self, index: int) -> tuple[bytes, ...]:
        """Give the packed addresses of an index, v4 before v6."""
        return tuple(address.packed for address in self._addresses(index))

    def texts(self, index: int) -> tuple[str, ...]:
        """Give the addresses of an index with prefix length, v4 before v6: ``10.1.0.2/20``."""
        return tuple(f"{subnet.address(index)}/{subnet.prefix.prefixlen}" for subnet in self.subnets)

    def text(self, index: int) -> str:
        """Name an index for people by its first address."""
        return str(self._addresses(index)[0])

    def block_text(self, start: int, size: int) -> str:
        """Name an aligned block (``size`` a power of two) by its prefix in the first family."""
        first = self.subnets[0]
        return f"{first.address(start)}/{first.prefix.max_prefixlen - (size.bit_length() - 1)}"

    def why_reserved(self, index: int) -> str | None:
        """Say why an index is never handed out; None where it may be."""
        at = bisect_left(self.reserved, index)
        return self.reasons[at] if at < len(self.reserved) and self.reserved[at] == index else None

    def looks_like_network(self, index: int) -> bool:
        """Tell whether an address of an index ends in .0 or :0. Some programs refuse those, so endpoints get them
        only if asked for."""
        return any(subnet.offset(index) % BARE[subnet.prefix.version] == 0 for subnet in self.subnets)

    def usable(self, start: int, end: int) -> int:
        """Count the indices in ``[start, end)``, start <= end, that may be chosen for an endpoint."""
        kept = self.reserved[bisect_left(self.reserved, start) : bisect_left(self.reserved, end)]
        alike = 0
        for number, subnet in enumerate(self.subnets):
            step = BARE[subnet.prefix.version]
            first = start + -subnet.offset(start) % step
            if not number or self.subnets[0].offset(first) % BARE[4]:  # else those are counted already
                alike += len(range(first, end, step))
        return end - start - len(kept) - alike + sum(map(self.looks_like_network, kept))

    def part(self, start: int, end: int) -> tuple[int, int]:
        """Cut ``[start, end)`` to the space; empty (equal ends) where they do not meet."""
        low = max(start, self.start)
        return low, max(low, min(end, self.end))

    def auto_part(self, start: int, end: int) -> tuple[int, int]:
        """Cut ``[start, end)`` to the range of automatic choice; empty (equal ends) where they do not meet."""
        low = max(start, self.auto[0])
        return low, max(low, min(end, self.auto[1]))


class Layout(msgspec.Struct, frozen=True):
    """A network's spaces, in the order in which addresses are chosen. ``kept``: addresses that are never handed
    out, and why. ``lengths``: the prefix length that all subnets of a family have, by bytes of an address."""

    network: bytes
    name: str
    subnets: tuple[Placed, ...]
    spaces: tuple[IndexSpace, ...]
    kept: dict[Ip, str]
    lengths: dict[int, int]

    @classmethod
    def of(cls, item: Item) -> "Layout":
        """Lay out a live NETWORK or LOCAL_NETWORK item. Raises BadRequest where its subnets cannot be laid out."""
        if not isinstance(item.body, Network):
            raise BadRequest(f"network {item.id.hex()[:8]} is removed")
        known = _built.get(item.id)
        if known is not None and known[0] is item.body:
            return known[1]
        layout = cls.build(item.id, item.body)
        if len(_built) >= NETWORKS_KEPT:
            _built.clear()
        _built[item.id] = item.body, layout
        return layout

    @classmethod
    def build(cls, network_id: bytes, network: Network) -> "Layout":
        """Lay out a network. Raises BadRequest: no subnet, not CIDR, two that share indices, an empty range."""
        subnets = tuple(Placed(_prefix(subnet), subnet.start) for subnet in network.subnets)
        if not subnets:
            raise BadRequest(f"network {network.name} has no subnet")
        kept, spaces = _kept(network), _spaces(network, subnets)
        if RANGE_FIRST in network.options:
            turned = _turned(network, spaces)
            subnets = tuple(turned.get(subnet, subnet) for subnet in subnets)
            spaces = [tuple(turned.get(subnet, subnet) for subnet in of) for of in spaces]
        parts = [_space(network_id, network, subnets, kept, of) for of in spaces]
        if all(part.auto[0] == part.auto[1] for part in parts):
            raise NoRange(
                f"network {network.name}: no address lies in every ip-range ({', '.join(network.ip_range)})"
            )
        return cls(network_id, network.name, subnets, tuple(parts), kept, _lengths(subnets))

    @property
    def end(self) -> int:
        """The first index after all spaces."""
        return max(space.end for space in self.spaces)

    @property
    def text(self) -> str:
        """The subnets as text for people."""
        return ", ".join(str(subnet.prefix) for subnet in self.subnets)

    def space_at(self, index: int) -> IndexSpace | None:
        """Find the space that an index is in; None for one in no space."""
        return next((space for space in self.spaces if space.start <= index < space.end), None)

    def _subnet_of(self, address: Ip) -> Placed:
        found = next((subnet for subnet in self.subnets if subnet.index(address) is not None), None)
        if found is None:
            raise BadRequest(
                f"{address} is in no subnet of network {self.name} ({self.text})",
                "choose one inside, or leave --ip out",
            )
        return found

    def index_of(self, ip: str | bytes) -> int | None:
        """Return the index of an address, text or packed; None where no index stands for it
        (state/addresses/singles.py). Raises BadRequest."""
        address = parse_address(ip)
        index = self._subnet_of(address).index(address)
        return None if index is None or self.space_at(index) is None else index

    def why_reserved(self, ip: str | bytes) -> str | None:
        """Say why an address is never handed out, whatever shares its index; None where it may be. Raises BadRequest."""
        address = parse_address(ip)
        prefix = self._subnet_of(address).prefix
        if address == prefix.network_address:
            return OWN_ADDRESS
        if prefix.version == 4 and address == prefix.broadcast_address:
            return BROADCAST
        return self.kept.get(address)

    def wanted(self, ips: Sequence[str | bytes]) -> tuple[bytes, ...]:
        """Read the addresses that an endpoint is to have: packed, IPv4 first. Raises BadRequest for one outside
        all subnets, and for two of a family."""
        found = sorted(dict.fromkeys(map(parse_address, ips)), key=lambda address: address.version)
        for address in found:
            self._subnet_of(address)
        if len({address.version for address in found}) < len(found):
            raise BadRequest(
                f"{' and '.join(map(str, found))} are too many: an endpoint has one address of a family on network "
                f"{self.name}",
                "give one --ip, or one for IPv4 and one for IPv6",
            )
        return tuple(address.packed for address in found)

    def together(self, ips: Sequence[bytes]) -> int | None:
        """Give the one index that all of ``ips`` stand for; None where there is none."""
        indices = {self.index_of(ip) for ip in ips}
        return indices.pop() if len(indices) == 1 else None

    def ips(self, index: int) -> tuple[bytes, ...]:
        """Give the packed addresses of an index, v4 before v6; none for one in no space."""
        space = self.space_at(index)
        return space.ips(index) if space is not None else ()

    def length_of(self, ip: bytes) -> int:
        """Return the prefix length of the subnet that a packed address lies in; of none, its own."""
        length = self.lengths.get(len(ip))
        if length is not None:
            return length
        address = ipaddress.ip_address(ip)
        return next((s.prefix.prefixlen for s in self.subnets if address in s.prefix), len(ip) * 8)


def parse_address(ip: str | bytes, what: str = "") -> Ip:
    """Read an address, text or packed. Raises BadRequest, which calls it ``what``. A scope (``%eth0``) is refused:
    it means nothing on another host."""
    try:
        address = ipaddress.ip_address(ip)
    except ValueError:
        address = None
    if address is None or (isinstance(ip, str) and "%" in ip):
        raise BadRequest(f"{what}{ip[:QUOTED_MAX_CHARS]!r} is not an IPv4 or IPv6 address")
    return address


def room(prefix: Prefix, *, alone: bool) -> int:
    """Count the indices of a space that a subnet opens. A /64 is bounded only where no v4 subnet bounds it."""
    bits = prefix.max_prefixlen - prefix.prefixlen
    return 1 << (min(bits, V6_INDEX_BITS) if prefix.version == 6 and alone else bits)


def _lengths(subnets: Sequence[Placed]) -> dict[int, int]:
    found: dict[int, set[int]] = {}
    for subnet in subnets:
        found.setdefault(subnet.prefix.max_prefixlen // 8, set()).add(subnet.prefix.prefixlen)
    return {size: min(lengths) for size, lengths in found.items() if len(lengths) == 1}


def _prefix(subnet: Subnet) -> Prefix:
    try:
        return ipaddress.ip_network(subnet.cidr)
    except ValueError as error:
        raise BadRequest(f"subnet {subnet.cidr!r}: {error}") from None


def _spaces(network: Network, subnets: Sequence[Placed]) -> list[tuple[Placed, ...]]:
    """Return the subnets of each space: an IPv4 subnet with the IPv6 subnet that covers it, preferably one that
    starts with it; and each IPv6 subnet that starts alone. A creator that was cloned or rolled back may open a
    subnet within another, with the same indices: that is left out, as nobody may allocate there
    (state/addresses/grants.py). Raises BadRequest where spaces overlap otherwise."""
    four = [subnet for subnet in subnets if subnet.prefix.version == 4]
    six = [subnet for subnet in subnets if subnet.prefix.version == 6]
    found: list[tuple[Placed, ...]] = []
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
            _within(of[0], other[0]) and (nth < at or other[0].prefix != of[0].prefix)
            for nth, other in enumerate(found)
            if nth != at
        )
    ]
    ranges = sorted((of[0].start, of[0].start + _size(of)) for of in found)
    if any(first[1] > second[0] for first, second in itertools.pairwise(ranges)):
        told = ", ".join(str(subnet.prefix) for subnet in subnets)
        raise BadRequest(f"network {network.name} has subnets that share indices ({told})")
    return found


def _turned(network: Network, spaces: Sequence[tuple[Placed, ...]]) -> dict[Placed, Placed]:
    """Turn IPv6 subnets that have a range, so that its first address goes with the first index of the IPv4 ranges."""
    four = msgspec.structs.replace(
        network, ip_range=tuple(text for text in network.ip_range if ":" not in text)
    )
    turned: dict[Placed, Placed] = {}
    for text in network.ip_range:
        inner = _prefix(Subnet(text, ""))
        for of in spaces:
            index = of[-1].index(inner.network_address) if inner.version == 6 else None
            if index is not None and of[-1] not in turned:
                first = _auto(four, of, of[0].start, _size(of))[0]
                turn = (index - first) % of[-1].prefix.num_addresses
                turned[of[-1]] = msgspec.structs.replace(of[-1], turn=turn)
    return turned


def _within(subnet: Placed, other: Placed) -> bool:
    """Tell whether all addresses of a subnet are the other's too, under the same indices."""
    return other.index(subnet.prefix.network_address) == subnet.start and subnet.end <= other.end


def _size(of: Sequence[Placed]) -> int:
    return room(of[0].prefix, alone=len(of) == 1)


def _space(
    network_id: bytes,
    network: Network,
    subnets: Sequence[Placed],
    kept: Mapping[Ip, str],
    of: tuple[Placed, ...],
) -> IndexSpace:
    start, size = of[0].start, _size(of)
    why = _reservations(subnets, kept, of, start, size)
    reserved = tuple(sorted(why))
    auto = _auto(network, of, start, size)
    return IndexSpace(
        network_id, network.name, of, start, size, reserved, tuple(why[index] for index in reserved), auto
    )


def _kept(network: Network) -> dict[Ip, str]:
    told = [(subnet.gateway, "the gateway") for subnet in network.subnets]
    told += [(ip, EXCLUDED) for ip in network.exclude]
    told += [
        (str(ip), "a virtual address, which endpoints take by themselves") for ip in vips_of(network.options)
    ]
    kept: dict[Ip, str] = {}
    for text, reason in told:
        kept.setdefault(parse_address(text, f"network {network.name}: "), reason)
    return kept


def _reservations(
    subnets: Sequence[Placed], kept: Mapping[Ip, str], of: Sequence[Placed], start: int, size: int
) -> dict[int, str]:
    """Collect the indices that are never handed out, and why."""
    own = [subnet.index(subnet.prefix.network_address) for subnet in of]
    why = {index: OWN_ADDRESS for index in own if index is not None and start <= index < start + size}
    if of[0].prefix.version == 4:
        why.setdefault(start + size - 1, BROADCAST)
    for address, reason in kept.items():
        for subnet in subnets:
            index = subnet.index(address)
            if index is not None and start <= index < start + size:
                why.setdefault(index, reason)
    return why


def _auto(network: Network, of: Sequence[Placed], start: int, size: int) -> tuple[int, int]:
    """Return the indices that lie in every ``--ip-range``. Prefixes nest or are disjoint, so that is one range."""
    low, high = start, start + size
    for text in network.ip_range:
        inner = _prefix(Subnet(text, ""))
        for subnet in of:
            at = subnet.index(inner.network_address)
            if at is not None:
                low, high = max(low, at), min(high, at + inner.num_addresses)
    return (low, high) if low < high else (start, start)
