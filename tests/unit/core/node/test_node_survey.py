"""Which exchanges with a peer count as a comparison, and for how long."""

import pytest

from meshd.core.node.survey import ComparedPeers
from meshd.core.state.addresses.grants import grant_to_record
from meshd.core.swim.members import Member
from meshd.model import NO_PARENT, Grant, MemberFacts, Rank, Version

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
