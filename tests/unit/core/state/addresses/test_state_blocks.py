"""How space is dealt out at creation and handed on later."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.config import GRANT_DEPTH_MAX
from meshd.core.state.addresses.allocation import NeedBlock, choose_address_index
from meshd.core.state.addresses.blocks import (
    create_root_grant,
    create_transfer_grants,
    distribute_initial_blocks,
    next_block_size,
)
from meshd.core.state.addresses.grants import GrantBook, grant_to_record
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.usage import IndexUsageTracker
from meshd.errors import Unavailable
from meshd.model import NO_PARENT, Grant, Network, Subnet

NET = b"N" * 16
A, B, C, D = (bytes([letter]) * 16 for letter in b"ABCD")


def space(cidr="10.1.0.0/20", **fields):
    gateway = cidr.replace(".0/", ".1/").partition("/")[0]
    return AddressLayout.build(NET, Network("blue", "overlay", (Subnet(cidr, gateway),), **fields)).spaces[0]


def book_of(*items):
    book = GrantBook()
    for item in items:
        assert book.add(item)
    return book


def spans(items):
    return [(item.body.owner, item.body.start, item.body.size) for item in items]


def hosts(count):
    return [bytes([n, 1]) * 8 for n in range(count)]


def test_root_grant_gives_the_creator_all_addresses_and_names_two_successors():
    grant = create_root_grant(NET, 256, A, [A, B, C, D]).body
    assert (grant.start, grant.size, grant.owner, grant.donor, grant.parent) == (0, 256, A, A, NO_PARENT)
    assert len(set(grant.successors)) == 2
    assert A not in grant.successors
    assert grant.successors == create_root_grant(NET, 256, A, [D, C, B, A, B]).body.successors


def test_network_created_on_the_only_host_has_no_successors():
    assert create_root_grant(NET, 256, A, [A]).body.successors == ()


def test_successor_hosts_differ_between_networks():
    drawn = {create_root_grant(bytes([n]) * 16, 256, A, hosts(20)).body.successors for n in range(20)}
    assert len(drawn) > 10


@pytest.mark.parametrize(
    ("cidr", "fields", "others", "expected"),
    [
        ("10.1.0.0/20", {}, 1, [(2048, 2048)]),
        ("10.1.0.0/20", {}, 2, [(3072, 1024), (2048, 1024)]),
        ("10.1.0.0/20", {}, 3, [(3584, 512), (3072, 512), (2560, 512)]),
        ("10.1.0.0/24", {"ip_range": ("10.1.0.64/26",)}, 2, [(112, 16), (96, 16)]),
        ("10.1.0.0/30", {}, 1, [(2, 2)]),
        ("10.1.0.0/29", {}, 4, [(6, 1), (5, 1), (4, 1)]),  # 7 is the broadcast address
        ("10.1.0.0/29", {}, 5, []),
        ("10.1.0.0/20", {}, 0, []),
    ],
)
def test_half_of_a_new_subnet_is_distributed_in_equal_aligned_blocks(cidr, fields, others, expected):
    first = create_root_grant(NET, space(cidr).size, A, [A])
    dealt = distribute_initial_blocks(first, space(cidr, **fields), [A, *hosts(others)])
    assert [(start, size) for _, start, size in spans(dealt)] == expected
    assert [host for host, _, _ in spans(dealt)] == hosts(others)[: len(expected)]
    assert {item.body.parent for item in dealt} <= {first.id}
    book = book_of(first, *dealt)
    assert not book.invalid
    assert not book.quarantined(NET)


@given(st.integers(2, 16), st.integers(0, 300))
def test_initial_blocks_never_overlap_or_exceed_half_the_subnet(bits, count):
    subnet = space(f"10.1.0.0/{32 - bits}")
    first = create_root_grant(NET, subnet.size, A, [])
    dealt = distribute_initial_blocks(first, subnet, hosts(min(count, 256)))
    book = book_of(first, *dealt)
    assert not book.quarantined(NET)
    assert sum(item.body.size for item in dealt) <= subnet.size // 2
    assert all(subnet.usable(i.body.start, i.body.start + i.body.size) for i in dealt)


@pytest.mark.parametrize(
    ("cidr", "live", "size"),
    [("10.1.0.0/16", 3, 64), ("10.1.0.0/20", 3, 64), ("10.1.0.0/24", 3, 8), ("10.1.0.0/29", 3, 1), ("10.1.0.0/20", 0, 64)],
)  # fmt: skip
def test_first_block_size_scales_with_the_subnet_up_to_64_addresses(cidr, live, size):
    assert next_block_size(GrantBook(), space(cidr), B, live) == size


def test_block_size_doubles_with_each_request_ignoring_single_address_transfers():
    subnet, book = space("10.1.0.0/16"), book_of(create_root_grant(NET, 65536, A, []))
    given_ = []
    busy = set()
    for _ in range(4):
        (item,) = create_transfer_grants(book, subnet, A, B, busy=busy, live=3)
        book.add(item)
        given_.append(item.body.size)
        busy.add(item.body.start)  # B has begun to use it
        book.add(create_transfer_grants(book, subnet, A, B, exact=1000 + len(given_), busy=busy, live=3)[0])
    assert given_ == [64, 128, 256, 512]


def test_transferred_block_size_is_limited_by_free_addresses_and_requested_size():
    subnet, book = space("10.1.0.0/28"), book_of(create_root_grant(NET, 16, A, []))
    book.add(grant_to_record(Grant(NET, 8, 8, B, A, create_root_grant(NET, 16, A, []).id)))
    (item,) = create_transfer_grants(book, subnet, B, C, size=8, busy=(), live=1)
    assert item.body.size == 2
    (item,) = create_transfer_grants(book, subnet, B, C, size=1, busy=(), live=1)
    assert item.body.size == 1


def test_donor_with_few_addresses_transfers_only_half_of_them():
    subnet, root = space("10.1.0.0/20"), create_root_grant(NET, 4096, A, [])
    book = book_of(root, grant_to_record(Grant(NET, 1024, 16, B, A, root.id)))
    assert next_block_size(book, subnet, C, 1) > 16
    (item,) = create_transfer_grants(book, subnet, B, C, busy=(), live=1)
    assert item.body.size == 8


def test_donor_transfers_even_its_last_free_address():
    subnet, book = space("10.1.0.0/29"), book_of(create_root_grant(NET, 8, A, []))
    (item,) = create_transfer_grants(book, subnet, A, B, busy={2, 3, 4, 6}, live=3)
    assert spans([item]) == [(B, 5, 1)]


def test_transferred_block_comes_from_the_smallest_gap_between_used_addresses():
    subnet, book = space("10.1.0.0/24"), book_of(create_root_grant(NET, 256, A, []))
    busy = {index for index in range(256) if not (32 <= index < 42 or 128 <= index < 200)}
    (item,) = create_transfer_grants(book, subnet, A, B, busy=busy, live=4)
    assert spans([item]) == [(B, 32, 8)]


def test_transferred_block_lies_within_the_ip_range():
    subnet, book = (
        space("10.1.0.0/24", ip_range=("10.1.0.64/26",)),
        book_of(create_root_grant(NET, 256, A, [])),
    )
    (item,) = create_transfer_grants(book, subnet, A, B, busy=(), live=1)
    assert spans([item]) == [(B, 120, 8)]
    with pytest.raises(Unavailable):
        create_transfer_grants(book, subnet, A, B, busy=set(range(64, 128)), live=1)


@given(st.sets(st.integers(0, 63)), st.integers(1, 9), st.integers(0, 64))
def test_transferred_block_is_aligned_and_has_no_used_or_reserved_address(busy, live, size):
    subnet, book = space("10.1.0.0/26"), book_of(create_root_grant(NET, 64, A, []))
    free = set(range(64)) - busy - set(subnet.reserved)
    try:
        (item,) = create_transfer_grants(book, subnet, A, B, size=size, busy=busy, live=live)
    except Unavailable:
        assert not free
        return
    grant = item.body
    assert set(range(grant.start, grant.start + grant.size)) <= free
    assert grant.start % grant.size == 0
    assert grant.size & (grant.size - 1) == 0
    assert grant.size <= max(1, len(free) // 2, 1)
    assert not size or grant.size <= size
    book.add(item)
    assert book.owner_of(NET, grant.start) == B


def test_repeated_block_request_returns_the_same_unused_block():
    subnet, book = space(), book_of(create_root_grant(NET, 4096, A, []))
    first = create_transfer_grants(book, subnet, A, B, busy=(), live=3)
    book.add(first[0])
    assert create_transfer_grants(book, subnet, A, B, busy=(), live=3) == first
    assert create_transfer_grants(book, subnet, A, B, busy={first[0].body.start}, live=3) != first
    assert create_transfer_grants(book, subnet, A, C, busy=(), live=3) != first


def test_repeated_block_request_skips_a_block_that_was_partly_transferred_again():
    subnet, book = space(), book_of(create_root_grant(NET, 4096, A, []))
    (first,) = create_transfer_grants(book, subnet, A, B, busy=(), live=3)
    book.add(first)
    (second,) = create_transfer_grants(book, subnet, B, C, busy=(), live=3)
    book.add(second)
    assert create_transfer_grants(book, subnet, A, B, busy=(), live=3) != [first]


def test_single_address_transfer_is_idempotent():
    subnet, book = space(), book_of(create_root_grant(NET, 4096, A, []))
    (item,) = create_transfer_grants(book, subnet, A, B, exact=77, busy={76, 78}, live=3)
    assert spans([item]) == [(B, 77, 1)]
    book.add(item)
    assert create_transfer_grants(book, subnet, A, B, exact=77, busy={77}, live=3) == [item]


def test_each_of_thousands_of_moves_is_one_grant_to_the_host_that_asked():
    items = [create_root_grant(NET, 4096, A, [])]
    book = book_of(*items)
    route = [A, *hosts(200) * 15]
    for at, to in pairwise(route):
        (item,) = create_transfer_grants(book, space(), at, to, exact=77, busy=(), live=200)
        assert spans([item]) == [(to, 77, 1)]
        assert book.add(item)
        items.append(item)
    for each in (book, book_of(*reversed(items))):
        owner, leaf = each.owner_and_block_at(NET, 77)
        assert (owner, leaf.depth) == (route[-1], GRANT_DEPTH_MAX)
        assert not each.quarantined(NET)


def test_address_can_be_transferred_after_any_number_of_owners():
    book = book_of(create_root_grant(NET, 4096, A, []))
    at = A
    for number in range(200):
        to = bytes([1, number]) * 8
        (item,) = create_transfer_grants(book, space(), at, to, exact=77, busy=(), live=1)
        book.add(item)
        at = to
    with pytest.raises(NeedBlock) as need:
        choose_address_index(space(), book, IndexUsageTracker(), B, 0.0, want=77)
    assert need.value.owners == [at]


def test_explicitly_requested_block_may_lie_outside_the_ip_range():
    subnet, book = (
        space("10.1.0.0/24", ip_range=("10.1.0.64/26",)),
        book_of(create_root_grant(NET, 256, A, [])),
    )
    assert spans(create_transfer_grants(book, subnet, A, B, exact=9, size=3, busy=(), live=1)) == [(B, 9, 3)]


def deep_book():
    first = create_root_grant(NET, 4096, A, [])
    to_b = grant_to_record(Grant(NET, 1024, 1024, B, A, first.id))
    to_c = grant_to_record(Grant(NET, 1024, 512, C, B, to_b.id))
    return book_of(first, to_b, to_c)


@pytest.mark.parametrize(
    ("me", "args", "busy", "line"),
    [
        (A, {"exact": 5}, {5}, "10.1.0.5 of network blue is in use or was just released"),
        (A, {"exact": 4, "size": 4}, {6, 7}, "10.1.0.6 of network blue is in use or was just released"),
        (A, {"exact": 1}, (), "10.1.0.1 of network blue is reserved: the gateway"),
        (A, {"exact": 1030}, (), "this host cannot transfer 10.1.4.6 of network blue: it is not the owner"),
        (
            A,
            {"exact": 1020, "size": 8},
            (),
            "this host cannot transfer 10.1.3.252 to 10.1.4.3 of network blue: it is not the owner",
        ),
        (A, {"exact": 4096}, (), "this host cannot transfer 10.1.16.0 of network blue: it is not the owner"),
        (D, {}, (), "this host owns no addresses in network blue"),
        (A, {}, range(4096), "this host has no free address in network blue to transfer"),
    ],
)
def test_impossible_block_transfer_is_refused_with_the_reason(me, args, busy, line):
    with pytest.raises(Unavailable) as caught:
        create_transfer_grants(deep_book(), space(), me, b"Z" * 16, busy=busy, live=3, **args)
    assert caught.value.what == line


def test_received_address_block_can_be_transferred_a_second_time():
    book = deep_book()
    (item,) = create_transfer_grants(book, space(), B, D, busy=(), live=3)
    assert book.grant(item.body.parent).owner == B


def handed(*steps, successors=()):
    """A book of A's /20 after each (start, size, owner) was handed on in turn."""
    book = book_of(create_root_grant(NET, 4096, A, successors))
    for start, size, owner in steps:
        donor, leaf = book.owner_and_block_at(NET, start)
        book.add(grant_to_record(Grant(NET, start, size, owner, donor, leaf.grant)))
    return book


