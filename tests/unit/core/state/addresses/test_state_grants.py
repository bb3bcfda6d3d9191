"""Who owns what follows from the set of grants alone: against an oracle that walks the rule index by index."""

from random import Random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.core.state.addresses.grants import Block, GrantBook, QuarantinedRange, grant_id, grant_to_record
from meshd.model import NO_PARENT, Grant, Item, Kind, Version
from tests.support.layout import book_of

NET, OTHER = b"N" * 16, b"O" * 16
A, B, C, D = (bytes([letter]) * 16 for letter in b"ABCD")
SIZE = 32
GENESIS = Grant(NET, 0, SIZE, A, A, NO_PARENT)


def child(parent, start, size, owner, donor=None):
    return Grant(
        parent.network, start, size, owner, parent.owner if donor is None else donor, grant_id(parent)
    )


def owners(book, network=NET):
    return [book.owner_of(network, index) for index in range(SIZE)]


def oracle(grants, index, network=NET):
    """The rule as the module states it, by brute force: (owner or None, whether contradicted)."""
    legal = {
        NO_PARENT: [d for d in grants if d.parent == NO_PARENT and d.donor == d.owner and d.start == 0 and d.network == network]
    }  # fmt: skip
    frontier = list(legal[NO_PARENT])
    while frontier:
        parent = frontier.pop()
        legal[grant_id(parent)] = [
            d
            for d in grants
            if d.parent == grant_id(parent)
            and d.network == parent.network
            and d.donor == parent.owner
            and parent.start <= d.start
            and d.start + d.size <= parent.start + parent.size
        ]
        frontier += legal[grant_id(parent)]
    here, owner = NO_PARENT, None
    while covering := [d for d in legal[here] if d.start <= index < d.start + d.size]:
        if len(covering) > 1:
            return None, True
        here, owner = grant_id(covering[0]), covering[0].owner
    return owner, False


@st.composite
def grant_sets(draw):
    """Up to a dozen grants, most of them right; some from the wrong donor, outside, overlapping or orphaned."""
    made = [GENESIS]
    if draw(st.integers(0, 9)) == 0:
        made.append(Grant(NET, 0, SIZE, B, B, NO_PARENT))
    for _ in range(draw(st.integers(0, 11))):
        parent = draw(st.sampled_from(made))
        start, size = draw(st.integers(0, SIZE - 1)), draw(st.integers(1, 8))
        wrong = draw(st.integers(0, 9)) == 0
        donor = draw(st.sampled_from([A, B, C])) if wrong else parent.owner
        if not wrong:
            start = parent.start + start % parent.size
            size = min(size, parent.start + parent.size - start)
        made.append(child(parent, start, size, draw(st.sampled_from([A, B, C, D])), donor))
    missing = draw(st.integers(0, len(made)))
    return [grant for at, grant in enumerate(dict.fromkeys(made)) if at != missing]


@given(grant_sets(), st.randoms(use_true_random=False))
def test_address_ownership_is_independent_of_grant_arrival_order(grants, rng):
    expected = [oracle(grants, index) for index in range(SIZE)]
    for _ in range(2):
        order = [*grants, *(d for d in grants if rng.random() < 0.3)]
        rng.shuffle(order)
        book = book_of(*order)
        assert owners(book) == [owner for owner, _ in expected]
        quarantined = {i for q in book.quarantined(NET) for i in range(q.start, q.start + q.size)}
        reached = {index for index, (_, contradicted) in enumerate(expected) if contradicted}
        assert reached <= quarantined
        assert all(book.owner_of(NET, index) is None for index in quarantined)
        owned = [
            (i, host) for host in (A, B, C, D) for b in book.owned(NET, host) for i in range(b.start, b.end)
        ]
        assert sorted(owned) == [(index, owner) for index, (owner, _) in enumerate(expected) if owner]
        assert len(book) == len(grants)


