"""Creates grants: the initial distribution of a network's addresses, and later transfers between hosts.

A host may call these functions only for addresses that it owns. This module must not depend on endpoints,
time or how grants are sent.

To guarantee that no address is granted twice, the caller must add new grants to its GrantBook *before* it
awaits anything, then write them to the journal, and only then send them.
"""

from collections.abc import Collection, Iterator, Sequence

from meshd.config import BLOCK_SHARE, GRANT_DEPTH_MAX
from meshd.core.state.addresses.grants import Block, GrantBook, grant_to_record
from meshd.core.state.addresses.layout import IndexSpace
from meshd.core.state.addresses.spans import floor_power_of_two, gaps, largest_aligned_block
from meshd.core.state.addresses.successors import choose_successors
from meshd.errors import Unavailable
from meshd.model import NO_PARENT, Grant, HostId, Item, NetworkId

DEAL_SHARE = 0.5  # the share of a new network's addresses that its creator grants to the other live hosts
BLOCK_MAX_FIRST = 64  # the most indices in the first block that a host requests; see ``next_block_size``


def create_root_grant(
    network_id: NetworkId, size: int, creator: HostId, live_hosts: Sequence[HostId]
) -> Item:
    """Create a network's first grant, which gives the indices ``[0, size)`` to the network's creator.

    Up to two other live hosts are named as successors.
    """
    successors = choose_successors(network_id, {*live_hosts} - {creator})
    return grant_to_record(Grant(network_id, 0, size, creator, creator, NO_PARENT, successors))


