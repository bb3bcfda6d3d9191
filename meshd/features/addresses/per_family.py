"""Allocates an endpoint's addresses: the requested ones, or any that are free.

An index stands for a pair: one IPv4 and one IPv6 address. Where possible, an endpoint reserves the whole
index. That needs no confirmation from other hosts, and earlier versions recognise used addresses only by
their index. Two addresses that are not such a pair are reserved one by one (addresses/split.py).
"""

import itertools
from collections.abc import Iterator, Set

from meshd.core.state.addresses.layout import AddressLayout, Prefix
from meshd.core.state.addresses.singles import (
    Allocation,
    find_pair_split_grant,
    grant_index_of,
    index_or_hash,
    pseudo_network_id,
)
from meshd.errors import BadRequest, Conflict, OldVersion, Unavailable
from meshd.features.addresses import obtain
from meshd.features.addresses.obtain import AddressRecipient
from meshd.features.addresses.split import reserve_one_family
from meshd.features.networks.grant_requests import OwnerTimeout
from meshd.features.networks.networks import is_host_local
from meshd.model import EndpointId, HostId, Item, text_ip
from meshd.system.agent.tables import Tables

RANGE_TRIES = 16
"""How many free addresses ``allocate_in_range`` tries to reserve, lowest first, before it gives up."""
RANGE_SCAN_MAX = 1 << 16  # how many addresses of a range ``allocate_in_range`` scans for free ones
SPLIT_INDEX_TRIES = 8
"""If no index has both its IPv4 and IPv6 address free, an attach tries up to this many indices whose two
addresses are allocated separately (addresses/split.py).
"""


