"""Endpoints that come and go one by one leave a network's part as if it were worked out anew."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from meshd.core.plan.desired import desired_network_state, desired_state_by_network
from meshd.core.plan.network_state import (
    add_remote_endpoint,
    has_mac_or_ip_conflict,
    remote_endpoint_entries,
    remove_local_endpoint,
    remove_remote_endpoint,
)
from meshd.model import HOST_NETNS
from tests.plan_world import BLUE, HOSTS, OVERLAY, A, B, C, blue_on_two_hosts, id_of

FEW = st.integers(1, 12)  # MACs and addresses: so that some are claimed twice


@pytest.mark.parametrize("third", [HOSTS[C], HOSTS[B]], ids=["apart", "at one address"])
def test_flood_entry_stays_until_the_vteps_last_endpoint_is_removed(third):
    world = blue_on_two_hosts(hosts=HOSTS | {C: third})
    world.networks[BLUE] = replace(OVERLAY, broadcast=True)
    world.endpoint("cache", BLUE, B, "10.1.0.67", bytes(15) + b"\7")
    world.endpoint("job", BLUE, C, "10.1.0.68")
    part = desired_state_by_network(world.view())[BLUE]
    for name in ("db", "cache", "job"):
        rows, before = remote_endpoint_entries(part, id_of(name)), part.kernel.fdb.copy()
        assert len(rows.fdb.items() & before.items()) == 3
        went = remove_remote_endpoint(part, id_of(name))
        world.release(name)
        assert part == desired_state_by_network(world.view())[BLUE]
        assert (went.fdb.items(), went.neigh) == (before.items() - part.kernel.fdb.items(), rows.neigh)


def test_removing_a_local_endpoint_releases_only_its_own_address_claims():
    world = blue_on_two_hosts()
    first, second = sorted([id_of("web"), world.endpoint("twin", BLUE, A, "10.1.0.2")])
    world.attachments[second] = replace(world.attachments[second], netns_cookie=HOST_NETNS)
    gone = world.endpoints[second] = replace(world.endpoints[second], published=("80:80/tcp",))
    part = desired_state_by_network(world.view())[BLUE]
    remove_local_endpoint(part, second)
    assert (part.host_access, part.publishing, has_mac_or_ip_conflict(part, id_of("new"), gone)) == (
        set(),
        set(),
        True,
    )
    remove_local_endpoint(part, first)
    assert not has_mac_or_ip_conflict(part, id_of("new"), gone)


def test_skipped_endpoints_do_not_block_later_endpoints():
    world = blue_on_two_hosts()
    world.aged = {C}
    _, unknown, twin, good = [
        world.endpoint("old", BLUE, C, "10.1.0.5"),
        world.endpoint("far", BLUE, bytes(16), "10.1.0.6", bytes(15) + b"\6"),
        world.endpoint("twin", BLUE, B, "10.1.0.2"),
        world.endpoint("good", BLUE, B, "10.1.0.7"),
    ]
    part = desired_state_by_network(world.view())[BLUE]
    assert ([*part.remote], [*part.omitted]) == ([id_of("db"), good], [unknown, twin])
    assert " 10.1.0.6,::6 " in part.omitted[unknown].what


@pytest.mark.parametrize("host", [A, B])
def test_shared_mac_or_any_shared_address_is_an_endpoint_conflict(host):
    world = blue_on_two_hosts()
    one = world.endpoints[world.endpoint("one", BLUE, host, "10.1.0.7", bytes(16))]
    part = desired_state_by_network(world.view())[BLUE]
    assert has_mac_or_ip_conflict(part, id_of("new"), replace(one, ips=()))
    assert has_mac_or_ip_conflict(part, id_of("new"), replace(one, mac=bytes(6), ips=(bytes(4), bytes(16))))


def test_updated_remote_endpoint_conflicts_with_others_but_not_itself():
    world = blue_on_two_hosts()
    other = world.endpoints[world.endpoint("other", BLUE, B, "10.1.0.7")]
    part, db = desired_state_by_network(world.view())[BLUE], world.endpoints[id_of("db")]
    assert not has_mac_or_ip_conflict(part, id_of("db"), db)
    assert has_mac_or_ip_conflict(part, id_of("db"), replace(db, ips=other.ips))
    assert has_mac_or_ip_conflict(part, id_of("db"), replace(db, mac=other.mac))


def test_endpoint_moved_to_another_host_still_claims_its_address():
    world = blue_on_two_hosts()
    part, moved = desired_state_by_network(world.view())[BLUE], replace(world.endpoints[id_of("web")], host=B)
    add_remote_endpoint(part, world.view(), id_of("web"), moved)
    remove_local_endpoint(part, id_of("web"))
    assert has_mac_or_ip_conflict(part, id_of("new"), moved)


@given(
    st.lists(st.tuples(st.sampled_from([A, B, C, bytes(16)]), FEW, st.sets(FEW, min_size=1, max_size=2))),
    st.booleans(),
)
def test_bulk_computation_equals_adding_endpoints_in_id_order(endpoints, broadcast):
    world = blue_on_two_hosts()
    world.networks[BLUE] = replace(OVERLAY, broadcast=broadcast)
    for number, (host, mac, ips) in enumerate(endpoints):
        id_ = world.endpoint(f"e{number}", BLUE, host, *(f"10.1.0.{ip}" for ip in sorted(ips)))
        world.endpoints[id_] = replace(world.endpoints[id_], mac=bytes([2, 0, 0, 0, 0, mac]))
    view = world.view()
    part = desired_network_state(view, BLUE, {id_: of for id_, of in view.endpoints.items() if of.host == A})
    for id_ in sorted(view.endpoints):
        add_remote_endpoint(part, view, id_, view.endpoints[id_])
    assert part == desired_state_by_network(view)[BLUE]


@pytest.mark.parametrize("host", [B, bytes(16)], ids=["disputed", "host unknown"])
def test_removing_a_skipped_endpoint_clears_its_finding_and_conflict(host):
    world = blue_on_two_hosts()
    before = desired_state_by_network(world.view())[BLUE]
    twin = world.endpoint("twin", BLUE, host, "10.1.0.2")
    part = desired_state_by_network(world.view())[BLUE]
    assert [*part.omitted] == [twin]
    remove_remote_endpoint(part, twin)
    assert part == before
