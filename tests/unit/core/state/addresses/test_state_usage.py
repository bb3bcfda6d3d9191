"""Which indices are in use, and since when others are free, from endpoint items alone."""

import random
import sys

import msgspec
import pytest

from meshd.config import COOLDOWN_S
from meshd.core.state.addresses.singles import address_reuse_key, grant_index_of, pseudo_network_id
from meshd.core.state.addresses.usage import IndexUsageTracker
from meshd.model import Endpoint, Item, Kind, Released, Version

NET, OTHER, HOST = b"N" * 16, b"O" * 16, b"H" * 16
E1, E2 = b"1" * 16, b"2" * 16


def live(endpoint, index, network=NET, kind=Kind.ENDPOINT):
    body = Endpoint(network, HOST, "web", index, (), b"\x02" + bytes(5), "eth0")
    return Item(kind, endpoint, Version(1, 1, HOST), body)


def dead(endpoint, index, network=NET, kind=Kind.ENDPOINT):
    return Item(kind, endpoint, Version(1, 2, HOST), Released(network, index), dead=True)


def view(usage, now, network=NET):
    use = usage.of(network)
    return list(use.used), sorted(use.unavailable_indices(now) - set(use.used))


@pytest.mark.parametrize("kind", [Kind.ENDPOINT, Kind.LOCAL_ENDPOINT])
def test_released_address_becomes_free_after_the_cooldown(kind):
    usage = IndexUsageTracker()
    usage.observe(live(E1, 9, kind=kind), 0.0)
    assert view(usage, 0.0) == ([9], [])
    usage.observe(dead(E1, 9, kind=kind), 50.0)
    assert view(usage, 50.0 + COOLDOWN_S - 0.1) == ([], [9])
    assert view(usage, 50.0 + COOLDOWN_S) == ([], [])
    assert usage.of(NET).released == {9: 50.0}


def test_tombstone_of_an_unseen_endpoint_starts_the_address_cooldown():
    usage = IndexUsageTracker()
    usage.observe(dead(E1, 9), 5.0)
    assert view(usage, 6.0) == ([], [9])


def test_repeated_tombstone_does_not_release_a_reserved_address():
    usage = IndexUsageTracker()
    usage.observe(dead(E1, 9), 5.0)
    usage.reserve(NET, 9, E1)  # its address is attached again under its id
    usage.observe(dead(E1, 9), 6.0)
    assert view(usage, 6.0) == ([9], [])
    assert usage.of(NET).released == {9: 5.0}


def test_former_holder_of_an_address_is_known_while_its_tombstone_exists():
    usage = IndexUsageTracker()
    usage.observe(dead(E1, 9), 5.0)
    usage.observe(dead(E2, 9), 5.0)
    former = usage.of(NET).former
    assert former == {9: (E1, E2)}
    usage.observe(dead(E2, 9), 6.0)
    assert former == {9: (E1, E2)}
    usage.observe(live(E1, 7), 7.0)
    assert former == {9: (E2,)}
    usage.observe(dead(E1, 7), 8.0)
    assert former == {9: (E2,), 7: (E1,)}
    for endpoint in (E2, E1, E1):
        usage.forget(endpoint, 9.0)
    assert former == {}


def test_late_tombstone_of_another_endpoint_does_not_free_a_used_address():
    usage = IndexUsageTracker()
    usage.observe(live(E2, 9), 0.0)
    usage.observe(dead(E1, 9), 5.0)
    assert view(usage, 6.0) == ([9], [])


def test_address_of_two_endpoints_stays_used_until_both_are_deleted():
    usage = IndexUsageTracker()
    usage.observe(live(E1, 9), 0.0)
    usage.observe(live(E2, 9), 0.0)
    usage.observe(dead(E1, 9), 1.0)
    assert view(usage, 1.0) == ([9], [])
    usage.observe(dead(E2, 9), 2.0)
    assert view(usage, 2.0) == ([], [9])


def test_endpoint_that_changes_address_or_network_releases_its_old_address():
    usage = IndexUsageTracker()
    usage.observe(live(E1, 9), 0.0)
    usage.observe(live(E1, 10), 1.0)
    assert view(usage, 1.0) == ([10], [9])
    usage.observe(live(E1, 10, OTHER), 2.0)
    assert view(usage, 2.0) == ([], [9, 10])
    assert view(usage, 2.0, OTHER) == ([10], [])


def test_repeated_endpoint_record_does_not_change_address_usage():
    usage = IndexUsageTracker()
    for now in (0.0, 1.0):
        usage.observe(live(E1, 9), now)
    assert view(usage, 1.0) == ([9], [])
    assert usage.of(NET).released == {}


def test_endpoint_dropped_without_a_tombstone_releases_its_address():
    usage = IndexUsageTracker()
    usage.observe(live(E1, 9), 0.0)
    usage.forget(E1, 3.0)
    usage.forget(E2, 3.0)
    assert view(usage, 3.0) == ([], [9])


