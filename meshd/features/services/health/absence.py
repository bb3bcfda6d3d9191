"""Follows the hosts whose daemon is away, and tells a restart from a shutdown.

A daemon that stops announces a restart, and is then not suspected for half a minute. It cannot know whether
its machine will stay on. So this host probes the machine's gossip port, which a running kernel refuses, and
services and DNS treat a machine that falls silent as failed. liveness.py probes the backends themselves,
which can end while the machine is still on.
"""

import trio

from meshd.core.state.store import Change
from meshd.core.swim import events as swim
from meshd.features.dns.directory import NameDirectory
from meshd.features.hosts.peers import TCP_FAILURES
from meshd.features.services.model.table import ServiceTable
from meshd.model import HostId, Rank
from meshd.system.agent.cluster import Cluster

PAUSE_S = 0.5
OFF_MISSES = 2  # consecutive unanswered probes after which a machine counts as off


class AbsentHostTracker:
    """Tells the service table and the name server which hosts have failed, stopped or shut down."""

    def __init__(self, cluster: Cluster, table: ServiceTable, directory: NameDirectory) -> None:
        self._cluster = cluster
        self._table = table
        self._directory = directory
        self._failed: set[HostId] = set()
        self._stopped: set[HostId] = set()
        self._off: set[HostId] = set()

    def index_member(self, change: Change) -> None:
        """Follow a change to a membership record."""
        host = change.key.id
        item = change.item
        down = item is not None and item.version.counter != Rank.ALIVE and host != self._cluster.me
        if down != (host in self._failed):
            self._failed ^= {host}
            self._table.set_failed_hosts(self._failed | self._off)

    def restarting(self, event: swim.MemberRestarting) -> None:
        """Watch a host that has announced a restart, if it has endpoints."""
        if event.id not in self._stopped and any(self._cluster.endpoints.of(event.id)):
            self._stopped.add(event.id)
            self._cluster.tasks.background(self._watch, event.id)

    async def _watch(self, host: HostId) -> None:
        misses, can_probe = 0, self._can_probe(host)  # later, the stop itself makes streams fail
        await trio.sleep(PAUSE_S)
        self._table.set_stopped_hosts(self._stopped)
        while self._is_away_for_restart(host):
            # A machine stays off even if it answers again, because it has booted without its containers.
            if can_probe and host not in self._off:
                misses = 0 if await self._cluster.peers.is_running(host) else misses + 1
                if misses >= OFF_MISSES and self._is_away_for_restart(host):
                    self._set_shut_down_hosts(self._off | {host})
            await trio.sleep(PAUSE_S)
        self._stopped.discard(host)
        self._table.set_stopped_hosts(self._stopped)
        self._set_shut_down_hosts(self._off - {host})

    def _is_away_for_restart(self, host: HostId) -> bool:
        """Return whether a host has neither returned nor failed since it announced a restart."""
        member = self._cluster.members.get(host)
        return not (member is None or host in self._failed or member.incarnation > member.restart_incarnation)

    def _can_probe(self, host: HostId) -> bool:
        """Return whether silence would prove anything: NAT or a firewall may be in the way."""
        is_blocked = self._cluster.peers.streams.failures.get(host, 0) >= TCP_FAILURES
        return not is_blocked and host not in self._cluster.node.routes.topology.indirect

    def _set_shut_down_hosts(self, hosts: set[HostId]) -> None:
        if hosts != self._off:
            self._off = hosts
            self._table.set_failed_hosts(self._failed | hosts)
            self._directory.set_shut_down_hosts(hosts)
