"""Which claim about a member stands."""

import itertools
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from swim_net import EPOCH, Driven, claim, facts, host_id, session

from meshd.config import INCARNATION_MAX
from meshd.core.swim.events import (
    MemberAlive,
    MemberChanged,
    MemberFailed,
    MemberLeft,
    MemberSuspect,
    WildClaim,
)
from meshd.core.swim.members import Member, hosts_by_name, is_valid_claim
from meshd.messages import Suspect
from meshd.model import Item, Kind, Rank, Version

HOLDER, ACCUSED, OTHERS = 0, 1, (2, 3)


def suspect(n=ACCUSED, incarnation=EPOCH, accuser=2, life=0):
    return Suspect(host_id(n), incarnation, host_id(accuser), facts(n, life))


def holder():
    return Driven(HOLDER, peers=(ACCUSED, *OTHERS))


@pytest.mark.parametrize("claimed,held", list(itertools.product(Rank, Rank)))
@pytest.mark.parametrize("incarnations", [(1, 1), (1, 2), (2, 1)])
@pytest.mark.parametrize("lives", [(0, 0), (0, 1), (1, 0)])
def test_member_record_with_the_higher_version_wins(claimed, held, incarnations, lives):
    host = Driven()
    old = claim(ACCUSED, EPOCH + incarnations[1], held, lives[1])
    new = claim(ACCUSED, EPOCH + incarnations[0], claimed, lives[0])
    host.observe(old)
    host.observe(new)
    assert host.swim.members[host_id(ACCUSED)].version == max(old.version, new.version)


@pytest.mark.parametrize("held", list(Rank))
def test_suspicion_at_the_current_incarnation_affects_only_alive_members(held):
    host = holder()
    host.observe(claim(ACCUSED, EPOCH, held))
    before = host.state(ACCUSED)
    host.receive(2, suspect())
    assert host.state(ACCUSED) == ("suspect" if held == Rank.ALIVE else before)


def test_only_a_higher_incarnation_clears_a_suspicion():
    host = holder()
    host.receive(2, suspect())
    assert host.state(ACCUSED) == "suspect"
    host.observe(claim(ACCUSED, EPOCH))
    assert host.state(ACCUSED) == "suspect"
    host.observe(claim(ACCUSED, EPOCH, life=1))  # same incarnation, higher session: recorded, not cleared
    assert host.state(ACCUSED) == "suspect"
    host.observe(claim(ACCUSED, EPOCH + 1))
    assert host.state(ACCUSED) == "alive"
    assert [e.was for e in host.happened(MemberAlive)] == ["suspect"]


def test_duplicate_alive_claim_emits_one_event():
    host = Driven()
    host.observe(claim(ACCUSED))
    host.observe(claim(ACCUSED))
    assert [(e.id, e.was) for e in host.happened(MemberAlive)] == [(host_id(ACCUSED), "")]


def test_changed_member_details_emit_a_change_event_not_a_join():
    host = holder()
    host.observe(claim(ACCUSED, EPOCH + 1, name="renamed"))
    assert [(e.facts.name, e.restarted) for e in host.happened(MemberChanged)] == [("renamed", False)]
    host.observe(claim(ACCUSED, EPOCH + 2, name="renamed", life=1))
    assert [e.restarted for e in host.happened(MemberChanged)] == [False, True]
    assert not host.happened(MemberAlive)


def test_hosts_with_the_same_name_are_separate_members():
    host = Driven()
    host.observe(claim(1, name="twin"))
    host.observe(claim(2, name="twin"))
    assert [m.facts.name for m in host.swim.members.values()].count("twin") == 2
    assert len(host.swim.alive_and_suspect_ids()) == 3


def test_suspicion_of_an_older_incarnation_is_ignored():
    host = holder()
    host.observe(claim(ACCUSED, EPOCH + 5))
    host.receive(2, suspect(incarnation=EPOCH + 4))
    assert host.state(ACCUSED) == "alive"
    assert not host.flood


def test_duplicate_suspicion_is_not_forwarded_again():
    host = holder()
    host.receive(2, suspect(accuser=3))
    host.receive(3, suspect(accuser=3))
    assert [(m.accuser, exclude) for m, exclude in host.flood] == [(host_id(3), host_id(2))]
    assert len(host.happened(MemberSuspect)) == 1


def test_each_additional_accuser_makes_a_suspect_fail_sooner():
    deadlines = []
    for accusers in ((2,), (2, 3), (2, 3, 4)):
        host = Driven(HOLDER, peers=(ACCUSED, 2, 3, 4))
        began = host.now
        for accuser in accusers:
            host.receive(accuser, suspect(accuser=accuser))
            host.swim.deadline()
        while not host.happened(MemberFailed):
            for n in (2, 3, 4):  # all others answer, so that nothing but the suspicion is at work
                host.swim.members[host_id(n)].restart_incarnation = EPOCH
                host.swim.members[host_id(n)].restart_until = host.now + 60
            host.step()
        deadlines.append(host.now - began)
    assert deadlines == sorted(deadlines, reverse=True)
    assert len(set(deadlines)) == 3


