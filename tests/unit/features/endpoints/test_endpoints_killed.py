"""A daemon that is killed between any two things that it does to the disk or the kernel: the next one finds no address lost
or given twice and leaves nothing behind, and the caller's second try works.

Real are the cluster, journal, reconciler and use cases; the kernel is in memory. Killed is a daemon from whose n-th
write on nothing reaches disk or kernel any more: what its tasks do as they unwind changes nothing either.
"""

import pytest
import trio

from meshd.core.node.sync_status import ALONE_S
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.endpoints.detach import detach
from meshd.features.networks.networks import create_network
from meshd.features.networks.removal import remove_network
from meshd.features.networks.update import NetworkUpdate
from meshd.model import Kind
from meshd.system.agent.reconcile.schedule import DELETIONS_ASKED_S
from tests.support.machine import Life, Machine, attaching, blue, blue_with_web
from tests.support.operations import update_network

pytestmark = pytest.mark.usefixtures("inline_threads")


async def detaching(cluster):
    for id_ in [*cluster.attachments]:
        await detach(cluster.features.endpoints.ctx, id_)


async def removing(cluster):
    if [*cluster.store.live(Kind.NETWORK)]:
        await remove_network(cluster, "blue")


async def widening(cluster):
    (network,) = cluster.networks.values()
    if len(network.subnets) == 1:
        await update_network(cluster, "blue", NetworkUpdate(add_subnets=("10.2.0.0/24",)))


async def blue_with_the_host(cluster):
    await create_network(cluster, NetworkRequest("blue", subnets=("10.1.0.0/24",), host_access=True))


async def bridge(cluster):
    await create_network(cluster, NetworkRequest("blue", "bridge", subnets=("10.1.0.0/24",)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "act", "endpoints", "networks"),
    [
        (blue, attaching, 1, 1),
        pytest.param(blue_with_the_host, attaching, 2, 1, marks=pytest.mark.long),
        pytest.param(bridge, attaching, 1, 1, marks=pytest.mark.long),
        pytest.param(bridge, widening, 0, 1, marks=pytest.mark.long),
        (blue_with_web, detaching, 0, 1),
        (blue, removing, 0, 0),
        pytest.param(blue, widening, 0, 1, marks=pytest.mark.long),
        (blue_with_web, widening, 1, 1),
    ],
)
async def test_a_daemon_killed_at_any_write_leaves_nothing_that_the_next_one_cannot_mend(
    tmp_path, autojump_clock, before, act, endpoints, networks
):
    last, lived = 0, False
    while not lived:
        (tmp_path / str(last)).mkdir()
        machine = Machine(tmp_path / str(last))
        async with machine.daemon(Life()) as cluster:
            await before(cluster)
        life = Life()
        try:
            async with machine.daemon(life) as cluster:
                life.last = life.done + last
                await act(cluster)
                lived = True
        except BaseExceptionGroup:
            if not life.ended:
                raise
        async with machine.daemon(Life()) as cluster:
            await act(cluster)
            assert len(cluster.attachments) == len(cluster.endpoints) == endpoints, last
            assert len(cluster.networks) == networks, last
            await trio.sleep(ALONE_S + 2 * DELETIONS_ASKED_S)
            await cluster.reconciler.settled()
            assert machine.state == desired_kernel_state(cluster.view()), last
        last += 1
    assert last > 1
