"""Waits until a new endpoint can reach all others on its network, so that its first packet is answered.

The endpoint's bridge port must be forwarding, and the other hosts must have programmed the endpoint, because
until then their kernels drop its packets. A host that does not answer, such as one running an older version,
only causes a delay.

`meshctl run` and `attach` use this wait. Container runtimes do not, since their first packets come later.
"""

from typing import NamedTuple

import trio

from meshd.core.plan import names
from meshd.core.swim.members import State
from meshd.errors import Conflict
from meshd.messages import News, RowsAsk, RowsTold
from meshd.model import EndpointId, HostId, Item, Kind, text_id
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

WAIT_S = 0.5  # a wait ends when no host has answered for this long
RETRY_S = 0.1  # the requests are repeated when no host has answered for this long, since one may be lost
RETRY_HOSTS = 16  # more silent hosts than this are busy rather than unlucky, so they are asked less often
PORT_POLL_S = 0.002  # first interval for polling the local bridge port; doubles each time


def unreachable_hosts(tables: Tables, endpoint: EndpointId) -> list[HostId]:
    """Return the hosts that a new overlay endpoint cannot reach, because their daemon is not running.

    A stopped host is omitted if a live host has its underlay address: the machine was reinstalled, so its old
    endpoints no longer exist.
    """
    network = tables.endpoints[endpoint].network
    if tables.networks[network].driver != "overlay":
        return []
    live_addresses = {
        member.facts.address for member in tables.members.values() if member.state == State.ALIVE
    }
    unreachable = []
    for host in sorted(tables.endpoints.count_by_host(network)):
        member = tables.members.get(host)
        if member is None or member.state == State.ALIVE:
            continue
        if member.facts.hidden or member.facts.address not in live_addresses:
            unreachable.append(member.id)
    return unreachable


class _PendingPropagation(NamedTuple):
    """One pending wait for an endpoint to be programmed."""

    awaited: RowsTold  # the expected acknowledgement
    unacknowledged: set[HostId]  # the hosts that have not acknowledged the endpoint yet
    answered: trio.Semaphore  # released once for each host that acknowledges the endpoint


class PropagationAckTracker:
    """Requests and sends acknowledgements that an endpoint is programmed. There is one per daemon."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._waits: list[_PendingPropagation] = []

    async def wait(self, endpoint: EndpointId, patience_s: float = WAIT_S) -> list[HostId]:
        """Wait until all hosts have acknowledged the endpoint, or no further host does for ``patience_s``.

        Returns the hosts that have not acknowledged it.

        On a bridge network no other host is involved. Raises Conflict for another host's endpoint, and
        KernelError.
        """
        cluster = self._cluster
        if endpoint not in cluster.attachments:
            host_name = cluster.host_name(cluster.endpoints[endpoint].host)
            raise Conflict(f"endpoint {text_id(endpoint)} is on host {host_name}", "ask there")
        item = cluster.store.get(Kind.ENDPOINT, endpoint)
        unacknowledged: set[HostId] = set()
        sequence = 0
        if item is not None:
            network_hosts = cluster.endpoints.count_by_host(cluster.endpoints[endpoint].network)
            unacknowledged = {
                host for host in cluster.alive() if host in network_hosts and host != cluster.me
            }
            sequence = item.seq
        wait = _PendingPropagation(RowsTold(endpoint, sequence), unacknowledged, trio.Semaphore(0))
        self._waits.append(wait)
        try:
            await self._request_acks(item, unacknowledged)
            with trio.move_on_after(patience_s) as patience:
                await self._wait_until_port_forwards(endpoint)
                while unacknowledged:
                    with trio.move_on_after(
                        RETRY_S * max(1, len(unacknowledged) / RETRY_HOSTS)
                    ) as retry_timer:
                        await wait.answered.acquire()
                        patience.deadline = trio.current_time() + patience_s
                    if retry_timer.cancelled_caught:
                        await self._request_acks(item, unacknowledged)
        finally:
            self._waits.remove(wait)
        return sorted(unacknowledged)

    async def _request_acks(self, item: Item | None, hosts: set[HostId]) -> None:
        """Ask each host to acknowledge that it has programmed the endpoint ``item``.

        This yields after each request, because sending 1,000 at once would block the event loop for 40 ms.
        """
        if item is not None:
            for host in [*hosts]:
                self._cluster.peers.send(host, [News((item,)), RowsAsk(item.id, item.seq)])
                await trio.lowlevel.checkpoint()

    async def _wait_until_port_forwards(self, endpoint: EndpointId) -> None:
        cluster = self._cluster
        network = cluster.endpoints[endpoint].network
        port = cluster.attachments[endpoint].host_if
        bridge = names.bridge(network)
        pause = PORT_POLL_S  # poll, because the kernel sends no event when the port starts to pass packets
        while not await cluster.reconciler.in_kernel_thread(cluster.kernel.passes, port, bridge):
            await trio.sleep(pause)
            pause *= 2  # back off, so that many waiting attaches do not monopolise the kernel thread

    def handle_ack(self, peer: HostId, ack: RowsTold) -> None:
        """Record that a peer has programmed one of our endpoints."""
        for wait in self._waits:
            if wait.awaited == ack and peer in wait.unacknowledged:
                wait.unacknowledged.remove(peer)
                wait.answered.release()

    async def handle_ack_request(self, peer: HostId, request: RowsAsk) -> None:
        """Acknowledge a peer's endpoint once it is programmed here. Unknown endpoints get no answer."""
        item = self._cluster.store.get(Kind.ENDPOINT, request.endpoint)
        if item is None or item.dead or (item.origin, item.seq) != (peer, request.seq):
            return
        await self._cluster.reconciler.settled()
        self._cluster.peers.send(peer, [RowsTold(request.endpoint, request.seq)])