async def allocate(
    recipient: AddressRecipient, requested: tuple[bytes, ...] = (), *, alone: bool = False
) -> Allocation:
    """Reserve the packed addresses ``requested``, plus a free one for each other IP family of the network.

    With ``alone``, no addresses are added to those requested. Undo with ``usage.unreserve``.

    Raises BadRequest, Conflict or Unavailable, leaving the endpoint's reservations as they were.
    """
    cluster = recipient.cluster
    layout = recipient.layout
    prior_indices = recipient.cluster.usage.indices_of(recipient.endpoint)
    recipient = recipient._replace(mine=recipient.mine | {recipient.endpoint})
    for ip in requested:
        _check_address_available(recipient, ip)
    shared_index = layout.common_index_of_ips(requested)
    address_lengths = {prefix.max_prefixlen // 8 for prefix in layout.active_prefixes}
    missing_lengths = address_lengths - {len(ip) for ip in requested}
    pair_index: int | None = None
    addresses = list(requested)
    try:
        if shared_index is not None and await _reserve_both_families(recipient, shared_index):
            return Allocation(shared_index, layout.ips(shared_index))
        for ip in requested:
            index = layout.index_of(ip)
            if (
                shared_index is None
                and pair_index is None
                and index is not None
                and await _reserve_both_families(recipient, index)
            ):
                pair_index = index
            else:
                await reserve_one_family(recipient, ip)
            _mark_reserved(recipient, ip)
        if not requested or (missing_lengths and not alone):
            pair_index, free_ips = await _reserve_any(recipient, missing_lengths)
            if pair_index is not None and not requested:
                return Allocation(pair_index, free_ips)
            addresses += free_ips
            for ip in free_ips:
                _mark_reserved(recipient, ip)
    except BaseException:
        cluster.usage.restore(recipient.endpoint, prior_indices)
        raise
    ips = tuple(sorted(addresses, key=len))
    indices = tuple(index_or_hash(layout, ip) for ip in ips)
    return Allocation(indices[0] if pair_index is None else pair_index, ips, indices)


def _mark_reserved(recipient: AddressRecipient, ip: bytes) -> None:
    """Reserve ``ip`` twice: among the addresses that are allocated singly, and under its index."""
    recipient.cluster.usage.reserve(
        pseudo_network_id(recipient.network.id), grant_index_of(ip), recipient.endpoint
    )
    recipient.cluster.usage.reserve(
        recipient.network.id, index_or_hash(recipient.layout, ip), recipient.endpoint
    )


async def _reserve_any(
    recipient: AddressRecipient, lengths: Set[int]
) -> tuple[int | None, tuple[bytes, ...]]:
    """Reserve one free address of each family in ``lengths`` (address lengths in bytes).

    Returns (index, addresses). If no index has both of its addresses free, the addresses are taken from a
    partly used index (addresses/split.py), and None is returned as the index.
    """
    try:
        index = await obtain.reserve_index(recipient)
        return index, tuple(ip for ip in recipient.layout.ips(index) if len(ip) in lengths)
    except Unavailable:
        prior_indices = recipient.cluster.usage.indices_of(recipient.endpoint)
        for ips in itertools.islice(_free_split_addresses(recipient, lengths), SPLIT_INDEX_TRIES):
            try:
                for ip in ips:
                    await reserve_one_family(recipient, ip)
                return None, ips
            except (Conflict, Unavailable):
                recipient.cluster.usage.restore(recipient.endpoint, prior_indices)
        raise


def _free_split_addresses(recipient: AddressRecipient, lengths: Set[int]) -> Iterator[tuple[bytes, ...]]:
    """Yield tuples of free addresses from indices whose IPv4 and IPv6 addresses are allocated separately.

    A tuple has one address of each length in ``lengths`` (4 or 16 bytes).
    """
    cluster = recipient.cluster
    singles = pseudo_network_id(recipient.network.id)
    usage = cluster.usage.of(singles)
    for owner, block in list(cluster.grants.blocks(recipient.network.id)):
        space = recipient.layout.index_space_containing(block.start) if owner == singles else None
        if space is None:
            continue
        for index in range(*space.clip_to_auto_range(block.start, block.end)):
            ips = tuple(ip for ip in recipient.layout.ips(index) if len(ip) in lengths)
            grant_indices = [grant_index_of(ip) for ip in ips]
            if not any(
                grant_index in usage.holders or usage.is_cooling_down(grant_index, cluster.clock.now())
                for grant_index in grant_indices
            ):
                yield ips


async def allocate_in_range(recipient: AddressRecipient, within: Prefix) -> Allocation:
    """Reserve an address in the range ``within``. Raises the same errors as ``allocate``.

    If the address has an index, the other IP family's address at that index is reserved too.
    """
    first = within.network_address
    if recipient.layout.index_of(first.packed) is not None:
        index = await obtain.reserve_in_range(recipient, within)
        return Allocation(index, recipient.layout.ips(index))
    singles = pseudo_network_id(recipient.network.id)
    usage = recipient.cluster.usage.of(singles)
    now = recipient.cluster.clock.now()
    exhausted = Unavailable(f"no free address in {within}", "use a larger --ip-range")
    ips = ((first + offset).packed for offset in range(min(within.num_addresses, RANGE_SCAN_MAX)))
    free = (
        ip
        for ip in ips
        if not (
            recipient.layout.why_reserved(ip)
            or grant_index_of(ip) in usage.holders
            or usage.is_cooling_down(grant_index_of(ip), now)
        )
    )
    timeouts: dict[HostId | None, OwnerTimeout] = {}
    for ip in itertools.islice(free, RANGE_TRIES):
        if (owner := recipient.cluster.grants.owner_of(singles, grant_index_of(ip))) in timeouts:
            continue
        try:
            return await allocate(recipient, (ip,), alone=True)
        except OwnerTimeout as error:
            timeouts[owner] = error
        except OldVersion as error:
            exhausted = error
        except (Unavailable, Conflict) as error:
            exhausted = Unavailable(f"no free address in {within}: {error.what}", error.hint)
    raise next(iter(timeouts.values()), exhausted)


def endpoints_with_address(tables: Tables, network: Item, ip: bytes) -> list[EndpointId]:
    """Return the endpoints that have the address ``ip``."""
    holders = tables.usage.of(network.id).holders.get(index_or_hash(AddressLayout.of(network), ip), ())
    return [id_ for id_ in holders if id_ in tables.endpoints and ip in tables.endpoints[id_].ips]


def _check_address_available(recipient: AddressRecipient, ip: bytes) -> None:
    """Raise BadRequest if no endpoint may have the address, or Conflict if another endpoint has it."""
    subject = f"{text_ip(ip)} of network {recipient.layout.name}"
    reason = recipient.layout.why_reserved(ip)
    if reason is not None:
        raise BadRequest(
            f"{subject} cannot be assigned to an endpoint: it is {reason}", "choose another address"
        )
    usage = recipient.cluster.usage.of(recipient.network.id)
    for id_ in usage.holders.get(index_or_hash(recipient.layout, ip), ()):
        if (service := recipient.ctx.served.services.get(id_)) is not None:
            raise Conflict(f"{subject} is the address of service {service.name}", "choose another address")
    holders = [
        id_
        for id_ in endpoints_with_address(recipient.cluster, recipient.network, ip)
        if id_ not in recipient.mine
    ]
    if holders:
        raise obtain.address_in_use_error(recipient, f"{subject} is in use", holders)


async def _reserve_both_families(recipient: AddressRecipient, index: int) -> bool:
    """Reserve both the IPv4 and the IPv6 address of an index, and return whether that was possible.

    It is not possible if the two are allocated separately (addresses/split.py), or if one of them is in use
    or may not be assigned to endpoints.
    """
    grants = recipient.cluster.grants
    network = recipient.network

    def is_split() -> bool:
        return not is_host_local(network) and find_pair_split_grant(grants, network.id, index) is not None

    space = recipient.layout.index_space_containing(index)
    if space is None or space.why_reserved(index) is not None or is_split():
        return False
    if len(space.subnets) > 1:
        holders = recipient.cluster.usage.of(network.id).holders.get(index, ())
        if set(holders) - recipient.mine:
            return False
    try:
        await obtain.reserve_index(recipient, index)
    except Unavailable:
        if is_split():  # the owner answered that the index's addresses are allocated separately
            return False
        raise
    return True
