"""Keeps this host's WITHHELD record, so that joining a cluster opens no port by surprise (plan/withheld.py).

A new host withholds everything until it has the cluster's records, and then the services that they publish.
If it has only private addresses, it drops from that list whatever a member on its LAN publishes already.
The list never grows afterwards.
"""

import math
from collections.abc import Callable
from ipaddress import ip_address

import trio

from meshd.config import ITEM_MAX_BYTES
from meshd.core.plan import withheld
from meshd.core.plan.portranges import PortRangeMapping
from meshd.core.plan.withheld import EVERYTHING, NOTHING
from meshd.core.state.store import Change
from meshd.features.services.model.table import ServiceTable
from meshd.model import HostId, Item, Kind, Service, Version, Withheld
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

CAPABILITY = "withheld"
MARKS_MAX_BYTES = ITEM_MAX_BYTES - 1024  # with more published services, a new host withholds all
SYNC_WAIT_S = 2.0
STEP_S = 0.02


def record_of(tables: Tables, host: HostId) -> Withheld:
    """Return a host's WITHHELD record. Release 0.2.2587 writes none, and ignores it after a rollback."""
    body = tables.store.body(Kind.WITHHELD, host)
    member = tables.members.get(host)
    is_ignored = member is not None and CAPABILITY not in member.facts.features
    return body if isinstance(body, Withheld) and not is_ignored else NOTHING


def ports_open_on(tables: Tables, host: HostId, service: Service) -> list[PortRangeMapping]:
    """Return the ports that a service publishes on a host."""
    return [*withheld.open_ports(record_of(tables, host), host, tables.bare_name(host), service)]


def withheld_warnings(tables: Tables, service: Service) -> list[str]:
    """Say on which hosts a service's ports stay closed, and how to open them."""
    members = tables.remaining() | {tables.me} if service.published else ()
    hosts = [each for each in members if withheld.withholds(record_of(tables, each), each, service)]
    warning = (
        f"service {service.name} is not published on {tables.host_names(hosts)}, which joined after it was "
        "first published; to open a port there, end it with @* for all hosts, or with @HOST,..."
    )
    return [warning] if hosts else []


class Newcomer:
    """Writes this host's WITHHELD record, and applies it to the published ports."""

    def __init__(self, cluster: Cluster, table: ServiceTable, apply: Callable[[Withheld], None]) -> None:
        self._cluster = cluster
        self._table = table
        self._apply = apply

    def start(self) -> None:
        """Write the first record. Call this before the HOST record is written, which marks a known host."""
        cluster = self._cluster
        if cluster.store.get(Kind.WITHHELD, cluster.me) is None:
            is_new = cluster.store.get(Kind.HOST, cluster.me) is None
            self._write(EVERYTHING if is_new else NOTHING)

    def index(self, change: Change) -> None:
        """Recompute the published ports if this host's record has changed."""
        if change.key.id == self._cluster.me:
            self._apply(record_of(self._cluster, self._cluster.me))

    def review(self) -> None:
        """Shorten this host's list as far as it can be now."""
        cluster = self._cluster
        record = record_of(cluster, cluster.me)
        if record == NOTHING or not self._has_cluster_records():
            return
        marks = self._published_marks() if record.marks is None else withheld.split(record.marks)
        for theirs in self._marks_on_lan():
            marks &= withheld.split(theirs)
        joined = b"".join(sorted(marks))
        if joined != record.marks and len(joined) <= MARKS_MAX_BYTES:
            self._write(Withheld(joined))

    async def settle(self) -> None:
        """If this host is just joining, wait for its list, so that a port published next is not on it."""
        with trio.move_on_after(SYNC_WAIT_S):
            while self._is_joining():  # noqa: ASYNC110
                await trio.sleep(STEP_S)
        self.review()

    def withheld_services(self) -> list[str]:
        """Return the services that have a closed port on this host, as NETWORK/NAME."""
        cluster = self._cluster
        record = record_of(cluster, cluster.me)
        closed = (each for each in self._table.values() if withheld.withholds(record, cluster.me, each))
        return sorted(f"{cluster.networks.display_name(each.network)}/{each.name}" for each in closed)

    def _is_joining(self) -> bool:
        cluster = self._cluster
        is_new = record_of(cluster, cluster.me) == EVERYTHING
        return is_new and len(cluster.members) > 1 and not self._has_cluster_records()

    def _has_cluster_records(self) -> bool:
        node = self._cluster.node
        return node.agreed_at > -math.inf and not node.freshness.lacks_initial_sync

    def _published_marks(self) -> set[bytes]:
        cluster = self._cluster
        services = (item.body for item in cluster.store.live(Kind.SERVICE))
        others = (each for each in services if isinstance(each, Service) and each.creator != cluster.me)
        return {mark for each in others for mark in withheld.marks_of(each)}

    def _marks_on_lan(self) -> list[bytes]:
        """Return the lists of the members on this host's private LAN.

        Two sites may use the same subnet, so a member counts only once a datagram came from its address.
        """
        cluster = self._cluster
        if (lan := cluster.private_lan) is None:
            return []
        found = []
        for member in filter(cluster.node.routes.has_heard_directly, cluster.node.others()):
            is_known = CAPABILITY not in member.facts.features or cluster.store.get(Kind.WITHHELD, member.id)
            marks = record_of(cluster, member.id).marks
            if is_known and marks is not None and ip_address(member.facts.address) in lan:
                found.append(marks)
        return found

    def _write(self, record: Withheld) -> None:
        """Store and gossip the record without waiting for the disk, because peers can supply it again.

        After a loss of state, the first record has the lowest version, so the host's earlier one returns.
        """
        cluster = self._cluster
        before = cluster.store.get(Kind.WITHHELD, cluster.me)
        counter = 0 if record == EVERYTHING else 1 + (before.version.counter if before else 0)
        item = Item(Kind.WITHHELD, cluster.me, Version(0, counter, cluster.me), record)
        cluster.node.merge(item, None, cluster.clock.now())
        cluster.gossip.pump()
