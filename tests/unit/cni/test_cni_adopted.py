"""DEL and CHECK of an endpoint whose runtime's name was lost."""

import pytest

from meshd.endpoints.adopt import adopt
from meshd.model import Key, Kind
from meshd.networks import networks
from meshd.networks.update import changed
from meshd.plan import recovered
from meshd.state.networks.request import NetworkRequest
from tests.unit.cni.cni_calls import address_dump, link_answer
from tests.unit.cni.test_cni_operations import host, mine, runtime, world
from tests.unit.cni.test_cni_operations_check import attached

__all__ = ["host", "runtime", "world"]
BLUE = b'{"cniVersion":"1.1.0","name":"blue","type":"meshd"}'


async def adopted(host, runtime):
    """Attach a container, lose its attachment and adopt it; return what ADD answered."""
    told, _ = await attached(host, runtime)
    (id_,) = host.attachments
    host.store.drop(Key(Kind.ATTACHMENT, id_))
    del host.attachments[id_]
    await adopt(host)
    return told


async def test_a_check_finds_an_adopted_endpoint_and_from_then_on_gc_does_too(host, runtime):
    told = await adopted(host, runtime)
    assert await runtime.call("CHECK", {"prevResult": told}) is None
    await runtime.call("GC", {"cni.dev/valid-attachments": []})
    assert mine(host) == []


@pytest.mark.parametrize("other", ["", "mac", "address", "network"])
async def test_a_del_detaches_the_adopted_endpoint_that_is_in_its_namespace_and_no_other(
    host, runtime, other
):
    await adopted(host, runtime)
    await networks.create_network(host, NetworkRequest("red"))
    assert (await runtime.raw("DEL", BLUE))[0][0] == b"a", "the executable is to look"
    runtime.turn = 2
    if other == "mac":
        runtime.link = link_answer(b"\2other")
    if other == "address":
        runtime.addresses = address_dump((bytes((10, 1, 0, 99)), 24))
    await runtime.call("DEL", {"network": "red" if other == "network" else "blue"})
    assert len(mine(host)) == (1 if other else 0)


@pytest.mark.parametrize("name_lost", [False, True])
async def test_a_del_for_a_network_that_nobody_knows_finds_only_one_that_has_lost_its_name(
    host, runtime, name_lost
):
    await adopted(host, runtime)
    blue = networks.resolve(host, "blue")
    await host.commit([changed(host, blue, name=recovered.name(blue.id) if name_lost else "red")])
    runtime.turn = 2
    await runtime.call("DEL", {"network": "blue"})
    assert len(mine(host)) == (0 if name_lost else 1)


async def test_a_del_is_answered_at_once_where_the_adopted_endpoint_was_claimed_or_has_gone(host, runtime):
    told = await adopted(host, runtime)
    another = b'{"cniVersion":"1.1.0","name":"other","type":"meshd","network":"blue"}'
    await runtime.call("CHECK", {"prevResult": told})
    assert (await runtime.raw("DEL", another))[0][0] != b"a"
    await runtime.call("DEL", {})
    assert (await runtime.raw("DEL", another))[0][0] != b"a"
