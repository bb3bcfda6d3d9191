"""Who gets the blocks of a host that goes: decided by the grants, the same whoever asks."""

import itertools

from meshd.core.state.addresses.grants import GrantBook, grant_id, grant_to_record
from meshd.core.state.addresses.successors import (
    appointment_grant,
    line_of_succession,
    successor_of_forgotten,
    successor_of_leaving,
    transfer_grants,
)
from meshd.model import NO_PARENT, Grant

NET = b"N" * 16
A, B, C, D, E = (bytes([letter]) * 16 for letter in b"ABCDE")

GENESIS = Grant(NET, 0, 256, A, A, NO_PARENT, (D, E))
TO_B = Grant(NET, 128, 64, B, A, grant_id(GENESIS))
TO_C = Grant(NET, 128, 16, C, B, grant_id(TO_B))


def book(*more: Grant) -> GrantBook:
    made = GrantBook()
    for grant in (GENESIS, TO_B, TO_C, *more):
        assert made.add(grant_to_record(grant))
    return made


def spans(items):
    return [(item.body.owner, item.body.start, item.body.size) for item in items]


def test_block_heirs_are_the_former_owners_then_the_appointed_successors():
    grants = book()
    assert [*line_of_succession(grants, grant_id(TO_C))] == [B, A, D, E]
    assert [*line_of_succession(grants, grant_id(GENESIS))] == [D, E]
    assert [*line_of_succession(grants, b"?" * 16)] == []


def test_forgotten_hosts_blocks_pass_to_the_nearest_heir_not_forgotten():
    grants = book()

    def successor(key, *forgotten):
        return successor_of_forgotten(grants, grant_id(key), {A, B, C, D, E} - {*forgotten})

    assert successor(TO_C, C) == B
    assert successor(TO_C, C, B) == A
    assert successor(GENESIS, A) == D
    assert successor(TO_B, A, B, D) == E
    assert successor(TO_B, A, B, D, E) == C


def test_block_without_a_remaining_heir_goes_to_the_owner_of_the_first_index_or_its_heir():
    low, middle, high = (bytes([letter]) * 16 for letter in b"XYZ")
    first = Grant(NET, 0, 1, middle, A, grant_id(GENESIS))
    grants = book(first, Grant(NET, 0, 1, high, middle, grant_id(first)))
    for members in ([low, middle, high], [low, middle], [low]):
        assert successor_of_forgotten(grants, grant_id(TO_C), members) == members[-1]


def test_last_heir_does_not_depend_on_the_order_of_the_members():
    low, high = (bytes([letter]) * 16 for letter in b"XY")
    for members in ([low, high], [high, low]):
        assert successor_of_forgotten(book(), grant_id(TO_C), members) == low


def test_inheritance_excludes_blocks_that_the_host_had_already_transferred():
    grants = book()
    found = transfer_grants(grants, [NET], B, lambda key: successor_of_forgotten(grants, key, {A, C, D, E}))
    assert spans(found) == [(A, 144, 48)]
    assert found[0].body.donor == B
    for item in found:
        grants.add(item)
    assert grants.owned(NET, B) == []
    assert grants.owner_of(NET, 150) == A
    assert grants.owner_of(NET, 130) == C
    assert transfer_grants(grants, [NET], B, lambda _: A) == [], "a second time there is nothing left"
    assert grants.quarantined(NET) == []


def test_block_taken_over_by_two_successors_is_quarantined():
    grants = book()
    for successor in (A, D):
        for item in transfer_grants(book(), [NET], B, lambda _, successor=successor: successor):
            grants.add(item)
    assert grants.owner_of(NET, 150) is None
    assert [pair.holders for pair in grants.quarantined(NET)] in ([(A, D)], [(D, A)])


def test_leaving_host_gives_blocks_to_a_live_heir_or_else_any_live_host():
    grants = book()
    key = grant_id(TO_C)
    assert successor_of_leaving(grants, key, C, {A, B, C}, [A, B]) == B
    assert successor_of_leaving(grants, key, C, {A, C}, [A]) == A
    assert successor_of_leaving(grants, key, C, {C, b"x" * 16}, [b"x" * 16]) == b"x" * 16
    assert successor_of_leaving(grants, key, C, {C}, []) is None
    assert successor_of_leaving(grants, grant_id(GENESIS), A, {A, E}, [E]) == E


def test_blocks_are_not_transferred_without_a_successor():
    assert transfer_grants(book(), [NET], A, lambda _: None) == []


def test_owner_appoints_two_successors_and_replaces_a_departed_successor():
    alone = GrantBook()
    alone.add(grant_to_record(Grant(NET, 0, 256, A, A, NO_PARENT)))
    assert appointment_grant(alone, NET, A, {A}, ()) is None
    for there, gone, successors in (({A, B}, (), (B,)), ({A, B, C}, (), (B, C)), ({A, C, D}, {B}, (B, C, D))):
        item = appointment_grant(alone, NET, A, there, gone)
        assert appointment_grant(alone, NET, B, there, gone) is None, "it is the owner's to do"
        assert alone.add(item)
        assert alone.successors(NET) == successors
        assert appointment_grant(alone, NET, A, {A, B, C, D, E}, gone) is None or len(successors) == 1
    assert alone.owner_of(NET, 0) == alone.owner_of(NET, 1) == A
    assert alone.quarantined(NET) == []
    assert [*line_of_succession(alone, item.id)][-3:] == [B, C, D]


def test_the_order_of_successors_does_not_depend_on_the_order_of_the_grants():
    first = Grant(NET, 0, 256, A, A, NO_PARENT, (E,))
    second = Grant(NET, 0, 1, A, A, grant_id(first), (D,))
    third = Grant(NET, 0, 1, A, A, grant_id(second), (C,))
    for order in itertools.permutations((first, second, third)):
        seen = GrantBook()
        for grant in order:
            seen.add(grant_to_record(grant))
        assert seen.successors(NET) == (E, D, C)


def test_only_missing_successors_are_appointed_and_never_departed_hosts():
    assert len(appointment_grant(book(), NET, A, {A, B, C, D}, {E}).body.successors) == 1
    assert appointment_grant(book(), NET, A, {A, D, E}, {E}) is None
    assert appointment_grant(GrantBook(), NET, A, {A, B}, ()) is None


def test_successor_appoints_its_own_replacement_after_a_takeover():
    grants = book(taken := Grant(NET, 0, 128, D, A, grant_id(GENESIS)))
    assert appointment_grant(grants, NET, D, {B, D, E}, {A}).body == Grant(
        NET, 0, 1, D, D, grant_id(taken), (B,)
    )


def test_host_never_inherits_from_itself_and_an_orphan_grant_has_no_heirs():
    assert transfer_grants(book(), [NET], A, lambda _: A) == []
    assert successor_of_leaving(book(), grant_id(GENESIS), D, {D, E}, []) == E
    orphan = Grant(NET, 0, 1, B, C, b"?" * 16)
    assert [*line_of_succession(book(orphan), grant_id(orphan))] == []
