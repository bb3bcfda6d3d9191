"""Allocates an endpoint's addresses: the requested ones, or any that are free.

An index stands for a pair: one IPv4 and one IPv6 address. Where possible, an endpoint reserves the whole
index. That needs no confirmation from other hosts, and earlier versions recognise used addresses only by
their index. Two addresses that are not such a pair are reserved one by one (addresses/split.py).
"""

import itertools
from collections.abc import Iterator, Set

from meshd.core.state.addresses.layout import Layout, Prefix
from meshd.core.state.addresses.singles import (
    Allocation,
    find_pair_split_grant,
    grant_index_of,
    index_or_hash,
    pseudo_network_id,
)
from meshd.errors import BadRequest, Conflict, Unavailable
from meshd.features.addresses import obtain
from meshd.features.addresses.obtain import AddressRecipient
from meshd.features.addresses.split import reserve_single
from meshd.features.networks.networks import is_local
from meshd.model import EndpointId, Item, text_ip
from meshd.system.agent.tables import Tables

WITHIN_TRIES = 16
"""How many free addresses ``allocate_in_range`` tries to reserve, lowest first, before it gives up."""
WITHIN_MAX = 1 << 16  # how many addresses of a range ``allocate_in_range`` scans for free ones
LEFT_OVER_TRIES = 8
"""If no index has both its IPv4 and IPv6 address free, an attach tries up to this many indices whose two
addresses are allocated separately (addresses/split.py).
"""


