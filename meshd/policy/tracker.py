"""Looks after the tracked connections: keeps their copy current, and deletes unwanted entries."""

import time
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping

import structlog
import trio

from meshd.errors import KernelError
from meshd.plan.elements import Element, Usage, key_fields
from meshd.policy import connections
from meshd.policy.chains import SETS
from meshd.policy.connections import Connections
from meshd.policy.portroles import ROLE_SETS
from meshd.policy.tables import PolicyTables, port_of
from meshd.policy.tracking import HALF_CLOSED, LASTING_MAX
from meshd.policy.words import IN, OUT
from meshd.runtime.reconcile import Reconciler

log = structlog.get_logger()

LISTEN_S = 5.0
DUMP_S = 60.0
DUMP_SHARE = 0.02  # dumps take at most this share of the time, however large the sets are
PRUNE_S = 600.0  # how often the entries of deleted bridge ports are deleted
CROWDED = LASTING_MAX // 2  # a set with more entries is cut back, at the expense of its largest users
_ENTRY_BYTES = 50  # the least that an entry takes in a dump

_OPENED_FLOWS = tuple(f"{name}_{OUT}{version}" for name in ("flows", "others") for version in (4, 6))


class Tracker:
    """The daemon's part in connection tracking. The rules work without it while it is down."""

    def __init__(self, reconciler: Reconciler, tables: PolicyTables, copy: Connections) -> None:
        self._reconciler = reconciler
        self._tables = tables
        self._copy = copy
        self._released: set[bytes] = set()
        self._wake = trio.Event()
        self._dump_at = 0.0
        self._prune_at = 0.0

    def address_released(self, ips: set[bytes]) -> None:
        """End the flows that isolated endpoints have opened to these addresses, which may get a new owner.

        That owner's datagrams would otherwise pass as replies. TCP needs no such step, because a segment
        cannot open a connection without a SYN.
        """
        if ips and self._tables.ports:
            self._released.update(ips)
            self._wake.set()

    async def run(self) -> None:
        """Do the periodic work until cancelled, and then save the copy for the next daemon."""
        try:
            while True:
                try:
                    await self._step()
                except KernelError as error:
                    log.debug("the tracked connections could not be read", error=error.what)
                with trio.move_on_after(LISTEN_S):
                    await self._wake.wait()
                self._wake = trio.Event()
        finally:
            if self._tables.tracked:
                self._copy.save()
            self._copy.close()

    async def _step(self) -> None:
        released, self._released = self._released, set()
        if released:
            await self._delete(await trio.to_thread.run_sync(self._flows_to, released))
        if not self._tables.tracked:
            return
        now = trio.current_time()
        if self._copy.listen() < connections.LOG_BYTES and now < self._dump_at:
            return
        began = time.monotonic()
        dump = await trio.to_thread.run_sync(self._copy.refresh, abandon_on_cancel=True)
        self._dump_at = now + max(DUMP_S, (time.monotonic() - began) / DUMP_SHARE)
        crowded = any(sum(map(len, chunks)) > CROWDED * _ENTRY_BYTES for chunks in dump.values())
        if crowded or now >= self._prune_at:
            self._prune_at = now + PRUNE_S
            await self._delete(await trio.to_thread.run_sync(self._unwanted, dump, abandon_on_cancel=True))

    def _flows_to(self, ips: set[bytes]) -> list[Element]:
        dump = self._copy.dump(_OPENED_FLOWS)
        likely = {name: [c for c in chunks if any(ip in c for ip in ips)] for name, chunks in dump.items()}
        return [each for each, _ in connections.entries(likely) if key_fields(each, SETS)[1] in ips]

    def _unwanted(self, dump: Mapping[str, list[bytes]]) -> list[Element]:
        more = self._copy.dump([*HALF_CLOSED, *ROLE_SETS, "unsure", "legacy"])
        return [*unwanted(dict(connections.entries({**dump, **more})), connections.bridge_ports().values())]

    async def _delete(self, entries: list[Element]) -> None:
        if entries:
            await self._reconciler.unlearn(self._tables, entries)


def unwanted(
    entries: Mapping[Element, Usage], ports: Iterable[str], most: int = CROWDED
) -> Iterator[Element]:
    """Yield the entries of deleted bridge ports, and those that must go to leave ``most`` in each set.

    The openers with the most entries lose theirs: first the half-closed ones, then those idle longest.
    """
    existing = {*ports}
    by_set: dict[str, dict[bytes, list[Element]]] = defaultdict(lambda: defaultdict(list))
    for entry in entries:
        if port_of(entry) not in existing:
            yield entry
        elif len(fields := key_fields(entry, SETS)) > 2 and entry.set not in HALF_CLOSED:
            by_set[entry.set][fields[1] if entry.set[:-1].endswith(IN) else fields[0]].append(entry)
    for by_opener in by_set.values():
        share = _share([*map(len, by_opener.values())], most)
        for own in (each for each in by_opener.values() if len(each) > share):
            own.sort(key=lambda each: (not _halves(each, entries), entries[each].expires_s))
            for entry in own[: len(own) - share]:
                yield from (entry, *_halves(entry, entries))


def _halves(entry: Element, entries: Container[Element]) -> list[Element]:
    """Return the elements that mark a TCP connection as half-closed."""
    marks = (Element(name, entry.key) for name in HALF_CLOSED if entry.set.startswith("open"))
    return [each for each in marks if each in entries]


def _share(counts: list[int], most: int) -> int:
    """Return the highest limit for each count that keeps their sum within ``most``, but at least 1."""
    left = len(counts)
    for count in sorted(counts):
        if count * left > most:
            return max(1, most // left)
        most, left = most - count, left - 1
    return max(counts)
