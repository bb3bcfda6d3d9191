"""Deletes this host's conntrack entries for released addresses, wherever the endpoint was.

Otherwise the address's next holder would inherit flows: NAT would keep sending it the clients of the former
holder, and other firewalls would accept their packets as established. A deletion walks the whole conntrack
table, so addresses are collected for a periodic job, unless one is assigned again before the job runs.
"""

from typing import NamedTuple

from meshd.config import GUEST_HANDOVER_S
from meshd.core.plan.changes.stale_flows import FlowInvalidatingChanges
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.plan.service_devices import ServiceIndex
from meshd.core.state.addresses.singles import occupied_indices
from meshd.core.state.store import Change
from meshd.model import Endpoint, EndpointId
from meshd.system.agent.cluster import Cluster

EVERY_S = 5.0
GUEST_SPARED_S = GUEST_HANDOVER_S + 1  # services need the entries to reset their connections


class _EndpointIdentity(NamedTuple):
    id: EndpointId
    mac: bytes
    created_ms: int
    spared_until: float  # a guest may be migrating, and keeps its flows until then


class StaleFlowCleaner:
    """The released addresses that may still have conntrack entries on this host."""

    def __init__(self, cluster: Cluster, served: ServiceIndex) -> None:
        self._cluster = cluster
        self._served = served
        self._released: dict[bytes, _EndpointIdentity] = {}  # each address's former holder

    def changed(self, change: Change) -> None:
        """Follow a change to an endpoint's record."""
        id_ = change.key.id
        before = change.former
        after = change.body
        # A host may miss the tombstone between two endpoints that have the same id.
        is_same = (
            isinstance(before, Endpoint)
            and isinstance(after, Endpoint)
            and before.created_ms == after.created_ms
        )
        if isinstance(before, Endpoint) and not is_same and self._may_have_local_flows(change, before):
            spared_until = (
                self._cluster.clock.now() + GUEST_SPARED_S if kind_of(before) is EndpointKind.GUEST else 0
            )
            former = _EndpointIdentity(id_, before.mac, before.created_ms, spared_until)
            self._released |= dict.fromkeys(before.ips, former)
            # The record of the address's next holder may have overtaken the tombstone.
            for network, index in occupied_indices(before):
                for holder in self._cluster.usage.of(network).holders.get(index, ()):
                    self._flush_if_address_reused(holder)
        self._flush_if_address_reused(id_)

    def _flush_if_address_reused(self, id_: EndpointId) -> None:
        """Delete entries at once if an endpoint has a released address."""
        if (endpoint := self._cluster.endpoints.get(id_)) is None:
            return
        for ip in self._released.keys() & endpoint.ips:
            former = self._released[ip]
            # A running container keeps its flows when its record returns or is rebuilt (adopt.py).
            if former.mac == endpoint.mac and (former.id != id_ or former.created_ms == endpoint.created_ms):
                del self._released[ip]
            else:
                self._released[ip] = former._replace(spared_until=0)
                self._cluster.tasks.background(self.delete)

    def _may_have_local_flows(self, change: Change, ended: Endpoint) -> bool:
        """Return whether an endpoint has really ended, and this host may have carried its packets."""
        cluster = self._cluster
        if change.item is None and change.key.id in cluster.attachments:
            return False  # its record is about to be rewritten (voided.py)
        is_used = (
            bool(cluster.endpoints.at(ended.network, cluster.me)) or ended.network in self._served.networks
        )
        return is_used or ended.host == cluster.me

    async def delete(self) -> None:
        """Delete the entries of all released addresses. Call every EVERY_S. Raises KernelError."""
        now = self._cluster.clock.now()
        released = frozenset(ip for ip, former in self._released.items() if former.spared_until <= now)
        for ip in released:
            del self._released[ip]
        if released:
            forget = self._cluster.kernel.forget_connections
            await self._cluster.reconciler.in_kernel_thread(
                forget, FlowInvalidatingChanges(released_ips=released)
            )
