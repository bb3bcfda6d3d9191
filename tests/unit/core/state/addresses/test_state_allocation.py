"""Which address an endpoint gets, in what order, and what is said where there is none."""

import pytest

from meshd.config import COOLDOWN_S
from meshd.core.state.addresses.allocation import (
    BlockSummary,
    FreeSpace,
    NeedBlock,
    choose_address_index,
    free_space_by_owner,
    is_running_low,
    summarize_blocks,
)
from meshd.core.state.addresses.blocks import create_root_grant
from meshd.core.state.addresses.grants import GrantBook, grant_to_record
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.singles import pseudo_network_id
from meshd.core.state.addresses.usage import IndexUsageTracker
from meshd.errors import BadRequest, Conflict, Unavailable
from meshd.model import Endpoint, Grant, Item, Kind, Network, Released, Subnet, Version

NET = b"N" * 16
A, B, C, D = (bytes([letter]) * 16 for letter in b"ABCD")
NAMES = {A: "host1", B: "host2", C: "host3", D: "host4"}.get


class World:
    """One host's view of one /28: 0 and 15 unusable, gateway 1."""

    def __init__(self, *grants, cidr="10.1.0.0/28", **fields):
        self.space = AddressLayout.build(
            NET, Network("blue", "overlay", (Subnet(cidr, "10.1.0.1"),), **fields)
        ).spaces[0]
        self.book, self.usage = GrantBook(), IndexUsageTracker()
        self.genesis = create_root_grant(NET, self.space.size, A, [])
        self.book.add(self.genesis)
        for start, size, owner in grants:
            self.hand(start, size, owner, A, self.genesis.id)

    def hand(self, start, size, owner, donor, parent):
        item = grant_to_record(Grant(NET, start, size, owner, donor, parent))
        assert self.book.add(item)
        return item.id

    def use(self, *indices):
        for index in indices:
            body = Endpoint(NET, A, "web", index, (), bytes(6), "eth0")
            self.usage.observe(Item(Kind.ENDPOINT, index.to_bytes(16, "big"), Version(1, 1, A), body), 0.0)

    def release(self, index, now):
        item = Item(
            Kind.ENDPOINT, index.to_bytes(16, "big"), Version(1, 2, A), Released(NET, index), dead=True
        )
        self.usage.observe(item, now)

    def choose(self, me=A, now=1000.0, **args):
        return choose_address_index(self.space, self.book, self.usage, me, now, name_of=NAMES, **args)


def test_lowest_never_used_address_is_allocated_first():
    world = World()
    assert world.choose() == 2
    world.use(2, 3)
    world.release(2, 0.0)
    assert world.choose() == 4


def test_least_recently_released_address_is_reused_after_its_cooldown():
    world = World()
    world.use(*range(2, 15))
    world.release(9, 700.0)
    world.release(5, 800.0)
    world.release(7, 995.0)
    assert world.choose() == 9
    world.use(9)
    assert world.choose() == 5


def test_address_in_cooldown_is_reused_only_after_asking_all_block_owners():
    world = World((8, 8, B))
    world.use(*range(2, 8))
    world.release(6, 990.0)
    world.release(4, 995.0)
    with pytest.raises(NeedBlock) as caught:
        world.choose()
    assert caught.value.owners == [B]
    assert world.choose(tried={B}) == 6
    assert world.choose(now=990.0 + COOLDOWN_S) == 6


def test_reserved_and_excluded_addresses_are_never_chosen():
    world = World(exclude=("10.1.0.2", "10.1.0.4"))
    got = []
    for _ in range(11):
        got.append(world.choose())
        world.use(got[-1])
    assert got == [3, *range(5, 15)]
    with pytest.raises(Unavailable):
        world.choose()


def test_excluded_address_is_not_allocated_even_after_its_release():
    world = World(exclude=("10.1.0.2",))
    world.use(*range(3, 15))
    world.release(2, 0.0)
    with pytest.raises(Unavailable, match="full"):
        world.choose()


