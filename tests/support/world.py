"""Several hosts in memory, each a real Cluster with a real Node, over a fake kernel, disk, clock and transport.

    one, two = World(2).hosts

A commit reaches all connected hosts before it returns. Tests steer the surroundings with ``world.time``,
``world.down``, ``world.cut_off``, ``world.gossip``, ``host.disk.full`` and ``host.kernel``. Background tasks
run only if ``world.nursery`` is set.
"""

import contextlib
import hashlib
import itertools
from collections.abc import MutableSet
from functools import cache
from ipaddress import ip_address, ip_network
from types import SimpleNamespace
from unittest import mock

import trio
from msgspec.structs import replace

from meshd import __version__
from meshd.core.plan.endpoint_kinds import kind_reserving
from meshd.core.state.capabilities import SUPPORTED
from meshd.core.state.store import Store
from meshd.core.swim.members import State
from meshd.core.wire.hostkeys import public_key
from meshd.core.wire.proofs import Signer
from meshd.errors import Unavailable
from meshd.features.endpoints.attach import attach as attach_checked
from meshd.features.endpoints.request import check
from meshd.features.hosts.ringkeys import KeyringFile
from meshd.model import FIRST_LOCAL_KIND, Address, HostFacts, Item, Kind, MemberFacts, Rank, Version
from meshd.system.agent import clusterlock
from meshd.system.agent.cluster import Cluster
from tests.support.cluster import build_cluster
from tests.support.kernel import FakeKernel, FakeReconciler
from tests.support.transport import FakeReach, InstantAsks, InstantStreams

SECRET = b"s" * 32


async def attach(cluster, request, owner="", **more):
    """Check a request and attach the endpoint, as every caller in the daemon does."""
    checked = await check(request, kind_reserving(request.ifname))
    return await attach_checked(cluster.features.endpoints.ctx, checked._replace(owner=owner, **more))


def unsigned(item):
    """Return a record without the signature that a commit adds, to compare it with the original."""
    return replace(item, body=replace(item.body, proof=b""))


def free_counts(cluster):
    """Count the reserved and used addresses of each network, to detect leaks."""
    return {net: len(use.used) for net, use in cluster.usage._networks.items() if use.used}


class MemoryDisk:
    """Replaces the DiskWriter. ``batches`` lists the commits, and ``full`` makes them fail."""

    bytes = 4096
    trouble = ""

    def __init__(self):
        self.batches = []
        self.full = False

    async def commit(self, entries, then=lambda: None):
        await trio.lowlevel.checkpoint()
        if self.full:
            raise Unavailable("the disk is full", "make room", unchanged=True)
        if entries:
            self.batches.append(list(entries))
        then()

    def write_later(self, entry):
        pass

    def compact_soon(self):
        pass


class MemoryRingFile(KeyringFile):
    """Replaces the KeyringFile, and writes nothing."""

    async def save(self, cluster):
        pass


FAKES = {
    "meshd.assembly.GrantRequests": InstantAsks,
    "meshd.features.endpoints.feature.PropagationAckTracker": FakeReach,
    "meshd.features.hosts.feature.KeyringFile": MemoryRingFile,
}
"""The classes that would need the network or the disk, where the features create them."""


@contextlib.contextmanager
def _fakes(replaced):
    with contextlib.ExitStack() as stack:
        for target, fake in FAKES.items():
            stack.enter_context(mock.patch(target, replaced.get(target.rpartition(".")[2], fake)))
        yield


