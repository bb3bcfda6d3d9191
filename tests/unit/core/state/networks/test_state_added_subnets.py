"""Subnets that are added to a network: what may be added, who may add, and what two additions that contradict give."""

import ipaddress
import itertools

import msgspec
import pytest

from meshd.core.state.addresses.blocks import create_root_grant, distribute_initial_blocks
from meshd.core.state.addresses.grants import grant_id, grant_to_record
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.networks.added_subnets import (
    V4_START,
    added_index_count,
    plan_addition,
    with_added_subnets,
)
from meshd.core.state.networks.subnets import parse_subnets
from meshd.errors import BadRequest
from meshd.model import NO_PARENT, Grant, Network, Subnet
from tests.support.layout import book_of, texts

NET = b"N" * 16
A, B, C = (bytes([letter]) * 16 for letter in b"ABC")
V4 = Subnet("10.1.0.0/24", "10.1.0.1")
V6 = Subnet("fd00:1::/64", "fd00:1::1")
GENESIS = Grant(NET, 0, 256, A, A, NO_PARENT)


def blue(*subnets, **fields):
    return Network("blue", "overlay", subnets or (V4,), **fields)


def plan(network, *texts, gateways=()):
    return plan_addition(NET, network, parse_subnets(texts, "add-subnet"), gateways)


def opening(*texts, after=GENESIS, network=None, owner=A, **changed):
    opens = plan(network or blue(), *texts)
    grant = Grant(NET, opens[0].start, added_index_count(opens), owner, owner, grant_id(after), opens=opens)
    return msgspec.structs.replace(grant, **changed)


def owner(book, ip, network):
    return book.owner_of(NET, AddressLayout.build(NET, network).index_of(ip))


def test_added_ipv4_subnet_gets_new_indices_and_shares_the_ipv6_subnet():
    network = blue(V4, V6)
    opens = plan(network, "10.2.0.0/24", gateways=("10.2.0.254",))
    start = V4_START + int(ipaddress.ip_address("10.2.0.0"))
    assert opens == (Subnet("10.2.0.0/24", "10.2.0.254", start),)
    layout = AddressLayout.build(
        NET, with_added_subnets(network, [Grant(NET, start, 256, A, A, NO_PARENT, opens=opens)])
    )
    assert [space.start for space in layout.spaces] == [0, start]
    assert texts(layout.spaces[1], start + 5) == ("10.2.0.5/24", "fd00:1::100:a02:5/64")
    assert layout.index_of("fd00:1::100:a02:5") == layout.index_of("10.2.0.5")


def test_ipv6_subnet_is_added_paired_with_ipv4_or_alone_in_an_ipv6_network():
    (four, six) = plan(blue(V4, V6), "fd00:2::/120", "10.2.0.0/24")
    assert (four.cidr, six.cidr) == ("10.2.0.0/24", "fd00:2::/120")
    assert four.start == six.start
    (alone,) = plan(blue(V6), "fd00:2::/64")
    assert alone.start % 2**24 == 0
    assert added_index_count((alone,)) == 65536


@pytest.mark.parametrize(
    ("network", "texts", "line"),
    [
        (blue(V4, V6), ("fd00:2::/64",), "subnet fd00:2::/64 needs a matching IPv4 subnet, because network blue has IPv4 addresses"),
        (blue(V4, Subnet("fd00:1::/120", "fd00:1::1")), ("10.2.0.0/24",), "subnet 10.2.0.0/24 needs a matching IPv6 subnet, because network blue has IPv6 addresses"),
        (blue(), ("10.2.0.0/24", "10.3.0.0/24"), "cannot add 2 subnets at once (10.2.0.0/24, 10.3.0.0/24)"),
        (blue(), ("10.2.0.0/24", "fd00:2::/124"), "subnet fd00:2::/124 has fewer addresses than 10.2.0.0/24"),
        (blue(*(Subnet(f"10.{n}.0.0/30", f"10.{n}.0.1", 4 * n) for n in range(16))), ("10.99.0.0/24",), "network blue has 16 subnets; the limit is 16, including retired ones"),
        (blue(), (), "no subnet was specified"),
    ],
)  # fmt: skip
def test_invalid_subnet_addition_is_refused_with_the_reason(network, texts, line):
    with pytest.raises(BadRequest) as caught:
        plan(network, *texts)
    assert caught.value.what == line


