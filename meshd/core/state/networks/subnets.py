"""Validates a new network's subnets, gateways, ranges and exclusions, and fills in the defaults."""

import ipaddress
import itertools
from collections.abc import Mapping, Sequence

import msgspec

from meshd.config import SUBNETS_MAX, UNUSABLE
from meshd.core.state.addresses.layout import (
    QUOTED_MAX_CHARS,
    RANGE_FIRST,
    AddressLayout,
    DisjointIpRanges,
    IndexedSubnet,
    Ip,
    Prefix,
    index_count,
    parse_address,
)
from meshd.core.state.networks import vips
from meshd.core.state.networks.prefixes import UsedPrefixSet, find_overlap
from meshd.errors import BadRequest, SubnetOverlap
from meshd.model import Network, Subnet

POOL_MAX_BITS = 24  # the most host bits in an IPv4 subnet, so the largest subnet is a /8
EXCLUDE_MAX = 256  # the most --exclude addresses per network
RANGES_MAX = 8  # the most --ip-range values that a network's record can hold

OTHER_GATEWAY = "choose an address between the subnet's first and last addresses, or omit --gateway"


def parse_prefix(text: str, what: str) -> Prefix:
    """Parse strict CIDR notation. Raises BadRequest, which names the field ``what`` and shows the syntax."""
    quoted = f"{what} {text[:QUOTED_MAX_CHARS]!r}"
    form = "write it like 10.1.0.0/24"
    address, slash, length = text.partition("/")
    if not slash:
        raise BadRequest(f"{quoted} has no prefix length", form)
    try:
        loose = ipaddress.ip_network(text, strict=False)
    except ValueError:
        loose = None
    if loose is None or "%" in address or not (length.isascii() and length.isdigit()):
        raise BadRequest(f"{quoted} is not an address with a prefix length", form)
    given = ipaddress.ip_address(address)
    if given != loose.network_address:
        raise BadRequest(f"{what} {given}/{loose.prefixlen} has host bits set", f"the prefix is {loose}")
    return loose


def parse_subnets(texts: Sequence[str], what: str = "subnet") -> list[Prefix]:
    """Parse ``--subnet`` values. IPv4 comes first, and each family keeps its given order.

    Raises BadRequest if there are too many, or if any are unusable or overlap. ``what`` names the flag in
    errors.
    """
    if len(texts) > SUBNETS_MAX:
        raise BadRequest(
            f"{len(texts)} subnets were given; a network has at most {SUBNETS_MAX}", "create a second network"
        )
    prefixes = sorted((_parse_subnet(text, what) for text in texts), key=lambda prefix: prefix.version)
    for first, second in itertools.combinations(prefixes, 2):
        if first.overlaps(second):
            raise BadRequest(f"{what} {first} overlaps {what} {second}", "use subnets that do not overlap")
    return prefixes


def _parse_subnet(text: str, what: str) -> Prefix:
    prefix = parse_prefix(text, what)
    bits = prefix.max_prefixlen - prefix.prefixlen
    if bits < 2:
        raise BadRequest(
            f"subnet {prefix} has no room for a gateway and an endpoint",
            f"use a /{prefix.max_prefixlen - 2} or a larger one",
        )
    if prefix.version == 4 and bits > POOL_MAX_BITS:
        raise BadRequest(
            f"subnet {prefix} is too large: at most a /{32 - POOL_MAX_BITS}", "use a smaller subnet"
        )
    for forbidden, what in UNUSABLE:
        if forbidden.overlaps(prefix):
            raise BadRequest(
                f"subnet {prefix} cannot be used: {forbidden} is {what}",
                "choose another subnet, or omit --subnet",
            )
    return prefix


def check_no_overlap(
    prefixes: Sequence[Prefix],
    taken: Sequence[UsedPrefixSet],
    hint: str = "choose another subnet, or omit --subnet",
) -> None:
    """Raise SubnetOverlap, with ``hint``, if a subnet overlaps a network or a route."""
    for prefix in prefixes:
        if (found := find_overlap(prefix, taken)) is not None:
            raise SubnetOverlap(f"subnet {prefix} overlaps {found.what}", hint, found.host)


