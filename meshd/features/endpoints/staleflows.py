"""Deletes this host's conntrack entries for released addresses, wherever the endpoint was.

Otherwise the address's next holder would inherit flows: NAT would keep sending it the clients of the former
holder, and other firewalls would accept their packets as established. A deletion walks the whole conntrack
table, so addresses are collected for a periodic job, unless one is assigned again before the job runs.
"""

from typing import NamedTuple

from meshd.core.plan.changes.stale_flows import FlowChanges
from meshd.core.plan.service_devices import Served
from meshd.core.state.addresses.singles import occupied_indices
from meshd.core.state.store import Change
from meshd.model import Endpoint, EndpointId
from meshd.system.agent.reconcile import Reconciler
from meshd.system.agent.tables import Tables
from meshd.system.agent.tasks import Tasks
from meshd.system.kernel.namespace import Namespace

EVERY_S = 5.0


class _Interface(NamedTuple):
    id: EndpointId
    mac: bytes
    created_ms: int


class StaleFlows:
    """The released addresses that may still have conntrack entries on this host."""

    def __init__(
        self, tables: Tables, reconciler: Reconciler, kernel: Namespace, tasks: Tasks, served: Served
    ) -> None:
        self._tables = tables
        self._reconciler = reconciler
        self._kernel = kernel
        self._tasks = tasks
        self._served = served
        self._released: dict[bytes, _Interface] = {}  # each address's former holder

    def changed(self, change: Change) -> None:
        """Follow a change to an endpoint's record."""
        id_, before, after = change.key.id, change.former, change.body
        # A host may miss the tombstone between two endpoints that have the same id.
        is_same = (
            isinstance(before, Endpoint)
            and isinstance(after, Endpoint)
            and before.created_ms == after.created_ms
        )
        if isinstance(before, Endpoint) and not is_same and self._is_seen_here(change, before):
            self._released |= dict.fromkeys(before.ips, _Interface(id_, before.mac, before.created_ms))
            # The record of the address's next holder may have overtaken the tombstone.
            for network, index in occupied_indices(before):
                for holder in self._tables.usage.of(network).holders.get(index, ()):
                    self._assigned(holder)
        self._assigned(id_)

    def _assigned(self, id_: EndpointId) -> None:
        """Delete entries at once if an endpoint has a released address."""
        if (endpoint := self._tables.endpoints.get(id_)) is None:
            return
        for ip in self._released.keys() & endpoint.ips:
            former = self._released[ip]
            # A running container keeps its flows when its record returns or is rebuilt (adopt.py).
            if former.mac == endpoint.mac and (former.id != id_ or former.created_ms == endpoint.created_ms):
                del self._released[ip]
            else:
                self._tasks.background(self.delete)

    def _is_seen_here(self, change: Change, ended: Endpoint) -> bool:
        """Return whether an endpoint has really ended, and this host may have carried its packets."""
        tables = self._tables
        if change.item is None and change.key.id in tables.attachments:
            return False  # its record is about to be rewritten (voided.py)
        is_used = (
            bool(tables.endpoints.at(ended.network, tables.me)) or ended.network in self._served.networks
        )
        return is_used or ended.host == tables.me

    async def delete(self) -> None:
        """Delete the entries of all released addresses. Call every EVERY_S. Raises KernelError."""
        released = frozenset(self._released)
        self._released.clear()
        if released:
            forget = self._kernel.forget_connections
            await self._reconciler.in_kernel_thread(forget, FlowChanges(released_ips=released))
