"""Looks after the tracked connections: keeps their copy current, and deletes unwanted entries."""

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping

import structlog
import trio

from meshd.core.plan import names
from meshd.core.plan.elements import IFNAME_BYTES, DynamicElementStats, SetElementKey, unpack_key_fields
from meshd.errors import KernelError
from meshd.features.policy.enforce import connections
from meshd.features.policy.enforce.connections import Connections
from meshd.features.policy.nftables.chains import SETS
from meshd.features.policy.nftables.portroles import ROLE_SETS
from meshd.features.policy.nftables.reusedports import is_ended_tcp_entry
from meshd.features.policy.nftables.tables import PolicyTables, bridge_port_of_element
from meshd.features.policy.nftables.templates import OUT
from meshd.features.policy.nftables.tracking import HALF_CLOSED, HALF_CLOSED_S, IDLE_S, LASTING, LASTING_MAX
from meshd.system.agent import wakeups
from meshd.system.agent.reconcile import Reconciler

log = structlog.get_logger()

LISTEN_S = 5.0
DUMP_S = 60.0
DUMP_SHARE = 0.02  # dumps take at most this share of the time, however large the sets are
PRUNE_S = 600.0  # how often the entries of deleted bridge ports are deleted
# A call to a Kubernetes Service stays half-closed in the sets, because its replies come from another address.
# No verdict depends on the entries of a pod that is not isolated, so those are deleted early.
POD_HALF_CLOSED_S = 120
CROWDED = LASTING_MAX // 2  # a set with more entries is cut back, at the expense of its largest users
_ENTRY_BYTES = 50  # the least that an entry takes in a dump

_OPENED_FLOWS = tuple(f"{name}_{OUT}{version}" for name in ("flows", "others") for version in (4, 6))
_PORT_HISTORY = ("unsure", "legacy")


class ConnectionTracker:
    """The daemon's part in connection tracking. The rules work without it while it is down."""

    def __init__(
        self,
        reconciler: Reconciler,
        tables: PolicyTables,
        copy: Connections,
        pod_ports: Callable[[], set[str]],
    ) -> None:
        self._reconciler = reconciler
        self._tables = tables
        self._copy = copy
        self._pod_ports = pod_ports  # returns the bridge ports on Kubernetes networks
        self._released: set[bytes] = set()
        self._wake = trio.Event()
        self._dump_at = 0.0
        self._prune_at = 0.0

    def end_endpoint_flows(self, ips: set[bytes], port: str = "") -> None:
        """End the flows that were opened to these addresses or from this bridge port, for their next owner.

        Datagrams would otherwise pass as replies to its predecessor's. TCP needs no such step, because a
        segment cannot open a connection without a SYN.
        """
        if self._tables.ports:
            self._released.update(ips, [port.encode().ljust(IFNAME_BYTES, b"\0")] if port else [])
            self._wake.set()

    async def run(self) -> None:
        """Do the periodic work until cancelled, and then save the copy for the next daemon."""
        try:
            while True:
                try:
                    await self._maintain_connections()
                except KernelError as error:
                    log.debug("the tracked connections could not be read", error=error.what)
                with trio.move_on_at(wakeups.aligned_deadline_after(LISTEN_S)):
                    await self._wake.wait()
                self._wake = trio.Event()
        finally:
            if self._tables.tracked:
                self._copy.save(compressed=False)
            self._copy.close()

    async def _maintain_connections(self) -> None:
        released = self._released
        self._released = set()
        if released:
            await self._delete_entries(
                await trio.to_thread.run_sync(self._entries_for_ips_or_ports, released)
            )
        if not self._tables.tracked:
            return
        if self._copy.has_unread_log:
            await trio.to_thread.run_sync(self._copy.listen)
        now = trio.current_time()
        if now < self._dump_at and not self._copy.needs_dump:
            return
        began = time.monotonic()
        dump = await trio.to_thread.run_sync(self._copy.refresh, abandon_on_cancel=True)
        self._dump_at = now + max(DUMP_S, (time.monotonic() - began) / DUMP_SHARE)
        crowded = any(sum(map(len, chunks)) > CROWDED * _ENTRY_BYTES for chunks in dump.values())
        if crowded or now >= self._prune_at:
            self._prune_at = now + PRUNE_S
            pods = self._pod_ports() - {names.veth(id_) for id_ in self._tables.ports}
            await self._delete_entries(
                await trio.to_thread.run_sync(self._find_entries_to_evict, dump, pods, abandon_on_cancel=True)
            )

    def _entries_for_ips_or_ports(self, ends: set[bytes]) -> list[SetElementKey]:
        """Return the entries with one of these packed addresses or names of bridge ports."""
        dump = self._copy.dump([*_OPENED_FLOWS, *_PORT_HISTORY])
        likely = {name: [c for c in chunks if any(end in c for end in ends)] for name, chunks in dump.items()}
        return [
            each
            for each, _ in connections.parse_dumped_elements(likely)
            if ends & {*unpack_key_fields(each, SETS)[:2]}
        ]

    def _find_entries_to_evict(self, dump: Mapping[str, list[bytes]], pods: set[str]) -> list[SetElementKey]:
        more = self._copy.dump([*HALF_CLOSED, *ROLE_SETS, *_PORT_HISTORY])
        entries = dict(connections.parse_dumped_elements({**dump, **more}))
        return [*entries_to_evict(entries, connections.bridge_port_names_by_index().values(), pods=pods)]

    async def _delete_entries(self, entries: list[SetElementKey]) -> None:
        if entries:
            await self._reconciler.unlearn(self._tables, entries)


