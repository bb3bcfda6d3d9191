"""Distinguishes the kernel events that our own changes cause ("echoes") from other programs' events.

Most netlink events identify their originator in nlmsg_pid. The events for FDB entries, deleted neighbours,
IPv6 addresses and most device changes do not. So before each such change we store a note that its event is
expected, and the matching event removes the note.

If an identical entry already existed, no event arrives and the note stays until its device is deleted. That
is harmless: the note can only hide an event that reports the value that we wrote. One change to a device
causes several events. They all count as ours until the device reaches the state that we asked for, but for at
most ECHO_DEVICE_S.

The worker thread adds notes and the event loop's thread removes them. Both use only atomic operations on a
set or dict. Notes for similar entries share one set, so each of 100,000 entries costs only its MAC.
"""

import collections
import contextlib
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from meshd.core.plan.changes.devices import differing_fields
from meshd.core.plan.objects import Link

# The most events for our own FDB, neighbour and address changes that we wait for at once. At this limit we
# stop waiting for all of them. If they still arrive, they count as other programs' changes.
ECHOES_MAX = 200_000
# For this long after we change a device, its events count as ours. Creating 500 devices takes 0.2 s.
ECHO_DEVICE_S = 2.0

_CHILDREN = 8

# The sizes at which unneeded keys are removed from the two dicts of expected events. The first size is for
# FDB, neighbour and address events, and the second for device events. If a dict is still large after a
# cleanup, the next cleanup happens when its size has doubled.
_SORTS_MAX, _DEVICES_MAX = 4096, 1024

Lead = int | bytes | None
RowNote = tuple[str, bool, int, bytes, Lead]
"""An event that we expect for an FDB entry, a neighbour entry or an IP address.

The fields are (kind of object, True if added or False if deleted, ifindex, MAC or IP, value). The value is an
FDB entry's remote VTEP or nexthop id, an address's prefix length, or None.
"""