def test_ip_range_limits_automatic_allocation_but_not_requested_addresses():
    world = World(ip_range=("10.1.0.8/30",))
    assert world.choose() == 8
    assert world.choose(want=3) == 3


def test_addresses_from_non_transferable_blocks_are_allocated_first():
    world = World((4, 2, C), (8, 4, B))
    world.hand(8, 2, C, B, world.book.held_by(NET, B)[0][0])
    assert world.choose(C) == 8


def test_block_returned_to_its_donor_gets_no_allocation_priority():
    world = World((8, 4, B))
    world.hand(8, 2, A, B, world.book.held_by(NET, B)[0][0])
    assert world.choose() == 2


def test_each_host_allocates_only_from_its_own_address_blocks():
    world = World((8, 4, B), (12, 4, C))
    assert [world.choose(me) for me in (A, B, C)] == [2, 8, 12]


def test_host_without_addresses_asks_the_owner_with_most_free_addresses_first():
    world = World((4, 2, B), (8, 8, C))
    world.use(8, 9, 10)
    with pytest.raises(NeedBlock) as caught:
        world.choose(D)
    need = caught.value
    assert need.size == 16
    assert need.owners == [A, C, B]
    with pytest.raises(NeedBlock) as caught:
        world.choose(D, tried={A, C})
    assert caught.value.owners == [B]


def test_a_provisional_block_is_used_only_when_no_other_owner_is_left_to_ask():
    world = World((8, 4, B))
    world.book.provisional.add(world.book.held_by(NET, B)[0][0])
    with pytest.raises(NeedBlock):
        world.choose(B)
    assert world.choose(B, tried={A}) == 8


def test_owner_of_only_non_transferable_blocks_is_asked_for_addresses_last():
    world = World((8, 4, B))
    world.hand(8, 4, C, B, world.book.held_by(NET, B)[0][0])
    with pytest.raises(NeedBlock) as caught:
        world.choose(D)
    assert caught.value.owners == [A, C]
    with pytest.raises(Unavailable) as failed:
        world.choose(D, tried={A, C})
    assert (
        failed.value.what
        == "no free address of network blue is reachable: host1 has 9 free, host3 has 4 free"
    )
    assert failed.value.hint.endswith(
        "or bring host1 back; if it is permanently off: meshctl forget host1 --fenced"
    )


def test_allocation_error_lists_the_unreachable_block_owners():
    world = World((4, 1, B), (5, 1, C), (6, 1, D), (7, 1, b"E" * 16))
    with pytest.raises(Unavailable) as caught:
        choose_address_index(
            world.space, world.book, world.usage, b"F" * 16, 0.0, tried={A, B, C, D, b"E" * 16}
        )
    assert caught.value.what == (
        "no free address of network blue is reachable: 41414141 has 9 free, 42424242 has 1 free, 43434343 has 1 free, "
        "44444444 has 1 free, 45454545 has 1 free"
    )


def test_allocation_in_a_full_network_fails_with_the_address_count():
    world = World()
    world.use(*range(2, 15))
    with pytest.raises(Unavailable) as caught:
        world.choose()
    assert caught.value.what == "network blue is full: all 13 addresses are in use"


def test_allocation_fails_until_the_first_address_grant_arrives():
    world = World()
    for args in ({}, {"want": 9}):
        with pytest.raises(Unavailable, match=r"the owners? of .* not known yet"):
            choose_address_index(world.space, GrantBook(), world.usage, A, 0.0, **args)


def test_requested_address_is_allocated_even_during_its_cooldown():
    world = World()
    world.use(9)
    world.release(9, 999.0)
    assert world.choose(want=9) == 9


def test_requested_address_in_a_peers_block_needs_a_single_address_transfer():
    with pytest.raises(NeedBlock) as caught:
        World((8, 8, B)).choose(want=9)
    assert (caught.value.owners, caught.value.size) == ([B], 1)
    assert caught.value.what == "10.1.0.9 of network blue is in a block owned by host2"


