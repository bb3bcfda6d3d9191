"""Tells events of our own changes from others'. Netlink names who caused most events (nlmsg_pid), but not for rows of
bridges and vxlan devices, deleted neighbours, IPv6 addresses and most changes of devices. So what is about to be
written is noted here, and its event removes the note.

A row's note that no event removes (an equal row was there) can only hide an event that says what we wrote. A device
passes through several states, so all its events are ours until it is as noted, for ECHO_DEVICE_S at most.

The worker thread notes and the loop's thread takes, each by single operations on a set or dict. Notes of rows are
grouped, so that one of 100,000 is only its MAC in a set."""

import collections
import contextlib
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from meshd.plan.changes.devices import differing
from meshd.plan.objects import Link

ECHOES_MAX = 200_000  # own row changes whose events are not read yet; above, they count as somebody else's
ECHO_DEVICE_S = 2.0  # a device that we change is seen as it should be within this; making 500 takes 0.2 s

_CHILDREN = 8

_SORTS_MAX = 4096  # of rows' notes; above, or twice as many as there were last time, used up ones are dropped

_DEVICES_MAX = 1024  # noted; above, or at twice as many as last time, those not expected any more are dropped

Lead = int | bytes | None
RowNote = tuple[str, bool, int, bytes, Lead]
"""(kind of row, put or deleted, ifindex, MAC or address, what tells this version of it from another)."""


class Echoes:
    """Notes of own changes; kept only while somebody ``listens``. ``at_work``: changes are being made just now."""

    def __init__(self) -> None:
        self.listens = False
        self.at_work = False
        self.fill: Callable[[int], None] | None = None
        """Keeps the events of new rows on one device in the kernel, by its ifindex; 0: on none."""
        self._rows: dict[tuple[str, bool, int, Lead], set[bytes]] = {}
        self._noted = self._taken = 0  # so many rows: one thread counts each
        self._sorts_max = _SORTS_MAX
        self._devices: dict[str, tuple[Link | None, float]] = {}
        self._devices_max = _DEVICES_MAX
        self._until = 0.0  # when the last of those is not expected any more
        self._ports: set[int] = set()
        self._children: collections.deque[int] = collections.deque(maxlen=_CHILDREN)

    def port(self, port_id: int) -> None:
        """Note the netlink port of a socket of ours."""
        self._ports.add(port_id)

    def child(self, process_id: int) -> None:
        """Note an nft process of ours, after which the kernel names its first netlink socket. Only the latest are
        kept, since process ids are used again."""
        self._children.append(process_id)

    def is_port(self, port_id: int) -> bool:
        """Tell whether a port is ours."""
        return port_id in self._ports or port_id in self._children

    @contextlib.contextmanager
    def filling(self, ifindex: int) -> Iterator[None]:
        """While many rows are written to a device, skip its events, which take longer to read than the rows to
        write. Others' changes there are found by the next comparison."""
        fill = self.fill if ifindex else None
        if fill is not None:
            fill(ifindex)
        try:
            yield
        finally:
            if fill is not None:
                fill(0)

    def row(self, note: RowNote) -> None:
        """Note a row about to be written or deleted."""
        sort, put, index, address, lead = note
        self.run(sort, put, index, (address,), lead)

    def rows(self, notes: Iterable[RowNote]) -> None:
        """Note many rows."""
        if self.listens:
            for note in notes:
                self.row(note)

    def run(self, sort: str, put: bool, index: int, addresses: Collection[bytes], lead: Lead) -> None:
        """Note rows of one sort on one device, that all lead to the same."""
        if not self.listens:
            return
        if self._noted - self._taken >= ECHOES_MAX:
            self._rows, self._noted, self._taken = {}, 0, 0
        filed = sort, put, index, lead
        noted = self._rows.get(filed)
        if noted is None:
            if len(self._rows) >= self._sorts_max:
                self._rows = {each: left for each, left in self._rows.items() if left}
                self._sorts_max = max(_SORTS_MAX, 2 * len(self._rows))
            noted = self._rows[filed] = set()
        before = len(noted)
        noted.update(addresses)
        self._noted += len(noted) - before

    def runs(
        self, sort: str, put: bool, index: int, addresses: Sequence[bytes], leads: Sequence[Lead]
    ) -> None:
        """The same where each leads elsewhere."""
        if self.listens:
            by_lead: dict[Lead, list[bytes]] = {lead: [] for lead in leads}
            for address, lead in zip(addresses, leads, strict=True):
                by_lead[lead].append(address)
            for lead, some in by_lead.items():
                self.run(sort, put, index, some, lead)

    def take_row(self, note: RowNote) -> bool:
        """Cross a row off and tell whether it was noted."""
        sort, put, index, address, lead = note
        noted = self._rows.get((sort, put, index, lead))
        if not noted or address not in noted:
            return False
        noted.discard(address)
        self._taken += 1
        return True

    def device(self, name: str, final: Link | None) -> None:
        """Note a device about to become ``final``, or None: to be deleted. Nothing is told of one that the kernel refuses."""
        if self.listens:
            now = time.monotonic()
            if len(self._devices) >= self._devices_max:
                noted = self._devices.copy()  # one step: the other thread crosses off meanwhile
                self._devices = {each: noted[each] for each in noted if noted[each][1] >= now}
                self._devices_max = max(_DEVICES_MAX, 2 * len(self._devices))
            self._until = now + ECHO_DEVICE_S
            self._devices[name] = (final, self._until)

    def expected(self) -> bool:
        """Tell whether a change by us is under way, of whose devices the kernel tells a dozen times."""
        return self.at_work or (bool(self._devices) and time.monotonic() <= self._until)

    def take_device(self, name: str, state: Link | None) -> bool:
        """Tell whether a device's new state (None: gone) is on the way to what was noted. Once it is there, the
        note is removed."""
        final, until = self._devices.get(name, (None, 0.0))
        if time.monotonic() > until:
            self._devices.pop(name, None)
            return False
        arrived = state is final if state is None or final is None else not differing(final, state)
        if arrived:
            self._devices.pop(name, None)
        return True

    def leaving(self, name: str) -> bool:
        """Tell whether we are deleting a device: its rows and addresses go with it."""
        final, until = self._devices.get(name, (None, 0.0))
        return final is None and time.monotonic() <= until

    def forget(self) -> None:
        """Events were lost: what is still noted may never come."""
        self._rows, self._noted, self._taken = {}, 0, 0
        self._devices.clear()