def test_failed_host_leaves_the_live_member_list_until_it_returns():
    for doubts in (0, 1):
        host = holder()
        for _ in range(doubts):
            host.receive(2, suspect())
        assert host_id(ACCUSED) in host.swim.alive_and_suspect_ids()
        host.observe(claim(ACCUSED, EPOCH, Rank.FAILED))
        assert host_id(ACCUSED) not in host.swim.alive_and_suspect_ids()
        host.observe(claim(ACCUSED, EPOCH + 1))
        assert host.swim.alive_and_suspect_ids().count(host_id(ACCUSED)) == 1


def test_suspicion_of_an_unknown_host_creates_its_member_record():
    host = Driven(peers=OTHERS)
    host.receive(2, suspect())
    assert host.state(ACCUSED) == "suspect"
    assert claim(ACCUSED) in host.items


def test_a_suspicion_of_a_failed_or_left_host_changes_nothing():
    for rank in (Rank.FAILED, Rank.LEFT):
        host = holder()
        host.observe(claim(ACCUSED, EPOCH, rank))
        host.receive(2, suspect())
        assert host.state(ACCUSED) == rank.name.lower()
        assert not host.flood


def test_replayed_alive_claim_does_not_revive_a_failed_member():
    host = holder()
    host.observe(claim(ACCUSED, EPOCH, Rank.FAILED))
    host.observe(claim(ACCUSED, EPOCH))
    assert host.state(ACCUSED) == "failed"


def test_failure_claim_with_an_older_incarnation_is_ignored():
    host = holder()
    host.observe(claim(ACCUSED, EPOCH + 1))
    host.observe(claim(ACCUSED, EPOCH, Rank.FAILED))
    assert host.state(ACCUSED) == "alive"
    assert not host.happened(MemberFailed)


def test_alive_claim_between_two_failed_incarnations_does_not_revive_a_member():
    host = Driven()
    host.observe(claim(ACCUSED, 1))
    host.observe(claim(ACCUSED, 1, Rank.FAILED))
    host.observe(claim(ACCUSED, 10, Rank.FAILED))
    host.observe(claim(ACCUSED, 2))
    assert host.state(ACCUSED) == "failed"
    assert host.swim.members[host_id(ACCUSED)].incarnation == 10
    assert len(host.happened(MemberFailed)) == 1, "a higher verdict on a failed host is no second failure"


def test_suspicion_at_a_higher_incarnation_overrides_older_alive_and_failed_claims():
    host = Driven(peers=OTHERS)
    host.observe(claim(ACCUSED, 1))
    host.observe(claim(ACCUSED, 1, Rank.FAILED))
    host.receive(2, suspect(incarnation=10))
    host.observe(claim(ACCUSED, 2))
    assert host.state(ACCUSED) == "suspect"
    host.run(60)
    assert host.state(ACCUSED) == "failed"
    assert claim(ACCUSED, 10, Rank.FAILED) in host.items


def test_stale_failure_claim_does_not_affect_a_restarted_host():
    host = holder()
    host.observe(claim(ACCUSED, EPOCH + 1000, life=1))
    host.observe(claim(ACCUSED, EPOCH, Rank.FAILED))
    host.observe(claim(ACCUSED, EPOCH + 999, Rank.FAILED))
    assert host.state(ACCUSED) == "alive"


def test_departed_host_can_rejoin_with_a_higher_incarnation():
    host = holder()
    host.observe(claim(ACCUSED, EPOCH, Rank.LEFT))
    assert [e.was for e in host.happened(MemberLeft)] == ["alive"]
    assert host_id(ACCUSED) not in host.swim.addresses
    host.observe(claim(ACCUSED, EPOCH, Rank.FAILED))
    assert host.state(ACCUSED) == "left"
    host.observe(claim(ACCUSED, EPOCH + 1, life=1))
    assert host.state(ACCUSED) == "alive"
    assert host_id(ACCUSED) in host.swim.addresses


def test_members_loaded_from_disk_emit_no_events():
    host = Driven(peers=(1, 2))
    assert not host.events
    assert [m.state for m in host.swim.members.values()] == ["alive"] * 3


@pytest.mark.parametrize(
    "wild",
    [
        claim(ACCUSED, INCARNATION_MAX + 1, Rank.FAILED),
        Item(Kind.MEMBER, host_id(ACCUSED), Version(5, 3, session(ACCUSED)), facts(ACCUSED)),
        Item(Kind.MEMBER, host_id(ACCUSED), Version(5, 0, b"x" * 16), facts(ACCUSED)),
        Item(Kind.MEMBER, host_id(ACCUSED), Version(5, 0, session(ACCUSED)), None),
        Item(Kind.MEMBER, host_id(ACCUSED), Version(5, 0, session(ACCUSED)), facts(ACCUSED), dead=True),
        Item(Kind.HOST, host_id(ACCUSED), Version(5, 0, session(ACCUSED)), facts(ACCUSED)),
    ],
)
def test_invalid_member_record_is_ignored_and_reported(wild):
    assert not is_valid_claim(wild)
    host = holder()
    host.swim.load(wild, host.now)
    host.observe(wild)
    assert host.state(ACCUSED) == "alive"
    assert [e.id for e in host.happened(WildClaim)] == [host_id(ACCUSED)]


