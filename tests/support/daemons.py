"""Daemons in memory that really gossip: only their sockets, kernel and disk are fake.

Unlike the hosts of world.py, they join, detect failures, exchange keys and run their periodic jobs by themselves. Use
them with ``autojump_clock``."""

import errno
import json
import socket
from collections import deque
from functools import partial
from types import SimpleNamespace
from unittest import mock

import trio
import trio.testing

from meshd import __version__, startup
from meshd.api.dispatch import ApiDispatcher
from meshd.core.state.capabilities import SUPPORTED
from meshd.core.state.store import Store
from meshd.core.wire.hostkeys import public_key
from meshd.core.wire.proofs import Signer
from meshd.features.endpoints.detach import release_from_earlier_boots
from meshd.features.hosts import queries
from meshd.model import HostFacts, MemberFacts
from meshd.system.agent import housekeeping
from meshd.system.agent.gossip import GossipDriver
from meshd.system.agent.streams import PeerStreamManager
from meshd.system.http.credentials import AccessPolicy
from meshd.system.http.exchange import Request
from tests.support.api_site import GROUP, OWN, ROOT, Log
from tests.support.cluster import build_cluster
from tests.support.kernel import FakeKernel, FakeReconciler
from tests.support.world import SECRET, MemoryDisk, MemoryRingFile

WALL_S = 1_700_000_000
# The packages whose periodic jobs run. The other jobs look at the kernel or at container runtimes.
JOBS_OF = {"hosts", "networks", "addresses", "conflicts", "agent"}


class Lan:
    """The running daemons by address, and the nursery and randomness that they share."""

    def __init__(self, nursery, random):
        self.nursery = nursery
        self.random = random
        self.daemons = {}


class _UdpSocket:
    family = socket.AF_INET

    def __init__(self, lan, address):
        self._lan = lan
        self._address = address
        self.queue = deque()
        self.readable = trio.Event()

    def getsockname(self):
        return self._address

    def getsockopt(self, *_):
        return 0

    def setsockopt(self, *_):
        pass

    def sendto(self, datagram, address):
        if peer := self._lan.daemons.get(address):
            peer.udp.queue.append((datagram, self._address))
            peer.udp.readable.set()

    def recvfrom(self, _):
        if not self.queue:
            self.readable = trio.Event() if self.readable.is_set() else self.readable
            raise BlockingIOError
        return self.queue.popleft()


class _Gossip(GossipDriver):
    async def _receive(self):
        while True:
            await self._sock.readable.wait()
            self._read(self._sock)
            self.pump()


class _Streams(PeerStreamManager):
    lan = None

    async def _connect(self, peer, address):
        await trio.sleep(0.001)
        other = self.lan.daemons.get(address)
        if other is None:
            raise OSError(errno.EHOSTUNREACH, "No route to host")
        near, far = trio.testing.memory_stream_pair()
        far.socket = SimpleNamespace(getpeername=lambda: self._gossip.bound)
        other.cluster.tasks.spawn(other.cluster.peers.streams._serve_inbound_stream, far)
        return near

    async def knock(self, peer, address):
        await trio.sleep(0.001)
        return address in self.lan.daemons


class Daemon:
    """One boot of a host. ``files`` has its ``me``, ``key``, ``keyring``, ``seeds``, ``operator`` and ``records``."""

    def __init__(self, lan, name, address, files):
        self._lan = lan
        self._files = files
        self._running = trio.CancelScope()
        self.udp = _UdpSocket(lan, address)
        entropy = lan.random.randbytes
        store = Store(SECRET)
        for item in files.records:
            store.merge(item)
        facts = MemberFacts(
            name, address.packed, address.port, entropy(16), __version__,
            key=public_key(files.key), signer=Signer(files.key).public, features=SUPPORTED,
        )  # fmt: skip
        self._facts = HostFacts(name, address.packed, 4789, 1500, hardware=address.packed + bytes(2))
        with mock.patch("meshd.features.hosts.feature.KeyringFile", MemoryRingFile):
            self.cluster = build_cluster(
                me=files.me, facts=facts, store=store, disk=MemoryDisk(), kernel=FakeKernel(set()),
                reconciler=FakeReconciler, now=trio.current_time, entropy=entropy, secret=SECRET, key=files.key,
                keyring=files.keyring, boot_id=entropy(16).hex(), incarnation=wall_ms(), wall_ms=wall_ms,
                wall_offset_s=WALL_S, operator=files.operator, transport=self._connect,
            )  # fmt: skip
        self._api = ApiDispatcher(self.cluster.api.served, AccessPolicy(OWN, GROUP), log=Log())

    def _connect(self, node, cluster):
        node.use_seeds(self._files.seeds)
        gossip = _Gossip(node, self.udp, cluster.on_event)
        streams = _Streams(
            gossip,
            partial(startup._new_stream_channel, node),
            None,
            lambda name, body: queries.answer(cluster.peers, name, body),
            gossip.stream_addresses,
        )
        streams.lan = self._lan
        return gossip, streams

    async def run(self, task_status=trio.TASK_STATUS_IGNORED):
        """Do what daemon.py does after a reboot, except for the parts that need a kernel."""
        cluster = self.cluster
        features = cluster.features
        journal = SimpleNamespace(notes=(), found=self._files.records, had_copy=False, lost="", restored="")
        loaded = SimpleNamespace(who=SimpleNamespace(new=not journal.found, cloned=False), journal=journal)
        startup.report_lost_or_cloned_state(cluster, features.endpoints.adoption, loaded)
        jobs = [job for job in cluster.hooks.jobs if _package_of(job) in JOBS_OF]
        jobs += [job for job in cluster.hooks.jobs if job.needs_sync and _package_of(job) == "endpoints"]
        with self._running:
            async with trio.open_nursery() as nursery:
                cluster.tasks.start(nursery)
                self._lan.daemons[cluster.bound] = self
                nursery.start_soon(cluster.gossip.run)
                await features.hosts.own_record.publish(self._facts)
                await release_from_earlier_boots(cluster, features.addresses.former_addresses)
                nursery.start_soon(housekeeping.run, jobs, cluster.node.in_sync, cluster.activity)
                await features.dns.resolver.directory.load()
                nursery.start_soon(features.dns.resolver.directory.follow)
                cluster.ready = True
                task_status.started()

    def kill(self):
        del self._lan.daemons[self.cluster.bound]
        self._running.cancel()

    def files(self):
        """Return a copy of what is on the disk now."""
        current = {"records": [*self.cluster.store.snapshot()], "keyring": self.cluster.node.sealer.keyring}
        return SimpleNamespace(**vars(self._files) | current)

    async def ask(self, method, path, body=None, **query):
        """Call a route of the API, and return its document. Raises MeshdError."""
        raw = b"" if body is None else json.dumps(body).encode()
        response = await self._api.handle(Request(ROOT, method, f"/v1/{path}", query, raw))
        documents = [json.loads(line) for line in response.body.splitlines()]
        return documents[0] if response.content_type == "application/json" else documents


def wall_ms():
    return int(1000 * (WALL_S + trio.current_time()))


def _package_of(job):
    return getattr(job.run, "func", job.run).__module__.split(".")[2]
