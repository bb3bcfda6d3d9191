"""A service that was created on both sides of a partition keeps one address, and the other is reported."""

import pytest

from meshd.features.conflicts.lostaddresses import CHANGED, KEPT_MS
from meshd.features.endpoints.detach import detach
from meshd.features.services import manage
from meshd.features.services.model import records
from meshd.features.services.model.spec import ServiceRequest
from meshd.model import Kind, text_ip
from tests.support.attaching import ask, made
from tests.support.world import World, attach

LABEL = records.SettingsSource("api 80:80/tcp")


async def create(host, source=records.OPERATOR):
    services = host.features.services
    outcome = await manage.create(services.ctx, ServiceRequest("blue", "api", ("80",)), source)
    return services.service_table[outcome.id]


async def with_callers():
    world = World(3)
    await made(world.hosts[0])
    for host in world.hosts:
        await attach(host, ask(name=f"on-{host.name}"))
    return world


async def created_twice(source=records.OPERATOR, apart_s=60):
    """Return a healed world in which the first two hosts have lost the address, and both services."""
    world = await with_callers()
    world.cut_off.add(world.hosts[2].me)
    lost = await create(world.hosts[0], source)
    world.time += apart_s
    kept = await create(world.hosts[2], source)
    world.heal()
    world.time += 1
    return world, lost, kept


async def told(host):
    await host.features.conflicts.lost_addresses.review()
    return "".join(alarm.text for alarm in host.alarms.active() if alarm.kind is CHANGED)


@pytest.mark.parametrize("source", [records.OPERATOR, LABEL])
async def test_each_host_of_the_losing_side_warns_until_its_callers_restart(source, autojump_clock):
    world, lost, kept = await created_twice(source)
    assert not await told(world.hosts[2])
    for host in world.hosts[:2]:
        assert f"blue/api from {text_ip(lost.ips[0])} to {text_ip(kept.ips[0])}" in await told(host)
        assert f"(on-{host.name})" in await told(host)
        await detach(host.features.endpoints.ctx, *host.attachments)
        await attach(host, ask(name=f"on-{host.name}"))
        assert not await told(host)


async def test_labels_that_race_on_connected_hosts_raise_no_alarm(autojump_clock):
    world, _, _ = await created_twice(LABEL, apart_s=0.1)
    assert not await told(world.hosts[0])


async def test_a_service_that_is_removed_and_created_again_on_purpose_raises_no_alarm(autojump_clock):
    world = await with_callers()
    one, two, _ = world.hosts
    await create(one)
    world.cut_off.add(two.me)
    await manage.remove(one.features.services.ctx, "api")
    await create(one)
    world.heal()
    assert await told(one) == await told(two) == ""


async def test_a_dismissed_address_is_kept_for_a_week(autojump_clock):
    world, lost, _ = await created_twice()
    one = world.hosts[0]
    assert await one.features.conflicts.lost_addresses.dismiss() == 1
    assert not await told(one)
    assert lost.index in one.usage.of(lost.network).kept
    world.time += KEPT_MS / 1000
    assert not await told(one)
    assert lost.index not in one.usage.of(lost.network).kept
    assert [*one.store.all(Kind.LOST_ADDRESS)] == []


async def test_a_removed_services_address_is_not_the_first_to_be_reused_after_a_restart(autojump_clock):
    world = await with_callers()
    one = world.hosts[0]
    service = await create(one)
    await manage.remove(one.features.services.ctx, "api")
    assert (await create(world.restart(one))).ips != service.ips