@given(grant_sets(), st.randoms(use_true_random=False))
def test_trimming_the_grant_cache_does_not_change_address_ownership(grants, rng):
    def answers(book):
        owned = [book.owned(NET, host) for host in (A, B, C, D)]
        return [*book.blocks(NET)], book.quarantined(NET), owned, book.uncontested_grants(NET)

    rng.shuffle(grants)
    kept, trimmed = GrantBook(), GrantBook()
    for grant in grants:
        kept.add(grant_to_record(grant))
        trimmed.add(grant_to_record(grant))
        assert answers(trimmed) == answers(kept)
        trimmed.trim(keep=())
        assert not trimmed._spaces


@given(grant_sets(), st.randoms(use_true_random=False))
def test_grant_validity_is_independent_of_arrival_order(grants, rng):
    first = book_of(*grants).invalid
    rng.shuffle(grants)
    assert book_of(*grants).invalid == first


def test_block_list_covers_each_address_once_with_owner_and_depth():
    to_b = child(GENESIS, 8, 8, B)
    book = book_of(GENESIS, to_b, child(to_b, 12, 4, C))
    assert [(owner, block.start, block.size, block.depth) for owner, block in book.blocks(NET)] == [
        (A, 0, 8, 0),
        (B, 8, 4, 1),
        (C, 12, 4, 2),
        (A, 16, 16, 0),
    ]
    assert book.owned(NET, A) == [Block(0, 8, grant_id(GENESIS), 0), Block(16, 16, grant_id(GENESIS), 0)]
    assert book.owner_and_block_at(NET, 9) == (B, Block(9, 1, grant_id(to_b), 1))
    assert book.held_by(NET, B) == [(grant_id(to_b), to_b)]


def test_grant_has_no_effect_until_its_parent_grant_arrives():
    to_b = child(GENESIS, 0, 16, B)
    to_c = child(to_b, 0, 8, C)
    book = book_of(to_c, to_b)
    assert owners(book) == [None] * SIZE
    assert list(book.blocks(NET)) == []
    assert book.owned(NET, C) == []
    assert book.invalid == {}
    book.add(grant_to_record(GENESIS))
    assert owners(book) == [C] * 8 + [B] * 8 + [A] * 16


@pytest.mark.parametrize(
    ("bad", "why"),
    [
        (child(GENESIS, 24, 16, B), "outside its parent"),
        (child(GENESIS, 0, 8, B, donor=C), "its donor does not own the parent"),
        (
            msgspec.structs.replace(child(GENESIS, 0, 8, B), network=OTHER),
            "its parent belongs to another network",
        ),
        (Grant(OTHER, 0, 8, B, A, NO_PARENT), "root grant not written by the network's creator"),
        (Grant(OTHER, 8, 8, A, A, NO_PARENT), "root grant not written by the network's creator"),
    ],
)
def test_invalid_grant_is_stored_and_reported_but_has_no_effect(bad, why):
    grandchild = child(bad, bad.start, 1, D)
    book = book_of(grandchild, bad, GENESIS)
    assert owners(book) == [A] * SIZE
    assert owners(book, OTHER) == [None] * SIZE
    assert book.invalid == {grant_id(bad): why, grant_id(grandchild): "its parent is invalid"}
    assert book.grant(grant_id(bad)) == bad


def test_grant_record_with_wrong_hash_kind_or_body_is_refused():
    book = GrantBook()
    good = grant_to_record(GENESIS)
    assert not book.add(msgspec.structs.replace(good, id=bytes(16)))
    assert not book.add(msgspec.structs.replace(good, kind=Kind.NETWORK))
    assert not book.add(msgspec.structs.replace(good, dead=True))
    assert not book.add(msgspec.structs.replace(good, body=None))
    assert len(book) == 0
    assert book.add(good)
    assert not book.add(msgspec.structs.replace(good, body=child(GENESIS, 0, 1, B)))
    assert owners(book) == [A] * SIZE


