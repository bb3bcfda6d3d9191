"""A container that its runtime names gets its former address, and other endpoints avoid that address."""

from functools import partial

import pytest
import trio.testing
from msgspec.structs import replace

from meshd.config import COOLDOWN_S
from meshd.core.state.store import Change
from meshd.features.addresses import former
from meshd.features.endpoints.detach import detach, release_from_earlier_boots
from meshd.features.endpoints.request import RequestingContainer
from meshd.features.networks import networks
from meshd.model import ContainerRef, Kind, text_ip
from tests.support.attaching import ask, made
from tests.support.world import World, attach
from tests.unit.runtimes.cni.cni_calls import Runtime

PODMAN = {"meshd/netavark": {}}


async def start(host, name, *, restartable=True, **more):
    container = ContainerRef("cni", f"id of {name}", name, restartable, automatic=True)
    formers = host.features.addresses.former_addresses.of(
        networks.find_by_name_or_id(host, "blue").id, container, "eth0"
    )
    cookie = int.from_bytes(host.entropy(4), "big") + 1
    request = ask(cookie=cookie, boot="", name=name, **more)
    return await attach(host, request, requester=RequestingContainer(container, formers))


async def ran(host, name, **more):
    """Start and stop a container, and return the address that it had."""
    found = await start(host, name, **more)
    await detach(host.features.endpoints.ctx, found.id)
    return text_ip(found.endpoint.ips[0])


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_containers_get_their_addresses_and_macs_back_after_a_power_cut(driver):
    (host,) = World().hosts
    await made(host, driver=driver)
    before = {name: (await start(host, name)).endpoint for name in "abc"}
    host.boot_id = "next"
    await release_from_earlier_boots(host, host.features.addresses.former_addresses)
    for name in "cab":
        after = (await start(host, name)).endpoint
        assert (after.ips, after.mac) == (before[name].ips, before[name].mac)


async def test_a_stopped_containers_address_is_assigned_last_and_its_next_holder_inherits_nothing():
    world = World()
    (host,) = world.hosts
    await made(host, subnet="10.1.0.0/29")
    db = await start(host, "db", labels={"role": "db"}, aliases=("sql",))
    await detach(host.features.endpoints.ctx, db.id)
    for number in range(12):
        world.time += COOLDOWN_S / 2
        assert await ran(host, f"job{number}", restartable=False) != "10.1.0.2"
    *_, heir = [await start(host, name) for name in "abcde"]
    assert heir.endpoint.ips == db.endpoint.ips
    assert (heir.endpoint.labels, heir.endpoint.aliases) == ((), ())
    assert heir.id != db.id
    assert heir.endpoint.mac != db.endpoint.mac
    await detach(host.features.endpoints.ctx, heir.id)
    assert await ran(host, "db") == "10.1.0.2"


async def test_a_container_whose_address_is_taken_gets_another_and_keeps_that():
    (host,) = World().hosts
    await made(host)
    first = await ran(host, "db")
    other = await attach(host, ask(ips=(first,)))
    second = await ran(host, "db")
    await detach(host.features.endpoints.ctx, other.id)
    assert first != second == await ran(host, "db")


@pytest.mark.parametrize("reachable", [True, False])
async def test_an_address_that_has_moved_to_another_host_is_fetched_if_possible(reachable):
    world = World(2)
    one, two = world.hosts
    await made(one)
    first = await ran(one, "db")
    await detach(two.features.endpoints.ctx, (await attach(two, ask(ips=(first,)))).id)
    if not reachable:
        world.down.add(two.me)
    assert (await ran(one, "db") == first) == reachable


async def test_another_host_gets_kept_addresses_only_when_no_others_are_free():
    world = World(2)
    one, two = world.hosts
    await made(one, subnet="10.1.0.0/28")
    kept = await ran(one, "db", ips=("10.1.0.5",))
    world.time += COOLDOWN_S
    got = [text_ip((await attach(two, ask(cookie=number))).endpoint.ips[0]) for number in range(1, 14)]
    assert got[-1] == kept


async def test_a_host_does_not_collect_blocks_for_containers_that_never_return():
    world = World(2)
    one, two = world.hosts
    network = await made(one, subnet="10.1.0.0/27")
    await one.features.networks.grant_requests.block(two.me, network.id, 1)
    grants = len([*one.store.all(Kind.GRANT)])
    for number in range(40):
        world.time += COOLDOWN_S
        await ran(one, f"job{number}")
    assert len([*one.store.all(Kind.GRANT)]) == grants