def test_creator_owns_an_added_subnet_and_distributes_its_blocks():
    root = opening("10.2.0.0/24")
    network = with_added_subnets(blue(), [root])
    space = AddressLayout.build(NET, network).spaces[1]
    dealt = distribute_initial_blocks(grant_to_record(root), space, [A, B])
    book = book_of(GENESIS, root, *(item.body for item in dealt))
    assert (owner(book, "10.2.0.5", network), owner(book, "10.2.0.200", network)) == (A, B)
    assert owner(book, "10.1.0.5", network) == A
    assert [block.depth for block in book.owned(NET, A)] == [0, 0]
    assert [block.depth for block in book.owned(NET, B)] == [1]
    assert not book.quarantined(NET)


def test_order_of_added_subnets_is_independent_of_grant_arrival_order():
    first = opening("10.9.0.0/24")
    second = opening("10.2.0.0/24", after=first)
    third = opening("10.5.0.0/24", after=second)
    for order in itertools.permutations((GENESIS, first, second, third)):
        book = book_of(*order)
        assert book.opened(NET) == [first, second, third]
        assert book.latest_subnet_grant(NET) == (grant_id(third), third)
    assert book_of(first, second).opened(NET) == []
    assert book_of(first).latest_subnet_grant(NET) is None


@pytest.mark.parametrize(
    ("grant", "why"),
    [
        (opening("10.2.0.0/24", owner=B), "it adds a subnet but does not come from the network's creator"),
        (opening("10.2.0.0/24", owner=B, donor=A), "it adds a subnet but does not come from the network's creator"),
        (opening("10.2.0.0/24", opens=(Subnet("ten", "10.2.0.1", 5),)), "it adds an invalid subnet"),
        (opening("10.2.0.0/24", opens=(Subnet("10.2.0.0/24", "10.3.0.1", 5),)), "its gateway is in another subnet"),
        (opening("10.2.0.0/24", start=0), "its address space does not match its subnets"),
        (opening("10.2.0.0/24", donor=B), "it adds a subnet but does not come from the network's creator"),
        (opening("10.2.0.0/24", start=0, parent=NO_PARENT), "root grant not written by the network's creator"),
        (opening("10.2.0.0/24", start=512, opens=(Subnet("10.2.0.0/24", "10.2.0.1", 512),)), "its address space does not match its subnets"),
        (opening("10.2.0.0/24", size=512), "its address space does not match its subnets"),
        (opening("10.2.0.0/24", opens=(Subnet("10.2.0.0/24", "10.2.0.1", 7),)), "its address space does not match its subnets"),
    ],
)  # fmt: skip
def test_invalid_or_unauthorised_grant_adds_no_subnet(grant, why):
    book = book_of(GENESIS, grant)
    assert book.invalid == {grant_id(grant): why}
    assert book.opened(NET) == []


def test_grant_adds_a_subnet_only_if_its_parent_is_a_root_grant():
    dealt = Grant(NET, 128, 128, A, A, grant_id(GENESIS))
    book = book_of(GENESIS, dealt, opening("10.2.0.0/24", after=dealt))
    assert book.opened(NET) == []


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (("10.2.0.0/24",), ("10.2.0.0/23",)),
        (("10.2.0.0/24", "fd00:2::/64"), ("10.3.0.0/24", "fd00:2::/64")),
        (("10.2.0.0/24", "fd00:2::/48"), ("10.3.0.0/24", "fd00:2:0:1::/64")),
    ],
)
def test_overlapping_subnets_added_by_a_cloned_host_are_quarantined(one, other):
    """Whatever order the grants came in, those that hand the space on included."""
    first, second = opening(*one), opening(*other)
    dealt = Grant(NET, first.start + 128, 64, B, A, grant_id(first))
    grants = (GENESIS, first, second, dealt)
    for order in itertools.permutations(grants):
        book = book_of(*order)
        for grant in (first, second):
            assert book.owner_of(NET, grant.start) is None
            assert book.owner_of(NET, grant.start + 130) is None
            assert book.owner_of(NET, grant.start + grant.size - 1) is None
        assert not book.owned(NET, B)
        assert book.owner_of(NET, 5) == A
        found = [
            each for each in book.quarantined(NET) if set(each.grants) == {grant_id(first), grant_id(second)}
        ]
        assert [each.donor for each in found] == [A]


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (("10.2.0.0/24",), ("10.2.0.0/23",)),
        (("10.2.0.0/24", "fd00:2::/64"), ("10.2.0.128/25", "fd00:3::/64")),
        (("fd00:2::/64",), ("fd00:2::/48",)),
    ],
)
def test_addresses_stay_valid_after_a_cloned_host_adds_nested_subnets(one, other):
    own = blue(V6) if ":" in one[0] else blue()
    grants = [opening(*texts, network=own) for texts in (one, other)]
    for order in (grants, grants[::-1]):
        layout = AddressLayout.build(NET, with_added_subnets(own, order))
        assert len(layout.spaces) == 2
        for grant in grants:
            last = ipaddress.ip_network(grant.opens[0].cidr)[100]
            index = layout.index_of(str(last))
            assert index - grant.start == 100, "each address has the index that its endpoint was given"
            assert last.packed in layout.ips(index)


