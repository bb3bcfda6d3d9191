"""Which record of a Compose service's data wins, and which containers it makes second copies."""

import pytest
from msgspec.structs import replace

from meshd.core.state import compose
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Conflict
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network
from meshd.model import RecordedMount
from meshd.runtimes.docker.compose import datalocations
from meshd.runtimes.docker.helper.engine import ContainerFacts
from meshd.system.http.route import RequestContext
from tests.support.api_site import Site
from tests.support.cluster import BOOT
from tests.support.world import World, attach


async def record(host, source="rows", *, confirmed=False):
    host.world.time += 1
    body = datalocations.ComposeDataRequest("db", host.name, (RecordedMount("/data", source),), confirmed)
    await datalocations._record_compose_data(host, RequestContext(None, "shop"), body)


def holders(world):
    return {each.host for host in world.hosts for each in datalocations.list_locations(host, "shop")}


async def test_the_earlier_of_two_first_deployments_wins():
    world = World(2)
    one, two = world.hosts
    world.cut_off.add(two.me)
    await record(one)
    await record(two)
    await record(two, "more")
    world.heal()
    assert holders(world) == {"host1"}
    with pytest.raises(Conflict, match="is on host1"):
        await record(two)


async def test_a_move_outranks_later_updates_by_the_host_that_is_cut_off():
    world = World(2)
    one, two = world.hosts
    await record(one)
    world.cut_off.add(one.me)
    await record(two, confirmed=True)
    await record(one, "more", confirmed=True)
    world.heal()
    world.restart(one)
    assert holders(world) == {"host2"}


async def test_a_forgotten_service_can_be_deployed_anywhere():
    site = Site(2)
    one, two = site.world.hosts
    await record(one, confirmed=True)
    for removed in (True, False):
        assert await site.ask("DELETE", "/v1/compose/shop?service=db") == (200, {"removed": removed})
    await record(two)
    assert holders(site.world) == {"host2"}


@pytest.mark.parametrize(("hardware", "is_same"), [(b"", True), (b"other", False)])
async def test_a_new_identity_keeps_the_data_only_on_the_same_machine(hardware, is_same):
    one, two = World(2).hosts
    await record(one)
    two.hosts[two.me] = replace(two.hosts[one.me], hardware=hardware)
    assert two.data_locations.is_on(two.data_locations["shop", "db"], two.me) is is_same


@pytest.mark.parametrize(
    ("labels", "is_copy"),
    [({}, True), ({compose.ONE_OFF: "True"}, False), ({compose.PROJECT: "wiki"}, False)],
)
async def test_a_second_copy_is_disconnected_and_reported_until_the_data_moves_to_it(labels, is_copy):
    one, two = World(2).hosts
    await create_network(one, NetworkRequest("blue"))
    labels = {compose.PROJECT: "shop", compose.SERVICE: "db"} | labels
    await attach(two, AttachRequest("blue", Netns(7, BOOT), "eth0", labels=labels))
    for holder, expected in ((one, is_copy), (two, False)):
        await record(holder, confirmed=True)
        guard = two.features.docker.second_copies.get()
        guard.review()
        assert bool(guard.ruleset.wanted()) is expected
        assert ("compose-second-copy" in two.alarms) is expected


async def test_what_docker_last_said_of_a_container_raises_no_alarm_while_docker_is_down():
    one, two = World(2).hosts
    await record(one)
    docker = two.features.docker
    names = (docker.load()).container_names
    labels = {compose.PROJECT: "shop", compose.SERVICE: "db", "meshd.service": "5432"}
    await names._describe([ContainerFacts("", labels=labels, container="id", running="shop-db-1")])
    guard = docker.second_copies.get()
    both = {"compose-second-copy", "docker-labels"}
    for trouble, expected in (("", both), ("Connection refused", set()), ("", both)):
        names.proxies.trouble = trouble
        guard.review()
        await docker._review_names_and_alarms()
        assert {*two.alarms} == expected
