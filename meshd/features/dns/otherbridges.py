"""Redirects the DNS queries that a Docker container sends through one of Docker's own bridges.

A container that is also on one of Docker's networks may have its default route there, and a network driver
cannot change that. meshd recognises the container by its veth on Docker's bridge, which leads into the same
namespace as the container's meshd veth. The source address would be unreliable, because Docker reuses
addresses at once and lets containers forge them. redirect.py then rewrites the source to the container's
meshd address.
"""

import contextlib
import socket

import structlog
import trio

from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.errors import KernelError
from meshd.features.dns.redirect import DnsRedirectRuleset
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.netlink import netlink
from meshd.system.kernel.netlink.watch import RTNLGRP_LINK

log = structlog.get_logger("meshd.dns")

REST, REST_MAX_S = 2, 0.1
"""Between scans of the devices, pause REST times as long as the last scan took, up to REST_MAX_S."""


class DockerBridgeWatcher:
    """Finds containers' veths on Docker's own bridges, so that DNS queries from them are redirected too."""

    def __init__(self, cluster: Cluster, redirect: DnsRedirectRuleset) -> None:
        self._cluster = cluster
        self._redirect = redirect
        self._changed = trio.Event()

    def changed(self) -> None:
        """Note that a local endpoint was added or removed."""
        self._changed.set()

    async def run(self) -> None:
        """Rescan the network devices whenever they change, as long as this host has Docker endpoints."""
        while True:
            self._changed = trio.Event()
            if self._addresses():
                await self._watch_link_events()
            else:
                await self._changed.wait()

    async def _watch_link_events(self) -> None:
        try:
            with netlink.open_socket(netlink.NETLINK_ROUTE, 1 << 16) as events:
                events.setsockopt(netlink.SOL_NETLINK, netlink.NETLINK_ADD_MEMBERSHIP, RTNLGRP_LINK)
                while self._addresses():
                    began = trio.current_time()
                    await self.refresh()
                    await trio.sleep(min(REST * (trio.current_time() - began), REST_MAX_S))
                    await self._wait_for_change(events)
        except OSError as error:  # no netlink link events; server.py still rescans periodically
            log.warning("new ports on Docker's bridges are noticed late", error=error.strerror, seldom=True)
            await self._changed.wait()
        await self.refresh()

    async def _wait_for_change(self, events: socket.socket) -> None:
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
        """Find the containers' veths on other programs' bridges, and redirect the DNS queries from them."""
        ports = {}
        if veths := set(self._addresses()):
            try:
                ports = await self._cluster.reconciler.in_kernel_thread(
                    self._cluster.kernel.names.other_ports, veths
                )
            except KernelError as error:
                log.warning("queries on Docker's bridges are not redirected", error=error.what, seldom=True)
        addresses = self._addresses()
        self._redirect.set_bridge_ports(
            {port: [ip for veth in own for ip in addresses.get(veth, ())] for port, own in ports.items()}
        )

    def _addresses(self) -> dict[str, tuple[bytes, ...]]:
        """Return the addresses of Docker endpoints by veth name, skipping internal and LAN networks."""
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
