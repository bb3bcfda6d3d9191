"""What housekeeping has an operator see to."""

import itertools

import msgspec
import pytest
import trio
import trio.testing

from meshd.config import VANISHED_GRACE_S
from meshd.core.node.sync_status import ALONE_S
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import KernelError
from meshd.features.endpoints.abandoned import UnfinishedAttachTracker
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.hosts.health import DISK, blocked_forwarding_alarm
from meshd.features.networks import networks
from meshd.model import Item, Kind, Rank, Version
from meshd.system.agent import housekeeping
from meshd.system.agent.activity import ActivityTracker
from meshd.system.agent.hooks import PeriodicJob
from meshd.system.agent.reports import ForeignDevicesChanged
from tests.support.cluster import BOOT
from tests.support.machine import ME, Life, Machine, blue_with_web
from tests.support.world import World, attach


@pytest.mark.usefixtures("inline_threads")
async def test_an_endpoint_that_peers_take_for_void_is_told_anew_but_not_before_their_news_is_here(
    tmp_path, autojump_clock
):
    """It may have ended in what this host has lost."""
    machine = Machine(tmp_path)
    machine.neighbour_limits, machine.links_exist = dict, lambda names: set()
    async with machine.daemon(Life()) as cluster, trio.open_nursery() as nursery:
        await blue_with_web(cluster)
        (web,) = cluster.endpoints
        nursery.start_soon(housekeeping.run, cluster.hooks.jobs, cluster.node.in_sync, cluster.activity)
        told = cluster.store.get(Kind.HOST, ME)
        version = told.version._replace(incarnation=told.version.incarnation + 1)
        raised = msgspec.structs.replace(told.body, floor=500)
        cluster.node.take_fetched(
            msgspec.structs.replace(told, version=version, body=raised), b"p" * 16, cluster.clock.now()
        )
        cluster.gossip.pump()
        await trio.sleep(ALONE_S / 2)
        assert cluster.store.get(Kind.ENDPOINT, web) is None
        await trio.sleep(ALONE_S)
        assert cluster.store.get(Kind.ENDPOINT, web).seq > 500
        nursery.cancel_scope.cancel()


@pytest.mark.usefixtures("inline_threads")
async def test_a_host_that_was_set_up_anew_gives_up_the_one_before_once_it_knows_what_others_know(
    tmp_path, autojump_clock
):
    machine, before = Machine(tmp_path), b"b" * 16
    machine.neighbour_limits = dict
    async with machine.daemon(Life()) as cluster, trio.open_nursery() as nursery:
        here = msgspec.structs.replace(cluster.hosts[ME], hardware=b"\2\0\0\0\0\1")
        await cluster.features.hosts.own_record.publish(here)
        facts = msgspec.structs.replace(cluster.members[ME].facts, session=before)
        for kind, rank, body in ((Kind.HOST, 0, here), (Kind.MEMBER, Rank.FAILED, facts)):
            cluster.node.take_fetched(
                Item(kind, before, Version(1, rank, before), body), before, cluster.clock.now()
            )
        cluster.gossip.pump()
        nursery.start_soon(housekeeping.run, cluster.hooks.jobs, cluster.node.in_sync, cluster.activity)
        await trio.sleep(ALONE_S / 2)
        assert cluster.forgotten.keys() == set()
        await trio.sleep(ALONE_S)
        assert cluster.forgotten.keys() == {before}
        nursery.cancel_scope.cancel()


async def attached(host):
    """Attach an endpoint whose device nobody has taken into the container yet."""
    return await attach(host, AttachRequest("blue", Netns(7, BOOT, "/ns"), ips=("10.1.0.9",)))


async def test_a_device_that_nobody_takes_into_the_container_is_given_time_whoever_had_its_address_before():
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    found, abandoned = await attached(host), UnfinishedAttachTracker(host.features.endpoints.ctx)
    assert await abandoned.find() == []
    host.world.time += VANISHED_GRACE_S
    for _ in range(2):  # its release may fail
        assert await abandoned.find() == [found.id]
    await detach(host.features.endpoints.ctx, found.id)
    assert (await attached(host)).id == found.id
    assert await abandoned.find() == []


def test_a_forward_chain_that_takes_no_accepts_is_named_with_what_opens_it():
    blocked = {("nft", f"accepts in {name}"): KernelError("shut", remedy=f"open {name}") for name in "ab"}
    assert blocked_forwarding_alarm({}) is None
    assert (
        blocked_forwarding_alarm(blocked).summary
        == "accepts in a are missing (meshctl diff has 1 more): shut"
    )
    assert blocked_forwarding_alarm(blocked).remedy == "open a"


@pytest.mark.parametrize("used, rest", [(0.0, 5.0), (0.005, 5.0), (0.02, 20.0), (3.0, 30.0)])
def test_a_round_that_takes_long_is_followed_by_a_longer_rest(used, rest):
    assert housekeeping.pause_after_round(used) == rest


