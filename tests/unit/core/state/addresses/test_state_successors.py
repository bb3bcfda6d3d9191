"""Who gets the blocks of a host that goes: decided by the grants, the same whoever asks."""

import itertools

from meshd.core.state.addresses.grants import GrantBook, grant_id, grant_item
from meshd.core.state.addresses.successors import (
    appointment_grant,
    line_of_succession,
    successor_of_forgotten,
    successor_of_leaving,
    transfers,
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
        assert made.add(grant_item(grant))
    return made


def spans(items):
    return [(item.body.owner, item.body.start, item.body.size) for item in items]


def test_the_line_goes_up_from_the_nearest_and_ends_with_the_successors():
    grants = book()
    assert [*line_of_succession(grants, grant_id(TO_C))] == [B, A, D, E]
    assert [*line_of_succession(grants, grant_id(GENESIS))] == [D, E]
    assert [*line_of_succession(grants, b"?" * 16)] == []


def test_a_forgotten_hosts_space_goes_to_the_nearest_that_was_not_forgotten_itself():
    grants = book()

    def successor(key, *forgotten):
        return successor_of_forgotten(grants, grant_id(key), {*forgotten})

    assert successor(TO_C, C) == B
    assert successor(TO_C, C, B) == A
    assert successor(GENESIS, A) == D
    assert successor(TO_B, A, B, D) == E
    assert successor(TO_B, A, B, D, E) is None


def test_what_was_handed_on_is_not_the_givers_to_leave():
    grants = book()
    found = transfers(grants, [NET], B, lambda key: successor_of_forgotten(grants, key, {B}))
    assert spans(found) == [(A, 144, 48)]
    assert found[0].body.donor == B
    for item in found:
        grants.add(item)
    assert grants.owned(NET, B) == []
    assert grants.owner_of(NET, 150) == A
    assert grants.owner_of(NET, 130) == C
    assert transfers(grants, [NET], B, lambda _: A) == [], "a second time there is nothing left"
    assert grants.quarantined(NET) == []


def test_two_successors_that_both_take_over_are_found_and_nobody_allocates_there():
    grants = book()
    for successor in (A, D):
        for item in transfers(book(), [NET], B, lambda _, successor=successor: successor):
            grants.add(item)
    assert grants.owner_of(NET, 150) is None
    assert [pair.holders for pair in grants.quarantined(NET)] in ([(A, D)], [(D, A)])


def test_a_leaving_host_gives_to_who_is_alive_and_to_anybody_rather_than_nobody():
    grants = book()
    key = grant_id(TO_C)
    assert successor_of_leaving(grants, key, C, {A, B, C}, [A, B]) == B
    assert successor_of_leaving(grants, key, C, {A, C}, [A]) == A
    assert successor_of_leaving(grants, key, C, {C, b"x" * 16}, [b"x" * 16]) == b"x" * 16
    assert successor_of_leaving(grants, key, C, {C}, []) is None
    assert successor_of_leaving(grants, grant_id(GENESIS), A, {A, E}, [E]) == E


def test_without_a_receiver_space_stays():
    assert transfers(book(), [NET], A, lambda _: None) == []


def test_successors_are_named_until_there_are_two_and_again_when_one_has_gone_for_good():
    alone = GrantBook()
    alone.add(grant_item(Grant(NET, 0, 256, A, A, NO_PARENT)))
    assert appointment_grant(alone, NET, A, {A}, ()) is None
    for there, gone, successors in (({A, B}, (), (B,)), ({A, B, C}, (), (B, C)), ({A, C, D}, {B}, (B, C, D))):
        item = appointment_grant(alone, NET, A, there, gone)
        assert appointment_grant(alone, NET, B, there, gone) is None, "it is the owner's to do"
        assert alone.add(item)
        assert not alone.valid(item.id)
        assert appointment_grant(alone, NET, A, {A, B, C, D, E}, gone) is None, (
            "a grant that is not in force names nobody"
        )
        alone.confirm(item.id)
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
            seen.add(grant_item(grant))
        assert seen.successors(NET) == (E, D, C)


def test_only_as_many_successors_are_named_as_are_lacking_and_none_that_has_gone():
    assert len(appointment_grant(book(), NET, A, {A, B, C, D}, {E}).body.successors) == 1
    assert appointment_grant(book(), NET, A, {A, D, E}, {E}) is None
    assert appointment_grant(GrantBook(), NET, A, {A, B}, ()) is None


def test_a_successor_that_has_taken_over_names_another_in_its_place():
    grants = book(taken := Grant(NET, 0, 128, D, A, grant_id(GENESIS)))
    grants.confirm(grant_id(taken))
    assert appointment_grant(grants, NET, D, {B, D, E}, {A}).body == Grant(
        NET, 0, 1, D, D, grant_id(taken), (B,)
    )


def test_nothing_goes_to_the_giver_itself_and_a_grant_without_its_parent_has_no_line():
    assert transfers(book(), [NET], A, lambda _: A) == []
    assert successor_of_leaving(book(), grant_id(GENESIS), D, {D, E}, []) == E
    orphan = Grant(NET, 0, 1, B, C, b"?" * 16)
    assert [*line_of_succession(book(orphan), grant_id(orphan))] == []
