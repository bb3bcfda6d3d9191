"""Advisory cluster-wide locks, so that a command that runs on all hosts at once runs on one at a time.

One live host, the arbiter, keeps the locks in memory. It tells each new holder which host held the lock last,
and the holder syncs with that host. So the second `network create` finds the network of the first.

The locks only avoid conflicts, and nothing may rely on them. Each side of a partition has its own arbiter,
and a command proceeds without its lock if the arbiter does not answer.
"""

import hashlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

import msgspec
import trio

from meshd import messages
from meshd.model import ID_BYTES, HostId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.query import Query
from meshd.system.agent.streams import FAILURES

ANSWER_S = 2.0  # timeout for an answer of the arbiter, and for the sync with the previous holder
LEASE_S = 10.0  # a lock expires unless its holder renews it within this time
RENEW_S = 3.0
REMEMBERED_S = 30.0  # how long the arbiter remembers the last holder; by then, gossip has spread its records
WAIT_S = 15.0  # the default limit on waiting for a lock, which is well below the timeout of meshctl
POLL_FIRST_S, POLL_LAST_S = 0.01, 1.0


class LockRequest(msgspec.Struct, frozen=True):
    """Takes, renews or releases a lock."""

    lock: bytes  # a hash of the lock's name
    host: HostId
    token: bytes  # identifies one command of that host
    release: bool = False


class LockReply(msgspec.Struct, frozen=True):
    """The arbiter's answer to a ``LockRequest``."""

    granted: bool
    previous: HostId = b""  # the host that held the lock before, if that was recently


QUERY = Query("lock", LockRequest, LockReply)


class _Lease(NamedTuple):
    holder: LockRequest
    expires: float


class ClusterLock:
    """Takes locks for this host's commands, and grants locks while this host is the arbiter."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._leases: dict[bytes, _Lease] = {}

    def arbiter_host_id(self) -> HostId:
        """Return the live host with the lowest id."""
        cluster = self._cluster
        others = (host for host in cluster.alive() if host not in cluster.forgotten)
        return min([cluster.me, *others])

    @asynccontextmanager
    async def held(self, name: str, wait_s: float = WAIT_S) -> AsyncIterator[None]:
        """Run the ``with`` block under a lock, or without it if it cannot be taken within ``wait_s``."""
        cluster = self._cluster
        released = trio.Event()
        lock = hashlib.blake2b(name.encode(errors="replace"), digest_size=ID_BYTES).digest()
        request = LockRequest(lock, cluster.me, cluster.entropy(ID_BYTES))
        taken = await self._take(request, wait_s)
        if taken is None:
            yield
            return
        arbiter, previous = taken
        try:
            cluster.tasks.spawn(self._renew_until_released, arbiter, request, released)
            if previous != cluster.me and (address := cluster.node.address_of(previous)) is not None:
                with trio.move_on_after(ANSWER_S):
                    await cluster.peers.streams.exchange(previous, address)
            yield
        finally:
            released.set()
            with trio.CancelScope(shield=True):
                await self._ask_arbiter(arbiter, msgspec.structs.replace(request, release=True))

    async def answer(self, request: LockRequest) -> LockReply:
        """Answer another host's request as the arbiter."""
        return self._decide_lock_request(request)

    def _decide_lock_request(self, request: LockRequest) -> LockReply:
        now = trio.current_time()
        lease = self._leases.get(request.lock)
        if lease is None:
            refused = request.release
        elif lease.holder.token == request.token:
            refused = lease.holder.release  # a renewal that arrives after the release
        else:
            refused = request.release or now < lease.expires
        if refused:
            return LockReply(granted=False)
        self._leases = {key: each for key, each in self._leases.items() if now < each.expires + REMEMBERED_S}
        lease = self._leases.get(request.lock)
        self._leases[request.lock] = _Lease(request, now if request.release else now + LEASE_S)
        return LockReply(granted=True, previous=b"" if lease is None else lease.holder.host)

    async def _take(self, request: LockRequest, wait_s: float) -> tuple[HostId, HostId] | None:
        """Wait for a lock. Return its arbiter and its previous holder, or None if it was not granted."""
        deadline = trio.current_time() + wait_s
        pause = POLL_FIRST_S
        while trio.current_time() < deadline:
            arbiter = self.arbiter_host_id()
            answer = await self._ask_arbiter(arbiter, request)
            if answer is None:
                break
            if answer.granted:
                return arbiter, answer.previous
            await trio.sleep(pause * (1 + request.token[0] / 256))  # waiting hosts must not poll in step
            pause = min(1.5 * pause, POLL_LAST_S)
        return None

    async def _renew_until_released(
        self, arbiter: HostId, request: LockRequest, released: trio.Event
    ) -> None:
        while True:
            with trio.move_on_after(RENEW_S):
                await released.wait()
            if released.is_set():
                return
            await self._ask_arbiter(arbiter, request)

    async def _ask_arbiter(self, arbiter: HostId, request: LockRequest) -> LockReply | None:
        cluster = self._cluster
        if arbiter == cluster.me:
            return self._decide_lock_request(request)
        if (address := cluster.node.address_of(arbiter)) is None:
            return None
        try:
            with trio.fail_after(ANSWER_S):
                replies = await cluster.peers.streams.query(
                    arbiter, address, messages.Query(QUERY.name, msgspec.json.encode(request))
                )
            return msgspec.json.decode(replies[0].body, type=LockReply)
        except (*FAILURES, msgspec.DecodeError):
            return None