@pytest.mark.parametrize(
    ("want", "error", "line"),
    [
        (
            0,
            BadRequest,
            "10.1.0.0 of network blue cannot be assigned to an endpoint: it is the subnet's own address",
        ),
        (1, BadRequest, "10.1.0.1 of network blue cannot be assigned to an endpoint: it is the gateway"),
        (
            15,
            BadRequest,
            "10.1.0.15 of network blue cannot be assigned to an endpoint: it is the broadcast address",
        ),
        (3, BadRequest, "10.1.0.3 of network blue cannot be assigned to an endpoint: it is excluded"),
        (4, Conflict, "10.1.0.4 of network blue is in use"),
        (
            10,
            Unavailable,
            "10.1.0.10 of network blue is in a block owned by host2, which did not transfer it",
        ),
        (
            12,
            Unavailable,
            "10.1.0.12 of network blue is quarantined: host1 granted it to both host3 and host4",
        ),
    ],
)
def test_unavailable_requested_address_is_refused_with_the_reason(want, error, line):
    world = World((8, 4, B), (12, 2, C), (12, 4, D), exclude=("10.1.0.3",))
    world.hand(8, 2, C, B, world.book.held_by(NET, B)[0][0])
    world.use(4)
    with pytest.raises(error) as caught:
        world.choose(want=want, tried={B})
    told = caught.value.what
    assert told in (line, line.replace("host3 and host4", "host4 and host3"))
    assert not isinstance(caught.value, NeedBlock)


def test_no_host_allocates_from_a_quarantined_address_block():
    world = World((8, 8, B), (8, 8, C))
    for me in (B, C):
        with pytest.raises(NeedBlock) as caught:
            world.choose(me)
        assert caught.value.owners == [A]


@pytest.mark.parametrize(
    ("used", "released", "expected"),
    [((8,), (), False), ((8, 9, 10), (), False), ((8, 9, 10, 11), (), True), ((8, 9, 10), (11,), True)],
)
def test_addresses_run_low_below_a_quarter_free_counting_cooldown_as_used(used, released, expected):
    world = World((8, 4, B))
    world.use(*used)
    for index in released:
        world.release(index, 990.0)
    assert is_running_low(world.space, world.book, world.usage, B, 1000.0) is expected


def test_host_without_addresses_in_the_ip_range_is_running_low():
    world = World((8, 4, B), ip_range=("10.1.0.0/29",))
    assert is_running_low(world.space, world.book, world.usage, B, 0.0)
    assert is_running_low(world.space, world.book, world.usage, D, 0.0)


def test_low_address_check_ignores_reserved_addresses():
    world = World((14, 2, B))  # 15 is the broadcast address
    assert not is_running_low(world.space, world.book, world.usage, B, 0.0)
    world.use(14)
    assert is_running_low(world.space, world.book, world.usage, B, 0.0)


def test_free_addresses_are_counted_per_owner_and_per_block():
    world = World((4, 4, B), (8, 8, C))
    world.use(2, 4, 5, 9)
    assert free_space_by_owner(world.space, world.book, world.usage) == [
        FreeSpace(C, 6, 6),
        FreeSpace(B, 2, 2),
        FreeSpace(A, 1, 1),
    ]
    assert summarize_blocks(world.space, world.book, world.usage) == [
        BlockSummary("10.1.0.0/30", A, 1),
        BlockSummary("10.1.0.4/30", B, 2),
        BlockSummary("10.1.0.8/29", C, 6),
    ]


def test_block_list_splits_ranges_into_prefixes_and_shows_quarantine_without_owner():
    world = World((9, 1, B), (12, 2, C), (12, 4, D))
    assert summarize_blocks(world.space, world.book, world.usage) == [
        BlockSummary("10.1.0.0/29", A, 6),
        BlockSummary("10.1.0.8/32", A, 1),
        BlockSummary("10.1.0.9/32", B, 1),
        BlockSummary("10.1.0.10/31", A, 2),
        BlockSummary("10.1.0.12/31", None, 0),
        BlockSummary("10.1.0.14/31", D, 1),
    ]


