"""Addresses that two hosts have, that NAT changes or that never meet are told of, with what was seen and no more."""

import re

import pytest

from meshd.core.swim.members import Member
from meshd.features.hosts.address_checks import (
    HEARD_S,
    AddressChecks,
    DuplicateAddressDetector,
    NatDetector,
    SeenTwiceFilter,
    mixed_families_alarm,
    tcp_only_alarms,
)
from meshd.model import Address, Forgotten, MemberFacts, Rank, Version
from tests.support.alarms import text_of, texts_of
from tests.support.world import World


def member(number, address="", *, heard=None, incarnation=1, unanswered=None):
    id_ = bytes([number]) * 16
    packed = Address(address or f"192.0.2.{number}", 0).packed
    found = Member(
        id_, Version(incarnation, Rank.ALIVE, id_), MemberFacts(f"host{number}", packed, 7947, id_)
    )
    found.last_seen, found.unanswered_since = heard, unanswered
    return found


ME = member(1)


def test_two_hosts_that_speak_from_one_address_by_turns_are_named():
    shared, one, two, other = DuplicateAddressDetector(), member(2), member(3, "192.0.2.2"), member(4)
    said = []
    for now in range(0, 30, 5):
        one.last_seen = other.last_seen = now - 1
        two.last_seen = now - 1 if now in (5, 20) else two.last_seen
        said.append(text_of(shared.check(ME, [one, two, other], now, settled=True)))
    assert said[:4] == [""] * 4, "one look may have seen one end and the other begin"
    assert "host2 (02020202 at 192.0.2.2), host3 (03030303 at 192.0.2.2);" in said[4]
    assert "host4" not in said[4]
    assert text_of(shared.check(ME, [one, two, other], 20 + HEARD_S, settled=True)) == said[4]
    assert text_of(shared.check(ME, [one, two, other], 21 + HEARD_S, settled=True)) == "", (
        "the other one has fallen silent"
    )


def test_hosts_that_shared_an_address_are_not_named_once_one_or_both_have_another():
    shared, one, two = DuplicateAddressDetector(), member(2), member(3, "192.0.2.2")
    for now in range(0, 20, 5):
        one.last_seen = two.last_seen = now - 1
        said = text_of(shared.check(ME, [one, two], now, settled=True))
    assert "host2" in said
    assert text_of(shared.check(ME, [one, member(3)], 20, settled=True)) == ""
    assert text_of(shared.check(ME, [member(2, "192.0.2.9"), member(3)], 25, settled=True)) == ""


def test_a_host_that_was_set_up_anew_shares_nothing_with_its_former_self():
    shared, old, new = DuplicateAddressDetector(), member(2, heard=1), member(3, "192.0.2.2")
    assert text_of(shared.check(ME, [old, new], 0, settled=True)) == ""
    old.last_seen, new.last_seen = 2, 4
    for now in (5, 10, 15):
        assert text_of(shared.check(ME, [old, new], now, settled=True)) == ""
        new.last_seen = now + 1


def test_a_host_says_who_began_at_its_own_address_after_it():
    shared, before = DuplicateAddressDetector(), member(2, "192.0.2.1")
    assert text_of(shared.check(ME, [before], 0, settled=False)) == ""
    assert text_of(shared.check(ME, [before, member(3)], 5, settled=True)) == "", (
        "it was there before, as this host's old self"
    )
    began = member(3, "192.0.2.1", incarnation=2)
    said = text_of(shared.check(ME, [before, began], 10, settled=True))
    assert "this host and host3 (03030303 at 192.0.2.1);" in said
    assert "host2" not in said
    assert text_of(shared.check(ME, [before, began], 15, settled=True)) == said
    assert text_of(shared.check(ME, [before, member(3, incarnation=3)], 20, settled=True)) == "", (
        "it has moved away"
    )


def test_what_is_only_learnt_now_did_not_begin_now():
    shared = DuplicateAddressDetector()
    for now in (0, 5):
        assert text_of(shared.check(ME, [], now, settled=False)) == ""
    assert text_of(shared.check(ME, [member(2, "192.0.2.1")], 10, settled=True)) == ""


