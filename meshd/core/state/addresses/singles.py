"""Ownership of addresses that are allocated singly, instead of as the IPv4 and IPv6 pair of one index.

An index stands for one address of each family, and its owner owns both (state/addresses/layout.py). But an
endpoint may request addresses with different indices (10.1.0.10 and fd00:1::10), or an address that has no
index (fd00:1::dead:beef). Such *single* addresses are owned individually, through grants for a pseudo network
whose id is derived from the real network's. Initially the network's creator owns them all, and grants them on
request.

Before a single address is used, its index is *split*: the owner permanently grants it to a placeholder that
is not a host. So no host, even one running an earlier version, ever allocates the address through its index.
"""

import hashlib

import msgspec

from meshd.core.state.addresses.grants import GrantBook, GrantId, grant_to_record
from meshd.core.state.addresses.layout import AddressLayout, IndexSpace, cache_per_network, parse_address
from meshd.model import ID_BYTES, NO_PARENT, Endpoint, Grant, HostId, Item, NetworkId

PLACE_BITS = 62
BEYOND = 1 << PLACE_BITS
"""An upper bound on all indices. ``index_or_hash`` gives other addresses a value from BEYOND up."""

SERVICES: HostId = b"meshd services".ljust(ID_BYTES, b"\0")
"""A pseudo host id that owns services' indices, so no host allocates them (services/model/records.py)."""


class Allocation(msgspec.Struct, frozen=True):
    """The addresses allocated to an endpoint, in the same form as in model.Endpoint."""

    index: int
    ips: tuple[bytes, ...]
    # The index of each address in ``ips``, if the addresses were allocated separately; otherwise empty.
    apart: tuple[int, ...] = ()


class SingleAddressSpace(IndexSpace, frozen=True, kw_only=True):
    """An IndexSpace of size 1, for an address that is allocated without its pair in the other IP family."""

    address_text: str  # the address as it is displayed

    def text(self, index: int) -> str:
        """Return the address for display."""
        return self.address_text


@cache_per_network
def pseudo_network_id(network: NetworkId) -> NetworkId:
    """Return the pseudo network id under which a network's unpaired addresses are granted.

    The same id also serves as a pseudo host. An index is granted to that host when its IPv4 and IPv6
    addresses are to be allocated separately.
    """
    return hashlib.blake2b(network, digest_size=ID_BYTES, person=b"meshd singles").digest()


def grant_index_of(ip: bytes) -> int:
    """Return the number that stands for ``ip`` in grants when it is allocated singly, not by its index.

    It is a hash, because a /64 has more addresses than there are indices. If two addresses collide, only one
    of them can be used at a time.
    """
    return int.from_bytes(hashlib.blake2b(ip, digest_size=8, person=b"meshd single").digest(), "big") >> 2


def single_address_space(network: NetworkId, name: str, place: int, told: str) -> SingleAddressSpace:
    """Return a one-element IndexSpace for an address that is allocated singly, not by its index.

    ``place`` is the address's number from ``grant_index_of``, and ``told`` is its text for messages.
    """
    return SingleAddressSpace(
        pseudo_network_id(network), name, (), place, 1, (), (), (place, place + 1), address_text=told
    )


def index_or_hash(layout: AddressLayout, ip: str | bytes) -> int:
    """Return an address's index. An address without one gets a hash that is above all indices (BEYOND).

    Raises BadRequest if the address is outside the network's subnets.
    """
    index = layout.index_of(ip)
    return BEYOND | grant_index_of(parse_address(ip).packed) if index is None else index


def occupied_indices(endpoint: Endpoint) -> tuple[tuple[NetworkId, int], ...]:
    """Return the (network id, index) pairs that an endpoint occupies.

    An address that was allocated singly also occupies a number in the pseudo network ``pseudo_network_id``.
    """
    network = endpoint.network
    if not endpoint.apart:
        return ((network, endpoint.index),)
    singles = pseudo_network_id(network)
    return (
        *((network, each) for each in endpoint.apart),
        *((singles, grant_index_of(ip)) for ip in endpoint.ips),
    )


def address_reuse_key(endpoint: Endpoint | Allocation) -> int:
    """Return the number by which a detached endpoint is found when a new one requests the same addresses.

    This is the endpoint's index. If its IPv4 and IPv6 addresses were allocated separately, another endpoint
    may use the other half of either index. The number is then a hash of one of the addresses.
    """
    if not endpoint.apart:
        return endpoint.index
    others = (ip for ip, each in zip(endpoint.ips, endpoint.apart, strict=True) if each != endpoint.index)
    return BEYOND | grant_index_of(next(others, endpoint.ips[0]))


def tombstone_index(network: NetworkId, known: int) -> tuple[NetworkId, int]:
    """Return the (network id, index) under which Usage tracks a deleted endpoint's address.

    ``known`` is the number in the endpoint's tombstone: an index, or an address hash from BEYOND up.
    """
    return (network, known) if known < BEYOND else (pseudo_network_id(network), known - BEYOND)


def create_root_grant(book: GrantBook, network: NetworkId) -> Item | None:
    """Create the grant that makes a network's creator the first owner of all singly allocated addresses.

    It is derived from the network's first grant, so all hosts compute the same one. Returns None if the first
    grant is unknown.
    """
    first = book.genesis(network)
    if first is None:
        return None
    creator = first.owner
    return grant_to_record(
        Grant(pseudo_network_id(network), 0, BEYOND, creator, creator, NO_PARENT, first.successors)
    )


def find_pair_split_grant(book: GrantBook, network: NetworkId, index: int) -> GrantId | None:
    """Return the grant that made an index's IPv4 and IPv6 addresses separately allocatable, or None."""
    found = book.owner_and_block_at(network, index)
    return found[1].grant if found is not None and found[0] == pseudo_network_id(network) else None


def create_pair_split_grant(book: GrantBook, network: NetworkId, index: int, me: HostId) -> Item:
    """Create the grant after which the IPv4 and IPv6 addresses of an index are allocated separately.

    It transfers the index from its owner ``me`` to a pseudo host (``pseudo_network_id``), which never
    allocates it.
    """
    owner, leaf = book.owner_and_block_at(network, index) or (None, None)
    if leaf is None or owner != me:
        raise ValueError("only the owner of an index can split it")
    return grant_to_record(Grant(network, index, 1, pseudo_network_id(network), me, leaf.grant))
