"""What an endpoint whose container is gone has, and somebody else asks for."""

import os
from contextlib import asynccontextmanager

import pytest
import trio
from msgspec.structs import replace

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Conflict, InUse
from meshd.features.endpoints.reclaim import RELEASE, endpoints_of_dead_containers, reclaim_and_retry
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.features.networks.removal import remove_network
from meshd.model import Kind, Rank
from tests.support.cluster import BOOT
from tests.support.world import World
from tests.support.world import attach as attach_once

ASKED = {
    "port": {"published": ("8080:80",)},
    "address": {"ips": ("10.1.0.9",)},
    "two addresses": {"ips": ("10.1.0.9", "fd00:1::7")},
    "MAC": {"mac": "02:00:00:00:00:09"},
    "all of them": {"published": ("8080:80",), "ips": ("10.1.0.9",), "mac": "02:00:00:00:00:09"},
}

NOBODYS_PID = 2**22  # PID_MAX_LIMIT: all are below


async def host_with(subnet="10.1.0.0/24", driver="overlay"):
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", driver, (subnet, "fd00:1::/64")))
    return host


async def attach(host, request):
    return await reclaim_and_retry(host.features.endpoints.ctx, lambda: attach_once(host, request))


def ask(cookie, **asked):
    return AttachRequest("blue", Netns(cookie, BOOT, "/ns"), **asked)


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
@pytest.mark.parametrize("what", ASKED)
async def test_a_service_that_was_killed_gets_back_what_it_had_at_once(what, driver):
    host = await host_with(driver=driver)
    found = await attach(host, ask(7, **ASKED[what]))
    with pytest.raises(InUse):
        await attach(host, ask(8, **ASKED[what]))
    assert found.id in host.endpoints
    host.kernel.links.pop(found.attachment.host_if)
    again = await attach(host, ask(8, **ASKED[what]))
    assert [*host.attachments] == [again.id]


async def test_several_that_are_gone_stand_in_the_way_of_one():
    host = await host_with()
    for number in (1, 2, 3):
        found = await attach(host, ask(number, published=(f"808{number}:80",)))
        host.kernel.links.pop(found.attachment.host_if)
    again = await attach(host, ask(8, published=("8081-8083:80-82",)))
    assert [*host.attachments] == [again.id]


async def test_a_full_network_has_the_addresses_of_those_that_are_gone():
    host = await host_with("10.1.0.0/30")
    found = await attach(host, ask(7))
    with pytest.raises(Exception, match="is full"):
        await attach(host, ask(8))
    host.kernel.links.pop(found.attachment.host_if)
    await attach(host, ask(8))


async def test_who_is_in_nobodys_way_keeps_what_it_had():
    """It may be on its way back: housekeeping gives it time."""
    host = await host_with()
    restarted = await attach(host, ask(7, ips=("10.1.0.9",)))
    lives = await attach(host, ask(8, published=("8080:80",)))
    host.kernel.links.pop(restarted.attachment.host_if)
    await attach(host, ask(9))
    with pytest.raises(Conflict, match="port 8080"):
        await attach(host, ask(10, published=("8080:80",)))
    assert {restarted.id, lives.id} < {*host.attachments}


async def test_a_network_goes_with_endpoints_that_are_gone_but_not_with_one_that_is_there():
    host = await host_with()
    ended, lives = [await attach(host, ask(number)) for number in (7, 8)]
    host.kernel.links.pop(ended.attachment.host_if)
    with pytest.raises(Conflict, match="has 2 endpoints"):
        await reclaim_and_retry(host.features.endpoints.ctx, lambda: remove_network(host, "blue"))
    assert {*host.attachments} == {ended.id, lives.id}
    host.kernel.links.pop(lives.attachment.host_if)
    await reclaim_and_retry(host.features.endpoints.ctx, lambda: remove_network(host, "blue"))
    assert not host.attachments


@asynccontextmanager
async def attaching_for_one_that_was_killed(host, **asked):
    """Its end comes to light only once the endpoint stands."""
    commit = host.writer.commit

    async def commit_slowly(items, *more):
        if any(item.kind == Kind.ATTACHMENT for item in items):
            host.writer.commit = commit
            await trio.sleep(1)
        await commit(items, *more)
        if host.writer.commit == commit:
            host.kernel.links.clear()  # with the container that it was for

    async with trio.open_nursery() as nursery:
        host.writer.commit = commit_slowly
        nursery.start_soon(attach, host, ask(7, **asked))
        await trio.testing.wait_all_tasks_blocked()
        yield


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
@pytest.mark.parametrize("what", ASKED)
async def test_what_is_being_made_for_a_caller_that_was_killed_is_waited_for(what, driver, autojump_clock):
    host = await host_with(driver=driver)
    async with attaching_for_one_that_was_killed(host, **ASKED[what]):
        again = await attach(host, ask(8, **ASKED[what]))
    assert [*host.attachments] == [again.id]


async def test_a_network_is_removed_once_the_attach_of_a_caller_that_was_killed_has_ended(autojump_clock):
    host = await host_with()
    async with attaching_for_one_that_was_killed(host):
        await reclaim_and_retry(host.features.endpoints.ctx, lambda: remove_network(host, "blue"))
    assert not host.attachments


