"""Decides who inherits the addresses of a host that is removed, and creates the grants for that.

A leaving host transfers its space itself. A forgotten host's block is taken over by the nearest earlier
owner, or else by the first of the network's successors, skipping forgotten hosts. This depends only on the
grants, so operators on both sides of a partition get the same result. If two hosts take over the same block
anyway, their grants conflict and the block is quarantined (state/addresses/grants.py).

Successors are appointed when the network is created. If there were fewer than SUCCESSORS, or some have left
since, the owner of the network's first index appoints more (``appointment_grant``). The appointment is a
grant of that index from the host to itself; no endpoint can have that index. So two concurrent appointments
are detected like any other conflicting grants.

This module must not depend on endpoints, on failure detection or on how grants are sent.
"""

import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator

from meshd.core.state.addresses.grants import GrantBook, grant_to_record
from meshd.model import NO_PARENT, Grant, HostId, Item, NetworkId

SUCCESSORS = 2  # how many successors a network should have; Grant.successors holds no more


def choose_successors(
    network: NetworkId, hosts: Collection[HostId], at_most: int = SUCCESSORS
) -> tuple[HostId, ...]:
    """Choose successors by hash, so that different networks get different hosts.

    The method is highest random weight (Thaler and Ravishankar 1998).
    """

    def weight(host: HostId) -> bytes:
        return hashlib.blake2b(network + host, digest_size=16, person=b"meshd heir").digest()

    return tuple(sorted({*hosts}, key=weight)[:at_most])


def appointment_grant(
    book: GrantBook, network: NetworkId, me: HostId, hosts: Collection[HostId], gone: Collection[HostId]
) -> Item | None:
    """Create the grant in which ``me`` appoints a network's missing successors from ``hosts``.

    Returns None if none is missing, or if another host is responsible. ``gone`` holds the hosts that have
    left permanently.

    A new successor must have all of the network's grants on disk before this grant takes effect. Otherwise it
    could later inherit and allocate addresses that already belong to another host.
    """
    there = {*book.successors(network)} - {*gone, me}
    if len(there) >= SUCCESSORS:
        return None
    owner, first = book.owner_and_block_at(network, 0) or (None, None)
    if first is None or owner != me:
        return None
    # This function runs for every network every few seconds, so the costly scan of all hosts comes last.
    others = {*hosts} - there - {*gone, me}
    if not others:
        return None
    more = choose_successors(network, others, SUCCESSORS - len(there))
    return grant_to_record(Grant(network, 0, 1, me, me, first.grant, more))


def line_of_succession(book: GrantBook, key: bytes) -> Iterator[HostId]:
    """Yield the hosts that may inherit the block of the grant ``key``, in order of precedence.

    The block's earlier owners come first, starting with the most recent, and then the network's successors.

    A host may appear more than once.
    """
    grant = book.grant(key)
    while grant is not None and grant.parent != NO_PARENT:
        grant = book.grant(grant.parent)
        if grant is not None:
            yield grant.owner
    if grant is not None:
        yield from book.successors(grant.network)


def transfer_grants(
    book: GrantBook, networks: Iterable[NetworkId], giver: HostId, to: Callable[[bytes], HostId | None]
) -> list[Item]:
    """Create the grants that transfer all of the host ``giver``'s address blocks in ``networks``.

    ``to`` takes the id of a block's grant and returns the recipient, or None if ``giver`` keeps the block.
    """
    made: list[Grant] = []
    for network in networks:
        for block in book.owned(network, giver):
            successor = to(block.grant)
            if successor is not None and successor != giver:
                made.append(Grant(network, block.start, block.size, successor, giver, block.grant))
    return [*map(grant_to_record, made)]


def successor_of_forgotten(book: GrantBook, key: bytes, forgotten: Collection[HostId]) -> HostId | None:
    """Return the host that inherits the block of grant ``key``, or None if all candidates are forgotten."""
    return next((host for host in line_of_succession(book, key) if host not in forgotten), None)


def successor_of_leaving(
    book: GrantBook, key: bytes, me: HostId, alive: Collection[HostId], others: Iterable[HostId]
) -> HostId | None:
    """Return a live heir for a leaving host's block: an earlier owner, a successor or one of ``others``."""
    return next(
        (host for host in [*line_of_succession(book, key), *others] if host != me and host in alive), None
    )
