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


def test_a_host_that_is_alone_greets_its_seeds_and_all_it_knows_every_second():
    made, greeted = greetings(SEED, OWN)
    known = members(OWN="alive", MEMBER="failed", NEW="left")
    run(made, known, 3.0)
    assert {address for _, address in greeted} == {SEED, MEMBER}, "itself and who has left are greeted never"
    assert all({now for now, to in greeted if to == SEED} >= {0.0, second} for second in (1.0, 2.0, 3.0))


def test_an_unanswered_hello_is_sent_again_ever_later_and_an_answered_one_is_not():
    made, greeted = greetings()
    known = members(OWN="alive")
    run(made, known, 1.0)
    made.greet(NEW, 1.0)
    run(made, known, 9.0)
    times = [now for now, address in greeted if address == NEW]
    assert times == pytest.approx([1.0, 1.2, 1.6, 2.4])
    made.greet(NEW, 9.5)
    made.answered(NEW)
    run(made, known, 12.0)
    assert greeted[-1] == (9.5, NEW)


def test_beside_living_members_only_seeds_that_are_strangers_are_greeted():
    made, greeted = greetings(SEED, NEW)
    known = members(OWN="alive", SEED="alive", MEMBER="failed")
    made.tick(known, 0.0)
    greeted.clear()
    run(made, known, 25.0)
    later = {address for now, address in greeted if now > 5}
    assert later == {NEW}


@pytest.mark.parametrize("private", [MEMBER, OWN], ids=["another address", "the same address"])
def test_a_live_member_behind_nat_is_not_greeted_at_its_public_address(private):
    made, greeted = greetings(SEED, address_of=lambda _: SEED)
    run(made, {"home": SimpleNamespace(address=private, state="alive")}, 25.0)
    assert [now for now, _ in greeted if now > 5] == []


def test_a_start_greets_all_members_once_and_a_strange_seed_every_ten_seconds():
    made, greeted = greetings(NEW)
    for now in range(22):
        made.join(members(OWN="alive", MEMBER="alive"), now)
    assert greeted == [(0, NEW), (0, MEMBER), (1, NEW), (11, NEW), (21, NEW)]


def test_a_change_of_members_brings_the_next_look_forward_and_never_puts_it_off():
    made, _ = greetings()
    run(made, members(MEMBER="alive"), 3.0)
    for now in (3.0, 3.5):
        made.advance_round(now)
        assert made.deadline() == 4.0


def test_an_address_is_greeted_five_times_a_second_at_most_retries_included():
    made, greeted = greetings()
    for now in (0.0, 0.19, 0.2):
        made.greet(NEW, now)
    made.tick({}, 0.4)
    made.greet(NEW, 0.59)
    assert [now for now, _ in greeted] == [0.0, 0.2, 0.4]


def test_of_many_seeds_64_are_greeted_at_once_and_others_the_next_time():
    made, greeted = greetings(*[Address("192.0.2.9", port) for port in range(1, 101)] * 2)
    for now in (0.0, 1.0):
        made.join({}, now)
    assert [now for now, _ in greeted] == [0.0] * 64 + [1.0] * 64
    assert len({address for _, address in greeted}) > 64


def test_a_seed_is_greeted_in_the_first_round_although_thousands_of_members_are_known():
    made, greeted = greetings(SEED)
    known = {
        port: SimpleNamespace(address=Address("192.0.2.9", port), state="failed") for port in range(5000)
    }
    made.join(known, 0.0)
    assert (0.0, SEED) in greeted
    assert len(greeted) == 64


def test_each_address_is_greeted_again_at_its_own_time():
    made, greeted = greetings()
    made.tick({}, 0.0)
    made.greet(NEW, 0.0)
    made.greet(SEED, 0.1)
    run(made, {}, 0.9)
    assert [(round(now, 3), to) for now, to in greeted[2:]] == [
        (0.2, NEW),
        (0.3, SEED),
        (0.6, NEW),
        (0.7, SEED),
    ]
