"""Endpoints that come and go one by one leave a network's part as if it were worked out anew."""

import pytest
from msgspec.structs import replace

from meshd.model import HOST_NETNS
from meshd.plan.desired import desired_parts
from meshd.plan.part import add_remotes, has_rival, remote_rows, remove_local, remove_remote
from tests.plan_world import BLUE, HOSTS, OVERLAY, A, B, C, blue_on_two_hosts, id_of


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
    assert (part.own, part.publishing, has_rival(part, id_of("new"), gone)) == (set(), set(), True)
    remove_local(part, first)
    assert not has_rival(part, id_of("new"), gone)


def test_endpoints_without_rows_keep_no_later_one_from_its_own():
    world = blue_on_two_hosts()
    world.aged = {C}
    part = desired_parts(world.view())[BLUE]
    ids = _, unknown, twin, good = [
        world.endpoint("old", BLUE, C, "10.1.0.5"),
        world.endpoint("far", BLUE, bytes(16), "10.1.0.6", bytes(15) + b"\6"),
        world.endpoint("twin", BLUE, B, "10.1.0.2"),
        world.endpoint("good", BLUE, B, "10.1.0.7"),
    ]
    add_remotes(part, world.view(), [(id_, world.endpoints[id_]) for id_ in ids])
    assert ([*part.remote], [*part.omitted]) == ([id_of("db"), good], [unknown, twin])
    assert " 10.1.0.6,::6 " in part.omitted[unknown].what


@pytest.mark.parametrize("host", [A, B])
def test_a_mac_alone_or_a_second_address_alone_makes_a_rival(host):
    world = blue_on_two_hosts()
    one = world.endpoints[world.endpoint("one", BLUE, host, "10.1.0.7", bytes(16))]
    part = desired_parts(world.view())[BLUE]
    assert has_rival(part, id_of("new"), replace(one, ips=()))
    assert has_rival(part, id_of("new"), replace(one, mac=bytes(6), ips=(bytes(4), bytes(16))))
