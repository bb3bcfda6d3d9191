"""Writes into a local endpoint's record that its container's interface is down or gone.

The record of an ended container stays for VANISHED_GRACE_S. This takes the endpoint out of its services and
out of DNS at once, on all hosts.
"""

from functools import partial

import msgspec
import structlog
import trio

from meshd.core.plan import names
from meshd.core.state.attachments import is_guest
from meshd.core.state.readiness import InterfaceState
from meshd.errors import MeshdError
from meshd.features.endpoints import amend
from meshd.features.services.trust import state_is_current
from meshd.model import HOST_NETNS, Attachment, EndpointId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.reports import VethStateChanged

log = structlog.get_logger("meshd.services")

# The delay before a changed interface is read. It lets a container runtime finish a detach, and the
# reconciler bring up a port that another program has set down.
SETTLE_S = 0.2
RETRY_S = 1.0


class LinkWatch:
    """Keeps ``Endpoint.link`` of this host's veth endpoints up to date, except that of guests."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._due: set[str] | None = None  # the host-side devices to read, or None for all
        self._wake = trio.Event()

    def changed(self, event: VethStateChanged) -> None:
        """Note that containers' interfaces may have changed."""
        self._due = None if event.ports is None or self._due is None else self._due.union(event.ports)
        self._wake.set()

    async def run(self) -> None:
        """Update the records until cancelled."""
        while True:
            due, self._due, self._wake = self._due, set(), trio.Event()
            if not await self._record_link_states(due):
                self.changed(VethStateChanged(due))
                await trio.sleep(RETRY_S)
            await self._wake.wait()
            await trio.sleep(SETTLE_S)

    async def _record_link_states(self, due: set[str] | None) -> bool:
        """Read these devices, and record the changes. Return False if that must be retried."""
        cluster = self._cluster
        local = cluster.attachments
        ids = local.keys() if due is None else {id_ for port in due for id_ in local.with_device(port)}
        ports = {local[id_].host_if: id_ for id_ in ids if _is_container_veth(local[id_])}
        if not ports:
            return True
        try:
            lost = await cluster.reconciler.in_kernel_thread(cluster.kernel.lost_carrier, [*ports])
        except MeshdError as error:
            log.warning("interfaces not read", error=error.what, seldom=True)
            return False
        # Only the reconciler can tell that a device is gone, because it also finds a renamed one.
        missing = cluster.reconciler.missing()
        links = {
            id_: InterfaceState.GONE for port, id_ in ports.items() if port not in lost and id_ in missing
        }
        links |= {
            ports[port]: InterfaceState.DOWN if is_lost else InterfaceState.FINE
            for port, is_lost in lost.items()
        }
        failed: list[EndpointId] = []
        async with trio.open_nursery() as nursery:
            for id_, link in links.items():
                if id_ in cluster.endpoints and cluster.endpoints[id_].link != link:
                    nursery.start_soon(self._write_link_state, id_, link, failed)
        return not failed

    async def _write_link_state(
        self, id_: EndpointId, link: InterfaceState, failed: list[EndpointId]
    ) -> None:
        if not state_is_current(self._cluster):
            failed.append(id_)
            return
        try:
            await amend.update_endpoint_record(
                self._cluster, id_, partial(msgspec.structs.replace, link=link.value)
            )
        except MeshdError as error:
            if id_ in self._cluster.endpoints:
                log.warning("interface state not recorded", error=error.what, seldom=True)
                failed.append(id_)


def _is_container_veth(attachment: Attachment) -> bool:
    is_veth = attachment.host_if.startswith(names.VETH)
    return is_veth and attachment.netns_cookie != HOST_NETNS and not is_guest(attachment)
