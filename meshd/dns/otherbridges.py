"""Redirects the DNS queries that a Docker container sends through one of Docker's own bridges.

Docker may give the default route to another network, and a driver cannot add routing rules to a container.
The container is recognised by its port on the other bridge: that veth leads into the same namespace as its
meshd veth. Its address there is unreliable: Docker reuses addresses at once and lets containers forge
them. The redirect gives these queries the container's meshd address as their source (redirect.py).
"""

import contextlib
import socket

import structlog
import trio

from meshd.dns.redirect import Redirect
from meshd.errors import KernelError
from meshd.kernel.netlink import netlink
from meshd.kernel.netlink.watch import RTNLGRP_LINK
from meshd.runtime.cluster import Cluster
from meshd.state.networks.lan import LAN_DRIVERS

log = structlog.get_logger("meshd.dns")

REST, REST_MAX_S = 2, 0.1
"""After reading the devices, wait REST times as long as that took, which leaves time for other work."""


class OtherBridges:
    """Keeps the redirect informed of the ports that Docker containers have on other bridges."""

    def __init__(self, cluster: Cluster, redirect: Redirect) -> None:
        self._cluster, self._redirect = cluster, redirect
        self._changed = trio.Event()

    def changed(self) -> None:
        """Note that a local endpoint was added or removed."""
        self._changed.set()

    async def run(self) -> None:
        """Follow the host's devices while it has Docker endpoints, until cancelled."""
        while True:
            self._changed = trio.Event()
            if self._addresses():
                await self._follow()
            else:
                await self._changed.wait()

    async def _follow(self) -> None:
        try:
            with netlink.open_socket(netlink.NETLINK_ROUTE, 1 << 16) as events:
                events.setsockopt(netlink.SOL_NETLINK, netlink.NETLINK_ADD_MEMBERSHIP, RTNLGRP_LINK)
                while self._addresses():
                    began = trio.current_time()
                    await self.refresh()
                    await trio.sleep(min(REST * (trio.current_time() - began), REST_MAX_S))
                    await self._next_change(events)
        except OSError as error:  # the server's periodic check still refreshes the ports
            log.warning("new ports on Docker's bridges are noticed late", error=error.strerror, seldom=True)
            await self._changed.wait()
        await self.refresh()

    async def _next_change(self, events: socket.socket) -> None:
        async def readable() -> None:
            await trio.lowlevel.wait_readable(events)
            self._changed.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(readable)
            await self._changed.wait()
            nursery.cancel_scope.cancel()
        self._changed = trio.Event()
        with contextlib.suppress(OSError):  # recv fails once the event queue is empty or has overflowed
            while True:
                events.recv(1, socket.MSG_DONTWAIT)

    async def refresh(self) -> None:
        """Read the ports from the kernel, and pass them to the redirect."""
        cluster, ports = self._cluster, {}
        if veths := set(self._addresses()):
            try:
                ports = await cluster.reconciler.in_kernel_thread(cluster.kernel.names.other_ports, veths)
            except KernelError as error:
                log.warning("queries on Docker's bridges are not redirected", error=error.what, seldom=True)
        addresses = self._addresses()
        self._redirect.set_ports(
            {port: [ip for veth in own for ip in addresses.get(veth, ())] for port, own in ports.items()}
        )

    def _addresses(self) -> dict[str, tuple[bytes, ...]]:
        """Return the addresses of the Docker endpoints whose queries meshd may relay, by their veth."""
        cluster = self._cluster
        return {
            attachment.host_if: endpoint.ips
            for id_, attachment in cluster.attachments.items()
            if attachment.owner.startswith("docker/")
            and (endpoint := cluster.endpoints.get(id_)) is not None
            and (network := cluster.networks.get(endpoint.network)) is not None
            and not network.internal
            and network.driver not in LAN_DRIVERS
        }
