"""Ownership of single addresses: those that are used without the other address of their index.

An index stands for one address of each family, and its owner owns both (state/addresses/layout.py). But an
endpoint may request addresses with different indices (10.1.0.10 and fd00:1::10), or an address that has no
index (fd00:1::dead:beef). Such *single* addresses are owned individually, through grants under a separate id
that is derived from the network's. Initially the network's creator owns them all, and grants them on request.

Before a single address is used, its index is *split*: the owner permanently grants it to a placeholder that
is not a host. So no host, even one running an earlier version, ever allocates the address through its index.
"""

import functools
import hashlib

import msgspec

from meshd.model import ID_BYTES, NO_PARENT, Endpoint, Grant, HostId, Item, NetworkId
from meshd.state.addresses.grants import GrantBook, GrantId, grant_item
from meshd.state.addresses.layout import IndexSpace, Layout, parse_address

PLACE_BITS = 62
BEYOND = 1 << PLACE_BITS
"""``number`` maps addresses without an index to values from here up. All indices are lower."""

SERVICES: HostId = b"meshd services".ljust(ID_BYTES, b"\0")
"""Another placeholder that is not a host. It owns the indices of services (meshd/services/records.py)."""


class Allotted(msgspec.Struct, frozen=True):
    """The addresses allocated to an endpoint, in the same form as in model.Endpoint."""

    index: int
    ips: tuple[bytes, ...]
    apart: tuple[int, ...] = ()  # empty unless the addresses are single ones


class SingleSpace(IndexSpace, frozen=True):
    """The index space of one single address."""

    told: str  # the address as it is displayed

    def text(self, index: int) -> str:
        """Return the address for display."""
        return self.told


@functools.lru_cache(4096)
def singles_of(network: NetworkId) -> NetworkId:
    """Return the pseudo network id of the grants for a network's single addresses.

    The same id is the placeholder that owns split indices.
    """
    return hashlib.blake2b(network, digest_size=ID_BYTES, person=b"meshd singles").digest()


def place_of(ip: bytes) -> int:
    """Return a packed address's position in the space of single addresses.

    It is a hash, because a /64 has more addresses than there are indices. If two addresses collide, only one
    of them can be used at a time.
    """
    return int.from_bytes(hashlib.blake2b(ip, digest_size=8, person=b"meshd single").digest(), "big") >> 2


def space_of(network: NetworkId, name: str, place: int, told: str) -> SingleSpace:
    """Return the space of one single address."""
    return SingleSpace(singles_of(network), name, (), place, 1, (), (), (place, place + 1), told)


def number(layout: Layout, ip: str | bytes) -> int:
    """Return an address's index, or a number from BEYOND up if it has none.

    Raises BadRequest if the address is outside the network's subnets.
    """
    index = layout.index_of(ip)
    return BEYOND | place_of(parse_address(ip).packed) if index is None else index


def places(endpoint: Endpoint) -> tuple[tuple[NetworkId, int], ...]:
    """Return the positions that an endpoint uses: its index, or its single addresses and their indices."""
    network = endpoint.network
    if not endpoint.apart:
        return ((network, endpoint.index),)
    singles = singles_of(network)
    return (*((network, each) for each in endpoint.apart), *((singles, place_of(ip)) for ip in endpoint.ips))


def known_by(endpoint: Endpoint | Allotted) -> int:
    """Return the number that identifies an endpoint when its addresses are requested again.

    This is its index, or else the number of a single address that no other endpoint can have had.
    """
    if not endpoint.apart:
        return endpoint.index
    others = (ip for ip, each in zip(endpoint.ips, endpoint.apart, strict=True) if each != endpoint.index)
    return BEYOND | place_of(next(others, endpoint.ips[0]))


def filed(network: NetworkId, known: int) -> tuple[NetworkId, int]:
    """Convert a result of ``known_by`` to a position among the network's indices or single addresses."""
    return (network, known) if known < BEYOND else (singles_of(network), known - BEYOND)


def root(book: GrantBook, network: NetworkId) -> Item | None:
    """Create the first grant for a network's single addresses, or return None without a genesis grant.

    It is derived from the network's genesis grant, so all hosts create the same one.
    """
    first = book.genesis(network)
    if first is None:
        return None
    size = 1 << PLACE_BITS
    return grant_item(
        Grant(singles_of(network), 0, size, first.owner, first.owner, NO_PARENT, first.successors)
    )


def split_grant(book: GrantBook, network: NetworkId, index: int) -> GrantId | None:
    """Return the grant that split an index, or None if no such grant is known."""
    found = book.block_of(network, index)
    return found[1].grant if found is not None and found[0] == singles_of(network) else None


def split(book: GrantBook, network: NetworkId, index: int, me: HostId) -> Item:
    """Create the grant that splits an index. ``me`` must own the index, and it must be unused."""
    owner, leaf = book.block_of(network, index) or (None, None)
    if leaf is None or owner != me:
        raise ValueError("only the owner of an index can split it")
    return grant_item(Grant(network, index, 1, singles_of(network), me, leaf.grant))
