"""Who may use an address by itself: what endpoints count as using, and what the grants say."""

import ipaddress

import pytest

from meshd.core.state.addresses.grants import GrantBook, grant_to_record
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.singles import (
    BEYOND,
    address_reuse_key,
    create_pair_split_grant,
    create_root_grant,
    find_pair_split_grant,
    grant_index_of,
    index_or_hash,
    occupied_indices,
    pseudo_network_id,
    tombstone_index,
)
from meshd.core.state.networks import added_subnets
from meshd.model import NO_PARENT, Endpoint, Grant, Network, Subnet

NET, A, B = b"N" * 16, b"A" * 16, b"B" * 16
SUBNETS = (Subnet("10.1.0.0/24", "10.1.0.1"), Subnet("fd00:1::/64", "fd00:1::1"))
DUAL = AddressLayout.build(NET, Network("blue", "overlay", SUBNETS))


def packed(text):
    return ipaddress.ip_address(text).packed


def endpoint(*ips, index, apart=()):
    return Endpoint(NET, A, "web", index, tuple(map(packed, ips)), bytes(6), "eth0", apart=apart)


def test_address_without_an_index_is_identified_by_a_hash_above_all_indices():
    assert [index_or_hash(DUAL, ip) for ip in ("10.1.0.16", "fd00:1::10", packed("fd00:1::10"))] == [
        16,
        16,
        16,
    ]
    found = {index_or_hash(DUAL, f"fd00:1::{n:x}:0") for n in range(1, 2000)}
    assert len(found) == 1999
    assert min(found) >= BEYOND > added_subnets.V6_START + (1 << 56)
    assert max(found) < 1 << 63, "which records can hold"


def test_endpoint_with_unpaired_addresses_occupies_each_address_separately():
    assert occupied_indices(endpoint("10.1.0.9", "fd00:1::9", index=9)) == ((NET, 9),)
    apart = endpoint("10.1.0.10", "fd00:1::10", index=10, apart=(10, 16))
    singles = [(pseudo_network_id(NET), grant_index_of(packed(ip))) for ip in ("10.1.0.10", "fd00:1::10")]
    assert {*occupied_indices(apart)} == {(NET, 10), (NET, 16), *singles}


def test_endpoint_with_unpaired_addresses_is_tracked_for_reuse_by_an_address_hash():
    whole = endpoint("10.1.0.9", "fd00:1::9", index=9)
    apart = endpoint("10.1.0.10", "fd00:1::10", index=10, apart=(10, 16))
    alone = endpoint("10.1.0.10", index=10, apart=(10,))
    assert address_reuse_key(whole) == 9
    assert address_reuse_key(apart) == BEYOND | grant_index_of(packed("fd00:1::10"))
    assert address_reuse_key(alone) == BEYOND | grant_index_of(packed("10.1.0.10"))


def test_unpaired_addresses_initially_belong_to_the_network_creator():
    book = GrantBook()
    assert create_root_grant(book, NET) is None
    with pytest.raises(ValueError, match="only the owner"):
        create_pair_split_grant(book, NET, 16, A)
    first = grant_to_record(Grant(NET, 0, 256, A, A, NO_PARENT, (B,)))
    assert book.add(first)
    found = create_root_grant(book, NET)
    assert book.add(found)
    assert book.owner_of(pseudo_network_id(NET), grant_index_of(packed("fd00:1::dead:beef"))) == A
    assert book.successors(pseudo_network_id(NET)) == (B,)


def test_index_split_into_separate_addresses_is_never_owned_again():
    book = GrantBook()
    first = grant_to_record(Grant(NET, 0, 256, A, A, NO_PARENT, (B,)))
    assert book.add(first)
    assert find_pair_split_grant(book, NET, 16) is None
    grant = create_pair_split_grant(book, NET, 16, A)
    assert book.add(grant)
    assert find_pair_split_grant(book, NET, 16) == grant.id
    assert find_pair_split_grant(book, NET, 17) is None
    assert all(not block.start <= 16 < block.end for block in book.owned(NET, A))
    for host in (A, B):
        with pytest.raises(ValueError, match="only the owner"):
            create_pair_split_grant(book, NET, 16, host)


def test_identifiers_of_unpaired_addresses_are_stable_across_releases():
    singles = bytes.fromhex("0395b0f27e126d23f3b94be70d08a512")
    assert (pseudo_network_id(NET), grant_index_of(packed("10.1.0.9"))) == (singles, 0x218180895F6F6B18)
    assert [tombstone_index(NET, known) for known in (9, 2**62, 2**62 + 9)] == [
        (NET, 9),
        (singles, 0),
        (singles, 9),
    ]
    book = GrantBook()
    book.add(grant_to_record(Grant(NET, 0, 256, A, A, NO_PARENT)))
    assert create_root_grant(book, NET).body == Grant(singles, 0, 2**62, A, A, NO_PARENT)


def test_endpoint_with_both_addresses_of_a_split_index_is_tracked_by_the_first():
    assert (
        address_reuse_key(endpoint("10.1.0.9", "fd00:1::9", index=9, apart=(9, 9)))
        == BEYOND | 0x218180895F6F6B18
    )