def distribute_initial_blocks(genesis_item: Item, space: IndexSpace, hosts: Sequence[HostId]) -> list[Item]:
    """Distribute a share (DEAL_SHARE) of a new network's addresses among the other live hosts.

    Then no host's first attach has to wait for a block, and less space is unavailable if the creator fails.

    The blocks are aligned, equal in size, and taken from the top of the range for automatic allocation. Each
    host gets at most one, and blocks without a usable index are skipped. The creator keeps the rest. Returns
    [] if there is less than one index per host.
    """
    grant = genesis_item.body
    if not isinstance(grant, Grant):
        raise TypeError("deal requires the item returned by genesis")
    others = [host for host in dict.fromkeys(hosts) if host != grant.owner]
    low, high = space.auto
    share = int((high - low) * DEAL_SHARE)
    chunk = floor_power_of_two(share // len(others)) if others else 0
    if not chunk:
        return []
    starts = [at for at in range(high - chunk, high - share - 1, -chunk) if space.usable(at, at + chunk)]
    return [
        grant_to_record(Grant(grant.network, start, chunk, host, grant.owner, genesis_item.id))
        for host, start in zip(others, starts, strict=False)
    ]


def next_block_size(book: GrantBook, space: IndexSpace, to: HostId, live: int) -> int:
    """Return the size of the next block for ``to``: a power of two, and at least 1.

    The size starts at min(BLOCK_MAX_FIRST, pool / (BLOCK_SHARE * live)) and doubles with every block that the
    host has received. Grants of a single address do not count.
    """
    pool = space.auto[1] - space.auto[0]
    first = max(1, min(BLOCK_MAX_FIRST, floor_power_of_two(pool // (BLOCK_SHARE * max(1, live)))))
    given = sum(grant.parent != NO_PARENT and grant.size > 1 for _, grant in book.held_by(space.network, to))
    return min(first << min(given, 64), floor_power_of_two(pool))


def create_transfer_grants(
    book: GrantBook,
    space: IndexSpace,
    me: HostId,
    to: HostId,
    *,
    size: int = 0,
    exact: int | None = None,
    busy: Collection[int],
    live: int,
) -> list[Item]:
    """Grant some of this host's addresses to the host ``to``.

    With ``exact``, the grant covers exactly ``[exact, exact + max(1, size))``. Otherwise it is a block from
    the range for automatic allocation. Its size is ``next_block_size``, but at most ``size`` (0: no limit)
    and half of this host's free addresses. Indices in ``busy``, which are in use or were just released, are
    never granted. ``live`` is the number of live hosts.

    Blocks inherited from a forgotten host, or already transferred GRANT_DEPTH_MAX times, are used only if
    this host has no others.

    The recipient is always ``to``. Any other host may be off although it counts as alive, and the addresses
    would then be unusable until it returns.

    If an earlier grant to ``to`` is completely unused, the reply was presumably lost, so that grant is
    returned again.

    Raises Unavailable, with nothing changed.
    """
    if exact is not None:
        return [_grant_exact_range(book, space, me, to, exact, exact + max(1, size), busy)]
    for grant in _resendable_grants(book, space, me, to):
        start = grant.start
        end = grant.start + grant.size
        usable = grant.size > 1 and space.usable(*space.clip_to_auto_range(start, end))
        if usable and not any(start <= index < end for index in busy):
            # The requester uses no address of this earlier grant, so it probably never received the grant.
            return [grant_to_record(grant)]
    barriers = sorted({*busy, *space.reserved})
    free: list[tuple[Block, int, int]] = []
    for leaf in book.owned(space.network, me):
        parts = gaps(*space.clip_to_auto_range(leaf.start, leaf.end), barriers)
        free += [(leaf, start, end) for start, end in parts if space.usable(start, end)]
    if not free:
        raise Unavailable(_no_free_block_message(book, space, me), "ask another owner, or remove endpoints")

    def reluctance(leaf: Block) -> tuple[bool, bool]:
        return leaf.grant in book.provisional, leaf.depth >= GRANT_DEPTH_MAX

    least = min(reluctance(leaf) for leaf, _, _ in free)
    free = [gap for gap in free if reluctance(gap[0]) == least]
    spare = sum(end - start for _, start, end in free)
    most = max(1, min(next_block_size(book, space, to, live), size or spare, spare // 2))
    choices = [
        (Block(*cut, leaf.grant, leaf.depth), end - start)
        for leaf, start, end in free
        if (cut := _choose_block(space, start, end, most)) is not None
    ]
    best, _ = max(choices, key=lambda choice: _block_score(*choice))
    return [grant_to_record(Grant(space.network, best.start, best.size, to, me, best.grant))]


def _block_score(block: Block, gap: int) -> tuple[int, int, int, int]:
    """Rate a candidate block to grant, which lies in a run of ``gap`` free indices. Higher is better.

    The criteria, most important first: (1) A large block. (2) Few earlier transfers, so that the recipient
    may pass the block on. (3) A short free run, so that this host keeps its longest. (4) A high start,
    because hosts allocate from the bottom.
    """
    return block.size, -block.depth, -gap, block.start


def _choose_block(space: IndexSpace, start: int, end: int, most: int) -> tuple[int, int] | None:
    """Choose a block of at most ``most`` indices in a free range, avoiding one with no usable address."""
    cut = largest_aligned_block(start, end, most)
    if cut is not None and not space.usable(cut[0], cut[0] + cut[1]):
        cut = largest_aligned_block(start, cut[0], most)
    return cut


def _grant_exact_range(
    book: GrantBook,
    space: IndexSpace,
    me: HostId,
    to: HostId,
    start: int,
    end: int,
    busy: Collection[int],
) -> Item:
    """Create the grant of exactly ``[start, end)`` to the host ``to``."""
    what = space.text(start) if end - start == 1 else f"{space.text(start)} to {space.text(end - 1)}"
    for grant in _resendable_grants(book, space, me, to):
        if (grant.start, grant.start + grant.size) == (start, end):
            return grant_to_record(grant)
    leaf = next((b for b in book.owned(space.network, me) if b.start <= start and end <= b.end), None)
    if leaf is None:
        raise Unavailable(f"this host cannot transfer {what} of network {space.name}: it is not the owner")
    taken = min((index for index in busy if start <= index < end), default=None)
    if taken is not None:
        raise Unavailable(f"{space.text(taken)} of network {space.name} is in use or was just released")
    if space.why_reserved(start) is not None and not space.usable(start, end):
        raise Unavailable(f"{what} of network {space.name} is reserved: {space.why_reserved(start)}")
    return grant_to_record(Grant(space.network, start, end - start, to, me, leaf.grant))


def _resendable_grants(book: GrantBook, space: IndexSpace, me: HostId, to: HostId) -> Iterator[Grant]:
    """Yield this host's earlier grants to the host ``to`` whose blocks that host still owns in full."""
    whole = {(block.grant, block.size) for block in book.owned(space.network, to)}
    for key, grant in book.held_by(space.network, to):
        if grant.donor == me and grant.parent != NO_PARENT and (key, grant.size) in whole:
            yield grant


def _no_free_block_message(book: GrantBook, space: IndexSpace, me: HostId) -> str:
    if not book.owned(space.network, me):
        return f"this host owns no addresses in network {space.name}"
    return f"this host has no free address in network {space.name} to transfer"
