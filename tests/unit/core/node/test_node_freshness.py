"""After a reboot, a host of a very large cluster chooses some members to compare its records with."""

import pytest

from meshd.core.wire.codec import decode_item, encode_item
from meshd.model import Kind, Rank
from tests.support.crowd import absent_member
from tests.unit.core.node.node_peers import Among, host, member

pytestmark = pytest.mark.slow


def rebooted(*peers, disk):
    among = Among(*peers, disk=disk)
    among.node.freshness.require_comparison(among.now)
    return among


def awaited(among):
    return [each.id for each in among.node.freshness.waiting_for(among.now)]


@pytest.mark.parametrize("members", [1025, 10_000])
def test_pending_post_reboot_sync_in_a_large_cluster_survives_a_daemon_restart(members):
    records = [absent_member(number) for number in range(members)]
    before = rebooted(disk=records)
    # Earlier releases apply the same limits to a record on disk as ``decode_item``.
    stored = decode_item(encode_item(before.store.get(Kind.UNCHECKED, host(0))), local=True)
    after = Among(disk=[*records, stored])
    assert awaited(after) == awaited(before) != []


def test_post_reboot_sync_completes_with_two_live_members_among_thousands_failed():
    failed = [absent_member(number, Rank.FAILED) for number in range(3000)]
    one, other = absent_member(3000), absent_member(3001)
    among = rebooted(disk=[*failed, one, other])
    among.node.sync_ended(one.id, True, among.now)
    assert other.id in awaited(among)
    among.node.sync_ended(other.id, True, among.now)
    assert not awaited(among)


def test_newly_joined_hosts_do_not_complete_the_post_reboot_sync():
    among = rebooted(disk=[absent_member(number) for number in range(3000)])
    for newcomer in (1, 2):
        among.node.merge(member(newcomer), None, among.now)
        among.node.sync_ended(host(newcomer), True, among.now)
    assert awaited(among)


def test_rebooted_host_syncs_first_with_the_members_after_its_own_id():
    below = [absent_member(number) for number in range(5)]
    assert awaited(rebooted(1, 2, disk=below))[:2] == [host(1), host(2)]