def test_root_grant_does_not_increase_the_next_block_size():
    assert next_block_size(handed(), space(), A, 3) == 64


def test_single_address_ending_in_zero_is_transferred_only_on_explicit_request():
    book = handed((255, 2, B))
    assert spans(create_transfer_grants(book, space(), B, C, busy=(), live=3)) == [(C, 255, 1)]
    with pytest.raises(Unavailable, match="no free address"):
        create_transfer_grants(book, space(), B, C, busy={255}, live=3)
    assert spans(create_transfer_grants(book, space(), B, C, exact=256, busy=(), live=3)) == [(C, 256, 1)]
    assert spans(create_transfer_grants(book, space(), A, C, exact=0, size=4, busy=(), live=3)) == [(C, 0, 4)]


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([(16, 32, B), (64, 8, B)], (68, 4)),
        ([(16, 8, B), (64, 8, B)], (68, 4)),
        ([(16, 8, B), (64, 2, B)], (20, 4)),
        ([(4, 8, B)], (8, 4)),
        ([(16, 32, B), (64, 8, C), (64, 8, B)], (44, 4)),
    ],
)
def test_block_is_cut_from_the_end_of_the_smallest_transferable_gap(steps, expected):
    assert spans(create_transfer_grants(handed(*steps), space(), B, D, size=4, busy=(), live=3)) == [
        (D, *expected)
    ]


