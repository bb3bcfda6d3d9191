"""Chooses an endpoint's address (as an index), or the hosts to ask if this host has no free address.

This module knows grants and usage. It does not know how a block is requested or which hosts are alive; the
caller passes in the hosts that it has tried.

The caller runs this loop, and must not await between a successful ``choose_address_index`` and
``IndexUsageTracker.reserve``::

    tried = {hosts that are not alive}
    while True:
        try: index = choose_address_index(space, book, usage, me, now, want=want, tried=tried)
        except NeedBlock as need: tried.add(need.owners[0]); ask need.owners[0] for need.size, want
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence

import msgspec

from meshd import shell
from meshd.config import COOLDOWN_S, GRANT_DEPTH_MAX
from meshd.core.state.addresses.grants import Block, GrantBook
from meshd.core.state.addresses.layout import IndexSpace
from meshd.core.state.addresses.singles import SERVICES, pseudo_network_id
from meshd.core.state.addresses.spans import aligned_blocks, count_in_range
from meshd.core.state.addresses.usage import IndexUsageTracker, NetworkIndexUsage
from meshd.errors import AddressInUse, BadRequest, Unavailable
from meshd.model import EndpointId, HostId, text_first

LOW_WATER = 0.25  # prefetch a block when less than this fraction of the host's own addresses is free

KEPT_SHARE = 0.25  # the most of a network that all hosts together keep for their stopped containers


def short_host_id(host: HostId) -> str:
    """Return a short id to display for a host whose name is unknown."""
    return host.hex()[:8]


class NeedBlock(Unavailable):
    """This host has no suitable free address, but can request a block from another owner."""

    code = "need-block"

    def __init__(self, what: str, owners: list[HostId], *, size: int) -> None:
        super().__init__(what, "retry")
        # The hosts to ask for a block, most free addresses first. Never empty; excludes hosts already tried.
        self.owners = owners
        self.size = size


class AddressesExhausted(Unavailable):
    """No host has a free address: all ``usable`` addresses are in use."""

    def __init__(self, name: str, usable: int) -> None:
        super().__init__(
            f"network {name} is full: all {usable} addresses are in use",
            "remove endpoints, add a subnet (meshctl network update), or create a larger network",
        )
        self.usable = usable


class FreeSpace(msgspec.Struct, frozen=True):
    """One host's free indices in the range from which addresses are allocated automatically."""

    owner: HostId
    free: int
    # How many of the free indices were transferred fewer than GRANT_DEPTH_MAX times. They are granted first.
    givable: int


class BlockSummary(msgspec.Struct, frozen=True):
    """One address block in the output of ``network inspect``."""

    block: str  # an aligned block in CIDR notation
    # The host that owns the block. None if the block was granted twice, so that no host may use it.
    owner: HostId | None
    free: int


def choose_address_index(
    space: IndexSpace,
    book: GrantBook,
    usage: IndexUsageTracker,
    me: HostId,
    now: float,
    *,
    want: int | None = None,
    mine: Collection[EndpointId] = (),
    tried: Collection[HostId] = (),
    name_of: Callable[[HostId], str] = short_host_id,
) -> int:
    """Choose an index from the blocks that this host owns, without changing any state.

    With ``want``, only that index is considered. It is accepted even if it was released less than COOLDOWN_S
    ago, or if an endpoint in ``mine`` has it. Without ``want``, the index comes from the range for automatic
    allocation (``--ip-range``), in this order of preference:

    1. the lowest index that was never used;
    2. the index that has been free the longest, if that is at least COOLDOWN_S;
    3. if no owner is left to ask, the index that has been free the longest, however briefly;
    4. an index that is kept for a removed container, or else for a stopped one, oldest first;
    5. an index in a block inherited from a forgotten host, whose containers may still be using it.

    A host that keeps more than its part of KEPT_SHARE takes a kept index rather than ask for a block.

    ``tried`` holds the hosts not to ask, because they are down or have already refused.

    Raises NeedBlock if another host should be asked for a block, and Unavailable if no address can be
    obtained. Raises Conflict if ``want`` is in use, and BadRequest if it is reserved.
    """
    use = usage.of(space.network)
    if want is not None:
        return _choose_requested_index(space, book, use, me, want, mine, tried, name_of)
    all_blocks = book.owned(space.network, me)
    owned = [block for block in all_blocks if block.grant not in book.provisional]
    if (index := _never_used_index(space, owned, use)) is not None:
        return index
    cooled = _least_recently_released(space, owned, use)
    if cooled is not None and now - use.released[cooled] >= COOLDOWN_S:
        return cooled
    others = [holding for holding in free_space_by_owner(space, book, usage) if holding.owner != me]
    kept = _reserved_for_absent_containers(space, owned, use)
    is_hoarding = len(kept) * (len(others) + 1) > KEPT_SHARE * (space.auto[1] - space.auto[0])
    if is_hoarding and not use.is_cooling_down(kept[0], now):
        return kept[0]
    askable = [holding.owner for holding in others if holding.free and holding.owner not in tried]
    if askable:
        what = f"this host has no free address in network {space.name}"
        raise NeedBlock(what, askable, size=space.size)
    inherited = (_never_used_index(space, all_blocks, use), _least_recently_released(space, all_blocks, use))
    for last in (cooled, *kept[:1], *inherited, *_reserved_for_absent_containers(space, all_blocks, use)[:1]):
        if last is not None:
            return last
    raise _exhausted_error(space, book, [holding for holding in others if holding.free], name_of)