def with_address_plan(
    network_id: bytes,
    network: Network,
    prefixes: Sequence[Prefix],
    gateways: Sequence[str] = (),
    ip_range: Sequence[str] = (),
    exclude: Sequence[str] = (),
    routers: Sequence[Ip] = (),
) -> Network:
    """Return ``network`` with its subnets, gateways, ranges and exclusions set. Raises BadRequest."""
    placed = _assign_start_indices(prefixes)
    excluded = _parse_excluded_addresses(prefixes, exclude)
    chosen = choose_gateways(prefixes, gateways, excluded, routers)
    planned = msgspec.structs.replace(
        network,
        subnets=tuple(Subnet(str(of.prefix), str(chosen[of.prefix]), of.start) for of in placed),
        ip_range=_parse_ip_ranges(prefixes, ip_range),
        exclude=tuple(str(address) for address in excluded),
    )
    _check_vips(planned, chosen)
    try:
        layout = AddressLayout.build(network_id, planned)
    except DisjointIpRanges:
        planned = msgspec.structs.replace(planned, options={**planned.options, RANGE_FIRST: "yes"})
        layout = AddressLayout.build(network_id, planned)
    if not any(space.usable(*space.auto) for space in layout.spaces):
        raise BadRequest(
            f"no address is left to allocate in {', '.join(planned.ip_range) or layout.text}",
            "exclude fewer addresses, or use a larger range",
        )
    return planned


def _check_vips(network: Network, gateways: Mapping[Prefix, Ip]) -> None:
    text = network.options.get(vips.OPTION)
    for ip in vips.parse(text) if text is not None else ():
        address, prefix = _parse_address_in_subnets(str(ip), list(gateways), "virtual address")
        if address == gateways[prefix]:
            raise BadRequest(
                f"virtual address {address} is the gateway address, which every host uses", "name another"
            )
        if special := _describe_special_address(address, prefix):
            raise BadRequest(f"virtual address {address} is {special}", "name another")


def _describe_special_address(address: Ip, prefix: Prefix) -> str:
    """Describe a subnet's network or broadcast address. Returns "" for any other address."""
    if address == prefix.network_address:
        return f"the network address of subnet {prefix}"
    if prefix.version == 4 and address == prefix.broadcast_address:
        return f"the broadcast address of subnet {prefix}"
    return ""