async def test_the_records_are_bounded_and_those_of_containers_that_cannot_return_go_first(monkeypatch):
    monkeypatch.setattr(former, "REMEMBERED_MAX", 3)
    (host,) = World().hosts
    network = await made(host)

    def remembered():
        return {each.body.container.name for each in host.store.live(Kind.FORMER_ADDRESS)}

    await ran(host, "db")
    for number in range(5):
        await ran(host, f"pod{number}", restartable=False)
    assert remembered() == {"db", "pod3", "pod4"}
    for name in "abc":
        await ran(host, name)
    assert remembered() == {*"abc"}
    assert len(host.usage.of(network.id).kept) == 3


async def test_a_host_that_loads_the_records_from_disk_keeps_the_addresses():
    (host,), (rebooted,) = World().hosts, World().hosts
    await made(host)
    await ran(host, "a")
    address = await ran(host, "b")
    for item in host.store.everything():
        if item.kind != Kind.ENDPOINT:  # tombstones are collected
            rebooted.store.merge(item)
            rebooted.update_tables(Change(item.key, item, None), 0.0)
            rebooted.hooks.index(Change(item.key, item, None))
    assert await ran(rebooted, "new") == "10.1.0.4"
    assert await ran(rebooted, "b") == address


@pytest.mark.parametrize(
    ("config", "first", "second", "same"),
    [
        ({}, ("c1", ""), ("c1", ""), True),
        (PODMAN, ("c1", "K8S_POD_NAME=web"), ("c2", "K8S_POD_NAME=web"), True),
        (PODMAN, ("c1", "K8S_POD_NAME=web"), ("c1", "K8S_POD_NAME=renamed"), True),
        (PODMAN, ("c1", "K8S_POD_NAME=web"), ("c2", "K8S_POD_NAME=db"), False),
        ({}, ("c1", "K8S_POD_UID=u1"), ("c2", "K8S_POD_UID=u1"), True),
        ({}, ("c1", "K8S_POD_NAME=a;K8S_POD_UID=u1"), ("c2", "K8S_POD_NAME=a;K8S_POD_UID=u2"), False),
        ({}, ("c1", "NOMAD_JOB_ID=web"), ("c2", "NOMAD_JOB_ID=web"), False),
    ],
)
async def test_each_cni_runtime_has_its_own_notion_of_the_same_container(
    nursery, tmp_path, config, first, second, same
):
    world = World()
    world.nursery = nursery
    await made(world.hosts[0])
    runtime, got = Runtime(world.hosts[0], tmp_path), []
    for container, args in (first, second):
        got.append((await runtime.call("ADD", config, container=container, args=args))["ips"])
        await runtime.call("DEL", config, container=container, args=args)
    assert (got[0] == got[1]) == same


@pytest.mark.parametrize("sign", ["returned", "ran long"])
async def test_podmans_one_off_containers_do_not_displace_a_stopped_one(nursery, tmp_path, sign):
    world = World()
    world.nursery = nursery
    await made(world.hosts[0], subnet="10.1.0.0/29")
    runtime = Runtime(world.hosts[0], tmp_path)

    async def run(name, seconds=1):
        call = partial(runtime.call, config=PODMAN, container=name, args=f"K8S_POD_NAME={name}")
        ips = (await call("ADD"))["ips"]
        world.time += seconds
        await call("DEL")
        world.time += COOLDOWN_S
        return ips

    if sign == "returned":
        await run("db")
    kept = await run("db", 1 if sign == "returned" else 3600)
    assert kept not in [await run(f"job{number}") for number in range(8)]


@pytest.mark.parametrize("heard", ["all", "no tombstone", "not reused"])
async def test_other_hosts_delete_the_flows_of_an_address_before_or_when_it_is_reused(nursery, heard):
    world = World(3)
    one, two, idle = world.hosts
    await made(one)
    await attach(two, ask())
    db = await start(one, "db")
    forgotten = {two.me: [], idle.me: []}
    for host in (two, idle):
        host.kernel.forget_connections = lambda changes, me=host.me: forgotten[me].extend(
            changes.released_ips
        )
    world.nursery, world.gossip = nursery, heard != "no tombstone"
    await detach(one.features.endpoints.ctx, db.id)
    world.time, world.gossip = world.time + 1, True
    if heard == "not reused":
        for host in (two, idle):
            await host.features.endpoints.stale_flows.delete()
    else:
        await start(one, "db")
    await trio.testing.wait_all_tasks_blocked()
    assert forgotten == {two.me: [*db.endpoint.ips], idle.me: []}


async def test_an_interface_whose_record_is_rebuilt_keeps_its_flows():
    one, two = World(2).hosts
    await made(one)
    await attach(two, ask())
    db = await start(one, "db")
    forgotten = []
    two.kernel.forget_connections = forgotten.append
    record = one.store.get(Kind.ENDPOINT, db.id)
    await detach(one.features.endpoints.ctx, db.id)
    two.take(replace(record, id=b"r" * 16, seq=record.seq + 9))
    await two.features.endpoints.stale_flows.delete()
    assert (b"r" * 16 in two.endpoints, forgotten) == (True, [])