async def test_a_device_that_was_seen_to_be_moved_is_not_asked_for_until_a_runtime_puts_it_back():
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    found, abandoned = await attached(host), UnfinishedAttachTracker(host.features.endpoints.ctx)
    host.kernel.moved.add(host.attachments[found.id].peer_if)
    for _ in range(2):
        assert await abandoned.find() == []
        host.world.time += VANISHED_GRACE_S
    host.kernel.moved.clear()
    assert await abandoned.find() == []
    host.locks.left.add(found.id)
    host.locks.callers[found.id] = 77
    assert (await abandoned.find(), host.locks.callers) == ([found.id], {found.id: 77})
    del host.attachments[found.id]
    await abandoned.find()
    assert (abandoned._moved, abandoned._since, host.locks.left, host.locks.callers) == (set(), {}, set(), {})


async def test_of_several_devices_each_is_followed_by_itself():
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    ids = [(await attach(host, AttachRequest("blue", Netns(n, BOOT, f"/ns{n}")))).id for n in range(1, 5)]
    abandoned = UnfinishedAttachTracker(host.features.endpoints.ctx)
    host.locks.callers.update(dict.fromkeys(ids, 77))
    host.kernel.moved.update(host.attachments[id_].peer_if for id_ in ids[:2])
    await abandoned.find()
    host.world.time += VANISHED_GRACE_S
    for _ in range(2):
        assert {*await abandoned.find()} == {*ids[2:]}
        host.kernel.moved.clear()
    for id_ in ids:
        del host.attachments[id_]
    await abandoned.find()
    assert (abandoned._moved, abandoned._since, host.locks.callers) == (set(), {}, {})


async def test_the_hosts_own_device_and_one_without_an_endpoint_are_not_asked_for():
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    found, abandoned = await attached(host), UnfinishedAttachTracker(host.features.endpoints.ctx)
    host.attachments[b"x" * 16] = host.attachments[found.id]
    host.attachments[found.id] = msgspec.structs.replace(host.attachments[found.id], netns_cookie=0)
    host.kernel.links_exist = None
    for _ in range(2):
        assert await abandoned.find() == []
        host.world.time += VANISHED_GRACE_S


def busy():
    return ActivityTracker(trio.current_time, ["an alarm"])


async def test_a_job_that_fails_is_retried_and_keeps_no_other_job_from_running(nursery, autojump_clock):
    done = []

    async def failing():
        done.append("failing")
        raise KernelError("no")

    nursery.start_soon(
        housekeeping.run,
        [PeriodicJob(failing), PeriodicJob(lambda: done.append("next"))],
        lambda now: True,
        busy(),
    )
    await trio.sleep(11)
    assert done == ["failing", "next"] * 2


async def test_a_job_waits_for_its_interval_and_for_the_peers(nursery, autojump_clock):
    slow, synced = [], []
    jobs = [
        PeriodicJob(lambda: slow.append(trio.current_time()), every_s=30),
        PeriodicJob(lambda: synced.append(trio.current_time()), needs_sync=True),
    ]
    nursery.start_soon(housekeeping.run, jobs, lambda now: now > 57, busy())
    await trio.sleep(68)
    assert (slow, synced) == ([30, 60], [60, 65])


async def test_only_rounds_that_are_expensive_twice_in_a_row_slow_the_jobs_down(
    nursery, autojump_clock, monkeypatch
):
    costs, cpu, times = iter([0, 1, 0, 1, 1]), [0], []

    def job():
        times.append(trio.current_time())
        cpu[0] += next(costs, 0)

    monkeypatch.setattr(housekeeping.time, "process_time", lambda: cpu[0])
    nursery.start_soon(housekeeping.run, [PeriodicJob(job)], lambda _: True, busy())
    await trio.sleep(70)
    assert [later - earlier > 20 for earlier, later in itertools.pairwise(times[:6])] == [False] * 4 + [True]


async def test_a_quiet_daemon_runs_only_the_polling_jobs_in_every_round(nursery, autojump_clock, monkeypatch):
    monkeypatch.setattr(housekeeping.time, "process_time", lambda: 0)
    plain, unused, polling, activity = [], [], [], ActivityTracker(trio.current_time)
    jobs = [
        PeriodicJob(lambda: plain.append(trio.current_time())),
        PeriodicJob(lambda: unused.append(trio.current_time()), polls=lambda: False),
        PeriodicJob(lambda: polling.append(trio.current_time()), polls=lambda: True),
    ]
    nursery.start_soon(housekeeping.run, jobs, lambda _: True, activity)
    await trio.sleep(92)
    activity.note()
    await trio.sleep(10)
    assert plain == unused == [5, 10, 15, 20, 25, 55, 85, 95, 100]
    assert polling == [*range(5, 101, 5)]


@pytest.mark.parametrize("cause", ["record", "event", "alarm"])
async def test_a_record_an_event_or_an_alarm_ends_the_quiet(cause):
    (host,) = World().hosts
    host.world.time += 60
    assert host.activity.is_quiet
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.activity.wait_for_activity)
        await trio.testing.wait_all_tasks_blocked()
        assert nursery.child_tasks
        if cause == "record":
            await networks.create_network(host, NetworkRequest("blue"))
        elif cause == "event":
            host.hooks.on_event(ForeignDevicesChanged())
        else:
            host.alarms.report(DISK("full"))
    assert not host.activity.is_quiet
    host.world.time += 60
    assert host.activity.is_quiet == (cause != "alarm")
