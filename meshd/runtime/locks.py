"""What attach and detach are in the middle of, in memory only: who waits for whom, and which network must not
be removed meanwhile. Knows neither addresses nor the kernel.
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
from meshd.state.plugged import Place

K = TypeVar("K")


class Reserved(msgspec.Struct, frozen=True):
    """Addresses that are reserved for an endpoint which a runtime is about to ask for (endpoints/reserved.py). ``endpoint``:
    the id that it will have. ``until``: monotonic seconds. ``families``: those of which the runtime knows the address.
    ``named``: the runtime asked for one of the addresses."""

    network: NetworkId
    endpoint: EndpointId
    allotted: Allotted
    until: float
    families: frozenset[int]
    named: bool = False
    container: str = ""  # its name, where the runtime gives it with the request for an address


class Locks:
    """One of these per daemon."""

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
        """By endpoints that are being made: endpoints/publish.py."""
        self.macs: dict[tuple[NetworkId, bytes], EndpointId] = {}
        """Asked for, for endpoints that are being made."""
        self.callers: dict[EndpointId, int] = {}
        """The process that is to take an endpoint's device into its container, where it is known."""
        self.planning = trio.Lock()
        """Held from planning a network to its commit: two networks must not be planned onto one name or prefix."""
        self.bridging = trio.Lock()
        """Held while an operator's bridges or their ports are changed."""
        self.lan = trio.Lock()
        """Held while a parent is looked at and its devices are made or deleted."""
        self.parents: Counter[str] = Counter()
        """Parents of the LAN that endpoints are being made on."""
        self.docker = trio.Lock()
        """Held while it is decided which network a Docker network is."""
        self._splitting: dict[tuple[NetworkId, int], trio.Lock] = {}
        self.reserved: dict[EndpointId, Reserved] = {}
        """Addresses whose endpoint is still to come, by its id."""
        self.left: set[EndpointId] = set()
        """Endpoints whose peer a runtime is about to put back where it took it from."""

    @asynccontextmanager
    async def place(self, place: Place) -> AsyncIterator[None]:
        """Have a place alone: two callers about one interface go one after the other, others do not wait."""
        async with _alone(self._locks, place):
            yield

    @asynccontextmanager
    async def call(self, owner: str) -> AsyncIterator[None]:
        """Have what a runtime calls an endpoint alone (Attachment.owner): a call that the runtime has given up goes on
        here, and its next one must find what that one made. Taken before ``place``."""
        async with _alone(self._calls, owner):
            yield

    @asynccontextmanager
    async def plugging(self, endpoint: EndpointId) -> AsyncIterator[None]:
        """Have an endpoint's link alone: an id that is attached anew waits until its former link is gone. Taken
        after ``place``."""
        async with _alone(self._plugging, endpoint):
            yield

    @asynccontextmanager
    async def asking(self, network: NetworkId) -> AsyncIterator[None]:
        """Be the only one that asks owners for space in a network: what one is given serves those behind it."""
        async with _alone(self._asking, network):
            yield

    @asynccontextmanager
    async def splitting(self, network: NetworkId, index: int) -> AsyncIterator[None]:
        """Be the only one that splits an index of a network (addresses/parting.py)."""
        async with _alone(self._splitting, (network, index)):
            yield

    @asynccontextmanager
    async def hosting(self, network: NetworkId) -> AsyncIterator[None]:
        """Be the only one that gives this host an endpoint of its own on a network, or takes it away."""
        async with _alone(self._hosting, network):
            yield

    @property
    def at_rest(self) -> bool:
        """Whether nobody makes or ends an endpoint just now, or asks other hosts for space."""
        return not (self._attaching or self._hosting or self._plugging or self._asking)

    def is_attaching(self, network: NetworkId) -> bool:
        """Tell whether an endpoint is being made on a network just now."""
        return network in self._attaching

    @contextmanager
    def attaching(self, network: NetworkId, name: str, endpoint: EndpointId) -> Iterator[None]:
        """Note an endpoint that is being made on a network. Raises Conflict while the network is removed."""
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
        """Wait until one of these endpoints stands or is given up that is being made; False where none is."""
        for coming in self._attaching.values():
            for endpoint in endpoints:
                if endpoint in coming:
                    await coming[endpoint].wait()
                    return True
        return False

    @contextmanager
    def closing(self, network: NetworkId, name: str) -> Iterator[None]:
        """Let no endpoint be made on a network. Raises InUse while one is."""
        if self.is_attaching(network):
            raise InUse(
                f"an endpoint is being attached to network {name} just now",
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
        """Say whether the caller is the only one that fetches space ahead for a network, and keep it so."""
        first = network not in self._fetching
        self._fetching.add(network)
        try:
            yield first
        finally:
            if first:
                self._fetching.discard(network)


@asynccontextmanager
async def _alone(locks: dict[K, trio.Lock], key: K) -> AsyncIterator[None]:
    """Hold the lock of ``key``, which exists only while somebody holds or wants it. Where nobody does it is taken without
    a turn of the loop."""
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
