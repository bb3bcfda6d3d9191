"""What the reconciler has yet to write: changed records, and endpoints that have no record yet."""

from collections.abc import Callable
from typing import NamedTuple

import trio

from meshd.model import Attachment, Endpoint, EndpointId, NetworkId
from meshd.system.kernel.devices.links import VethPeerSpec


class ChangeBatch(NamedTuple):
    """The changes that are written to the kernel together."""

    number: int  # the sequence number of the last change in the batch
    everything: bool  # whether all networks must be recomputed
    networks: set[NetworkId]
    endpoints: dict[NetworkId, set[EndpointId]]


class PendingChanges:
    """Collects and numbers the changes of the cluster state, so that tasks can wait until theirs are applied.

    ``wake`` is called for each change.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self.scheduled = self.applied = 0  # how many changes have been scheduled, and how many applied
        self._everything = False
        self._networks: set[NetworkId] = set()
        self._endpoints: dict[NetworkId, set[EndpointId]] = {}
        self._progress = trio.Event()
        self._closed = False

    def add(self) -> None:
        """Schedule a change that affects no network, such as that of a feature's nftables set elements."""
        self.scheduled += 1
        self._wake()

    def mark_all_networks_changed(self) -> None:
        """Schedule an update of all networks."""
        self._everything = True
        self.add()

    def mark_network_changed(self, network_id: NetworkId) -> None:
        """Schedule an update of one network."""
        self._networks.add(network_id)
        self.add()

    def add_endpoint(self, network_id: NetworkId, endpoint_id: EndpointId) -> None:
        """Schedule an update of one endpoint."""
        self._endpoints.setdefault(network_id, set()).add(endpoint_id)
        self.add()

    def take(self) -> ChangeBatch:
        """Return the changes since the last call. Pass the batch to ``done`` once it is written."""
        batch = ChangeBatch(self.scheduled, self._everything, self._networks, self._endpoints)
        self._everything, self._networks, self._endpoints = False, set(), {}
        return batch

    def done(self, batch: ChangeBatch) -> None:
        """Note that the kernel has accepted or rejected a batch."""
        self.applied = batch.number
        self._progress.set()
        self._progress = trio.Event()

    def close(self) -> None:
        """Wake the waiting tasks for good, because some of them cannot be cancelled."""
        self._closed = True
        self._progress.set()

    async def wait(self) -> None:
        """Wait until the changes that are scheduled so far have been applied, or ``close`` is called."""
        target = self.scheduled
        while self.applied < target and not self._closed:
            await self._progress.wait()
        if self._closed:
            await trio.lowlevel.checkpoint()  # if the whole daemon is being cancelled, stop the caller here


class PendingAttach(NamedTuple):
    """An endpoint that is being attached and has no record yet."""

    endpoint: Endpoint
    attachment: Attachment
    spec: VethPeerSpec
    change: int  # the sequence number of the change that programs this endpoint