def test_only_endpoint_records_count_as_address_usage():
    usage = IndexUsageTracker()
    usage.observe(msgspec.structs.replace(live(E1, 9), kind=Kind.NETWORK), 0.0)
    assert view(usage, 0.0) == ([], [])


def test_reserved_address_stays_used_until_its_endpoint_is_deleted():
    usage = IndexUsageTracker()
    usage.reserve(NET, 9, E1)
    assert view(usage, 0.0) == ([9], [])
    usage.observe(live(E1, 9), 0.0)
    usage.observe(dead(E1, 9), 1.0)
    assert view(usage, 1.0) == ([], [9])


def test_cancelled_reservation_restores_the_previous_address_state():
    usage = IndexUsageTracker()
    usage.reserve(NET, 9, E1)
    usage.unreserve(E1)
    usage.unreserve(E1)
    assert view(usage, 0.0) == ([], [])
    usage.observe(dead(E2, 9), 5.0)
    usage.reserve(NET, 9, E1)
    usage.unreserve(E1)
    assert view(usage, 6.0) == ([], [9])


def test_used_addresses_stay_sorted_through_bulk_additions_and_deletions():
    usage, rng = IndexUsageTracker(), random.Random(5)
    indices = rng.sample(range(5000), 1000)
    held = set()
    for number, index in enumerate(indices):
        usage.observe(live(number.to_bytes(16, "big"), index), 0.0)
        held.add(index)
        if number % 97 == 0:
            usage.observe(dead(number.to_bytes(16, "big"), index), 0.0)
            held.discard(index)
        if number % 311 == 0:
            assert list(usage.of(NET).used) == sorted(held)
    assert list(usage.of(NET).used) == sorted(held)


def test_address_reservations_can_be_rolled_back_or_moved_to_another_endpoint():
    usage = IndexUsageTracker()
    for network, index in ((NET, 9), (NET, 9), (OTHER, 7), (NET, 8)):
        usage.reserve(network, index, E1)
    usage.restore(E1, usage.indices_of(E1)[:2])
    assert view(usage, 0.0) == ([9], [])
    usage.transfer_reservation(E1, E2)
    assert (usage.indices_of(E1), usage.indices_of(E2)) == ((), ((NET, 9), (OTHER, 7)))
    assert (usage.of(NET).holders, usage.of(NET).released) == ({9: (E2,)}, {})
    assert [usage.has_index_in_network(E2, network) for network in (NET, OTHER, b"?" * 16)] == [
        True,
        True,
        False,
    ]


def test_address_cooldown_starts_only_when_the_last_holder_is_deleted():
    usage = IndexUsageTracker()
    usage.observe(live(E1, 9), 0.0)
    usage.observe(live(E2, 9), 0.0)
    usage.observe(dead(E1, 9), 1.0)
    assert (usage.of(NET).holders, usage.of(NET).released, usage.indices_of(E1)) == ({9: (E2,)}, {}, ())
    usage.forget(E2, 2.0)
    assert usage.of(NET).released == {9: 2.0}


def test_an_endpoint_with_both_addresses_of_a_split_index_holds_it_once():
    usage = IndexUsageTracker()
    usage.observe(live(E2, 10), 0.0)
    item = live(E1, 9)
    usage.observe(msgspec.structs.replace(item, body=msgspec.structs.replace(item.body, apart=(9, 9))), 0.0)
    assert usage.of(NET).holders == {9: (E1,), 10: (E2,)}
    usage.forget(E1, 1.0)
    assert view(usage, 1.0) == ([10], [9])


@pytest.mark.parametrize("attached", [True, False])
def test_forgotten_or_refused_endpoint_leaks_no_memory(attached):
    usage, id_ = IndexUsageTracker(), bytes(range(16))
    before = sys.getrefcount(id_)
    usage.reserve(NET, 9, id_)
    if attached:
        usage.observe(dead(id_, 9), 0.0)
        usage.forget(id_, 0.0)
    else:
        usage.restore(id_, ())
    after = sys.getrefcount(id_)
    assert after == before


def test_deleting_an_endpoint_starts_the_cooldown_of_all_its_unpaired_addresses():
    usage, ips = IndexUsageTracker(), (bytes(4), bytes(16))
    body = msgspec.structs.replace(live(E1, 9).body, ips=ips, apart=(9, 16))
    usage.observe(msgspec.structs.replace(live(E1, 9), body=body), 0.0)
    usage.observe(dead(E1, address_reuse_key(body)), 1.0)
    assert view(usage, 1.0) == ([], [9, 16])
    assert view(usage, 1.0, pseudo_network_id(NET)) == ([], sorted(map(grant_index_of, ips)))
    assert usage.of(pseudo_network_id(NET)).former == {grant_index_of(ips[1]): (E1,)}
    usage.forget(E1, 2.0)
    assert usage.of(pseudo_network_id(NET)).former == {}
