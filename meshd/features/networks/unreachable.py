"""Keeps packets for encrypted networks off the default route, where they would travel in clear text.

Every member has an ``unreachable`` route for each subnet of each encrypted network. Any other route to the
subnet, such as that of the network's bridge, takes precedence. The routes are also saved in a file, from
which meshd-unreachable.service restores them at boot, before the host's network is up.
"""

import math
from ipaddress import ip_address, ip_network
from pathlib import Path

import structlog
import trio

from meshd.core.node import AdmissionChanged
from meshd.core.plan.reserved_numbers import UNREACHABLE_METRICS
from meshd.core.plan.routing import KERNEL_PROTOCOL, MAIN_TABLE, Entry, Prefix, RouteSet, TableRoute
from meshd.core.state.addresses import layout
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.errors import StateError
from meshd.model import HostId, Kind, NetworkId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks
from meshd.system.storage import files

log = structlog.get_logger()

FILE = "unreachable-routes"  # in state_dir, with commands for `ip -batch`
SAVE_RETRY_S = 10.0


class UnreachableRoutes:
    """The unreachable routes of this cluster's encrypted networks, in the kernel and on disk."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._metric = UNREACHABLE_METRICS[cluster.settings.vxlan.port]
        self.routes = RouteSet(self._owns, exclusive=True, tables=[MAIN_TABLE])
        self._subnets: dict[NetworkId, list[layout.Prefix]] = {}  # of the encrypted networks
        self._addresses: dict[HostId, layout.Ip] = {}  # of the members
        self._unsaved = trio.Event()
        self._save_failed = False
        self._save_lock = trio.Lock()

    def hooks(self) -> Hooks:
        """Follow the networks' subnets and the members' addresses."""
        return Hooks(
            routing=[self.routes],
            index={
                Kind.NETWORK: lambda change: self._follow_network(change.key.id),
                Kind.HOST: lambda change: self._follow_host(change.key.id),
                Kind.FORGOTTEN: lambda change: self._follow_host(change.key.id),
            },
            on_event={AdmissionChanged: lambda event: self._follow_host(event.host)},
            tasks=[self._save_on_change],
            on_stop=[self._save],
            on_leave=[self._save],
        )

    def _owns(self, entry: Entry) -> bool:
        return isinstance(entry, TableRoute) and (entry.table, entry.metric) == (MAIN_TABLE, self._metric)

    def _follow_network(self, id_: NetworkId) -> None:
        network = self._cluster.networks.get(id_)
        before = self._subnets.pop(id_, None)
        if network is not None and is_encrypted(network):
            self._subnets[id_] = [ip_network(subnet.cidr) for subnet in network.subnets]
        if self._subnets.get(id_) != before:
            self._put_routes(id_)

    def _follow_host(self, host: HostId) -> None:
        before = self._addresses.pop(host, None)
        if (facts := self._cluster.hosts.get(host)) is not None:
            self._addresses[host] = ip_address(facts.vtep)
        for address in filter(None, {before} ^ {self._addresses.get(host)}):
            for id_, subnets in self._subnets.items():
                if any(address in subnet for subnet in subnets):
                    self._put_routes(id_)

    def _put_routes(self, id_: NetworkId) -> None:
        routes = []
        for subnet in self._subnets.get(id_, ()):
            if any(address in subnet for address in self._addresses.values()):
                # The route could cut that member off from the cluster.
                log.warning("encrypted subnet contains a host's address", subnet=str(subnet), seldom=True)
                continue
            to = Prefix(subnet.network_address.packed, subnet.prefixlen)
            # systemd-networkd deletes other programs' routes unless they are labelled as the kernel's.
            routes.append(TableRoute(MAIN_TABLE, to, metric=self._metric, protocol=KERNEL_PROTOCOL))
        self.routes.put(id_, routes)
        self._unsaved.set()

    async def _save_on_change(self) -> None:
        while True:
            self._unsaved = trio.Event()
            await self._save()
            with trio.move_on_after(SAVE_RETRY_S if self._save_failed else math.inf):
                await self._unsaved.wait()

    async def _save(self) -> None:
        path = Path(self._cluster.settings.host.state_dir, FILE)
        async with self._save_lock:
            routes = frozenset[Entry]() if self._cluster.left.is_set() else self.routes.wanted()
            self._save_failed = False
            try:
                await trio.to_thread.run_sync(_write_batch_file, path, routes, self._metric)
            except StateError as error:
                self._save_failed = True
                log.warning("cannot save encrypted networks' routes", error=error.what, seldom=True)


def _write_batch_file(path: Path, routes: frozenset[Entry], metric: int) -> None:
    """Make the file list these routes, or delete it if there are none. Raises StateError."""
    text = "".join(
        sorted(f"route replace unreachable {each.to} proto kernel metric {metric}\n" for each in routes)
    )
    if text.encode() == (files.read(path) or b""):
        return
    if text:
        files.write(path, text)
    else:
        with files.as_state_errors(path):
            path.unlink()