class OwnEvents:
    """Remembers meshd's kernel changes, so that their netlink events are not attributed to other programs."""

    def __init__(self) -> None:
        self.has_listener = (
            False  # whether anyone reads kernel events; if not, our changes are not remembered
        )
        self.is_applying = False  # whether the worker thread is applying changes to the kernel right now
        self.fill: Callable[[int], None] | None = None
        """A callback that makes the socket filter drop the events for new FDB entries on one device.

        It takes the device's ifindex, or 0 to stop dropping events.
        """
        self._rows: dict[int, dict[tuple[str, bool, Lead], set[bytes]]] = {}  # by ifindex
        self._sorts = 0  # the number of sets in ``_rows``, counting those dropped since the last cleanup
        # ``_expected_count`` counts the events that we have expected, and ``_matched_count`` those that have
        # arrived. The worker thread increments the first, and the event loop the second.
        self._expected_count = self._matched_count = 0
        self._sorts_max = _SORTS_MAX
        self._devices: dict[str, tuple[Link | None, float]] = {}
        self._devices_max = _DEVICES_MAX
        self._until = 0.0  # the time until which events of our latest device change are expected
        self._ports: set[int] = set()
        self._children: collections.deque[int] = collections.deque(maxlen=_CHILDREN)

    def port(self, port_id: int) -> None:
        """Register the netlink port id of one of our sockets."""
        self._ports.add(port_id)

    def register_child(self, process_id: int) -> None:
        """Register the pid of an nft process that we started.

        The kernel uses a process's pid as the port id of its first netlink socket, so the pid identifies
        nft's events. Only the latest pids are kept, because pids are reused.
        """
        self._children.append(process_id)

    def is_own_port_id(self, port_id: int) -> bool:
        """Return whether a netlink port id belongs to us or to one of our nft processes."""
        return port_id in self._ports or port_id in self._children

    @contextlib.contextmanager
    def suppress_fdb_events(self, ifindex: int) -> Iterator[None]:
        """Filter out a device's events for new FDB entries during a bulk write.

        Reading the events takes longer than writing the entries. The next reconciliation finds any changes
        that other programs made in the meantime.
        """
        fill = self.fill if ifindex and self.fill else lambda _: None
        fill(ifindex)
        try:
            yield
        finally:
            fill(0)

    def expect_entry(self, note: RowNote) -> None:
        """Expect the event for an FDB entry, neighbour entry or address that we are about to change."""
        sort, put, index, address, lead = note
        self.run(sort, put, index, (address,), lead)

    def rows(self, notes: Iterable[RowNote]) -> None:
        """Expect the events for FDB entries, neighbour entries or addresses that we are about to change."""
        if self.has_listener:
            for note in notes:
                self.expect_entry(note)

    def run(self, sort: str, put: bool, index: int, addresses: Collection[bytes], lead: Lead) -> None:
        """Expect the events for many FDB entries, neighbour entries or addresses on the ifindex ``index``.

        ``sort`` is their kind, and ``put`` is False for deletions. ``addresses`` holds their MACs or IPs.
        ``lead`` is the value that they all have, such as the remote VTEP of FDB entries.
        """
        if not self.has_listener:
            return
        if self._expected_count - self._matched_count >= ECHOES_MAX:
            self._rows = {}
            self._expected_count = 0
            self._matched_count = 0
        on_device = self._rows.setdefault(index, {})
        filed = (sort, put, lead)
        noted = on_device.get(filed)
        if noted is None:
            if self._sorts >= self._sorts_max:
                self._drop_empty_sets()
            noted = on_device[filed] = set()
            self._sorts += 1
        before = len(noted)
        noted.update(addresses)
        self._expected_count += len(noted) - before

    def _drop_empty_sets(self) -> None:
        self._sorts = 0
        for on_device in [*self._rows.values()]:
            for filed in [each for each, left in on_device.items() if not left]:
                del on_device[filed]
            self._sorts += len(on_device)
        self._sorts_max = max(_SORTS_MAX, 2 * self._sorts)

    def device_deleted(self, index: int) -> None:
        """Stop expecting events for the FDB entries, neighbour entries and addresses of a deleted device."""
        notes = [*self._rows.pop(index, {}).values()]
        self._matched_count += sum(map(len, notes))

    def expect_fdb_batch(
        self, sort: str, put: bool, index: int, addresses: Sequence[bytes], leads: Sequence[Lead]
    ) -> None:
        """Expect the events for many FDB entries on the ifindex ``index`` that point to different hosts.

        ``addresses`` holds the entries' MACs, and ``leads`` the remote VTEP for each MAC.
        """
        if self.has_listener:
            by_lead: dict[Lead, list[bytes]] = {lead: [] for lead in leads}
            for address, lead in zip(addresses, leads, strict=True):
                by_lead[lead].append(address)
            for lead, some in by_lead.items():
                self.run(sort, put, index, some, lead)

    def consume_entry_event(self, note: RowNote) -> bool:
        """Return whether an FDB, neighbour or address event was expected, and if so stop expecting it."""
        sort, put, index, address, lead = note
        noted = self._rows.get(index, {}).get((sort, put, lead))
        if not noted or address not in noted:
            return False
        noted.discard(address)
        self._matched_count += 1
        return True

    def device(self, name: str, final: Link | None) -> None:
        """Expect events for a device that we are about to change or delete.

        ``final`` is the device's desired state, or None for a deletion. If the kernel refuses the change, no
        event arrives, and the expectation expires after ECHO_DEVICE_S.
        """
        if self.has_listener:
            now = time.monotonic()
            if len(self._devices) >= self._devices_max:
                # copy first, because the event loop's thread removes keys concurrently
                noted = self._devices.copy()
                self._devices = {each: noted[each] for each in noted if noted[each][1] >= now}
                self._devices_max = max(_DEVICES_MAX, 2 * len(self._devices))
            self._until = now + ECHO_DEVICE_S
            self._devices[name] = (final, self._until)

    def expected(self) -> bool:
        """Return whether we are changing the kernel right now, so that a burst of events is likely."""
        return self.is_applying or (bool(self._devices) and time.monotonic() <= self._until)

    def consume_device_event(self, name: str, state: Link | None) -> bool:
        """Return whether we caused a device event. ``state`` is the device's new state, or None if deleted.

        Once the device has reached the state that we requested, further events count as other programs'
        changes.
        """
        final, until = self._devices.get(name, (None, 0.0))
        if time.monotonic() > until:
            self._devices.pop(name, None)
            return False
        arrived = state is final if state is None or final is None else not differing_fields(final, state)
        if arrived:
            self._devices.pop(name, None)
        return True

    def is_deleting(self, name: str) -> bool:
        """Return whether we are deleting a device, which also deletes its addresses and FDB entries."""
        final, until = self._devices.get(name, (None, 0.0))
        return final is None and time.monotonic() <= until

    def forget(self) -> None:
        """Stop expecting any events.

        Call this after the event socket overflowed, because they may be lost.
        """
        self._rows = {}
        self._expected_count = 0
        self._matched_count = 0
        self._devices.clear()