def test_a_host_whose_packets_come_from_elsewhere_is_behind_nat():
    translated, one = NatDetector(), member(2, "10.0.0.2", heard=0)
    outside = {one.id: Address("203.0.113.7", 7947)}
    assert text_of(translated.check([one], outside, 1)) == ""
    one.last_seen = 4
    said = text_of(translated.check([one], outside, 5))
    assert "host2 advertises 10.0.0.2, but its packets come from 203.0.113.7;" in said
    assert "[gossip] advertise" in said
    assert text_of(translated.check([one], outside, 5 + HEARD_S)) == said
    assert text_of(translated.check([one], outside, 6 + HEARD_S)) == "", "it is silent"
    assert text_of(translated.check([member(2, "203.0.113.7", heard=99)], outside, 100)) == ""


def test_a_host_that_moves_is_behind_no_nat_whichever_comes_first_its_datagrams_or_the_news():
    translated, before, after = NatDetector(), member(2, heard=0), member(2, "192.0.2.9", heard=0)
    old, new = ({before.id: each.address} for each in (before, after))
    for heard, told, now in ((old, before, 5), (new, before, 10), (new, after, 15), (new, after, 20)):
        told.last_seen = now - 1
        assert text_of(translated.check([told], heard, now)) == ""
    news_first = NatDetector()
    before.last_seen = 4
    assert text_of(news_first.check([before], old, 5)) == ""
    after.last_seen = 4
    for now in range(10, 70, 5):
        assert text_of(news_first.check([after], old, now)) == "", "nothing has come since"


def test_who_is_behind_nat_is_told_at_which_address_the_others_see_it():
    inside, others = member(1, "10.0.0.2"), [member(2, unanswered=1), member(3, unanswered=1, heard=2)]
    seen = {each.id: bytes((203, 0, 113, 7)) for each in others}
    (said,) = texts_of(tcp_only_alarms(inside, others, seen))
    assert "it advertises 10.0.0.2, but is seen at 203.0.113.7 by host2 (" in said
    assert '[gossip] advertise = "203.0.113.7"' in said
    assert "NAT" not in str(
        texts_of(tcp_only_alarms(inside, others, dict.fromkeys(seen, bytes((10, 0, 0, 2)))))
    )
    assert texts_of(tcp_only_alarms(inside, [member(2)], seen)) == [], "datagrams are answered by now"


@pytest.mark.parametrize(("mine", "theirs"), [("192.0.2.1", "2001:db8::2"), ("2001:db8::1", "192.0.2.2")])
def test_hosts_of_the_other_family_are_named(mine, theirs):
    here = member(1, mine)
    assert text_of(mixed_families_alarm(here, [member(3, mine[:-1] + "3")])) == ""
    said = text_of(mixed_families_alarm(here, [member(2, theirs), member(3, mine[:-1] + "3")]))
    assert ("which have IPv4 addresses" if ":" in mine else "which have IPv6 addresses") in said
    assert f"addresses: host2 (02020202 at {theirs});" in said


def test_what_answers_by_tcp_alone_is_told_with_the_way_on_which_datagrams_are_lost():
    assert texts_of(tcp_only_alarms(ME, [member(2, heard=1)], {})) == []
    heard, silent = member(2, heard=9, unanswered=5), member(3, heard=4, unanswered=5)
    one, other = texts_of(tcp_only_alarms(ME, [silent, heard, member(4)], {}))
    assert one.startswith(
        "UDP datagrams to host2 (02020202 at 192.0.2.2) are not answered, although TCP works and incoming"
    )
    assert other.startswith(
        "UDP datagrams to host3 (03030303 at 192.0.2.3) are not answered and none have arrived"
    )


def test_what_was_seen_twice_lasts_for_a_minute():
    lasting = SeenTwiceFilter()
    assert [lasting.check(found, now) for found, now in (("a", 0), ("a", 1), ("", 61), ("", 62))] == [
        [],
        ["a"],
        ["a"],
        [],
    ]