@pytest.mark.parametrize(
    "malformed",
    [
        Grant(NET, 0, 0, A, A, NO_PARENT),
        Grant(NET, 0, 2**63, A, A, NO_PARENT),
        Grant(NET, -1, 8, A, A, NO_PARENT),
        Grant(NET, 0, 8, A[:15], A[:15], NO_PARENT),
        Grant(NET, 0, 8, A, A, NO_PARENT, (B[:3],)),
    ],
)
def test_a_malformed_grant_is_refused_before_it_is_hashed(malformed):
    assert not GrantBook().add(Item(Kind.GRANT, bytes(16), Version(0, 0, bytes(16)), malformed))


def test_grant_id_depends_on_every_field():
    variants = [
        GENESIS,
        msgspec.structs.replace(GENESIS, network=OTHER),
        msgspec.structs.replace(GENESIS, start=1),
        msgspec.structs.replace(GENESIS, size=1),
        msgspec.structs.replace(GENESIS, owner=B),
        msgspec.structs.replace(GENESIS, donor=B),
        msgspec.structs.replace(GENESIS, parent=B),
        msgspec.structs.replace(GENESIS, successors=(B,)),
        msgspec.structs.replace(GENESIS, successors=(B, C)),
        msgspec.structs.replace(GENESIS, successors=(C, B)),
    ]
    assert len({grant_id(grant) for grant in variants}) == len(variants)


def test_grant_with_unknown_fields_is_accepted_and_forwarded_unchanged():
    newer = msgspec.structs.replace(GENESIS, rest=("a field of the next version",))
    book = GrantBook()
    assert book.add(Item(Kind.GRANT, grant_id(GENESIS), Version(0, 0, bytes(16)), newer))
    assert grant_to_record(book.grant(grant_id(GENESIS))).body == newer


def test_grant_id_is_stable_across_releases():
    """A changed encoding would make every grant on disk and in the cluster void."""
    assert grant_id(GENESIS).hex() == "fe75b5f9a98cdf5893e488465dc579aa"


def test_only_the_overlap_of_two_sibling_grants_is_quarantined():
    to_b, to_c = child(GENESIS, 0, 8, B), child(GENESIS, 4, 8, C)
    book = book_of(GENESIS, to_b, to_c)
    assert owners(book) == [B] * 4 + [None] * 4 + [C] * 4 + [A] * 20
    (found,) = book.quarantined(NET)
    assert (found.start, found.size, found.donor) == (4, 4, A)
    assert dict(zip(found.grants, found.holders, strict=True)) == {grant_id(to_b): B, grant_id(to_c): C}
    assert (None, 4, 4) in [(owner, block.start, block.size) for owner, block in book.blocks(NET)]


def test_grants_derived_from_a_quarantined_block_are_quarantined_too():
    to_b, to_c = child(GENESIS, 0, 8, B), child(GENESIS, 0, 8, C)
    book = book_of(GENESIS, to_b, child(to_b, 0, 4, D), to_c)
    assert owners(book) == [None] * 8 + [A] * 24
    assert book.owned(NET, D) == []


def test_overlap_of_two_root_grants_is_quarantined():
    book = book_of(GENESIS, Grant(NET, 0, 16, B, B, NO_PARENT))
    assert owners(book) == [None] * 16 + [A] * 16


def test_grants_of_different_networks_do_not_conflict():
    book = book_of(GENESIS, Grant(OTHER, 0, 8, B, B, NO_PARENT))
    assert book.owned(OTHER, B)[0].size == 8
    assert owners(book) == [A] * SIZE
    assert book.quarantined(NET) == book.quarantined(OTHER) == []


def test_returned_block_belongs_to_its_donor_again():
    to_b = child(GENESIS, 0, 16, B)
    book = book_of(GENESIS, to_b, child(to_b, 8, 8, A))
    assert owners(book) == [B] * 8 + [A] * 24


