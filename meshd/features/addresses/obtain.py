"""Reserves an index for an endpoint, from this host's blocks or by requesting a block from its owner.

state/addresses/allocation.py chooses the address and the host to ask. This module sends the requests and
waits.
"""

from collections.abc import Collection, Set
from typing import NamedTuple

import msgspec
import trio

from meshd.core.state.addresses.allocation import (
    AddressesExhausted,
    NeedBlock,
    choose_address_index,
    free_space_by_owner,
)
from meshd.core.state.addresses.layout import AddressLayout, IndexSpace, Prefix
from meshd.core.state.networks.retired import is_retired
from meshd.errors import AddressInUse, BadRequest, Conflict, OldVersion, Unavailable
from meshd.features.addresses.context import AddressContext
from meshd.features.networks.grant_requests import OwnerTimeout, TransferRefusal
from meshd.features.networks.networks import check_allocation_enabled, grant_book_for
from meshd.features.networks.peer_waits import pending_takeover_error
from meshd.model import EndpointId, HostId, Item, NetworkId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

BLOCK_ASKS_MAX = 4
"""How many times an attach asks the same owner again after concurrent attaches have used up the new block."""
RANGE_TRIES = 16
"""How many random addresses of an --ip-range to request from peers if this host owns no free one there."""


class AddressRecipient(NamedTuple):
    """The endpoint for which addresses are being reserved."""

    ctx: AddressContext
    network: Item
    layout: AddressLayout
    endpoint: EndpointId = b""
    mine: Set[EndpointId] = frozenset()  # endpoints whose addresses count as free for this recipient

    @property
    def cluster(self) -> Cluster:
        """The cluster in which the addresses are reserved."""
        return self.ctx.cluster


async def reserve_index(recipient: AddressRecipient, want: int | None = None) -> int:
    """Reserve the index ``want`` or, if ``want`` is None, a free index in the first subnet that has any.

    Undo with ``usage.unreserve``. Raises Conflict, BadRequest, or Unavailable naming the hosts that own free
    addresses.
    """
    if want is not None:
        space = recipient.layout.index_space_containing(want)
        if space is None:
            raise ValueError("the index is not in this network")
        return await reserve_exact_index(recipient, space, want)
    if not (spaces := recipient.layout.active_spaces):
        raise Unavailable(
            f"all subnets of network {recipient.layout.name} that this host knows are retired",
            "retry once this host has synced with the other hosts, or add a subnet (meshctl network update)",
        )
    errors: list[Unavailable] = []
    for space in spaces:
        try:
            return await _reserve_any(recipient, space)
        except Unavailable as error:
            errors.append(error)
    exhausted = [error for error in errors if isinstance(error, AddressesExhausted)]
    if len(exhausted) == len(errors):
        raise AddressesExhausted(recipient.layout.name, sum(error.usable for error in exhausted))
    timeouts = [error for error in errors if isinstance(error, OwnerTimeout)]
    raise next(error for error in [*timeouts, *errors] if not isinstance(error, AddressesExhausted))


async def reserve_exact_index(recipient: AddressRecipient, space: IndexSpace, want: int) -> int:
    """Reserve the index ``want``, requesting it from the host that owns it if necessary."""
    cluster = recipient.cluster
    result = _try_reserve(recipient, space, set(), want)
    if isinstance(result, int):
        return result
    owner = result.owners[0]
    if owner in cluster.forgotten:
        blocks = cluster.grants.owned(space.network, owner)
        grant = next(block.grant for block in blocks if block.start <= want < block.end)
        raise pending_takeover_error(cluster, f"{result.what}, which was forgotten", grant)
    if owner not in unreachable_owners(cluster, space.network):
        # No other host can grant the index, so a refusal by its owner is raised to the caller.
        await recipient.ctx.grant_requests.block(owner, space.network, result.size, want)
    return _index_or_raise(_try_reserve(recipient, space, {owner}, want))


async def _reserve_any(recipient: AddressRecipient, space: IndexSpace) -> int:
    """Reserve any free index in ``space``. Only one attach at a time asks other hosts for a block."""
    result = _try_reserve(recipient, space, set())
    if isinstance(result, int):
        return result
    cluster = recipient.cluster
    network = recipient.network.id
    tried = unreachable_owners(cluster, network)
    old_version: OldVersion | None = None
    refusals: list[Unavailable] = []
    grant_requests = recipient.ctx.grant_requests
    began = trio.current_time()
    async with cluster.locks.block_request_lock(network):
        # Attaches that have queued for the lock must not each wait for the same silent owner.
        tried |= grant_requests.timed_out_since(began)
        try:
            for attempt in range(BLOCK_ASKS_MAX + len(cluster.members)):
                result = _try_reserve(recipient, space, tried)
                if isinstance(result, int):
                    return result
                owner = result.owners[0]
                try:
                    grants = await grant_requests.block(owner, network, result.size, near=space.start)
                except OldVersion as error:
                    old_version = error
                    break
                except Unavailable as error:
                    grants = []
                    if isinstance(error, TransferRefusal):
                        refusals.append(error)
                if not grants or attempt >= BLOCK_ASKS_MAX:
                    tried.add(owner)
            # No other host can help, so fall back on this host's recently released and kept addresses.
            return _index_or_raise(_try_reserve(recipient, space, {*tried, *cluster.members}))
        except Unavailable as error:
            explained = old_version or _with_refusal_cause(cluster, space, error, refusals)
            if tried & grant_requests.timed_out_since(began):
                raise OwnerTimeout(explained.what, explained.hint, unchanged=explained.unchanged) from None
            raise explained from None