def test_released_address_is_reused_only_within_the_hosts_own_block():
    world = World((8, 2, B))
    world.use(9)
    for at, index in enumerate((7, 10, 8)):
        world.release(index, at)
    assert world.choose(B) == 8


def test_quarantine_error_names_the_hosts_that_claim_the_requested_address():
    with pytest.raises(Unavailable, match=r"quarantined: .* host4"):
        World((8, 1, B), (8, 1, C), (9, 1, B), (9, 1, D)).choose(want=9)


def test_block_list_omits_split_addresses_and_merges_adjacent_blocks():
    world = World((8, 2, B), (10, 2, B), (12, 2, pseudo_network_id(NET)), (14, 2, B))
    assert free_space_by_owner(world.space, world.book, world.usage) == [
        FreeSpace(A, 6, 6),
        FreeSpace(B, 5, 5),
    ]
    assert summarize_blocks(world.space, world.book, world.usage) == [
        BlockSummary("10.1.0.0/29", A, 6),
        BlockSummary("10.1.0.8/30", B, 4),
        BlockSummary("10.1.0.14/31", B, 1),
    ]


def test_block_owners_are_sorted_by_transferable_then_free_addresses_then_id():
    world = World((3, 1, D), (4, 1, C), (5, 11, B))
    world.hand(8, 8, b"E" * 16, B, world.book.held_by(NET, B)[0][0])
    world.use(2)
    assert (
        b"".join(each.owner[:1] for each in free_space_by_owner(world.space, world.book, world.usage))
        == b"BCDEA"
    )


@pytest.mark.parametrize(
    ("used", "released", "expected"),
    [
        ((9, 10, 11), {9: 990.0}, False),
        ((9, 10, 11), {12: 0.0}, False),
        ((8, 9, 10, 11), {}, False),
        ((9, 10, 11), {8: 990.0}, False),
        ((9, 10, 11, 12, 13), {}, True),
        ((9, 10), {12: 990.0, 14: 990.0, 11: 990.0, 2: 990.0}, True),
    ],
)
def test_low_address_check_skips_duplicates_exclusions_and_expired_cooldowns(used, released, expected):
    world = World((8, 5, B), exclude=("10.1.0.8", "10.1.0.13"))
    for index, at in released.items():
        world.release(index, at)
    world.use(*used)
    assert is_running_low(world.space, world.book, world.usage, B, 1000.0) is expected


def test_host_with_a_fifth_of_its_addresses_free_is_running_low():
    world = World((8, 5, B))
    world.use(8, 9, 10, 11)
    assert is_running_low(world.space, world.book, world.usage, B, 0.0)


def test_requested_address_conflicts_while_any_other_endpoint_holds_it():
    world = World()
    for holder in (B, C):
        world.usage.reserve(NET, 9, holder)
    with pytest.raises(Conflict, match="is in use"):
        world.choose(want=9, mine={B})
    assert world.choose(want=9, mine={B, C}) == 9


def test_released_addresses_are_reused_from_all_of_a_hosts_blocks():
    world = World((4, 1, B), (8, 1, B))
    world.release(4, 5.0)
    world.release(8, 0.0)
    assert world.choose(B) == 8


def test_free_address_count_includes_non_transferable_blocks():
    world = World((4, 2, B), (8, 4, C))
    world.hand(4, 2, C, B, world.book.held_by(NET, B)[0][0])
    assert FreeSpace(C, 6, 4) in free_space_by_owner(world.space, world.book, world.usage)


def test_low_address_check_covers_all_of_a_hosts_blocks():
    world = World((4, 3, B), (8, 3, B), exclude=("10.1.0.4", "10.1.0.8"))
    world.use(4, 8, 9)
    for index in (10, 14, 13, 5):
        world.release(index, 990.0)
    assert not is_running_low(world.space, world.book, world.usage, B, 1000.0)
    world.use(6)
    assert is_running_low(world.space, world.book, world.usage, B, 1000.0)