@pytest.mark.parametrize(
    ("changed", "taken"),
    [
        ({"size": 0}, False),
        ({"size": 2**63 - 8}, True),
        ({"size": 2**63 - 7}, False),
        ({"successors": (b"B",)}, False),
    ]
    + [({field: b"short"}, False) for field in ("network", "owner", "donor", "parent")],
)
def test_grant_with_a_short_id_or_invalid_size_is_refused(changed, taken):
    assert (
        GrantBook().add(grant_to_record(msgspec.structs.replace(child(GENESIS, 8, 8, B), **changed))) is taken
    )


def test_grant_record_is_identical_across_hosts_and_releases():
    grant = Grant(NET, 0, 32, A, A, NO_PARENT, (B, C))
    id_ = bytes.fromhex("6489e0c687b28372b5783e58f7e6c5c8")
    assert grant_to_record(grant) == Item(Kind.GRANT, id_, Version(0, 0, bytes(16)), grant)


def test_unknown_orphaned_or_invalid_grant_is_not_in_force():
    to_b = child(GENESIS, 8, 8, B)
    early, unknown = child(to_b, 7, 2, C), child(to_b, 8, 4, C)
    waiting = child(unknown, 8, 1, D)
    book = book_of(GENESIS, to_b, early, waiting)
    assert book.invalid == {grant_id(early): "outside its parent"}
    for key in map(grant_id, (early, unknown, waiting)):
        assert (book.held(key), book.is_uncontested(key)) == (False, False)


def test_overlapping_grants_conflict_but_adjacent_grants_do_not():
    wide, inner = child(GENESIS, 8, 8, B), child(GENESIS, 8, 2, C)
    beside = [child(GENESIS, 16, 4, D), child(GENESIS, 4, 4, D)]
    first, second = sorted((wide, inner), key=grant_id)
    book = book_of(GENESIS, inner, *beside, wide)
    assert book.quarantined(NET) == [
        QuarantinedRange(8, 2, A, (grant_id(first), grant_id(second)), (first.owner, second.owner))
    ]
    assert book.uncontested_grants(NET) == [*map(grant_id, beside)]
    assert [block.start for block in book.owned(NET, D)] == [4, 16]


def test_grant_conflicts_with_every_grant_that_it_overlaps():
    book = book_of(GENESIS, child(GENESIS, 0, 16, B), child(GENESIS, 2, 2, C), child(GENESIS, 8, 4, D))
    assert [(each.start, each.size) for each in book.quarantined(NET)] == [(2, 2), (8, 4)]


def test_concurrently_appointed_successors_have_the_same_order_on_all_hosts():
    one, other = (Grant(NET, 0, 1, A, A, grant_id(GENESIS), (host,)) for host in (B, C))
    assert book_of(GENESIS, one, other).successors(NET) == book_of(GENESIS, other, one).successors(NET)


@pytest.mark.parametrize("seed", range(5))
def test_per_host_block_list_stays_consistent_after_each_grant(seed):
    rng, book, hosts, network = Random(seed), GrantBook(), [bytes([n]) * 16 for n in (1, 2, 3)], b"n" * 16
    book.add(grant_to_record(Grant(network, 0, 256, hosts[0], hosts[0], NO_PARENT)))
    for _ in range(60):
        donor, block = rng.choice([*book.blocks(network)])
        start = rng.randrange(block.start, block.end)
        size = rng.randint(1, block.end - start)
        book.add(grant_to_record(Grant(network, start, size, rng.choice(hosts), donor, block.grant)))
        for host in hosts:
            assert book.owned(network, host) == [
                each for owner, each in book.blocks(network) if owner == host
            ]


def test_overlapping_grants_to_different_hosts_are_both_contested():
    to_b, to_c = child(GENESIS, 8, 4, B), child(GENESIS, 10, 4, C)
    assert book_of(GENESIS, to_b).is_uncontested(grant_id(to_b))
    book = book_of(GENESIS, to_b, to_c)
    assert not book.is_uncontested(grant_id(to_b))
    assert not book.is_uncontested(grant_id(to_c))
