"""A copy of a view is for another thread: nothing that the daemon does afterwards shows in it."""

import copy

import pytest
from msgspec.structs import replace

from meshd.model import Bridge
from tests.plan_world import BLUE, LAN, A, blue_on_two_hosts, id_of


@pytest.mark.parametrize("narrow", [False, True])
def test_snapshot_includes_pending_attaches_and_is_unaffected_by_later_changes(narrow):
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


def test_partial_snapshot_includes_only_the_requested_pending_attaches():
    world = blue_on_two_hosts()
    ids = [world.endpoint(name, BLUE, A, "10.1.0.9") for name in "abc"]
    view = replace(
        world.view(),
        pending_attaches={id_: (world.endpoints.pop(id_), world.attachments.pop(id_)) for id_ in ids},
    )
    narrow = view.narrow(ids[1:])
    assert narrow.endpoints.keys() == narrow.attachments.keys() == {*ids[1:]}
