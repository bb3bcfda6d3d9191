"""Waits until the other hosts enforce a change, so that a command returns only when its effect is real."""

from collections.abc import Awaitable, Callable, Sequence

import trio

from meshd.errors import Unavailable
from meshd.features.hosts import queries
from meshd.model import FIRST_LOCAL_KIND, HostId, Item, Key
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.query import Query
from meshd.system.agent.tables import Tables

# How long a host that is asked to confirm a change waits for the records. This is enough time for
# anti-entropy to replace a lost gossip datagram.
ARRIVES_S = 4.0
POLL_FIRST_S, POLL_LAST_S = 0.002, 0.1
# Records per commit. Signing this many takes 30 ms, and one query to another host can list them all.
RECORDS_AT_ONCE = 250

_Stamps = list[tuple[int, bytes, int, int]]  # per record: kind, id, version.incarnation, version.counter
QUERY = Query("policy-has", _Stamps, str)


def enforcing_hosts(tables: Tables) -> set[HostId]:
    """Return the hosts that must enforce network policy, including unreachable ones."""
    return (tables.members.keys() - tables.gone()) | {tables.me}


class Rollout:
    """Commits a command's changes, and waits until all hosts confirm them.

    A host that has failed to confirm one change is not asked about the later ones.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._silent: set[HostId] = set()
        self._errors: dict[HostId, str] = {}

    async def commit(self, items: Sequence[Item]) -> None:
        """Write records, and wait until all hosts enforce them. Raises Unavailable on a disk error."""
        for start in range(0, len(items), RECORDS_AT_ONCE):
            await self._cluster.writer.commit(items[start : start + RECORDS_AT_ONCE])
            await self.confirm(items[start : start + RECORDS_AT_ONCE])

    async def confirm(self, items: Sequence[Item]) -> None:
        """Wait until all hosts enforce records that have been written."""
        cluster = self._cluster
        for start in range(0, len(items), RECORDS_AT_ONCE):
            some = items[start : start + RECORDS_AT_ONCE]
            stamps = [(one.kind, one.id, *one.version[:2]) for one in some if one.kind < FIRST_LOCAL_KIND]
            hosts = (enforcing_hosts(cluster) if stamps else {cluster.me}) - self._silent
            answers, errors = await queries.query_live_hosts(cluster, hosts, QUERY, stamps)
            self._silent |= errors.keys()
            self._errors |= answers

    def warnings(self) -> list[str]:
        """Describe the hosts on which the changes may not be in force."""
        cluster = self._cluster
        by_error: dict[str, list[HostId]] = {}
        for host, error in self._errors.items():
            if error:
                by_error.setdefault(error, []).append(host)
        found = [
            f"the change is not in force on {cluster.host_names(hosts)}: {error}"
            for error, hosts in by_error.items()
        ]
        if self._silent:
            found.append(
                f"no confirmation from {cluster.host_names(self._silent)}: until a host receives the change, "
                "it enforces the previous policy"
            )
        return found


async def confirm_policy_change(
    tables: Tables, programmed: Callable[[], Awaitable[str]], stamps: _Stamps
) -> str:
    """Confirm a policy change to the host that made it: wait until this host enforces the listed records.

    Returns the kernel's error message, or "" on success. Raises Unavailable if the records do not arrive.
    """
    missing = stamps
    pause = POLL_FIRST_S
    deadline = trio.current_time() + ARRIVES_S
    while missing := [stamp for stamp in missing if not _has_record_version(tables, *stamp)]:
        if trio.current_time() > deadline:
            raise Unavailable("the change has not arrived")
        await trio.sleep(pause)
        pause = min(2 * pause, POLL_LAST_S)
    return await programmed()


def _has_record_version(tables: Tables, kind: int, id_: bytes, incarnation: int, counter: int) -> bool:
    item = tables.store.lookup(Key(kind, id_))
    return item is not None and item.version[:2] >= (incarnation, counter)