def _choose_requested_index(
    space: IndexSpace,
    book: GrantBook,
    use: NetworkIndexUsage,
    me: HostId,
    want: int,
    mine: Collection[EndpointId],
    tried: Collection[HostId],
    name_of: Callable[[HostId], str],
) -> int:
    ip = f"{space.text(want)} of network {space.name}"
    reason = space.why_reserved(want)
    if reason is not None:
        raise BadRequest(f"{ip} cannot be assigned to an endpoint: it is {reason}", "choose another address")
    holders = [holder for holder in use.holders.get(want, ()) if holder not in mine]
    if holders:
        raise AddressInUse(f"{ip} is in use", holders)
    found = book.owner_and_block_at(space.network, want)
    if found is None:
        raise _no_owner_error(ip, space, book, want, name_of)
    owner, _ = found
    if owner == me:
        return want
    if owner == SERVICES:
        raise Unavailable(f"{ip} is reserved for a service", "choose another address")
    if owner == pseudo_network_id(space.network):
        raise Unavailable(
            f"{ip} is allocated separately from its paired address in the other IP family",
            "request this address on its own",
        )
    if owner in tried:
        raise Unavailable(
            f"{ip} is in a block owned by {name_of(owner)}, which did not transfer it",
            f"choose another address, or bring {_restore_host_hint(name_of(owner))}",
        )
    raise NeedBlock(f"{ip} is in a block owned by {name_of(owner)}", [owner], size=1)


def _no_owner_error(
    ip: str, space: IndexSpace, book: GrantBook, want: int, name_of: Callable[[HostId], str]
) -> Unavailable:
    """Return the error that explains why an index has no owner."""
    for bad in book.quarantined(space.network):
        if bad.start <= want < bad.start + bad.size:
            first, second = (name_of(holder) for holder in bad.holders)
            return Unavailable(
                f"{ip} is quarantined: {name_of(bad.donor)} granted it to both {first} and {second}",
                f"choose another address; {name_of(bad.donor)} is running with outdated or cloned state",
            )
    return Unavailable(
        f"the owner of {ip} is not known yet", "retry once this host has synced with the other hosts"
    )


def _never_used_index(space: IndexSpace, owned: list[Block], use: NetworkIndexUsage) -> int | None:
    """Return an index in ``owned`` that no endpoint has ever used, or None.

    Blocks that were transferred most often are used up first, so that the others remain for
    other hosts, and chains of grants stay short.
    """
    for block in sorted(owned, key=lambda block: (-block.depth, block.start)):
        for index in range(*space.clip_to_auto_range(block.start, block.end)):
            is_new = index not in use.holders and index not in use.released and index not in use.kept
            if is_new and _is_allocatable(space, index):
                return index
    return None


def _is_allocatable(space: IndexSpace, index: int) -> bool:
    return space.why_reserved(index) is None and not space.ends_in_zero(index)


def _least_recently_released(space: IndexSpace, owned: list[Block], use: NetworkIndexUsage) -> int | None:
    """Find the index in ``owned`` that has been free the longest."""
    parts = [space.clip_to_auto_range(block.start, block.end) for block in owned]
    free = (
        (at, index)
        for index, at in use.released.items()
        if index not in use.holders
        and index not in use.kept
        and _is_allocatable(space, index)
        and any(start <= index < end for start, end in parts)
    )
    return min(free, default=(0.0, None))[1]


