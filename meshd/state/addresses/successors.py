"""Who gets the addresses of a host that goes for good, and by which grants. Must not know endpoints, liveness or how a
grant travels.

A host that leaves hands its space on itself. For a forgotten host its successor does: the nearest earlier owner of the
block, else the first successor that the creator named, without forgotten hosts. This follows from the grants alone, so
operators in two halves of a cluster name the same successor. If two successors act all the same, their grants
contradict each other and nobody allocates there (state/addresses/grants.py).

Successors are named with the network. If there were fewer than SUCCESSORS, or some have gone, the owner of the
network's first index names more (``naming``). It does so by granting itself that index, which no endpoint gets. Two
such grants at once contradict each other like any others."""

import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator

from meshd.model import NO_PARENT, Grant, HostId, Item, NetworkId
from meshd.state.addresses.grants import GrantBook, grant_item

SUCCESSORS = 2  # as many as Grant.successors may hold


def chosen(network: NetworkId, hosts: Collection[HostId], at_most: int = SUCCESSORS) -> tuple[HostId, ...]:
    """Choose successors by hash (highest random weight, Thaler and Ravishankar 1998), so that no host is every
    network's."""

    def weight(host: HostId) -> bytes:
        return hashlib.blake2b(network + host, digest_size=16, person=b"meshd heir").digest()

    return tuple(sorted({*hosts}, key=weight)[:at_most])


def naming(
    book: GrantBook, network: NetworkId, me: HostId, hosts: Collection[HostId], gone: Collection[HostId]
) -> Item | None:
    """Make the grant by which ``me`` names the successors that a network lacks, out of ``hosts``; None where it lacks
    none or another host names them. ``gone``: hosts that have left for good.

    A new successor must have all grants of the network on disk before this one is in force: it gives out what it does
    not know to be somebody's."""
    there = {*book.successors(network)} - {*gone, me}
    if len(there) >= SUCCESSORS:
        return None
    owner, first = book.block_of(network, 0) or (None, None)
    if first is None or owner != me or not book.valid(first.grant):
        return None
    others = {*hosts} - there - {*gone, me}  # last: each host asks this of each network every few seconds
    if not others:
        return None
    more = chosen(network, others, SUCCESSORS - len(there))
    return grant_item(Grant(network, 0, 1, me, me, first.grant, more))


def line(book: GrantBook, key: bytes) -> Iterator[HostId]:
    """Yield who a grant's space may go to: earlier owners, the nearest first, then the successors. Some come
    twice."""
    grant = book.grant(key)
    while grant is not None and grant.parent != NO_PARENT:
        grant = book.grant(grant.parent)
        if grant is not None:
            yield grant.owner
    if grant is not None:
        yield from book.successors(grant.network)


def transfers(
    book: GrantBook, networks: Iterable[NetworkId], giver: HostId, to: Callable[[bytes], HostId | None]
) -> list[Item]:
    """Make the grants that hand on all that ``giver`` owns of ``networks``. ``to``: returns the receiver by grant;
    None: the space stays."""
    made: list[Item] = []
    for network in networks:
        for block in book.owned(network, giver):
            successor = to(block.grant)
            if successor is not None and successor != giver:
                made.append(
                    grant_item(Grant(network, block.start, block.size, successor, giver, block.grant))
                )
    return made


def successor_of_forgotten(book: GrantBook, key: bytes, forgotten: Collection[HostId]) -> HostId | None:
    """Return who gets the space of a forgotten host's grant; None where all that could have been forgotten too."""
    return next((host for host in line(book, key) if host not in forgotten), None)


def successor_of_leaving(
    book: GrantBook, key: bytes, me: HostId, alive: Collection[HostId], others: Iterable[HostId]
) -> HostId | None:
    """Return who gets the space of a leaving host's grant: the first in line that is alive, else the first of
    ``others``."""
    return next((host for host in [*line(book, key), *others] if host != me and host in alive), None)
