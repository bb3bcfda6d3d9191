"""Which members lack a feature."""

import pytest

from meshd.core.state.capabilities import members_lacking, require
from meshd.core.swim.members import Roster
from meshd.core.wire.codec import decode_item, encode_item
from meshd.errors import Conflict
from meshd.model import Item, Kind, MemberFacts, Rank, Version


def start(roster, number, *features, incarnation=1):
    host, session = bytes([number]) * 16, bytes([incarnation]) * 16
    facts = MemberFacts(f"host{number}", bytes((192, 0, 2, number)), 7947, session, features=features)
    roster.apply(Item(Kind.MEMBER, host, Version(incarnation, Rank.ALIVE, session), facts))
    return host


def fail(roster, host):
    roster.apply(decode_item(encode_item(roster.members[host].item(Rank.FAILED))))


def names(roster, gone=()):
    return [member.facts.name for member in members_lacking("services", roster.members.values(), gone)]


def test_a_host_lacks_a_feature_again_after_a_rollback():
    roster = Roster(b"\1" * 16)
    start(roster, 2, "health")
    assert names(roster) == ["host2"]
    start(roster, 2, "health", "services", incarnation=2)
    assert names(roster) == []
    start(roster, 2, incarnation=3)
    assert names(roster) == ["host2"]


def test_a_host_that_is_down_counts_with_its_last_version_until_it_is_gone():
    roster = Roster(b"\1" * 16)
    new, old = start(roster, 2, "services"), start(roster, 3)
    fail(roster, new)
    fail(roster, old)
    with pytest.raises(Conflict, match=r"cannot create it: host3 \(unreachable\) runs a version") as raised:
        require("services", roster.members.values(), (), "create it")
    assert "meshctl forget" in raised.value.hint
    assert names(roster, gone={old}) == []
