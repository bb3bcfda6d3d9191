"""Whom a host greets, and when."""

import random
from types import SimpleNamespace

import pytest

from meshd.core.node.hello_schedule import HelloSchedule
from meshd.model import Address

OWN, SEED, MEMBER, NEW = (Address(f"192.0.2.{number}", 7947) for number in range(1, 5))


def greetings(*seeds, address_of=lambda member: member.address):
    greeted = []
    made = HelloSchedule(
        OWN,
        seeds,
        random.Random(1),
        0.0,
        lambda address, now: greeted.append((now, address)),
        lambda address, now: None,
        address_of,
    )
    return made, greeted


def members(**states):
    return {name: SimpleNamespace(address=globals()[name], state=state) for name, state in states.items()}


def run(made, known, until):
    while (now := made.deadline()) <= until:
        made.tick(known, now)


def test_isolated_host_sends_hellos_to_seeds_and_known_members_every_second():
    made, greeted = greetings(SEED, OWN)
    known = members(OWN="alive", MEMBER="failed", NEW="left")
    run(made, known, 3.0)
    assert {address for _, address in greeted} == {SEED, MEMBER}, "itself and who has left are greeted never"
    assert all({now for now, to in greeted if to == SEED} >= {0.0, second} for second in (1.0, 2.0, 3.0))


def test_hello_is_retried_with_backoff_until_answered():
    made, greeted = greetings()
    known = members(OWN="alive")
    run(made, known, 1.0)
    made.start_handshake(NEW, 1.0)
    run(made, known, 9.0)
    times = [now for now, address in greeted if address == NEW]
    assert times == pytest.approx([1.0, 1.2, 1.6, 2.4])
    made.start_handshake(NEW, 9.5)
    made.answered(NEW)
    run(made, known, 12.0)
    assert greeted[-1] == (9.5, NEW)


def test_connected_host_sends_hellos_only_to_seeds_that_are_not_members():
    made, greeted = greetings(SEED, NEW)
    known = members(OWN="alive", SEED="alive", MEMBER="failed")
    made.tick(known, 0.0)
    greeted.clear()
    run(made, known, 25.0)
    later = {address for now, address in greeted if now > 5}
    assert later == {NEW}


@pytest.mark.parametrize("private", [MEMBER, OWN], ids=["another address", "the same address"])
def test_live_nat_member_gets_no_periodic_hellos_at_its_public_address(private):
    made, greeted = greetings(SEED, address_of=lambda _: SEED)
    run(made, {"home": SimpleNamespace(address=private, state="alive")}, 25.0)
    assert [now for now, _ in greeted if now > 5] == []


def test_members_get_one_startup_hello_and_unknown_seeds_one_every_ten_seconds():
    made, greeted = greetings(NEW)
    for now in range(22):
        made.join(members(OWN="alive", MEMBER="alive"), now)
    assert greeted == [(0, NEW), (0, MEMBER), (1, NEW), (11, NEW), (21, NEW)]


def test_membership_change_advances_the_next_hello_round_and_never_delays_it():
    made, _ = greetings()
    run(made, members(MEMBER="alive"), 3.0)
    for now in (3.0, 3.5):
        made.expedite_next_round(now)
        assert made.deadline() == 4.0


def test_hellos_are_limited_to_five_per_second_per_address():
    made, greeted = greetings()
    for now in (0.0, 0.19, 0.2):
        made.start_handshake(NEW, now)
    made.tick({}, 0.4)
    made.start_handshake(NEW, 0.59)
    assert [now for now, _ in greeted] == [0.0, 0.2, 0.4]


def test_each_hello_round_contacts_a_different_sample_of_64_seeds():
    made, greeted = greetings(*[Address("192.0.2.9", port) for port in range(1, 101)] * 2)
    for now in (0.0, 1.0):
        made.join({}, now)
    assert [now for now, _ in greeted] == [0.0] * 64 + [1.0] * 64
    assert len({address for _, address in greeted}) > 64


def test_first_hello_round_includes_the_seed_despite_thousands_of_members():
    made, greeted = greetings(SEED)
    known = {
        port: SimpleNamespace(address=Address("192.0.2.9", port), state="failed") for port in range(5000)
    }
    made.join(known, 0.0)
    assert (0.0, SEED) in greeted
    assert len(greeted) == 64


def test_each_address_has_its_own_hello_retry_timer():
    made, greeted = greetings()
    made.tick({}, 0.0)
    made.start_handshake(NEW, 0.0)
    made.start_handshake(SEED, 0.1)
    run(made, {}, 0.9)
    assert [(round(now, 3), to) for now, to in greeted[2:]] == [
        (0.2, NEW),
        (0.3, SEED),
        (0.6, NEW),
        (0.7, SEED),
    ]
