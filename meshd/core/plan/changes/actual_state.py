"""The objects that the kernel is believed to have: the last dump, and the effect of all ops since."""

from collections.abc import Iterable, Set
from typing import Any

from meshd.core.plan import names, objects
from meshd.core.plan.changes import ops, set_operations
from meshd.core.plan.network_state import (
    DesiredNetworkState,
)
from meshd.core.plan.objects import KernelObjects


class ActualState:
    """The last known state of this host's kernel."""

    def __init__(self) -> None:
        self.kernel = KernelObjects()
        self.unwanted = KernelObjects()  # the objects of ``kernel`` that are not desired
        # The keys of the FDB entries on each endpoint's device, by the device's name.
        self._fdb_by_port: dict[str, set[objects.FdbKey]] = {}

    def reuse_equal_entries(self, found: KernelObjects) -> None:
        """Free a new dump's FDB and neighbour entries if they equal the known ones, and use those instead.

        Call this before recomputing the desired state, which then reuses that memory.
        """
        have = self.kernel
        read = KernelObjects()
        if found.fdb == have.fdb:
            read.fdb, found.fdb = found.fdb, have.fdb.copy()
        if found.neigh == have.neigh:
            read.neigh, found.neigh = found.neigh, have.neigh.copy()
        set_operations.clear_gradually(read)

    def replace(self, found: KernelObjects, wanted: KernelObjects) -> KernelObjects:
        """Adopt a new dump, and return the previous state. ``wanted`` is the whole desired state."""
        before = self.kernel
        self.kernel = found
        self._fdb_by_port = _fdb_by_port(found)
        self.unwanted = set_operations.difference(found, wanted)
        return before

    def share_entries_with_desired(self, wanted: KernelObjects) -> None:
        """Save memory by sharing the dicts of FDB and neighbour entries with the desired state, if equal.

        This saves 30 MB at 100,000 endpoints. Call it only if no pending op concerns an FDB or neighbour
        entry.
        """
        have = self.kernel
        read = KernelObjects()
        # Compare the sizes too: a desired FDB entry whose bridge port is missing is absent from the kernel,
        # although no operation is pending for it.
        if not self.unwanted.fdb and len(have.fdb) == len(wanted.fdb):
            read.fdb, have.fdb = have.fdb, wanted.fdb
        if not self.unwanted.neigh:
            read.neigh, have.neigh = have.neigh, wanted.neigh
        set_operations.clear_gradually(read)

    def record_written_entries(self, kind: type, written: Iterable[Any]) -> None:
        """Record written FDB or neighbour entries, whose ops all have the type ``kind``."""
        fdb = self.kernel.fdb
        neigh = self.kernel.neigh
        for op in written:
            if kind is ops.PutNeigh:
                neigh[op.key] = op.value
            else:
                fdb[op.key] = op.value
                if op.value.local:
                    self._fdb_by_port.setdefault(op.key.dev, set()).add(op.key)

    def record(self, op: ops.Op, parts: Iterable[DesiredNetworkState]) -> None:
        """Record the effect of an op other than DelLink. ``parts`` is the desired state."""
        if isinstance(op, (ops.PutFdb, ops.PutNeigh)):
            self.record_written_entries(type(op), [op])
            return
        set_operations.simulate_op(self.kernel, op)
        if isinstance(op, ops.PutFdbNeighBatch):
            self._fdb_by_port = _fdb_by_port(self.kernel)
        if isinstance(op, ops.RenameLink):
            set_operations.rename_devices(self.unwanted, {op.old: op.new})
            for part in parts:
                set_operations.subtract_in_place(self.unwanted, part.kernel)
            self._fdb_by_port = _fdb_by_port(self.kernel)
        if isinstance(op, ops.Delete):
            set_operations.simulate_op(self.unwanted, op)
        elif isinstance(op, ops.SetFirewall):
            self.unwanted.firewall = ""
            self.unwanted.elements = {}

    def drop_devices(self, gone: Set[str]) -> None:
        """Remove deleted devices, and all objects on them, from the cache.

        Endpoints' devices are deleted often and one at a time, so they are handled without scanning all
        entries.
        """
        links = [self.kernel.links[name] for name in gone if name in self.kernel.links]
        if any(link.kind not in objects.ATTACHED_KINDS for link in links):
            set_operations.drop_devices(self.kernel, gone)
            set_operations.drop_devices(self.unwanted, gone)
            self._fdb_by_port = _fdb_by_port(self.kernel)
            return
        # Containers' veths have no addresses or routes on the host; only the host's own devices do.
        # A dump does not show a veth's peer, so only the name tells them apart.
        hosts = {
            link.name for link in links if not link.name.startswith((names.VETH, names.CONTAINER_DEVICE))
        }
        entries = [key for name in gone for key in self._fdb_by_port.pop(name, ())]
        for kernel in (self.kernel, self.unwanted):
            if hosts:
                kernel.addrs = {addr: None for addr in kernel.addrs if addr.dev not in hosts}
                kernel.routes = {route: None for route in kernel.routes if route.dev not in hosts}
            for name in gone:
                kernel.links.pop(name, None)
            for key in entries:
                kernel.fdb.pop(key, None)


def _fdb_by_port(kernel: KernelObjects) -> dict[str, set[objects.FdbKey]]:
    by_port: dict[str, set[objects.FdbKey]] = {
        name: set() for name, link in kernel.links.items() if link.kind in objects.ATTACHED_KINDS
    }
    for key in kernel.fdb:
        if key.dev in by_port:
            by_port[key.dev].add(key)
    return by_port