class Host(Cluster):
    """A Cluster with handles on its surroundings. Do not replace any of Cluster's logic here."""

    def deliver_commits(self):
        """Make each commit deliver its records to the connected hosts, as gossip would."""
        commit = self.writer.commit

        async def commit_and_deliver(items, forget=()):
            await commit(items, forget)
            await self.world.committed(self, items)

        self.writer.commit = commit_and_deliver

    def take(self, item):
        """Merge a record without writing it to disk or passing it on."""
        self.node.merge(item, None, self.clock.now(), flood=False)
        self.gossip.pump()

    def sees(self, other, rank):
        """Make this host believe that another is alive, has failed or has left."""
        self.knows(other.me, rank, self.members[other.me].facts)

    def knows(self, host_id, rank, facts):
        """Add or replace a member, which need not be a host of this world."""
        known = self.members.get(host_id)
        if host_id == self.me:  # it would refute any claim about itself
            known.facts = facts
        else:
            incarnation = 1 if known is None else known.incarnation + (rank <= known.version.counter)
            self.take(Item(Kind.MEMBER, host_id, Version(incarnation, rank, facts.session), facts))
        if host_id in self.hosts:
            self.hosts[host_id] = replace(self.hosts[host_id], name=facts.name)


class _HostIds(MutableSet):
    """A set that reports its changes."""

    def __init__(self, changed):
        self._ids, self._changed = set(), changed

    _from_iterable = set

    def __contains__(self, host):
        return host in self._ids

    def __iter__(self):
        return iter(self._ids)

    def __len__(self):
        return len(self._ids)

    def add(self, host):
        self._ids.add(host)
        self._changed()

    def update(self, hosts):
        self |= set(hosts)

    def discard(self, host):
        self._ids.discard(host)
        self._changed()


@cache
def _records(number, address=""):
    """Return the MEMBER and HOST records of hostN. Its private key is its id, twice."""
    name = f"host{number}"
    me = hashlib.blake2b(name.encode(), digest_size=16).digest()
    address = Address(address or f"192.0.2.{number}", 7947).packed
    facts = MemberFacts(
        name,
        address,
        7947,
        me,
        __version__,
        key=public_key(me * 2),
        signer=Signer(me * 2).public,
        features=SUPPORTED,
    )
    return (
        Item(Kind.MEMBER, me, Version(1, Rank.ALIVE, me), facts),
        Item(Kind.HOST, me, Version(0, 0, me), HostFacts(name, address, 4789, 1500)),
    )


def without_locks(world):
    """Make the cluster-wide locks unavailable, as if the arbiter did not answer. Return the world."""
    for host in world.hosts:
        del host.peers.handlers[clusterlock.QUERY.name]
    return world


