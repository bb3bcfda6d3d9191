"""A removed network keeps only its records. Resident memory is measured by tests/bench/bench_churn.py."""

import gc
from collections import Counter

import pytest

from meshd.core.state.addresses.grants import _AddressSpace
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.usage import NetworkIndexUsage
from meshd.errors import NotFound
from meshd.features.endpoints.detach import detach
from meshd.features.networks.networks import find_by_name_or_id
from meshd.features.networks.removal import keep_if_in_use, remove_network
from meshd.features.policy.model.decide import Policy
from meshd.features.policy.model.records import PoliciesByNetwork
from meshd.model import FIRST_LOCAL_KIND, Kind
from meshd.system.agent import cluster
from meshd.system.agent.hooks import Hooks
from tests.support import churn
from tests.support.attaching import ask, made
from tests.support.world import World, attach

DERIVED = (_AddressSpace, AddressLayout, NetworkIndexUsage, Policy)


def count_derived():
    gc.collect()
    return Counter(type(each).__name__ for each in gc.get_objects() if type(each) in DERIVED)


def free(world):
    for host in world.hosts:
        host.free_removed_networks()


def contents(host, network):
    """Count the isolations, rules and services that a host's features know on a network."""
    policy = host.features.policy.policies.of(network)
    return len(policy.isolations), len(policy.rules), len(policy.services)


async def filled(world):
    blue = await made(world.hosts[0])
    await churn.fill(world.hosts[0], "blue")
    return blue


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_removed_networks_leave_no_derived_objects(driver, monkeypatch):
    monkeypatch.setattr(cluster, "REMOVALS_CACHED", 1)
    monkeypatch.setattr("meshd.core.state.store.TOMBSTONES_MIN", 0)
    monkeypatch.setattr("meshd.features.endpoints.detach.TOMBSTONES_MIN", 0)
    world = World(2)

    async def count_after(numbers):
        for number in numbers:
            await churn.network(world, number, driver)
        for host in world.hosts:
            await host.writer.garbage_collect_tombstones()
        free(world)
        return count_derived()

    few = await count_after(range(2))
    assert await count_after(range(2, 8)) - few == Counter()


async def test_freeing_a_removed_network_changes_no_record():
    world = World(2)
    one = world.hosts[0]
    await churn.network(world, 0)
    records = [*one.store.everything()]
    digest = one.store.digest
    one.free_removed_networks()
    assert [*one.store.everything()] == records
    assert one.store.digest == digest


async def test_a_restarted_host_builds_no_tables_for_a_removed_network():
    world = World(1)
    (one,) = world.hosts
    removed = await filled(world)
    await remove_network(one, "blue")
    live = await made(one, "green", subnet="10.2.0.0/24")
    await churn.fill(one, "green")
    indexed = []

    restarted = world.restart(one)
    restarted.add_hooks(Hooks(index={Kind.RULE: indexed.append}))

    assert [*restarted.features.policy.policies.networks] == [live.id]
    assert [change.body.network for change in indexed] == [live.id]
    assert removed.id not in restarted.grants._spaces
    assert removed.id not in restarted.usage._networks


async def test_a_removed_network_keeps_its_policy_while_it_has_an_endpoint():
    world = World(2)
    one, two = world.hosts
    blue = await filled(world)
    world.cut_off.add(two.me)
    await attach(two, ask())
    await remove_network(one, "blue")
    world.heal()
    free(world)
    assert blue.id not in two.networks
    assert contents(two, blue.id) == (1, 1, 1)
    assert contents(world.restart(two), blue.id) == (1, 1, 1)


async def test_a_removed_network_keeps_its_policy_during_an_attach():
    world = World(2)
    one, two = world.hosts
    blue = await filled(world)
    with two.locks.attaching(blue.id, "blue", b"e" * 16):
        await remove_network(one, "blue")
        free(world)
        assert contents(two, blue.id) == (1, 1, 1)
    free(world)
    assert contents(two, blue.id) == (0, 0, 0)


async def test_a_restored_network_regains_its_policy_services_and_address_blocks():
    world = World(2)
    one, two = world.hosts
    blue = await filled(world)
    service = one.features.services.service_table.named(blue.id, "web")
    world.cut_off.add(two.me)
    await attach(two, ask())
    await two.features.policy.editor.allow("blue", "web", "cache", [])
    blocks = [*one.grants.blocks(blue.id)]
    await remove_network(one, "blue")
    free(world)
    assert contents(one, blue.id) == (0, 0, 0)
    assert service.index not in one.usage.of(blue.id).holders

    world.heal()
    assert await keep_if_in_use(two, blue)

    assert contents(one, blue.id) == (1, 2, 1)
    assert one.features.services.service_table.named(blue.id, "web") == service
    assert service.index in one.usage.of(blue.id).holders
    assert [*one.grants.blocks(blue.id)] == blocks


@pytest.mark.parametrize("restarted", [False, True], ids=["running", "restarted"])
async def test_a_host_that_returns_with_old_live_records_revives_nothing(restarted, monkeypatch):
    monkeypatch.setattr("meshd.core.state.store.TOMBSTONES_MIN", 0)
    world = World(2)
    one, two = world.hosts
    blue = await filled(world)
    attached = await attach(one, ask())
    old = [item for item in two.store.everything() if item.kind < FIRST_LOCAL_KIND]
    wanted = {Kind.NETWORK, Kind.GRANT, Kind.ENDPOINT, Kind.SERVICE, Kind.RULE, Kind.ISOLATION}
    assert wanted <= {item.kind for item in old if not item.dead}
    world.cut_off.add(two.me)
    await detach(one.features.endpoints.ctx, attached.id)
    await remove_network(one, "blue")
    await one.writer.garbage_collect_tombstones()
    assert one.store.get(Kind.ENDPOINT, attached.id) is None
    free(world)
    world.time += 180 * 24 * 3600
    if restarted:
        one = world.restart(one)

    for item in old:
        one.take(item)
    world.heal()
    free(world)

    for host in (one, two):
        with pytest.raises(NotFound):
            find_by_name_or_id(host, "blue")
        assert not host.endpoints
        assert not host.features.services.service_table
        assert contents(host, blue.id) == (0, 0, 0)


def test_a_policy_that_was_empty_for_a_while_is_still_updated_for_its_holder():
    policies, network = PoliciesByNetwork(), b"n" * 16
    policies.put_service(network, "web", "first")
    held = policies.of(network)
    policies.put_service(network, "web", None)
    assert not policies.networks
    policies.put_service(network, "web", "second")
    assert held.services == {"web": "second"}