def test_independently_added_disjoint_subnets_do_not_conflict():
    book = book_of(GENESIS, opening("10.2.0.0/24"), opening("10.3.0.0/24"))
    assert len(book.opened(NET)) == 2
    assert not book.quarantined(NET)


def test_id_of_a_grant_without_subnets_is_stable_across_releases():
    assert grant_id(GENESIS).hex() == "24f3e2ef9299c9cd1fd2713895869ae1"


def test_root_grant_covers_all_initial_subnets_of_a_network():
    network = blue(V4, Subnet("10.2.0.0/25", "10.2.0.1", 256))
    layout = AddressLayout.build(NET, network)
    root = create_root_grant(NET, layout.end, A, [A, B])
    dealt = [item for space in layout.spaces for item in distribute_initial_blocks(root, space, [A, B])]
    book = book_of(root.body, *(item.body for item in dealt))
    assert [owner(book, ip, network) for ip in ("10.1.0.9", "10.1.0.209", "10.2.0.9", "10.2.0.109")] == [
        A,
        B,
        A,
        B,
    ]


def test_start_index_and_id_of_an_added_subnet_are_stable_across_releases():
    grant = opening("fd00:2::/64", network=blue(V6))
    assert (grant.start, grant_id(grant).hex()) == (0x10F961D45E000000, "1cb20a617cb9850ab31cebc695de0c8d")


def test_dual_stack_subnet_pair_has_the_size_of_its_ipv4_subnet():
    assert added_index_count(plan(blue(), "10.2.0.0/15", "fd00:2::/64")[::-1]) == 2**17


@pytest.mark.parametrize(
    ("changed", "why"),
    [
        ({"gateway": "fd00:3::1"}, "its gateway is in another subnet"),
        ({"start": 0}, "its address space does not match its subnets"),
    ],
)
def test_both_subnets_of_an_added_dual_stack_pair_are_validated(changed, why):
    four, six = plan(blue(), "10.2.0.0/24", "fd00:2::/64")
    grant = opening("10.2.0.0/24", opens=(four, msgspec.structs.replace(six, **changed)))
    assert book_of(GENESIS, grant).invalid == {grant_id(grant): why}


def test_only_overlapping_added_subnets_are_quarantined():
    first = opening("10.2.0.0/23")
    other = opening("10.3.0.0/24", after=first)
    inner = opening("10.2.1.0/24", after=other)
    book = book_of(GENESIS, first, other, inner)
    assert [(each.start, each.size) for each in book.quarantined(NET)] == [(inner.start, 256)]
    assert [book.owner_of(NET, grant.start) for grant in book.opened(NET)] == [None, A, None]
    assert book.genesis(NET) == GENESIS


def test_grant_id_depends_on_every_field_of_its_added_subnets():
    grant, replace = opening("10.2.0.0/24", "fd00:2::/64"), msgspec.structs.replace
    four, six = grant.opens
    others = (six, replace(six, cidr="fd00:2::/63"), replace(six, gateway="fd00:2::9"), replace(six, start=1))
    assert len({grant_id(replace(grant, opens=(four, other))) for other in others}) == 4


@pytest.mark.parametrize(
    "cidrs", [("10.2.0.0/24", "10.3.0.0/24", "10.4.0.0/24"), ("10.2.0.0/24", "10.2.0.0/23", "10.2.0.0/22")]
)
def test_each_pair_of_overlapping_subnets_is_reported_once_in_a_stable_order(cidrs):
    grants = sorted((opening(cidr, f"fd00:2::/{64 - n}") for n, cidr in enumerate(cidrs)), key=grant_id)
    for order in (grants, grants[::-1]):
        book = book_of(GENESIS, *order)
        pairs = sorted(each.grants for each in book.quarantined(NET))
        assert pairs == [*itertools.combinations(map(grant_id, grants), 2)]
        assert [block.start for block in book.owned(NET, A)] == [0]
        assert (book.genesis(NET), book.opened(NET)) == (GENESIS, grants)


def test_network_includes_the_subnets_added_by_all_its_grants():
    pair, single = opening("10.2.0.0/24", "fd00:2::/64"), opening("10.3.0.0/24")
    assert with_added_subnets(blue(), [pair, single]).subnets == (V4, *pair.opens, *single.opens)