def entries_to_evict(
    entries: Mapping[SetElementKey, DynamicElementStats],
    ports: Iterable[str],
    most: int = CROWDED,
    pods: Container[str] = (),
) -> Iterator[SetElementKey]:
    """Yield the entries of deleted bridge ports, and those that must go to leave ``most`` in each set.

    Half-closed connections go after HALF_CLOSED_S: they are what a peer leaves behind when it vanishes. In a
    crowded set, only the bridge ports with the most entries lose any.
    """
    existing = {*ports}
    by_set: dict[str, dict[str, list[SetElementKey]]] = defaultdict(lambda: defaultdict(list))
    for entry, usage in entries.items():
        port = bridge_port_of_element(entry)
        is_idle = IDLE_S - usage.expires_s > (POD_HALF_CLOSED_S if port in pods else HALF_CLOSED_S)
        if port not in existing:
            yield entry
        elif is_idle and (halves := _half_closed_elements(entry, entries)):
            yield from (entry, *halves)
        elif entry.set in LASTING and not is_ended_tcp_entry(entry, usage):
            by_set[entry.set][port].append(entry)
    for by_port in by_set.values():
        share = _fair_share_cap([*map(len, by_port.values())], most)
        for own in (each for each in by_port.values() if len(each) > share):
            for entry in _sort_for_eviction(own, entries, share // 2)[: len(own) - share]:
                yield from (entry, *_half_closed_elements(entry, entries))


def _sort_for_eviction(
    own: list[SetElementKey], entries: Mapping[SetElementKey, DynamicElementStats], per_peer: int
) -> list[SetElementKey]:
    """Sort one port's entries: those beyond a peer's ``per_peer`` first, then half-closed, then idle ones."""
    ranked = sorted(own, key=lambda each: (not _half_closed_elements(each, entries), entries[each].expires_s))
    left = Counter(unpack_key_fields(each, SETS)[1] for each in own)
    excess: list[SetElementKey] = []
    others: list[SetElementKey] = []
    for entry in ranked:
        peer = unpack_key_fields(entry, SETS)[1]
        left[peer] -= 1
        (excess if left[peer] >= per_peer else others).append(entry)
    return excess + others


def _half_closed_elements(entry: SetElementKey, entries: Container[SetElementKey]) -> list[SetElementKey]:
    """Return the elements that mark a TCP connection as half-closed."""
    marks = (SetElementKey(name, entry.key) for name in HALF_CLOSED if entry.set.startswith("open"))
    return [each for each in marks if each in entries]


def _fair_share_cap(counts: list[int], most: int) -> int:
    """Return the highest limit for each count that keeps their sum within ``most``, but at least 1."""
    left = len(counts)
    for count in sorted(counts):
        if count * left > most:
            return max(1, most // left)
        most = most - count
        left = left - 1
    return max(counts)
