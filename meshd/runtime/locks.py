"""In-memory locks and bookkeeping for attach and detach operations in progress.

They serialise conflicting operations and keep a network from being removed during an attach. This module
neither allocates addresses nor touches the kernel.
"""

from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TypeVar

import msgspec
import trio

from meshd.errors import Conflict, InUse
from meshd.model import EndpointId, NetworkId
from meshd.plan.publish import PortIndex
from meshd.state.addresses.singles import Allotted
from meshd.state.attachments import Place

K = TypeVar("K")


class Reserved(msgspec.Struct, frozen=True):
    """Addresses reserved for an endpoint that a runtime is about to create (endpoints/reserved.py)."""

    network: NetworkId
    endpoint: EndpointId  # the id that the endpoint will have
    allotted: Allotted
    until: float  # expiry, in monotonic seconds
    families: frozenset[int]  # the families whose address the runtime already knows
    named: bool = False  # the runtime requested one of these addresses explicitly
    container: str = ""  # the container's name, if the runtime sent it with the address request


class Locks:
    """The daemon's locks. There is one instance per daemon."""

    def __init__(self) -> None:
        self._locks: dict[Place, trio.Lock] = {}
        self._calls: dict[str, trio.Lock] = {}
        self._plugging: dict[EndpointId, trio.Lock] = {}
        self._attaching: dict[NetworkId, dict[EndpointId, trio.Event]] = {}
        self._fetching: set[NetworkId] = set()
        self._asking: dict[NetworkId, trio.Lock] = {}
        self._hosting: dict[NetworkId, trio.Lock] = {}
        self._closing: set[NetworkId] = set()
        self.publishing: PortIndex[EndpointId] = PortIndex()
        """Ports claimed by endpoints that are being created (endpoints/publish.py)."""
        self.macs: dict[tuple[NetworkId, bytes], EndpointId] = {}
        """MACs requested for endpoints that are being created."""
        self.callers: dict[EndpointId, int] = {}
        """The pid of the process that will move each endpoint's device into its container, if known."""
        self.planning = trio.Lock()
        """Held from planning a network until its commit, so that no two get the same name or prefix."""
        self.services = trio.Lock()
        """Held while a service is created, updated or removed."""
        self.bridging = trio.Lock()
        """Held while LAN bridges or their ports are changed."""
        self.lan = trio.Lock()
        """Held while a parent interface is inspected and devices on it are created or deleted."""
        self.parents: Counter[str] = Counter()
        """The number of endpoints being created on each parent interface."""
        self.docker = trio.Lock()
        """Held while a Docker network is mapped to a meshd network."""
        self._splitting: dict[tuple[NetworkId, int], trio.Lock] = {}
        self.reserved: dict[EndpointId, Reserved] = {}
        """Address reservations, by the id of the future endpoint."""
        self.left: set[EndpointId] = set()
        """Endpoints whose container-side device a runtime is about to move back to the host."""

    @asynccontextmanager
    async def place(self, place: Place) -> AsyncIterator[None]:
        """Serialise operations on one interface of one container. Other interfaces are not blocked."""
        async with _alone(self._locks, place):
            yield

    @asynccontextmanager
    async def call(self, owner: str) -> AsyncIterator[None]:
        """Serialise a runtime's calls for one endpoint, identified by Attachment.owner.

        A call that the runtime has abandoned keeps running here, and the next call must see its result.
        Acquire this lock before ``place``.
        """
        async with _alone(self._calls, owner):
            yield

    @asynccontextmanager
    async def plugging(self, endpoint: EndpointId) -> AsyncIterator[None]:
        """Lock an endpoint's link, so that reattaching an id waits until its old link is deleted.

        Acquire this lock after ``place``.
        """
        async with _alone(self._plugging, endpoint):
            yield

    @asynccontextmanager
    async def asking(self, network: NetworkId) -> AsyncIterator[None]:
        """Serialise a network's requests for address blocks. The block obtained also serves waiting tasks."""
        async with _alone(self._asking, network):
            yield

    @asynccontextmanager
    async def splitting(self, network: NetworkId, index: int) -> AsyncIterator[None]:
        """Serialise splitting an index into separately owned IPv4 and IPv6 addresses (addresses/split.py)."""
        async with _alone(self._splitting, (network, index)):
            yield

    @asynccontextmanager
    async def hosting(self, network: NetworkId) -> AsyncIterator[None]:
        """Serialise adding and removing the host's own endpoint on a network."""
        async with _alone(self._hosting, network):
            yield

    @property
    def at_rest(self) -> bool:
        """Whether no attach, detach or request for address blocks is in progress."""
        return not (self._attaching or self._hosting or self._plugging or self._asking)

    def is_attaching(self, network: NetworkId) -> bool:
        """Return whether an endpoint is being created on the network."""
        return network in self._attaching

    @contextmanager
    def attaching(self, network: NetworkId, name: str, endpoint: EndpointId) -> Iterator[None]:
        """Register an attach in progress. Raises Conflict if the network is being removed."""
        if network in self._closing:
            raise Conflict(f"network {name} is being removed")
        coming = self._attaching.setdefault(network, {})
        coming[endpoint] = ended = trio.Event()
        try:
            yield
        finally:
            del coming[endpoint]
            if not coming:
                del self._attaching[network]
            ended.set()

    async def attached(self, endpoints: Collection[EndpointId]) -> bool:
        """Wait for an attach of one of these endpoints to finish or fail. Return False if none is running."""
        for coming in self._attaching.values():
            for endpoint in endpoints:
                if endpoint in coming:
                    await coming[endpoint].wait()
                    return True
        return False

    @contextmanager
    def closing(self, network: NetworkId, name: str) -> Iterator[None]:
        """Reject new attaches to a network. Raises InUse if one is in progress."""
        if self.is_attaching(network):
            raise InUse(
                f"an endpoint is currently being attached to network {name}",
                "detach it, then try again",
                self._attaching[network],
            )
        self._closing.add(network)
        try:
            yield
        finally:
            self._closing.discard(network)

    @contextmanager
    def fetching(self, network: NetworkId) -> Iterator[bool]:
        """Yield True if no other task is prefetching address blocks for the network, and claim that role."""
        first = network not in self._fetching
        self._fetching.add(network)
        try:
            yield first
        finally:
            if first:
                self._fetching.discard(network)


@asynccontextmanager
async def _alone(locks: dict[K, trio.Lock], key: K) -> AsyncIterator[None]:
    """Hold the lock for ``key``, which exists only while a task holds it or waits for it.

    An uncontended lock is acquired without yielding to the event loop.
    """
    lock = locks.setdefault(key, trio.Lock())
    try:
        if lock.locked():
            await lock.acquire()
        else:
            lock.acquire_nowait()
        try:
            yield
        finally:
            lock.release()
    finally:
        if not lock.locked() and locks.get(key) is lock:
            del locks[key]