def _assign_start_indices(prefixes: Sequence[Prefix]) -> list[IndexedSubnet]:
    """Choose the first index of each subnet of a new network. Raises BadRequest.

    The subnets get consecutive index ranges, each aligned to its size. The n-th IPv6 subnet is paired with
    the n-th IPv4 subnet. The last IPv6 subnet is paired with all remaining IPv4 subnets, and must be large
    enough for them.
    """
    four, six = ([prefix for prefix in prefixes if prefix.version == version] for version in (4, 6))
    if four and len(six) > len(four):
        raise BadRequest(
            f"{len(six)} IPv6 subnets for {len(four)} IPv4 subnets: each endpoint has one address of each "
            "IP family",
            "specify as many IPv4 subnets as IPv6 subnets, or fewer IPv6 subnets",
        )
    placed: list[IndexedSubnet] = []
    end = 0
    for number, first in enumerate(four or six):
        size = index_count(first, alone=not (four and six))
        start = -(-end // size) * size
        end = start + size
        placed.append(IndexedSubnet(first, start))
        if four and number < len(six):
            placed.append(IndexedSubnet(six[number], start))
        if four and six:
            last = next(of for of in reversed(placed) if of.prefix.version == 6)
            if last.end < end:
                bits = (end - last.start - 1).bit_length()
                sharing = four[len(six) - 1 :]  # the IPv4 subnets that are paired with the last IPv6 subnet
                named = " and ".join(map(str, sharing)) if first in sharing else first
                raise BadRequest(
                    f"subnet {last.prefix} has fewer addresses than {named}",
                    f"use a /{128 - bits} or a larger one, such as a /64",
                )
    return sorted(placed, key=lambda of: of.prefix.version)


def _parse_address_in_subnets(text: str, prefixes: Sequence[Prefix], what: str) -> tuple[Ip, Prefix]:
    address = parse_address(text, f"{what} ")
    inside = next((p for p in prefixes if address in p), None)
    if inside is None:
        raise BadRequest(
            f"{what} {address} is outside the subnets ({', '.join(map(str, prefixes))})",
            "it must be inside one of the subnets, which are set with --subnet",
        )
    return address, inside


def _parse_excluded_addresses(prefixes: Sequence[Prefix], texts: Sequence[str]) -> list[Ip]:
    if len(texts) > EXCLUDE_MAX:
        raise BadRequest(
            f"{len(texts)} excluded addresses were given; the limit is {EXCLUDE_MAX}",
            "use --ip-range instead",
        )
    return list(
        dict.fromkeys(_parse_address_in_subnets(text, prefixes, "excluded address")[0] for text in texts)
    )


def choose_gateways(
    prefixes: Sequence[Prefix], texts: Sequence[str], excluded: Sequence[Ip] = (), routers: Sequence[Ip] = ()
) -> dict[Prefix, Ip]:
    """Return each subnet's gateway: from ``texts``, else from ``routers``, else its first usable address."""
    chosen: dict[Prefix, Ip] = {}
    for text in texts:
        address, prefix = _parse_address_in_subnets(text, prefixes, "gateway")
        if prefix in chosen:
            raise BadRequest(
                f"two gateways for subnet {prefix} ({chosen[prefix]}, {address})",
                "specify one gateway per subnet",
            )
        if special := _describe_special_address(address, prefix):
            raise BadRequest(f"gateway {address} is {special}", OTHER_GATEWAY)
        if address in excluded:
            raise BadRequest(
                f"gateway {address} is also excluded",
                "the gateway is never assigned to an endpoint, so it does not need to be excluded",
            )
        chosen[prefix] = address
    barred = set(excluded)
    for prefix in prefixes:
        if prefix not in chosen:
            low = (prefix.network_address + n for n in range(1, min(prefix.num_addresses, EXCLUDE_MAX + 2)))
            free = itertools.chain((ip for ip in routers if ip in prefix), low)
            gateway = next(
                (ip for ip in free if ip not in barred and not _describe_special_address(ip, prefix)), None
            )
            if gateway is None:
                raise BadRequest(f"no address of subnet {prefix} is left for the gateway", "exclude less")
            chosen[prefix] = gateway
    return chosen


def _parse_ip_ranges(prefixes: Sequence[Prefix], texts: Sequence[str]) -> tuple[str, ...]:
    """Parse ``--ip-range`` values. Each must be inside a subnet, with at most one per subnet."""
    seen: dict[Prefix, Prefix] = {}
    for text in texts:
        inner = parse_prefix(text, "ip-range")
        subnet = next(
            (p for p in prefixes if inner.network_address in p and inner.prefixlen >= p.prefixlen), None
        )
        if subnet is None:
            raise BadRequest(
                f"ip-range {inner} is outside the subnets ({', '.join(map(str, prefixes))})",
                "it must be inside one of the subnets, which are set with --subnet",
            )
        if subnet in seen:
            raise BadRequest(
                f"two ip-ranges in subnet {subnet} ({seen[subnet]}, {inner}); only one is supported",
                "specify one range per subnet, and use --exclude for single addresses",
            )
        seen[subnet] = inner
    if len(seen) > RANGES_MAX:  # a whole subnet as the range has no effect, so it need not be stored
        seen = {subnet: inner for subnet, inner in seen.items() if inner != subnet}
    if len(seen) > RANGES_MAX:
        raise BadRequest(
            f"{len(seen)} ip-ranges were given; the limit is {RANGES_MAX}", "create a second network"
        )
    return tuple(str(inner) for inner in seen.values())
