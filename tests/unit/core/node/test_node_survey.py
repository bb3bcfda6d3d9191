"""Which exchanges with a peer count as a comparison, and for how long."""

import pytest

from meshd.core.node.survey import ComparedPeers
from meshd.core.state.addresses.grants import grant_to_record
from meshd.core.swim.members import Member
from meshd.model import NO_PARENT, Grant, MemberFacts, Rank, Version
from tests.support.crowd import absent_member
from tests.unit.core.node.node_peers import Among

ID = b"p" * 16
PEER = Member(ID, Version(1, Rank.ALIVE, ID), MemberFacts("peer", bytes(4), 7947, ID))


def is_compared(survey):
    return not survey.sync_uncompared_members([PEER], 0)


def test_first_sync_with_a_peer_only_introduces_this_host():
    survey = ComparedPeers(lambda *_: True)
    for counts in (False, True):
        survey.sync_began(ID)
        survey.sync_ended(ID, True, 0)
        assert is_compared(survey) == counts


@pytest.mark.parametrize(("start", "parent", "stays"), [(0, ID, False), (8, ID, True), (0, NO_PARENT, True)])
def test_transfer_of_a_networks_first_index_ends_all_comparisons(start, parent, stays):
    survey = ComparedPeers(lambda *_: True)
    survey.matched(ID)
    survey.note(grant_to_record(Grant(b"N" * 16, start, 1, ID, ID, parent)))
    assert is_compared(survey) == stays


def test_sync_that_a_feature_has_started_does_not_stand_in_for_the_requested_one():
    peer = absent_member(1)
    among = Among(disk=[peer])
    among.node.sync_ended(peer.id, True, among.now)  # introduces this host
    for requested in (False, True):
        assert among.node.uncompared_members(among.now)
        among.node.sync_ended(peer.id, True, among.now, requested=requested)
    assert not among.node.uncompared_members(among.now)