def test_block_at_the_transfer_limit_is_granted_only_as_a_last_resort():
    book = handed((16, 8, B), (16, 8, C), (64, 1, C))
    assert spans(create_transfer_grants(book, space(), C, D, busy=(), live=4)) == [(D, 64, 1)]
    assert spans(create_transfer_grants(book, space(), C, D, busy={64}, live=4)) == [(D, 20, 4)]


def test_provisional_block_is_granted_only_as_a_last_resort():
    book = handed((16, 8, B), (64, 1, B))
    book.provisional.add(book.owned(NET, B)[0].grant)
    assert spans(create_transfer_grants(book, space(), B, D, busy=(), live=4)) == [(D, 64, 1)]
    assert spans(create_transfer_grants(book, space(), B, D, busy={64}, live=4)) == [(D, 20, 4)]


def test_unused_block_is_offered_again_unless_outside_the_ip_range():
    book = handed((16, 8, B))
    assert spans(create_transfer_grants(book, space(), A, B, busy={15, 24}, live=3)) == [(B, 16, 8)]
    assert spans(create_transfer_grants(book, space(ip_range=("10.1.0.64/26",)), A, B, busy=(), live=3)) == [
        (B, 124, 4)
    ]


def test_block_transfer_considers_all_earlier_grants_and_all_used_addresses():
    book, busy = handed((16, 8, B), (32, 8, B), (77, 1, B)), (16, 78)
    assert spans(create_transfer_grants(book, space(), A, B, busy=busy, live=3)) == [(B, 32, 8)]
    assert spans(create_transfer_grants(book, space(), A, B, exact=77, busy=busy, live=3)) == [(B, 77, 1)]
    with pytest.raises(Unavailable, match="is in use"):
        create_transfer_grants(book, space(), A, B, exact=78, busy=busy, live=3)
