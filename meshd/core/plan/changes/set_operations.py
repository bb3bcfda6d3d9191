"""Union, intersection and difference of KernelObjects, and the effect of a kernel operation on them."""

from collections.abc import Iterable, Mapping, Set
from operator import attrgetter
from typing import Any

import msgspec

from meshd.core.plan import names
from meshd.core.plan.changes import kinds, ops
from meshd.core.plan.changes.stale_flows import PORT_ADDRESSES
from meshd.core.plan.elements import device_name_in_key, unpack_key_fields, unpack_value_fields
from meshd.core.plan.objects import KernelObjects
from meshd.model import NetworkId

_TABLES = tuple(field for field in KernelObjects.__struct_fields__ if field != "firewall")
_tables = attrgetter(*_TABLES)


def _kernel_from_tables(tables: Iterable[dict[Any, Any]], firewall: str = "") -> KernelObjects:
    fields: dict[str, Any] = dict(zip(_TABLES, tables, strict=True))
    return KernelObjects(**fields, firewall=firewall)


def merge_into(into: KernelObjects, more: KernelObjects) -> None:
    """Add the objects of ``more`` to ``into``, in place. The nftables rules are not copied."""
    for table, added in zip(_tables(into), _tables(more), strict=True):
        table.update(added)


def intersection(kernel: KernelObjects, chosen: KernelObjects) -> KernelObjects:
    """Return the objects of ``kernel`` that ``chosen`` has too. The nftables rules are one object."""
    tables = zip(_tables(kernel), _tables(chosen), strict=True)
    return _kernel_from_tables(
        ({key: table[key] for key in keys if key in table} if table else {} for table, keys in tables),
        kernel.firewall if chosen.firewall else "",
    )


def subtract_in_place(from_: KernelObjects, keys: KernelObjects) -> None:
    """Remove the objects whose keys are in ``keys`` from ``from_``, in place."""
    for table, gone in zip(_tables(from_), _tables(keys), strict=True):
        for key in table.keys() & gone.keys():
            del table[key]


def difference(kernel: KernelObjects, wanted: KernelObjects) -> KernelObjects:
    """Return the objects of ``kernel`` that are not in ``wanted``."""
    tables = zip(_tables(kernel), _tables(wanted), strict=True)
    return _kernel_from_tables(
        ({key: value for key, value in table.items() if key not in keys} for table, keys in tables),
        "" if wanted.firewall else kernel.firewall,
    )


def count_objects(kernel: KernelObjects) -> int:
    """Count the kernel objects."""
    return sum(map(len, _tables(kernel))) + bool(kernel.firewall)


def objects_of_network(kernel: KernelObjects, mark: str, network_id: NetworkId) -> KernelObjects:
    """Return a network's devices, the objects on them, and the nftables set elements for its endpoints."""
    mine = (
        link for link in kernel.links.values() if names.network_id_from_alias(link.alias, mark) == network_id
    )
    found = KernelObjects(links={link.name: link for link in mine})
    for kind in (*kinds.ON_DEVICES, kinds.ELEMENT):
        on = {key: value for key, value in kind.of(kernel).items() if kind.device(key) in found.links}
        setattr(found, kind.table, on)
    ips = {unpack_key_fields(of)[-1] for of in found.elements if of.set in PORT_ADDRESSES}
    for of, value in kernel.elements.items() if ips else ():
        if not device_name_in_key(of) and not ips.isdisjoint(
            unpack_value_fields(of, value) or unpack_key_fields(of)
        ):
            found.elements[of] = value
    return found


def simulate_op(kernel: KernelObjects, op: ops.Op) -> None:
    """Apply an op to a KernelObjects value, with the same effect that it has on the real kernel."""
    match op:
        case ops.RenameLink():
            rename_devices(kernel, {op.old: op.new})
        case ops.DelLink():
            drop_devices(kernel, {op.key})
        case ops.SetFirewall():
            kernel.firewall, kernel.elements = op.text, dict(op.elements)
        case ops.PutFdbNeighBatch():
            merge_into(kernel, KernelObjects(fdb=op.fdb, neigh=op.neigh))
        case ops.Put():
            if isinstance(op, ops.RemakeLink):
                drop_devices(kernel, {op.key})
            op.kind.of(kernel)[op.key] = op.value
        case _:
            op.kind.of(kernel).pop(op.key, None)


def rename_devices(kernel: KernelObjects, devices: Mapping[str, str]) -> None:
    """Rename devices in place, and update the objects on them. ``devices`` maps old names to new ones."""
    new = msgspec.structs.replace
    kernel.links = {
        devices.get(name, name): new(
            link, name=devices.get(name, name), master=devices.get(link.master or "", link.master)
        )
        for name, link in kernel.links.items()
    }
    for kind in kinds.ON_DEVICES:
        table = kind.of(kernel)
        moved = {new(key, dev=devices.get(key.dev, key.dev)): value for key, value in table.items()}
        setattr(kernel, kind.table, moved)


def clear_gradually(kernel: KernelObjects) -> None:
    """Empty a KernelObjects that is no longer needed, one entry at a time.

    Freeing 300,000 entries at once would stop all threads for 0.1 s.
    """
    for rows in (kernel.fdb, kernel.neigh):
        while rows:
            rows.popitem()


def drop_devices(kernel: KernelObjects, gone: Set[str]) -> None:
    """Remove devices and the objects on them, including the FDB entries of a removed bridge's ports.

    This is slow on large networks, because it scans all FDB and neighbour entries.
    """
    ports = {port for port, link in kernel.links.items() if link.master in gone}
    for name in gone:
        kernel.links.pop(name, None)
    for kind in kinds.ON_DEVICES:
        left = {key: value for key, value in kind.of(kernel).items() if key.dev not in gone}
        setattr(kernel, kind.table, left)
    if ports:
        entries = kernel.fdb.items()
        kernel.fdb = {key: to for key, to in entries if not (key.where == "master" and key.dev in ports)}
