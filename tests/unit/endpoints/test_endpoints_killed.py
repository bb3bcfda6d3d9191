"""A daemon that is killed between any two things that it does to the disk or the kernel: the next one finds no address lost
or given twice and leaves nothing behind, and the caller's second try works.

Real are the cluster, journal, reconciler and use cases; the kernel is in memory. Killed is a daemon from whose n-th
write on nothing reaches disk or kernel any more: what its tasks do as they unwind changes nothing either.
"""

import os
from contextlib import asynccontextmanager

import pytest
import trio

from meshd.endpoints.detach import detach
from meshd.endpoints.request import AttachRequest, Netns
from meshd.hosts.ringkeys import RingFile
from meshd.model import Address, HostFacts, Kind, MemberFacts
from meshd.networks.networks import create_network
from meshd.networks.removal import remove_network
from meshd.networks.update import NetworkUpdate, update_network
from meshd.node.core import ALONE_S
from meshd.plan.changes import ops
from meshd.plan.desired import desired
from meshd.runtime.diskwriter import DiskWriter
from meshd.runtime.reconcile import DELETIONS_ASKED_S, Reconciler
from meshd.state.networks.request import NetworkRequest
from meshd.storage.bootcopy import replay
from meshd.storage.journal import Journal
from tests.fake_kernel import FakeKernel, refused
from tests.support.cluster import build_cluster
from tests.support.world import attach

pytestmark = pytest.mark.usefixtures("inline_threads")
ME, BOOT, SECRET = b"m" * 16, "b", b"secret"


class Killed(BaseException):
    """The process is no more."""


class Life:
    """Counts what one daemon writes, and ends it before its write number ``last``; None: it lives on."""

    def __init__(self, last=None):
        self.last, self.done, self.ended = last, 0, False

    def write(self):
        if self.done == self.last:
            self.ended = True
            raise Killed
        self.done += 1


class Disk(Journal):
    life = Life()

    def append(self, entries):
        self.life.write()
        super().append(entries)


class Machine(FakeKernel):
    """What outlives the daemon: its disk, and the kernel with the containers' ends of veth pairs."""

    def __init__(self, state_dir):
        super().__init__()
        self.state_dir, self.life = state_dir, Life()
        self.inside = {}  # host end -> the namespace (by pid) and name of its other end

    def apply(self, todo, peers=None):
        failures = []
        for op in todo:
            self.life.write()
            spec = (peers or {}).get(op.link.name) if isinstance(op, ops.PutLink) else None
            if spec is not None and op.link.name not in self.state.links:
                if (spec.pid, spec.peer) in self.inside.values():
                    failures.append((op, refused(17)))
                    continue
                self.inside[op.link.name] = spec.pid, spec.peer
            failures += super().apply([op], peers)
            self.inside = {name: end for name, end in self.inside.items() if name in self.state.links}
        return failures

    def delete_link(self, name):
        if name in self.state.links:
            self.apply([ops.DelLink(name)])

    def ends_at(self, pid, ifname, cluster_mark):
        return [name for name, end in self.inside.items() if end == (pid, ifname)]

    def listeners(self, *_):
        return []

    published_elsewhere = foreign_vxlans = listeners

    def local_addresses(self):
        return set()

    @asynccontextmanager
    async def daemon(self, life):
        """Start a daemon as meshd/daemon.py does, with what is on disk and in the kernel."""
        self.life = life
        disk = Disk(self.state_dir)
        disk.life = life
        store, writer = replay(disk.load(), SECRET), DiskWriter(disk)
        _, events = trio.open_memory_channel(0)

        def reconciler(cluster):
            return Reconciler(
                self, events, cluster.view, deletions_allowed=lambda: cluster.node.in_sync(cluster.now()),
                on_repair=lambda done: None, on_fight=lambda objects: None,
            )  # fmt: skip

        cluster = build_cluster(
            me=ME, facts=MemberFacts("h", Address("192.0.2.1", 1).packed, 7947, os.urandom(16)), key=b"s" * 32,
            secret=SECRET, boot_id=BOOT, mark="6d6d6d6d", store=store, disk=writer, kernel=self,
            reconciler=reconciler, now=trio.current_time, entropy=os.urandom,
        )  # fmt: skip
        cluster.ring_file = RingFile(str(self.state_dir), cluster.node.sealer.keyring)
        try:
            async with trio.open_nursery() as nursery:
                cluster.start(nursery)
                nursery.start_soon(writer.run, store.everything)
                await cluster.publish_facts(HostFacts("h", bytes((192, 0, 2, 1)), 4789, 1500))
                await cluster.reconciler.start()
                nursery.start_soon(cluster.reconciler.run)
                yield cluster
                nursery.cancel_scope.cancel()
        finally:
            disk.close()


def ask(cookie=7, **more):
    return AttachRequest("blue", Netns(cookie, BOOT, pid=cookie), **more)


async def attaching(cluster):
    await attach(cluster, ask(name="web"))


async def detaching(cluster):
    for id_ in [*cluster.attachments]:
        await detach(cluster, id_)


async def removing(cluster):
    if [*cluster.store.live(Kind.NETWORK)]:
        await remove_network(cluster, "blue")


async def widening(cluster):
    (network,) = cluster.networks.values()
    if len(network.subnets) == 1:
        await update_network(cluster, "blue", NetworkUpdate(add_subnets=("10.2.0.0/24",)))


async def blue(cluster):
    await create_network(cluster, NetworkRequest("blue", subnets=("10.1.0.0/24",)))


async def blue_with_the_host(cluster):
    await create_network(cluster, NetworkRequest("blue", subnets=("10.1.0.0/24",), host_access=True))


async def bridge(cluster):
    await create_network(cluster, NetworkRequest("blue", "bridge", subnets=("10.1.0.0/24",)))


async def blue_with_web(cluster):
    await blue(cluster)
    await attaching(cluster)


@pytest.mark.parametrize(
    ("before", "act", "endpoints", "networks"),
    [
        (blue, attaching, 1, 1),
        (blue_with_the_host, attaching, 2, 1),
        (bridge, attaching, 1, 1),
        (bridge, widening, 0, 1),
        (blue_with_web, detaching, 0, 1),
        (blue, removing, 0, 0),
        (blue, widening, 0, 1),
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
            assert machine.state == desired(cluster.view()), last
        last += 1
    assert last > 1