class World:
    """The hosts host1 to hostN, which know each other, and the network and clock that they share."""

    def __init__(self, hosts=1, **fakes):
        self.fakes = fakes  # other classes for those in FAKES, by name
        self.time = 1000.0
        self.gossip = True  # whether commits reach other hosts
        self.nursery = None  # runs the hosts' background tasks; without one they are dropped
        self._down = _HostIds(self._detect_failures)
        self._cut_off = _HostIds(self._detect_failures)
        self._unreachable = set()  # pairs of observer and host
        self._drawn = {}
        records = [_records(number + 1) for number in range(hosts)]
        self.hosts = [self._host(*own, itertools.chain(*records)) for own in records]

    def _host(self, member, record, records):
        name, store = member.body.name, Store(SECRET)
        drawn = self._drawn.setdefault(name, itertools.count(1))  # so a restarted host repeats no id
        for item in records:
            store.merge(item)

        def entropy(size):
            return hashlib.blake2b(f"{name} {next(drawn)}".encode(), digest_size=size).digest()

        disk = MemoryDisk()
        with _fakes(self.fakes):
            host = build_cluster(
                cls=Host, me=member.id, facts=member.body, key=member.id * 2, secret=SECRET, store=store,
                disk=disk, kernel=FakeKernel(set()), reconciler=FakeReconciler, now=lambda: self.time,
                entropy=entropy, wall_ms=lambda: 1_700_000_000_000 + int(self.time * 1000), event_time=lambda: 1234.5,
            )  # fmt: skip
        host.world, host.name, host.disk = self, name, disk
        host.reconciler.being_made = host.kernel.being_made
        host.deliver_commits()
        host.wireguard, host.tunnel_key = SimpleNamespace(kind=lambda name: "kernel"), b"w" * 32
        host.asks, host.reach = host.features.networks.grant_requests, host.features.endpoints.propagation
        host.peers.streams = InstantStreams(host)
        host.asked, host.drop_answers = [], False
        host.features.hosts.own_record.facts, host.ready = record.body, True
        host.node.take_events()
        host.tasks.start(self)
        return host

    def join(self, address, lan=None, *, synced=True):
        """Add a host that has no records yet. It hears the members in ``lan``, its private subnet, directly."""
        own = _records(len(self.hosts) + 1, address)
        members = [each.store.get(Kind.MEMBER, each.me) for each in self.hosts]
        new = self._host(*own, [own[0], *members])
        new.private_lan = lan and ip_network(lan)
        new.node.freshness.note_empty_start(self.time)
        new.features.services.newcomer.start()
        self.hosts.append(new)
        for item in (*own, new.store.get(Kind.WITHHELD, new.me)):
            self.spread(new, item)
        for member in members:
            if lan and ip_address(member.body.address) in new.private_lan:
                new.node.routes.heard(member.id, new.members[member.id].address, self.time)
        if synced:
            self.finish_joining(new)
        return new

    def finish_joining(self, new):
        new.peers.streams.sync(self.hosts[0].me, None)
        new.gossip.pump()
        self.spread(new, new.store.get(Kind.WITHHELD, new.me))

    def restart(self, host):
        """Replace a host by a new one that has loaded its records, and return the new one."""
        own = (host.store.get(kind, host.me) for kind in (Kind.MEMBER, Kind.HOST))
        restarted = self._host(*own, host.store.everything())
        restarted.private_lan = host.private_lan
        self.hosts[self.hosts.index(host)] = restarted
        return restarted

    def start_soon(self, job, *args):
        if getattr(job, "__func__", None) is InstantStreams.sync:
            job(*args)
        elif self.nursery is not None:
            self.nursery.start_soon(job, *args)

    def named(self, host_id):
        return next(host for host in self.hosts if host.me == host_id)

    @property
    def down(self):
        """The ids of the hosts that are off. The others see them as failed at once."""
        return self._down

    @down.setter
    def down(self, hosts):
        _assign(self._down, hosts)

    @property
    def cut_off(self):
        """The ids of the hosts on the far side of a partition. Each side sees the other as failed."""
        return self._cut_off

    @cut_off.setter
    def cut_off(self, hosts):
        _assign(self._cut_off, hosts)

    def reaches(self, source, host):
        return host.me not in self.down and (host.me in self.cut_off) == (source.me in self.cut_off)

    def _detect_failures(self):
        for observer, host in itertools.permutations(self.hosts, 2):
            pair, reached = (observer.me, host.me), self.reaches(observer, host)
            if reached == (pair in self._unreachable):
                self._unreachable ^= {pair}
                if observer.members[host.me].state != State.LEFT:
                    observer.sees(host, Rank.ALIVE if reached else Rank.FAILED)

    def spread(self, source, item):
        """Deliver a record to the hosts that ``source`` reaches."""
        for host in self.hosts if self.gossip else ():
            if self.reaches(source, host):
                host.take(item)

    async def committed(self, source, items):
        for item in items:
            if item.kind < FIRST_LOCAL_KIND:
                self.spread(source, source.store.lookup(item.key) or item)  # as signed

    def announce_capabilities(self, host, features):
        """Make the other hosts see ``host`` run a version with these capabilities."""
        for other in self.hosts:
            if other is not host:
                other.knows(host.me, Rank.ALIVE, replace(other.members[host.me].facts, features=features))

    def heal(self):
        """End the partition and give all hosts all records, as anti-entropy does."""
        self.gossip = True
        self.cut_off.clear()
        for host in self.hosts:
            for item in list(host.store.everything()):
                if item.kind < FIRST_LOCAL_KIND and item.kind != Kind.MEMBER:
                    for other in self.hosts:
                        if other.store.would_accept(item):
                            other.take(item)


def _assign(ids, wanted):
    wanted = set(wanted)
    ids -= set(ids) - wanted
    ids |= wanted
