"""Prepares the bridge ports whose TCP is not tracked (``firewall.tracking``) for a later isolation.

Such a port goes into the set ``unsure`` at once, so that any release that isolates it resets its unknown
connections. And its old entries are deleted: the rules no longer see those connections end, so an entry could
admit a later connection between the same ports that the other end has opened.
"""

import contextlib
import math
import socket
from collections.abc import Iterator, Set
from pathlib import Path

import structlog
import trio

from meshd.core.plan import names
from meshd.core.plan.elements import IFNAME_BYTES, SetElementKey
from meshd.core.plan.rulesets import LearnedKeys
from meshd.errors import KernelError
from meshd.features.policy.enforce.connections import (
    Connections,
    existing_ports,
    pack_port_name,
    parse_dumped_set,
)
from meshd.features.policy.enforce.tracker import PRUNE_S, delete_entries
from meshd.features.policy.nftables import tracking
from meshd.features.policy.nftables.tables import PolicyTables
from meshd.model import EndpointId
from meshd.system.agent.cluster import Cluster

log = structlog.get_logger()

_TCP_SETS = (
    "legacy",
    *(name for name in tracking.SETS if name.startswith(("open", "half", "closed", "brief"))),
)
_PROTOCOL_AT = -12  # in a key of ``brief``, which other protocols share


class UntrackedPorts:
    """Follows the setting, and the endpoints that it exempts from tracking."""

    def __init__(self, cluster: Cluster, tables: PolicyTables, copy: Connections) -> None:
        self._cluster = cluster
        self._tables = tables
        self._copy = copy
        # Tells the next daemon that the setting, and not just a flush, has put ports into ``unsure``.
        self._marker = Path(cluster.settings.host.run_dir) / "untracked"
        self._released: set[bytes] = set()  # the ports whose isolation has ended since the last clean-up
        self._clean_at = math.inf
        self._wake = trio.Event()
        tables.scope.on_untracked = self._port_untracked
        self.apply_setting()

    def apply_setting(self) -> None:
        """Track the connections that ``firewall.tracking`` asks for."""
        isolated_only = self._cluster.settings.firewall.tracking == "isolated"
        self._tables.set_tracking(isolated_only=isolated_only)
        self._clean_at = -math.inf if isolated_only else math.inf
        self._wake.set()

    async def run(self) -> None:
        """Prepare the ports after each change, and periodically, because a saved ruleset has old entries."""
        with contextlib.suppress(KernelError, OSError):
            if self._marker.exists():
                unsure = await self._ports_in("unsure")
                self._tables.scope.incomplete.update(
                    id_ for id_ in self._cluster.attachments if _port_of(id_) in unsure
                )
                if not self._tables.scope.incomplete:
                    self._marker.unlink()
        while True:
            with trio.move_on_at(self._clean_at):
                await self._wake.wait()
            self._wake = trio.Event()
            await self._cluster.reconciler.settled()
            try:
                await self._prepare_ports()
            except (KernelError, OSError) as error:
                log.warning("untracked endpoints could not be prepared for an isolation", error=str(error))

    def _port_untracked(self, id_: EndpointId, was_isolated: bool) -> None:
        if was_isolated:
            self._released.add(_port_of(id_))
        self._wake.set()

    async def _prepare_ports(self) -> None:
        outdated = self._released
        self._released = set()
        if trio.current_time() >= self._clean_at:
            self._clean_at = trio.current_time() + PRUNE_S
            # A port can be isolated only in the kernel (lost records), or only by the records (a flush).
            unwatched = existing_ports() - await self._ports_in("watched")
            outdated |= unwatched.difference(map(_port_of, self._tables.ports))
        unsure = [
            (port, tracking.IDLE_S) for port in outdated.union(map(_port_of, self._tables.scope.incomplete))
        ]
        if unsure:
            await self._cluster.reconciler.learn(self._tables, LearnedKeys("unsure", unsure))
        if outdated:
            await delete_entries(self._cluster, self._tables, tcp_entries_of(self._copy, outdated))
            for _ in range(2):  # a flush must not bring them back, and the copy has two dumps
                await trio.to_thread.run_sync(self._copy.refresh, abandon_on_cancel=True)
        if unsure:
            self._marker.touch()

    async def _ports_in(self, name: str) -> set[bytes]:
        return {each.key for each in await self._cluster.reconciler.learned(self._tables, name)}


def tcp_entries_of(copy: Connections, ports: Set[bytes]) -> Iterator[SetElementKey]:
    """Yield the set elements that describe these bridge ports' TCP connections. Blocks."""
    for name in _TCP_SETS:
        for key, _ in parse_dumped_set(copy.dump([name]), name):
            is_tcp = not name.startswith("brief") or key[_PROTOCOL_AT] == socket.IPPROTO_TCP
            if is_tcp and key[:IFNAME_BYTES] in ports:
                yield SetElementKey(name, key)


def _port_of(id_: EndpointId) -> bytes:
    return pack_port_name(names.veth(id_))