async def test_a_device_that_its_caller_never_took_into_the_container_holds_nothing():
    host = await host_with()
    asked = {"ips": ("10.1.0.9",), "published": ("8080:80",)}
    found = await attach_once(host, ask(7, **asked), caller=os.getpid())
    with pytest.raises(InUse):
        await attach(host, ask(8, **asked))
    host.locks.callers[found.id] = NOBODYS_PID
    host.kernel.moved.add(found.attachment.peer_if)
    with pytest.raises(InUse):
        await attach(host, ask(8, **asked))
    host.kernel.moved.clear()
    again = await attach(host, ask(8, **asked))
    assert [*host.attachments] == [again.id]


async def test_a_caller_that_the_daemon_may_not_signal_has_not_ended(monkeypatch):
    """Callers are root, and the daemon is not."""

    def denied(*_):
        raise PermissionError

    host = await host_with()
    found = await attach_once(host, ask(7, published=("8080:80",)), caller=os.getpid())
    monkeypatch.setattr(os, "kill", denied)
    with pytest.raises(InUse):
        await attach(host, ask(8, published=("8080:80",)))
    assert [*host.attachments] == [found.id]


async def test_who_was_killed_before_it_took_the_device_does_not_bind_the_next_to_its_flags():
    host = await host_with()
    found = await attach(host, ask(7, published=("8080:80",)))
    with pytest.raises(Conflict, match="publish is 8080:80/tcp"):
        await attach(host, ask(7, published=("8081:80",)))
    host.locks.left.add(found.id)
    again = await attach(host, ask(7, published=("8081:80",)))
    assert [*host.attachments] == [again.id]


async def test_a_device_that_a_runtime_has_put_back_holds_nothing():
    host = await host_with()
    found = await attach(host, ask(7, published=("8080:80",)))
    host.locks.left.add(found.id)
    again = await attach(host, ask(8, published=("8080:80",)))
    assert [*host.attachments] == [again.id]


async def test_neither_the_host_itself_nor_an_endpoint_that_is_not_here_counts_as_gone():
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", host_access=True))
    found = await attach(host, ask(7))
    host.kernel.links.clear()
    assert await endpoints_of_dead_containers(host, [*host.attachments, b"?" * 16]) == {found.id}


async def test_a_full_network_makes_way_although_other_containers_run():
    host = await host_with("10.1.0.0/29")
    ended, *running = [await attach(host, ask(cookie)) for cookie in range(1, 6)]
    host.kernel.links.pop(ended.attachment.host_if)
    new = await attach(host, ask(8))
    assert {*host.attachments} == {each.id for each in (*running, new)}


async def test_nothing_is_tried_again_where_the_holder_could_not_be_released():
    host = await host_with()
    found = await attach(host, ask(7))
    host.kernel.links.clear()
    del host.endpoints[found.id]
    errors = [InUse("taken", "", [found.id])]

    async def attempt():
        raise errors.pop()

    with pytest.raises(InUse):
        await reclaim_and_retry(host.features.endpoints.ctx, attempt)


async def test_only_the_holder_makes_way_whoever_else_runs_or_is_gone():
    host = await host_with()
    holder, ended, lives = [await attach(host, ask(n, published=(f"808{n}:80",))) for n in (1, 2, 3)]
    for each in (holder, ended):
        host.kernel.links.pop(each.attachment.host_if)
    new = await attach(host, ask(8, published=("8081:80",)))
    assert {*host.attachments} == {ended.id, lives.id, new.id}


async def test_all_are_gone_whose_link_ended_or_whose_device_nobody_will_take():
    host = await host_with()
    _, ended, left, killed = [await attach(host, ask(cookie)) for cookie in range(1, 5)]
    del host.kernel.links[ended.attachment.host_if]
    host.locks.left.add(left.id)
    host.locks.callers[killed.id] = NOBODYS_PID
    assert await endpoints_of_dead_containers(host, host.attachments) == {
        ended.id,
        left.id,
        killed.id,
    }


async def test_the_hint_about_an_address_on_a_failed_host_quotes_its_name_once():
    world = World(2)
    one, two = world.hosts
    await networks.create_network(one, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    await attach(two, ask(7, ips=("10.1.0.9",)))
    one.knows(two.me, Rank.FAILED, replace(one.members[two.me].facts, name="old box"))
    with pytest.raises(InUse) as refused:
        await attach(one, ask(8, ips=("10.1.0.9",)))
    assert refused.value.hint.endswith(": meshctl forget 'old box' --fenced")


@pytest.mark.parametrize("what", ["address", "two addresses", "MAC"])
async def test_another_host_gets_an_address_once_its_holders_host_confirms_the_end(
    what, nursery, autojump_clock
):
    world = World(2)
    one, two = world.hosts
    await networks.create_network(one, NetworkRequest("blue", "overlay", ("10.1.0.0/24", "fd00:1::/64")))
    old = await attach(one, ask(7, **ASKED[what]))
    world.nursery = nursery
    with pytest.raises(InUse):  # the container runs
        await attach(two, ask(8, **ASKED[what]))
    one.kernel.links.pop(old.attachment.host_if)
    handler = one.peers.handlers.pop(RELEASE.name)
    with pytest.raises(InUse):  # its host has an earlier version
        await attach(two, ask(8, **ASKED[what]))
    one.peers.handlers[RELEASE.name] = handler
    new = await attach(two, ask(8, **ASKED[what]))
    assert ([*one.attachments], [*one.endpoints.values()]) == ([], [new.endpoint])
