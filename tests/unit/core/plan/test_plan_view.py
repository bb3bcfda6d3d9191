"""A copy of a view is for another thread: nothing that the daemon does afterwards shows in it."""

import copy

import pytest
from msgspec.structs import replace

from meshd.model import Bridge
from tests.plan_world import BLUE, LAN, A, blue_on_two_hosts, id_of


@pytest.mark.parametrize("narrow", [False, True])
def test_a_copy_has_the_endpoints_that_are_coming_and_shares_no_mapping(narrow):
    world, bridges = blue_on_two_hosts(), {LAN: Bridge("br0", bytes(6))}
    new = world.endpoint("new", BLUE, A, "10.1.0.9")
    expected = copy.deepcopy(replace(world.view(), bridges=bridges))
    view = replace(
        world.view(),
        bridges=bridges,
        pending_attaches={new: (world.endpoints.pop(new), world.attachments.pop(new))},
    )
    made = view.narrow([new, id_of("web"), id_of("gone")]) if narrow else view.frozen()
    assert made.whole() == expected
    for mapping in (world.networks, world.endpoints, world.hosts, world.attachments, bridges):
        mapping.clear()
    if narrow:
        del expected.endpoints[id_of("db")]
    assert replace(made, source=None) == expected


def test_of_endpoints_that_are_coming_a_narrow_copy_has_those_asked_for():
    world = blue_on_two_hosts()
    ids = [world.endpoint(name, BLUE, A, "10.1.0.9") for name in "abc"]
    view = replace(
        world.view(),
        pending_attaches={id_: (world.endpoints.pop(id_), world.attachments.pop(id_)) for id_ in ids},
    )
    narrow = view.narrow(ids[1:])
    assert narrow.endpoints.keys() == narrow.attachments.keys() == {*ids[1:]}