def _reserved_for_absent_containers(
    space: IndexSpace, owned: list[Block], use: NetworkIndexUsage
) -> list[int]:
    """List the free indices in ``owned`` that are kept for absent containers, lowest rank first."""
    parts = [space.clip_to_auto_range(block.start, block.end) for block in owned]
    free = (
        index
        for index in use.kept
        if index not in use.holders
        and _is_allocatable(space, index)
        and any(start <= index < end for start, end in parts)
    )
    return sorted(free, key=lambda index: max(use.kept[index]))


def _restore_host_hint(name: str) -> str:
    return f"{name} back; if it is permanently off: {shell.forget_host_command(name)}"


def _exhausted_error(
    space: IndexSpace, book: GrantBook, others: list[FreeSpace], name_of: Callable[[HostId], str]
) -> Unavailable:
    """Return an error that names the hosts with free addresses, or says that there are none."""
    if others:
        told = text_first([f"{name_of(other.owner)} has {other.free} free" for other in others])
        return Unavailable(
            f"no free address of network {space.name} is reachable: {told}",
            f"remove endpoints on this host, or bring {_restore_host_hint(name_of(others[0].owner))}",
        )
    if next(book.blocks(space.network), None) is None:
        return Unavailable(
            f"the owners of the addresses of network {space.name} are not known yet",
            "retry once this host has synced with the other hosts",
        )
    return AddressesExhausted(space.name, space.usable(*space.auto))


def free_space_by_owner(space: IndexSpace, book: GrantBook, usage: IndexUsageTracker) -> list[FreeSpace]:
    """Count each owner's free indices for automatic allocation. Owners that can grant most come first."""
    used = usage.of(space.network).used
    nobody = (pseudo_network_id(space.network), SERVICES)
    free: Counter[HostId] = Counter()
    givable: Counter[HostId] = Counter()
    for owner, block in book.blocks(space.network):
        if owner is not None and owner not in nobody:
            part = _count_free(space, used, *space.clip_to_auto_range(block.start, block.end))
            free[owner] += part
            givable[owner] += part if block.depth < GRANT_DEPTH_MAX else 0
    found = [FreeSpace(owner, free[owner], givable[owner]) for owner in free]
    return sorted(found, key=lambda holding: (-holding.givable, -holding.free, holding.owner))


def _count_free(space: IndexSpace, used: Sequence[int], start: int, end: int) -> int:
    """Count the indices in ``[start, end)`` that can be allocated and are not in ``used``."""
    # The difference can be negative: ``usable`` omits addresses ending in .0, but ``used`` may list them.
    return max(0, space.usable(start, end) - count_in_range(used, start, end))


def is_running_low(
    space: IndexSpace, book: GrantBook, usage: IndexUsageTracker, me: HostId, now: float
) -> bool:
    """Return whether to request a block before it is needed.

    A block is needed if this host owns no indices for automatic allocation, or if less than LOW_WATER of them
    are free. Recently released indices count as used, which matters on hosts that replace containers quickly.
    """
    use = usage.of(space.network)
    parts = [space.clip_to_auto_range(block.start, block.end) for block in book.owned(space.network, me)]
    usable = sum(space.usable(*part) for part in parts)
    cooling = sorted(i for i in use.released if i not in use.holders and use.is_cooling_down(i, now))
    reserved = [i for i in space.reserved if i in use.holders or use.is_cooling_down(i, now)]
    taken = sum(count_in_range(use.used, *part) + count_in_range(cooling, *part) for part in parts)
    free = usable - taken + sum(start <= i < end for i in reserved for start, end in parts)
    return free < usable * LOW_WATER or not usable


def summarize_blocks(space: IndexSpace, book: GrantBook, usage: IndexUsageTracker) -> list[BlockSummary]:
    """List the address blocks in ``space`` as CIDR prefixes, ascending, with their owners and free counts.

    The list omits the indices of services, and those whose IPv4 and IPv6 addresses are owned separately
    (state/addresses/singles.py).
    """
    used = usage.of(space.network).used
    nobody = (pseudo_network_id(space.network), SERVICES)
    runs: list[tuple[HostId | None, int, int]] = []
    for owner, block in book.blocks(space.network):
        start, end = space.part(block.start, block.end)
        if runs and runs[-1][0] == owner and runs[-1][2] == start:  # merge one owner's adjacent blocks
            runs[-1] = (owner, runs[-1][1], end)
        elif start < end and owner not in nobody:
            runs.append((owner, start, end))
    return [
        BlockSummary(
            space.format_block_as_cidr(start, size),
            owner,
            _count_free(space, used, start, start + size) if owner else 0,
        )
        for owner, first, last in runs
        for start, size in aligned_blocks(first, last)
    ]
