"""Plans the indices of a subnet that is added to ("opened" on) a network, and validates its grant.

Only the network's creator opens subnets, though any host may ask it to. So one host orders concurrent
requests, and none succeeds while that host is unreachable. Each such grant names the previous one as its
parent, and addresses are allocated from the subnets in that order. A creator whose state was rolled back or
cloned may still open overlapping subnets. state/addresses/grants.py detects that and quarantines them.

This module does not know who may allocate addresses, or how grants are sent.
"""

import hashlib
import ipaddress
import itertools
from collections.abc import Iterable, Sequence

import msgspec

from meshd.config import SUBNETS_MAX
from meshd.core.state.addresses.layout import AddressLayout, Prefix, index_count
from meshd.core.state.networks.retired import all_subnets
from meshd.core.state.networks.subnets import choose_gateways
from meshd.errors import BadRequest
from meshd.model import Grant, Network, Subnet

V4_START = 1 << 40
"""An added IPv4 subnet's first index is this value plus its address as a number.

That is far above the indices of a new network, which stay below 2**28. An existing IPv6 subnet must be large
enough to reach that far, as a /64 is.
"""

V6_START = 1 << 60
V6_CHUNK_BITS = 24
"""An IPv6 subnet added without an IPv4 one gets a range of 2**24 indices above V6_START. A hash of its
address selects one of 2**32 such ranges.
"""


def with_added_subnets(network: Network, opened: Iterable[Grant]) -> Network:
    """Return the network with the subnets that grants have added to it."""
    more = tuple(subnet for grant in opened for subnet in grant.opens)
    return msgspec.structs.replace(network, subnets=network.subnets + more) if more else network


def plan_addition(
    network_id: bytes, network: Network, prefixes: Sequence[Prefix], gateways: Sequence[str]
) -> tuple[Subnet, ...]:
    """Plan the subnets to add in one step: a single one, or one of each family. Raises BadRequest.

    ``prefixes`` must have IPv4 first, and ``network`` must include the subnets that were added earlier.
    """
    _check_subnet_count(network, prefixes)
    for prefix, old in itertools.product(prefixes, network.retired):
        if prefix.overlaps(ipaddress.ip_network(old.cidr)):
            raise BadRequest(
                f"subnet {prefix} overlaps {old.cidr}, which network {network.name} has retired",
                "choose another subnet, or add exactly the retired one to use it again",
            )
    chosen = choose_gateways(prefixes, gateways)
    start = _first_index(prefixes[0])
    opens = tuple(Subnet(str(prefix), str(chosen[prefix]), start) for prefix in prefixes)
    if len(prefixes) == 2 and prefixes[1].num_addresses < prefixes[0].num_addresses:
        raise BadRequest(
            f"subnet {prefixes[1]} has fewer addresses than {prefixes[0]}",
            f"use a /{96 + prefixes[0].prefixlen} or a larger one, such as a /64",
        )
    layout = AddressLayout.build(
        network_id, msgspec.structs.replace(network, subnets=network.subnets + opens)
    )
    has = {prefix.version for each in layout.active_spaces[:1] for prefix in each.prefixes}
    space = layout.index_space_containing(start)
    lacks = has - {prefix.version for prefix in space.prefixes} if space is not None else has
    if space is not None and space.retired:
        raise BadRequest(
            f"subnet {prefixes[0]} would be paired with the retired subnet {space.prefixes[-1]}",
            "add an IPv6 subnet in the same command by passing --add-subnet twice",
        )
    if lacks:
        raise BadRequest(
            f"subnet {prefixes[0]} needs a matching IPv{min(lacks)} subnet, because network {network.name} "
            f"has IPv{min(lacks)} addresses",
            f"add an IPv{min(lacks)} subnet in the same command by passing --add-subnet twice",
        )
    return opens


def _check_subnet_count(network: Network, prefixes: Sequence[Prefix]) -> None:
    if not prefixes:
        raise BadRequest("no subnet was specified")
    if len({prefix.version for prefix in prefixes}) != len(prefixes):
        raise BadRequest(
            f"cannot add {len(prefixes)} subnets at once ({', '.join(map(str, prefixes))})",
            "add them one at a time; one command can only combine an IPv4 subnet with its matching IPv6 "
            "subnet",
        )
    if (count := len(all_subnets(network))) + len(prefixes) > SUBNETS_MAX:
        raise BadRequest(
            f"network {network.name} has {count} subnets; the limit is {SUBNETS_MAX}, including retired ones",
            "create a second network",
        )


def _first_index(first: Prefix) -> int:
    """Return the first index of the subnets that are added together.

    The index is derived from the first subnet's address, so even if the network's creator has lost its state,
    it never gives different subnets the same indices.
    """
    if first.version == 4:
        return V4_START + int(first.network_address)
    drawn = hashlib.blake2b(first.network_address.packed, digest_size=4, person=b"meshd v6 space").digest()
    return V6_START + (int.from_bytes(drawn, "big") << V6_CHUNK_BITS)


def added_index_count(opens: Sequence[Subnet]) -> int:
    """Return the number of indices in subnets added together. Raises ValueError for an invalid prefix."""
    first = min((ipaddress.ip_network(subnet.cidr) for subnet in opens), key=lambda prefix: prefix.version)
    return index_count(first, alone=all(":" in subnet.cidr for subnet in opens))


def why_invalid(grant: Grant, parent: Grant, *, of_root: bool) -> str:
    """Return why a grant that adds subnets is invalid, or "" if it is valid.

    ``parent`` is the grant that it derives from. ``of_root`` is true if ``parent`` is the network's first
    grant, or itself added a subnet.
    """
    if not of_root or grant.donor != grant.owner or grant.owner != parent.owner:
        return "it adds a subnet but does not come from the network's creator"
    try:
        prefixes = [ipaddress.ip_network(subnet.cidr) for subnet in grant.opens]
        gateways = [ipaddress.ip_address(subnet.gateway) for subnet in grant.opens]
        size = added_index_count(grant.opens)
    except ValueError:
        return "it adds an invalid subnet"
    if any(gateway not in prefix for gateway, prefix in zip(gateways, prefixes, strict=True)):
        return "its gateway is in another subnet"
    placed = grant.start == _first_index(min(prefixes, key=lambda prefix: prefix.version))
    if grant.size != size or not placed or any(subnet.start != grant.start for subnet in grant.opens):
        return "its address space does not match its subnets"
    return ""


def grant_subnets_overlap(one: Grant, other: Grant) -> bool:
    """Return whether two grants add subnets that overlap."""
    mine, theirs = ([ipaddress.ip_network(subnet.cidr) for subnet in grant.opens] for grant in (one, other))
    return any(a.overlaps(b) for a in mine for b in theirs)