async def allocate(
    to: AddressRecipient, wanted: tuple[bytes, ...] = (), *, alone: bool = False
) -> Allocation:
    """Reserve the packed addresses ``wanted``, plus a free one for each other IP family of the network.

    With ``alone``, no addresses are added to those wanted. Undo with ``Usage.unreserve``.

    Raises BadRequest, Conflict or Unavailable, leaving the endpoint's reservations as they were.
    """
    cluster = to.cluster
    layout = to.layout
    had = to.cluster.usage.indices_of(to.endpoint)
    to = to._replace(mine=to.mine | {to.endpoint})
    for ip in wanted:
        _check_address_available(to, ip)
    together = layout.shared_index(wanted)
    lacking = {subnet.prefix.max_prefixlen // 8 for subnet in layout.subnets} - {*map(len, wanted)}
    whole: int | None = None
    found = list(wanted)
    try:
        if together is not None and await _reserve_pair(to, together):
            return Allocation(together, layout.ips(together))
        for ip in wanted:
            index = layout.index_of(ip)
            if together is None and whole is None and index is not None and await _reserve_pair(to, index):
                whole = index
            else:
                await reserve_single(to, ip)
            _reserve_single(to, ip)
        if lacking and not (alone and wanted):
            whole, others = await _reserve_any(to, lacking)
            if whole is not None and not wanted:
                return Allocation(whole, others)
            found += others
            for ip in others:
                _reserve_single(to, ip)
    except BaseException:
        cluster.usage.restore(to.endpoint, had)
        raise
    ips = tuple(sorted(found, key=len))
    apart = tuple(index_or_hash(layout, ip) for ip in ips)
    return Allocation(apart[0] if whole is None else whole, ips, apart)


def _reserve_single(to: AddressRecipient, ip: bytes) -> None:
    """Reserve ``ip`` twice: among the addresses that are allocated singly, and under its index."""
    to.cluster.usage.reserve(pseudo_network_id(to.network.id), grant_index_of(ip), to.endpoint)
    to.cluster.usage.reserve(to.network.id, index_or_hash(to.layout, ip), to.endpoint)


async def _reserve_any(to: AddressRecipient, lengths: Set[int]) -> tuple[int | None, tuple[bytes, ...]]:
    """Reserve one free address of each family in ``lengths`` (address lengths in bytes).

    Returns (index, addresses). If no index has both of its addresses free, the addresses are taken from a
    partly used index (addresses/split.py), and None is returned as the index.
    """
    try:
        index = await obtain.reserve(to)
        return index, tuple(ip for ip in to.layout.ips(index) if len(ip) in lengths)
    except Unavailable:
        had = to.cluster.usage.indices_of(to.endpoint)
        for ips in itertools.islice(_free_split_addresses(to, lengths), LEFT_OVER_TRIES):
            try:
                for ip in ips:
                    await reserve_single(to, ip)
                return None, ips
            except (Conflict, Unavailable):
                to.cluster.usage.restore(to.endpoint, had)
        raise


def _free_split_addresses(to: AddressRecipient, lengths: Set[int]) -> Iterator[tuple[bytes, ...]]:
    """Yield tuples of free addresses from indices whose IPv4 and IPv6 addresses are allocated separately.

    A tuple has one address of each length in ``lengths`` (4 or 16 bytes).
    """
    cluster = to.cluster
    singles = pseudo_network_id(to.network.id)
    use = cluster.usage.of(singles)
    for owner, block in list(cluster.grants.blocks(to.network.id)):
        space = to.layout.space_at(block.start) if owner == singles else None
        for index in range(*space.clip_to_auto_range(block.start, block.end)) if space is not None else ():
            ips = tuple(ip for ip in to.layout.ips(index) if len(ip) in lengths)
            places = [grant_index_of(ip) for ip in ips]
            if not any(
                place in use.holders or use.is_cooling_down(place, cluster.clock.now()) for place in places
            ):
                yield ips


async def allocate_in_range(to: AddressRecipient, within: Prefix) -> Allocation:
    """Reserve an address in the range ``within``. Raises the same errors as ``allocate``.

    If the address has an index, the other IP family's address at that index is reserved too.
    """
    first = within.network_address
    if to.layout.index_of(first.packed) is not None:
        index = await obtain.reserve_in_range(to, within)
        return Allocation(index, to.layout.ips(index))
    use = to.cluster.usage.of(pseudo_network_id(to.network.id))
    now = to.cluster.clock.now()
    full = Unavailable(f"no free address in {within}", "use a larger --ip-range")
    ips = ((first + offset).packed for offset in range(min(within.num_addresses, WITHIN_MAX)))
    free = (
        ip
        for ip in ips
        if not (
            to.layout.why_reserved(ip)
            or grant_index_of(ip) in use.holders
            or use.is_cooling_down(grant_index_of(ip), now)
        )
    )
    for ip in itertools.islice(free, WITHIN_TRIES):
        try:
            return await allocate(to, (ip,), alone=True)
        except (Unavailable, Conflict) as error:
            full = Unavailable(f"no free address in {within}: {error.what}", error.hint)
    raise full


def endpoints_with_address(tables: Tables, network: Item, ip: bytes) -> list[EndpointId]:
    """Return the endpoints that have the address ``ip``."""
    holders = tables.usage.of(network.id).holders.get(index_or_hash(Layout.of(network), ip), ())
    return [id_ for id_ in holders if (found := tables.endpoints.get(id_)) is not None and ip in found.ips]


def _check_address_available(to: AddressRecipient, ip: bytes) -> None:
    """Raise BadRequest if no endpoint may have the address, or Conflict if another endpoint has it."""
    told = f"{text_ip(ip)} of network {to.layout.name}"
    reason = to.layout.why_reserved(ip)
    if reason is not None:
        raise BadRequest(
            f"{told} cannot be assigned to an endpoint: it is {reason}", "choose another address"
        )
    for id_ in to.cluster.usage.of(to.network.id).holders.get(index_or_hash(to.layout, ip), ()):
        if (service := to.ctx.served.services.get(id_)) is not None:
            raise Conflict(f"{told} is the address of service {service.name}", "choose another address")
    holders = [id_ for id_ in endpoints_with_address(to.cluster, to.network, ip) if id_ not in to.mine]
    if holders:
        raise obtain.address_in_use_error(to, f"{told} is in use", holders)


async def _reserve_pair(to: AddressRecipient, index: int) -> bool:
    """Reserve both the IPv4 and the IPv6 address of an index, and return whether that was possible.

    It is not possible if the two are allocated separately (addresses/split.py), or if one of them is in use
    or may not be assigned to endpoints.
    """
    grants = to.cluster.grants
    network = to.network

    def is_split() -> bool:
        return not is_local(network) and find_pair_split_grant(grants, network.id, index) is not None

    space = to.layout.space_at(index)
    if space is None or space.why_reserved(index) is not None or is_split():
        return False
    if len(space.subnets) > 1 and {*to.cluster.usage.of(network.id).holders.get(index, ())} - to.mine:
        return False
    try:
        await obtain.reserve(to, index)
    except Unavailable:
        if is_split():  # the owner answered that the index's addresses are allocated separately
            return False
        raise
    return True