def test_suspicion_above_the_maximum_incarnation_is_ignored_and_reported():
    host = holder()
    host.receive(2, suspect(incarnation=INCARNATION_MAX + 1))
    assert host.state(ACCUSED) == "alive"
    assert not host.items[1:]
    assert host.events == [WildClaim(host_id(ACCUSED), INCARNATION_MAX + 1)]
    assert is_valid_claim(claim(ACCUSED, INCARNATION_MAX))


incarnations = st.integers(1, 5)
lives = st.integers(0, 1)
recorded = st.builds(claim, st.just(ACCUSED), incarnations, st.sampled_from(list(Rank)), lives)
suspicions = st.builds(suspect, st.just(ACCUSED), incarnations, st.sampled_from(OTHERS), lives)


@given(st.lists(recorded | suspicions, max_size=12), st.randoms(use_true_random=False))
def test_membership_converges_in_any_claim_order_and_versions_never_decrease(claims, order):
    observers = [Driven(n, peers=OTHERS) for n in (0, 8, 9)]

    def tell(host, message):
        held = host.swim.members.get(host_id(ACCUSED))
        before = held.version if held else None
        host.observe(message) if isinstance(message, Item) else host.receive(2, message)
        after = host.swim.members[host_id(ACCUSED)].version
        assert before is None or after >= before

    for host in observers:
        for message in order.sample(claims, len(claims)):
            for _ in range(order.randrange(1, 3)):  # datagrams come twice
                tell(host, message)
    learnt = [item for host in observers for item in host.items if item.id == host_id(ACCUSED)]
    for host in observers:
        for item in random.Random(1).sample(learnt, len(learnt)):
            tell(host, item)
    views = [host.swim.members.get(host_id(ACCUSED)) for host in observers]
    if not claims:
        assert views == [None] * 3
        return
    assert len({(view.version, view.state, view.facts) for view in views}) == 1
    highest = max(c.version if isinstance(c, Item) else Version(c.incarnation, 0, b"") for c in claims)
    assert views[0].version[:2] == highest[:2], "and what stands is the highest of all that was said"


def test_each_member_change_emits_one_event_but_an_incarnation_bump_none():
    host, one = Driven(), host_id(1)
    for heard, events in (
        (claim(1, 1), [MemberAlive(one, facts(1), 1, "")]),
        (claim(1, 2), []),
        (claim(1, 2, name="same version"), []),
        (suspect(1, 2, accuser=3), [MemberSuspect(one, 2, host_id(3))]),
        (claim(1, 2, life=1), [MemberChanged(one, facts(1, 1), 2, True)]),
        (claim(1, 3, Rank.FAILED), [MemberFailed(one, facts(1), 3, "suspect")]),
        (claim(1, 4, Rank.FAILED, life=1), []),
        (claim(1, 5, Rank.LEFT), [MemberLeft(one, facts(1), 5, "failed")]),
        (claim(1, 6), [MemberAlive(one, facts(1), 6, "left")]),
    ):
        host.events.clear()
        host.observe(heard) if isinstance(heard, Item) else host.receive(2, heard)
        assert host.events == events


def test_address_list_has_the_latest_address_of_every_peer_that_has_not_left():
    host = holder()
    host.observe(replace(claim(1, EPOCH + 1), body=replace(facts(1), port=7000)))
    host.observe(claim(2, EPOCH, Rank.FAILED))
    host.observe(claim(3, EPOCH, Rank.LEFT))
    assert host.swim.addresses == {host_id(1): ("192.0.2.1", 7000), host_id(2): ("192.0.2.2", 7947)}


@pytest.mark.parametrize(
    ("ranks", "meant"),
    [
        ("LEFT", 0),
        ("LEFT FAILED", 1),
        ("FAILED FAILED ALIVE", 2),
        ("ALIVE ALIVE FAILED", None),
        ("LEFT LEFT LEFT", None),
    ],
)
def test_host_name_resolves_to_alive_then_failed_then_left_unless_ambiguous(ranks, meant):
    items = [claim(n, rank=Rank[rank], name="web") for n, rank in enumerate(ranks.split())]
    members = [Member(item.id, item.version, item.body) for item in items]
    gone = [member.id for member in members if member.state == "left"]
    for order in itertools.permutations(members):
        assert hosts_by_name(order, gone) == {"web": None if meant is None else host_id(meant)}
