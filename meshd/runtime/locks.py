"""In-memory locks and bookkeeping for attach and detach operations in progress.

They serialise conflicting operations and keep a network from being removed during an attach. This module
neither allocates addresses nor touches the kernel.
"""

from collections import Counter
from collections.abc import AsyncIterator, Collection, Hashable, Iterator
from contextlib import asynccontextmanager, contextmanager

import msgspec
import trio

from meshd.errors import Conflict, InUse
from meshd.model import EndpointId, NetworkId
from meshd.plan.publish import PortIndex
from meshd.state.addresses.singles import Allotted


class Reserved(msgspec.Struct, frozen=True):
    """Addresses reserved for an endpoint that a container runtime will create (endpoints/reserved.py)."""

    network: NetworkId
    endpoint: EndpointId  # the id that the endpoint will have
    allotted: Allotted
    until: float  # expiry, in monotonic seconds
    families: frozenset[int]  # the IP families whose address has already been returned to the runtime
    named: bool = False  # the runtime asked for a specific address
    container: str = ""  # the container's name, if the runtime sent it with the address request


class KeyedLock:
    """One lock for each key. A lock exists only while a task holds it or waits for it."""

    def __init__(self) -> None:
        self._locks: dict[Hashable, trio.Lock] = {}

    def __bool__(self) -> bool:
        return bool(self._locks)

    @asynccontextmanager
    async def __call__(self, *key: Hashable) -> AsyncIterator[None]:
        """Hold the lock for ``key``. An uncontended lock is acquired without yielding to the event loop."""
        lock = self._locks.setdefault(key, trio.Lock())
        if lock.locked():
            await lock.acquire()
        else:
            lock.acquire_nowait()
        try:
            yield
        finally:
            lock.release()
            if not lock.locked():  # trio hands a released lock straight to the next waiter
                del self._locks[key]


class Locks:
    """The daemon's locks. Acquire ``call`` before ``place``, and ``place`` before ``plugging``."""

    def __init__(self) -> None:
        # Serialises a container runtime's calls for one endpoint (key: Attachment.owner). If the runtime
        # gives up on a call, the daemon still finishes it, and the runtime's next call must see the result.
        self.call = KeyedLock()
        self.place = KeyedLock()  # serialises operations on one container interface (key: namespace and name)
        # Serialises changes to an endpoint's device, so that a reattach waits until the old one is deleted.
        self.plugging = KeyedLock()
        # Allows one request for an address block per network at a time, so waiting tasks share the block.
        self.asking = KeyedLock()
        # Held while the IPv4 and IPv6 addresses of one index are made separately allocatable.
        self.splitting = KeyedLock()
        self.hosting = KeyedLock()  # held while the host's own endpoint on a network is added or removed
        self._attaching: dict[NetworkId, dict[EndpointId, trio.Event]] = {}
        self._fetching: set[NetworkId] = set()
        self._closing: set[NetworkId] = set()
        self.publishing: PortIndex[EndpointId] = PortIndex()
        """Ports claimed by endpoints that are being created (endpoints/publish.py)."""
        self.macs: dict[tuple[NetworkId, bytes], EndpointId] = {}
        """MACs requested for endpoints that are being created."""
        self.callers: dict[EndpointId, int] = {}
        """The pid of the process that will move each endpoint's device into its container, if known."""
        self.planning = trio.Lock()
        """Held while a network is validated and committed, so that no two get the same name or prefix."""
        self.services = trio.Lock()  # held while a service is created, updated or removed
        self.bridging = trio.Lock()  # held while LAN bridges or their ports are changed
        self.lan = trio.Lock()
        """Held while a parent interface is inspected and devices on it are created or deleted."""
        self.parents: Counter[str] = Counter()
        """The number of endpoints being created on each parent interface."""
        self.docker = trio.Lock()  # held while a Docker network is mapped to a meshd network
        self.reserved: dict[EndpointId, Reserved] = {}
        """Address reservations, by the id of the future endpoint."""
        self.left: set[EndpointId] = set()
        """Endpoints whose device a runtime may have moved back to the host after stopping the container."""

    @property
    def at_rest(self) -> bool:
        """Whether no attach, detach or request for address blocks is in progress."""
        return not (self._attaching or self.hosting or self.plugging or self.asking)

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
        """Reject new attaches to a network during the block. Raises InUse if an attach is in progress."""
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
        """Claim the job of prefetching address blocks for a network. Yields False if another task has it."""
        first = network not in self._fetching
        self._fetching.add(network)
        try:
            yield first
        finally:
            if first:
                self._fetching.discard(network)
