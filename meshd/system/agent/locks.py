"""In-memory locks and bookkeeping for attach and detach operations in progress.

They serialise conflicting operations and keep a network from being removed during an attach. This module
neither allocates addresses nor touches the kernel.
"""

from collections import Counter
from collections.abc import AsyncIterator, Collection, Hashable, Iterator
from contextlib import asynccontextmanager, contextmanager

import msgspec
import trio

from meshd.core.plan.publish import PortIndex
from meshd.core.state.addresses.singles import Allocation
from meshd.errors import Conflict, InUse
from meshd.model import ContainerRef, EndpointId, NetworkId

QUERY_STREAMS = 128


class ReservedAddresses(msgspec.Struct, frozen=True):
    """Addresses reserved for an endpoint that a container runtime will create (endpoints/reserved.py)."""

    network: NetworkId
    endpoint: EndpointId  # the id that the endpoint will have
    allocation: Allocation
    until: float  # when the reservation expires, in monotonic seconds
    # The IP versions for which the container runtime has already been given its address.
    families: frozenset[int]
    named: bool = False  # the container runtime asked for a specific address, or the container had it before
    container: str = ""  # the container's name, if the runtime sent it with the address request
    requester: ContainerRef | None = None  # the container that the request is believed to be for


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
            # If the lock is free now, no task waits: trio hands a released lock to the next waiter.
            if not lock.locked():
                del self._locks[key]


class Locks:
    """The daemon's locks.

    To avoid deadlocks, acquire them in this order: ``runtime_call_lock`` (a container runtime's request),
    ``interface_lock`` (an interface name in a namespace), ``endpoint_lock`` (an endpoint's device).
    """

    def __init__(self) -> None:
        # Serialises a container runtime's calls for one endpoint (key: Attachment.owner). If the runtime
        # gives up on a call, the daemon still finishes it, and the runtime's next call must see the result.
        self.runtime_call_lock = KeyedLock()
        # Limits the streams that queries have open. Probes and syncs have their own (streams.py).
        self.query_streams = trio.CapacityLimiter(QUERY_STREAMS)
        # Serialises operations on one container interface, identified by its namespace and name.
        self.interface_lock = KeyedLock()
        # Serialises changes to an endpoint's device, so that a reattach waits until the old device is
        # deleted.
        self.endpoint_lock = KeyedLock()
        # Held while this host asks peers for an address block of a network. Other tasks that need an address
        # wait, and then use the same block.
        self.block_request_lock = KeyedLock()
        # Held while an address index is split, so that its IPv4 and its IPv6 address can be allocated to
        # different endpoints (addresses/split.py).
        self.split_lock = KeyedLock()
        # Held while this host's --host-access endpoint on a network is added or removed.
        self.host_access_lock = KeyedLock()
        self._attaching: dict[NetworkId, dict[EndpointId, trio.Event]] = {}
        self._fetching: set[NetworkId] = set()
        self._closing: set[NetworkId] = set()
        self.publishing: PortIndex[EndpointId] = PortIndex()
        """Host ports that endpoints will publish once their attach has finished (endpoints/publish.py)."""
        self.macs: dict[tuple[NetworkId, bytes], EndpointId] = {}
        """MACs requested for endpoints that are being created."""
        self.callers: dict[EndpointId, int] = {}
        """The pid of the process that will move each endpoint's device into its container, if known."""
        self.network_create_lock = trio.Lock()
        """Held while a network is validated and committed, so that no two networks share a name or prefix."""
        self.services = trio.Lock()  # held while a service is created, updated or removed
        # Held while a LAN bridge is changed, or a NIC is added to or removed from one.
        self.lan_bridge_lock = trio.Lock()
        self.parent_lock = trio.Lock()
        """Held while a macvlan or ipvlan parent interface is inspected, or its devices are changed."""
        self.parents: Counter[str] = Counter()
        """The number of macvlan and ipvlan endpoints being created on each parent interface."""
        self.docker_network_lock = trio.Lock()  # held while a Docker network is mapped to a meshd network
        self.reserved: dict[EndpointId, ReservedAddresses] = {}
        """Address reservations, by the id of the future endpoint."""
        self.left: set[EndpointId] = set()
        """Endpoints whose container may have stopped, with the device moved back to the host's namespace."""
        self.joined: set[EndpointId] = set()
        """Endpoints for which Docker has called Join since the daemon started."""

    @property
    def is_idle(self) -> bool:
        """Whether no attach, detach or request for address blocks is in progress."""
        return not (self._attaching or self.host_access_lock or self.endpoint_lock or self.block_request_lock)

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
        """Reject new attaches to a network during the ``with`` block. Raises InUse if one is in progress."""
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
    def prefetch_guard(self, network: NetworkId) -> Iterator[bool]:
        """Let only one task at a time prefetch address blocks for a network.

        Yields True if the calling task may prefetch, and False if another task is already doing so.
        """
        first = network not in self._fetching
        self._fetching.add(network)
        try:
            yield first
        finally:
            if first:
                self._fetching.discard(network)
