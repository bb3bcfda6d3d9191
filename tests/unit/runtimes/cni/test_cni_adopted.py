"""DEL, CHECK and GC of an endpoint whose runtime's name was lost."""

import pytest
from msgspec.structs import replace

from meshd.core.plan import recovered
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.endpoints.adopt import finish_adoptions
from meshd.features.networks import networks
from meshd.features.networks.update import build_updated_record
from meshd.model import Key, Kind
from tests.support.cni import attached, host, mine, runtime, world
from tests.unit.runtimes.cni.cni_calls import NETNS, address_dump, link_answer

__all__ = ["host", "runtime", "world"]
BLUE = b'{"cniVersion":"1.1.0","name":"blue","type":"meshd"}'


async def adopted(host, runtime):
    """Attach a container, lose its attachment and adopt it; return what ADD answered."""
    told, _ = await attached(host, runtime)
    (id_,) = host.attachments
    host.store.drop(Key(Kind.ATTACHMENT, id_))
    del host.attachments[id_]
    await finish_adoptions(host.features.endpoints.ctx)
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
    blue = networks.find_by_name_or_id(host, "blue")
    await host.writer.commit(
        [build_updated_record(host, blue, name=recovered.placeholder_name(blue.id) if name_lost else "red")]
    )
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


async def several(host, runtime):
    """Attach c0, c1 and c2; return their endpoints' ids."""
    for number in range(3):
        runtime.cookie += 1
        await runtime.call("ADD", container=f"c{number}")
    return [*host.attachments]


@pytest.mark.parametrize("which", range(3))
async def test_a_check_claims_its_own_among_several_by_any_of_its_addresses(host, runtime, which):
    ids = await several(host, runtime)
    for id_ in ids:
        host.store.drop(Key(Kind.ATTACHMENT, id_))
        del host.attachments[id_]
    await finish_adoptions(host.features.endpoints.ctx)
    endpoint = host.endpoints[ids[which]]
    runtime.link = link_answer(endpoint.mac)
    runtime.addresses = address_dump((bytes((192, 168, 9, 9)), 24), (endpoint.ips[1], 64))
    await runtime.code("CHECK", {"prevResult": {"cniVersion": "1.1.0"}})
    claimed = {id_: (at.owner, at.netns_path) for id_, at in host.attachments.items() if at.netns_path}
    assert claimed == {ids[which]: ("cni/blue/c1/eth0", NETNS)}


@pytest.mark.parametrize("gone", ["endpoints", "attachments"])
async def test_a_del_passes_over_an_adopted_endpoint_that_has_lost_one_of_its_records(host, runtime, gone):
    await adopted(host, runtime)
    del getattr(host, gone)[next(iter(host.attachments))]
    assert await runtime.call("DEL", {}) is None


@pytest.mark.parametrize(("listed", "stay"), [((), 0), (("new",), 2)])
async def test_gc_spares_what_runs_under_an_old_record_while_it_lists_a_container_without_one(
    host, runtime, listed, stay
):
    """A restored backup names c0 and c1. One of them was replaced by ``new``, which asked for its address."""
    *running, ended = await several(host, runtime)
    host.features.endpoints.adoption.inherited = dict(host.attachments)
    del host.kernel.links[host.attachments[ended].host_if]
    runtime.cookie += 1
    await runtime.call("ADD", container="later")
    valid = [{"containerID": name, "ifname": "eth0"} for name in listed]
    await runtime.call("GC", {"cni.dev/valid-attachments": valid})
    assert [*host.attachments] == running[:stay]


async def test_gc_spares_nothing_where_each_listed_container_has_a_record(host, runtime):
    first, *_ = await several(host, runtime)
    host.features.endpoints.adoption.inherited = dict(host.attachments)
    await runtime.call("GC", {"cni.dev/valid-attachments": [{"containerID": "c0", "ifname": "eth0"}]})
    assert [*host.attachments] == [first]


async def test_gc_does_not_spare_an_endpoint_that_was_attached_anew_since_the_start(host, runtime):
    await several(host, runtime)
    host.features.endpoints.adoption.inherited = {
        id_: replace(at, owner="cni/blue/old/eth0") for id_, at in host.attachments.items()
    }
    await runtime.call("GC", {"cni.dev/valid-attachments": [{"containerID": "new", "ifname": "eth0"}]})
    assert mine(host) == []


async def test_a_del_has_the_executable_look_only_once(host, runtime):
    await adopted(host, runtime)
    runtime.turn, runtime.link = 2, b""
    assert b"a" not in [tag for tag, _ in await runtime.raw("DEL", BLUE)]
    assert len(mine(host)) == 1
