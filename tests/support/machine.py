"""A disk and a fake kernel that outlive the daemon, which can be killed before any write."""

import os
from contextlib import asynccontextmanager

import trio

from meshd.core.plan.changes import ops
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.hosts.ringkeys import KeyringFile
from meshd.features.networks.networks import create_network
from meshd.model import Address, HostFacts, MemberFacts
from meshd.system.agent.diskwriter import DiskWriter
from meshd.system.agent.reconcile import Reconciler
from meshd.system.storage.bootcopy import build_store_from_entries
from meshd.system.storage.journal import Journal
from tests.fake_kernel import FakeKernel, refused
from tests.support.cluster import build_cluster
from tests.support.kernel import NoTunnels
from tests.support.reports import reporting
from tests.support.world import attach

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

    def own_links(self, mark):
        return dict(self.state.links)

    def ends_at(self, pid, ifname, cluster_mark):
        return [name for name, end in self.inside.items() if end == (pid, ifname)]

    def listeners(self, *_):
        return []

    published_elsewhere = foreign_vxlans = routes = listeners

    def far_end(self, device):
        return None

    def local_addresses(self):
        return set()

    @asynccontextmanager
    async def daemon(self, life):
        """Start a daemon as meshd/daemon.py does, with what is on disk and in the kernel."""
        self.life = life
        disk = Disk(self.state_dir)
        disk.life = life
        store, writer = build_store_from_entries(disk.load(), SECRET), DiskWriter(disk)
        _, events = trio.open_memory_channel(0)

        def reconciler(cluster):
            return Reconciler(
                self,
                events,
                cluster.view,
                deletions_allowed=lambda: cluster.node.in_sync(cluster.clock.now()),
                tunnels=NoTunnels(),
                report=reporting(),
            )

        cluster = build_cluster(
            me=ME, facts=MemberFacts("h", Address("192.0.2.1", 1).packed, 7947, os.urandom(16)), key=b"s" * 32,
            secret=SECRET, boot_id=BOOT, mark="6d6d6d6d", store=store, disk=writer, kernel=self,
            reconciler=reconciler, now=trio.current_time, entropy=os.urandom,
        )  # fmt: skip
        cluster.features.hosts.ring_file = KeyringFile(str(self.state_dir), cluster.node.sealer.keyring)
        try:
            async with trio.open_nursery() as nursery:
                cluster.tasks.start(nursery)
                nursery.start_soon(writer.run, store.everything)
                await cluster.features.hosts.own_record.publish(
                    HostFacts("h", bytes((192, 0, 2, 1)), 4789, 1500)
                )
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


async def blue(cluster):
    await create_network(cluster, NetworkRequest("blue", subnets=("10.1.0.0/24",)))


async def blue_with_web(cluster):
    await blue(cluster)
    await attaching(cluster)
