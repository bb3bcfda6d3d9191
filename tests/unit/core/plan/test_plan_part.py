"""Endpoints that come and go one by one leave a network's part as if it were worked out anew."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from meshd.core.plan.desired import desired_parts, network_part
from meshd.core.plan.network_state import add_remote, has_conflict, remote_rows, remove_local, remove_remote
from meshd.model import HOST_NETNS
from tests.plan_world import BLUE, HOSTS, OVERLAY, A, B, C, blue_on_two_hosts, id_of

FEW = st.integers(1, 12)  # MACs and addresses: so that some are claimed twice


@pytest.mark.parametrize("third", [HOSTS[C], HOSTS[B]], ids=["apart", "at one address"])
def test_frames_for_all_go_to_an_address_until_its_last_endpoint_has_gone(third):
    world = blue_on_two_hosts(hosts=HOSTS | {C: third})
    world.networks[BLUE] = replace(OVERLAY, broadcast=True)
    world.endpoint("cache", BLUE, B, "10.1.0.67", bytes(15) + b"\7")
    world.endpoint("job", BLUE, C, "10.1.0.68")
    part = desired_parts(world.view())[BLUE]
    for name in ("db", "cache", "job"):
        rows, before = remote_rows(part, id_of(name)), part.kernel.fdb.copy()
        assert len(rows.fdb.items() & before.items()) == 3
        went = remove_remote(part, id_of(name))
        world.release(name)
        assert part == desired_parts(world.view())[BLUE]
        assert (went.fdb.items(), went.neigh) == (before.items() - part.kernel.fdb.items(), rows.neigh)


def test_a_local_endpoint_takes_back_its_own_claims_and_no_others():
    world = blue_on_two_hosts()
    first, second = sorted([id_of("web"), world.endpoint("twin", BLUE, A, "10.1.0.2")])
    world.attachments[second] = replace(world.attachments[second], netns_cookie=HOST_NETNS)
    gone = world.endpoints[second] = replace(world.endpoints[second], published=("80:80/tcp",))
    part = desired_parts(world.view())[BLUE]
    remove_local(part, second)
    assert (part.host_access, part.publishing, has_conflict(part, id_of("new"), gone)) == (set(), set(), True)
    remove_local(part, first)
    assert not has_conflict(part, id_of("new"), gone)


def test_endpoints_without_rows_keep_no_later_one_from_its_own():
    world = blue_on_two_hosts()
    world.aged = {C}
    _, unknown, twin, good = [
        world.endpoint("old", BLUE, C, "10.1.0.5"),
        world.endpoint("far", BLUE, bytes(16), "10.1.0.6", bytes(15) + b"\6"),
        world.endpoint("twin", BLUE, B, "10.1.0.2"),
        world.endpoint("good", BLUE, B, "10.1.0.7"),
    ]
    part = desired_parts(world.view())[BLUE]
    assert ([*part.remote], [*part.omitted]) == ([id_of("db"), good], [unknown, twin])
    assert " 10.1.0.6,::6 " in part.omitted[unknown].what


@pytest.mark.parametrize("host", [A, B])
def test_a_mac_alone_or_a_second_address_alone_makes_a_rival(host):
    world = blue_on_two_hosts()
    one = world.endpoints[world.endpoint("one", BLUE, host, "10.1.0.7", bytes(16))]
    part = desired_parts(world.view())[BLUE]
    assert has_conflict(part, id_of("new"), replace(one, ips=()))
    assert has_conflict(part, id_of("new"), replace(one, mac=bytes(6), ips=(bytes(4), bytes(16))))


def test_a_remote_endpoint_is_no_rival_of_itself_but_of_one_whose_address_it_takes():
    world = blue_on_two_hosts()
    other = world.endpoints[world.endpoint("other", BLUE, B, "10.1.0.7")]
    part, db = desired_parts(world.view())[BLUE], world.endpoints[id_of("db")]
    assert not has_conflict(part, id_of("db"), db)
    assert has_conflict(part, id_of("db"), replace(db, ips=other.ips))
    assert has_conflict(part, id_of("db"), replace(db, mac=other.mac))


def test_an_endpoint_that_moved_away_from_here_still_claims_its_address():
    world = blue_on_two_hosts()
    part, moved = desired_parts(world.view())[BLUE], replace(world.endpoints[id_of("web")], host=B)
    add_remote(part, world.view(), id_of("web"), moved)
    remove_local(part, id_of("web"))
    assert has_conflict(part, id_of("new"), moved)


@given(
    st.lists(st.tuples(st.sampled_from([A, B, C, bytes(16)]), FEW, st.sets(FEW, min_size=1, max_size=2))),
    st.booleans(),
)
def test_all_at_once_is_the_same_as_one_by_one_in_the_order_of_ids(endpoints, broadcast):
    world = blue_on_two_hosts()
    world.networks[BLUE] = replace(OVERLAY, broadcast=broadcast)
    for number, (host, mac, ips) in enumerate(endpoints):
        id_ = world.endpoint(f"e{number}", BLUE, host, *(f"10.1.0.{ip}" for ip in sorted(ips)))
        world.endpoints[id_] = replace(world.endpoints[id_], mac=bytes([2, 0, 0, 0, 0, mac]))
    view = world.view()
    part = network_part(view, BLUE, {id_: of for id_, of in view.endpoints.items() if of.host == A})
    for id_ in sorted(view.endpoints):
        add_remote(part, view, id_, view.endpoints[id_])
    assert part == desired_parts(view)[BLUE]


@pytest.mark.parametrize("host", [B, bytes(16)], ids=["disputed", "host unknown"])
def test_an_endpoint_without_rows_leaves_no_finding_and_no_dispute(host):
    world = blue_on_two_hosts()
    before = desired_parts(world.view())[BLUE]
    twin = world.endpoint("twin", BLUE, host, "10.1.0.2")
    part = desired_parts(world.view())[BLUE]
    assert [*part.omitted] == [twin]
    remove_remote(part, twin)
    assert part == before
