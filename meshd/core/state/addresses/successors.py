"""Decides who inherits the addresses of a host that is removed, and creates the grants for that.

A leaving host transfers its space itself. A forgotten host's block is taken over by the nearest earlier
owner, or else by the first of the network's successors, or else by the network's last heir. Only current
members count. Hosts with the same records choose the same heir, and an heir compares its records with all
members before it acts (node/takeover.py). If two hosts take over the same block anyway, their grants conflict
and the block is quarantined (state/addresses/grants.py).

0.2.1987 and earlier have no last heir, and wait for an heir that has left. Whenever such a host takes itself
for the heir, this module agrees.

Successors are appointed when the network is created. If there were fewer than SUCCESSORS, or some have left
since, the owner of the network's first index appoints more (``appointment_grant``). The appointment is a
grant of that index from the host to itself; no endpoint can have that index. So two concurrent appointments
are detected like any other conflicting grants.

This module must not depend on endpoints, on failure detection or on how grants are sent.
"""

import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain

from meshd.core.state.addresses.grants import GrantBook, grant_id, grant_to_record
from meshd.core.state.addresses.singles import SERVICES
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


def service_handover_grants(
    book: GrantBook, network: NetworkId, giver: HostId, to: Callable[[bytes], HostId | None]
) -> list[Item]:
    """Create the grants that pass on the addresses that ``giver`` would get when services are removed.

    A removed service's address returns to the service's creator, by a grant whose id is known in advance
    (services/model/records.py). The new grants derive from that grant, so they have no effect until then.
    """
    made = []
    for block in book.owned(network, SERVICES):
        reservation = book.grant(block.grant)
        if reservation is None:
            continue
        last = Grant(network, block.start, block.size, reservation.donor, SERVICES, block.grant)
        while onward := book.waiting_for(grant_id(last)):
            last = onward[0]
        if last.owner == giver and (successor := to(block.grant)) is not None:
            made.append(Grant(network, block.start, block.size, successor, giver, grant_id(last)))
    return [*map(grant_to_record, made)]


def successor_of_forgotten(book: GrantBook, key: bytes, members: Collection[HostId]) -> HostId | None:
    """Return the host that inherits the block of grant ``key``, or None if the grant is unknown.

    ``members`` holds the hosts, running or not, that have not left and were not forgotten.
    """
    grant = book.grant(key)
    if grant is None:
        return None
    candidates = chain(line_of_succession(book, key), _last_heirs(book, grant.network, members))
    return next((host for host in candidates if host in members), None)


def _last_heirs(book: GrantBook, network: NetworkId, members: Collection[HostId]) -> Iterator[HostId]:
    """Yield the hosts that may inherit a block whose line of succession has no member left.

    The owner of the first index comes first, followed by its own heirs. Only that owner appoints successors,
    so no new successor can claim a block while the last heir takes it over.
    """
    if (found := book.owner_and_block_at(network, 0)) is not None:
        owner, first = found
        yield owner
        yield from line_of_succession(book, first.grant)
    yield from sorted(members)


def successor_of_leaving(
    book: GrantBook, key: bytes, me: HostId, alive: Collection[HostId], others: Iterable[HostId]
) -> HostId | None:
    """Return a live heir for a leaving host's block: an earlier owner, a successor or one of ``others``."""
    return next(
        (host for host in [*line_of_succession(book, key), *others] if host != me and host in alive), None
    )
