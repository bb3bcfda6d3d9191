"""Parts of features that join the daemon at their first use."""

import pytest
import trio
import trio.testing

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.base import LazyPart
from meshd.features.networks.networks import create_network
from meshd.model import Kind
from meshd.system.agent import housekeeping
from meshd.system.agent.hooks import HookRegistry, Hooks, PeriodicJob
from tests.support.world import World


class NetworkNames:
    def __init__(self):
        self.names, self.tasks, self.rounds = [], 0, 0

    def hooks(self):
        async def task():
            self.tasks += 1

        def job():
            self.rounds += 1

        index = {Kind.NETWORK: lambda change: self.names.append(change.body.name)}
        yield Hooks(index=index, tasks=[task], jobs=[PeriodicJob(job, polls=lambda: True)])


@pytest.fixture
def host(nursery):
    """A host without other features' hooks. Its ``lazy`` is needed by a network called blue."""
    (made,) = World().hosts
    made.world.nursery, made.hooks, made.built = nursery, HookRegistry(), []

    def build():
        made.built.append(NetworkNames())
        return made.built[-1]

    made.lazy = LazyPart(made, build, {Kind.NETWORK: lambda network: network.name == "blue"})
    return made


async def test_a_record_adds_a_part_to_a_running_daemon(host, nursery, autojump_clock):
    host.load(host.lazy.hooks())
    host.hooks.start_tasks(nursery.start_soon)
    nursery.start_soon(housekeeping.run, host.hooks.jobs, lambda _: True, host.activity)
    await create_network(host, NetworkRequest("red"))
    await trio.sleep(600)
    assert host.built == []

    for name in ("blue", "green"):
        await create_network(host, NetworkRequest(name))
        await trio.sleep(housekeeping.QUIET_S)
    (part,) = host.built
    assert (part.names, part.tasks) == (["red", "blue", "green"], 1)
    assert part.rounds > 0


async def test_a_stored_record_adds_a_part_at_start_up(host):
    await create_network(host, NetworkRequest("blue"))
    host.load(host.lazy.hooks())
    assert [part.names for part in host.built] == [["blue"]]


async def test_requests_share_a_part_whose_tasks_wait_for_the_start(host, nursery):
    assert host.lazy.get() is host.lazy.get()
    await trio.testing.wait_all_tasks_blocked()
    assert [part.tasks for part in host.built] == [0]
    host.hooks.start_tasks(nursery.start_soon)
    await trio.testing.wait_all_tasks_blocked()
    assert [part.tasks for part in host.built] == [1]
