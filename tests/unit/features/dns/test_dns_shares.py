"""Fair sharing of slots between clients."""

from meshd.features.dns.shares import PATIENCE_S, FairSlotPool


def full(**held):
    evicted = []
    shares = FairSlotPool(sum(held.values()), evicted.append)
    assert all(shares.admit(client, f"{client}{n}", 0) for client in held for n in range(held[client]))
    return shares, evicted


def test_the_largest_holder_gives_way_until_both_hold_equally_many():
    shares, evicted = full(a=6)
    assert [shares.admit("b", n, 1) for n in range(5)] == [True] * 3 + [False] * 2
    assert evicted == ["a0", "a1", "a2"]


def test_a_new_client_always_gets_a_slot():
    shares, evicted = full(a=1, b=1)
    assert shares.admit("c", "c0", 0)
    assert evicted == ["a0"]


def test_a_client_displaces_only_those_of_its_own_items_that_have_waited_long():
    shares, evicted = full(a=2)
    assert not shares.admit("a", "early", PATIENCE_S - 0.1)
    shares.touch("a", "a0", 1)
    assert shares.admit("a", "late", PATIENCE_S)
    assert evicted == ["a1"]


def test_a_slot_is_freed_once():
    shares, evicted = full(a=1)
    assert [shares.release("a", "a0") for _ in range(2)] == [True, False]
    shares.touch("a", "a0", 0)
    assert [shares.admit("b", n, 0) for n in range(2)] == [True, False]
    assert evicted == []