def _with_refusal_cause(
    cluster: Cluster, space: IndexSpace, error: Unavailable, refusals: list[Unavailable]
) -> Unavailable:
    """Add the cause to a "no free address" error if a block's owner refused a request or was forgotten."""
    if isinstance(error, AddressesExhausted) or cluster.alarms.allocation_stop_reason:
        return error
    for holding in free_space_by_owner(space, cluster.grants, cluster.usage):
        if holding.free and holding.owner in cluster.forgotten:
            name = cluster.host_name(holding.owner)
            what = f"no free address of network {space.name} is reachable: {name} has {holding.free} free"
            grant = cluster.grants.owned(space.network, holding.owner)[0].grant
            return pending_takeover_error(cluster, f"{what} and was forgotten", grant)
    if refusals:
        return Unavailable(f"{error.what}; {refusals[0].what}", refusals[0].hint)
    return error


async def reserve_in_range(recipient: AddressRecipient, within: Prefix) -> int:
    """Reserve an index whose address is in the range ``within``. Raises BadRequest, Unavailable."""
    cluster = recipient.cluster
    first = recipient.layout.index_of(within.network_address.packed)
    space = None if first is None else recipient.layout.index_space_containing(first)
    if first is None or space is None:
        raise BadRequest(f"no address in {within} is allocated automatically", "use another --ip-range")
    subspace = msgspec.structs.replace(
        space, auto=space.clip_to_auto_range(first, first + within.num_addresses)
    )
    try:
        return _index_or_raise(_try_reserve(recipient, subspace, {*cluster.members}))
    except Unavailable as error:
        exhausted = Unavailable(f"no free address in {within}: {error.what}", "use a larger --ip-range")
    used = cluster.usage.of(recipient.network.id).holders
    start, end = subspace.auto
    if end <= start:
        raise exhausted
    timeouts: dict[HostId | None, OwnerTimeout] = {}
    for _ in range(RANGE_TRIES):
        index = start + int.from_bytes(cluster.entropy(8), "big") % (end - start)
        owner = cluster.grants.owner_of(space.network, index)
        if index not in used and space.why_reserved(index) is None and owner not in timeouts:
            try:
                return await reserve_index(recipient, index)
            except OwnerTimeout as error:
                timeouts[owner] = error
            except OldVersion as error:
                exhausted = error
            except (Unavailable, Conflict) as error:
                exhausted = Unavailable(f"no free address in {within}: {error.what}", error.hint)
    raise next(iter(timeouts.values()), exhausted)


def _try_reserve(
    recipient: AddressRecipient, space: IndexSpace, tried: Set[HostId], want: int | None = None
) -> int | NeedBlock:
    """Reserve and return a free index, or return the block request that has to come first.

    This function never awaits, so two attaches cannot get the same index. It also checks on every call that
    allocation is still allowed: while the caller waited, this host may have learnt that its state is
    outdated, or that the subnet is retired.
    """
    cluster = recipient.cluster
    check_allocation_enabled(cluster.alarms)
    known = cluster.networks.get(recipient.network.id)
    if want is None and known is not None and any(is_retired(known, ip) for ip in space.ips(space.start)):
        raise Unavailable(f"the subnet of network {space.name} has just been retired", "try again")
    book = grant_book_for(cluster, recipient.network, recipient.layout)
    try:
        index = choose_address_index(
            space,
            book,
            cluster.usage,
            cluster.me,
            cluster.clock.now(),
            want=want,
            mine=recipient.mine,
            tried=tried,
            name_of=cluster.host_name,
        )
    except NeedBlock as need:
        return need
    except AddressInUse as error:
        raise address_in_use_error(recipient, error.what, error.holders) from None
    cluster.usage.reserve(space.network, index, recipient.endpoint)
    return index


def address_in_use_error(recipient: AddressRecipient, what: str, holders: Collection[bytes]) -> AddressInUse:
    """Return the error for an address that is taken. The holder's name follows ``what``, "... is in use"."""
    cluster = recipient.cluster
    id_ = min(holders)
    if (endpoint := cluster.endpoints.get(id_)) is not None:
        # Until Docker has described a new container, its endpoint is named after an id.
        attachment = cluster.attachments.get(id_) if endpoint.labels_pending else None
        name = attachment.container.name if attachment and attachment.container else ""
        holder = f"endpoint {name or endpoint.name} on {cluster.host_name(endpoint.host)}"
    elif (service := recipient.ctx.served.services.get(id_)) is not None:
        holder = f"service {service.name}"
    else:
        holder = "a container that is starting on this host, or another reservation such as an --aux-address"
    return AddressInUse(f"{what} by {holder}", holders)


def _index_or_raise(result: int | NeedBlock) -> int:
    if not isinstance(result, int):
        raise Unavailable(result.what, result.hint)
    return result


def unreachable_owners(tables: Tables, network: NetworkId) -> set[HostId]:
    """Return the hosts that own blocks of a network and are not alive in this host's view."""
    owners = {owner for owner, _ in tables.grants.blocks(network) if owner is not None}
    return owners - set(tables.alive())