def test_nat_is_not_named_once_the_host_advertises_the_right_address():
    translated, outside = NatDetector(), {member(2).id: Address("203.0.113.7", 7947)}
    said = [
        text_of(translated.check([member(2, at, heard=now), member(3, heard=now)], outside, now))
        for now, at in enumerate(("10.0.0.2", "10.0.0.2", "203.0.113.7"))
    ]
    assert [*map(bool, said)] == [False, True, False]


def test_a_host_that_starts_again_at_this_hosts_address_has_begun_there():
    shared = DuplicateAddressDetector()
    said = [
        text_of(shared.check(ME, [member(2, "192.0.2.1", incarnation=n)], n, settled=True)) for n in (1, 2)
    ]
    assert [*map(bool, said)] == [False, True]


def test_hosts_are_named_in_order_and_five_at_most():
    said = text_of(mixed_families_alarm(member(1, "2001:db8::1"), map(member, range(7, 1, -1))))
    assert re.findall(r"host\d|\d more", said) == ["host2", "host3", "host4", "host5", "host6", "1 more"]


def test_each_trouble_has_its_own_alarm_and_a_host_that_is_gone_causes_none():
    (host,), whereabouts = World().hosts, AddressChecks()
    addresses = {2: "192.0.2.2", 3: "192.0.2.2", 4: "10.0.0.4", 5: "2001:db8::5", 6: "2001:db8::6"}
    host.forgotten[member(6).id] = Forgotten("host6", "host1")
    for host.world.time in (1, 2):
        host.members.update(
            {member(n).id: member(n, at, heard=host.clock.now()) for n, at in addresses.items()}
        )
        whereabouts.check(host, {member(4).id: Address("203.0.113.7", 7947)}, settled=True)
    assert {kind: re.findall(r"host\d", text) for kind, text in host.alarms.items()} == {
        "shared-address": ["host2", "host3"],
        "translated-address": ["host4"],
        "address-families": ["host5"],
    }


def test_one_datagram_is_seen_by_one_look():
    translated, one = NatDetector(), member(2, heard=5)
    assert [
        text_of(translated.check([one], {one.id: Address("203.0.113.7", 7947)}, now)) for now in (5, 10)
    ] == [
        "",
        "",
    ]


def test_a_host_that_moved_away_from_this_hosts_address_is_not_remembered():
    shared = DuplicateAddressDetector()
    for now, address in enumerate(("192.0.2.2", "192.0.2.1", "192.0.2.2")):
        shared.check(ME, [member(2, address)], now, settled=True)
    assert text_of(shared.check(member(1, "192.0.2.2"), [member(2)], 3, settled=True)) == ""


def test_all_hosts_behind_nat_and_all_shared_addresses_are_named_in_order():
    translated, shared = NatDetector(), DuplicateAddressDetector()
    for now in (1, 2):
        others = [member(n, f"10.0.0.{n // 2}", heard=now) for n in (5, 4, 3, 2)]
        outside = {each.id: Address("203.0.113.7", 7947) for each in others}
        said = (
            text_of(translated.check(others, outside, now)),
            text_of(shared.check(ME, others, now, settled=True)),
        )
    assert [re.findall(r"host(\d)", text) for text in said] == [["2", "3", "4", "5"]] * 2


def test_a_host_that_refutes_a_suspicion_shares_no_address_with_itself():
    (host,), whereabouts = World().hosts, AddressChecks()
    for incarnation in (1, 2):
        host.members[host.me] = Member(host.me, Version(incarnation, Rank.ALIVE, host.me), ME.facts)
        whereabouts.check(host, {}, settled=True)
        assert not host.alarms


@pytest.mark.parametrize("settled", [True, False])
def test_a_newcomer_at_this_hosts_address_is_an_alarm_only_once_this_host_knows_all(settled):
    (host,), whereabouts = World().hosts, AddressChecks()
    whereabouts.check(host, {}, settled=settled)
    host.members[member(2).id] = member(2, "192.0.2.1")
    whereabouts.check(host, {}, settled=settled)
    assert ("shared-address" in host.alarms) is settled
