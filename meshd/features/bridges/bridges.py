"""Creates, lists and removes LAN bridges, which put containers and VMs directly on the LAN.

The reconciler creates the device from the bridge's record (plan/desired.py).
"""

import time
from shlex import quote

import msgspec
import structlog
import trio

from meshd import shell
from meshd.core.plan import names
from meshd.core.plan.changes.ops import DelLink, PutLink
from meshd.core.plan.host import bridges as rules
from meshd.core.plan.host import managers as advice
from meshd.core.plan.host.bridges import Nic
from meshd.core.plan.host.managers import InterfaceManager
from meshd.errors import Conflict, NotFound
from meshd.features.bridges import managers
from meshd.features.endpoints import lan
from meshd.model import ID_BYTES, Bridge, BridgePort, Item, Key, Kind, Version
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.events import EventBus
from meshd.system.agent.tables import Tables
from meshd.system.agent.writer import RecordWriter

log = structlog.get_logger("meshd.bridges")


class BridgeRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/bridges."""

    name: str


class BridgeState(msgspec.Struct, frozen=True):
    """A bridge's record together with the state of its device."""

    id: bytes
    bridge: Bridge
    nic: Nic  # the bridge device
    others: tuple[str, ...]  # ports that meshd did not add, such as the taps of virtual machines


async def find(cluster: Cluster, name: str) -> tuple[bytes, Bridge]:
    """Find a bridge by name. Raises NotFound, or Conflict if meshd created it but has no record of it."""
    for bridge_id, bridge in cluster.bridges.items():
        if bridge.name == name:
            return bridge_id, bridge
    nic = await read_nic(cluster, name)
    if nic.name != name:  # ``name`` is an alternative name of the device
        return await find(cluster, nic.name)
    if names.is_lan_bridge(nic.alias):
        raise name_taken_error(cluster, nic, None)
    raise NotFound(f"no bridge {name[:64]!r}", "meshctl bridge ls lists them")


async def read_nic(cluster: Cluster, name: str) -> Nic:
    """Read a network interface's state from the kernel. Raises KernelError."""
    return await cluster.reconciler.in_kernel_thread(cluster.kernel.bridging.nic, name)


async def read_nic_basics(cluster: Cluster, name: str) -> Nic:
    """Read a device's basic state, at a cost independent of the number of devices. Raises KernelError."""
    return await cluster.reconciler.in_kernel_thread(cluster.kernel.bridging.read_nic_basics, name)


async def create(cluster: Cluster, request: BridgeRequest) -> tuple[BridgeState, bool]:
    """Create a bridge, or rebuild its lost record. Return the bridge and whether the record is new.

    It is not an error if the bridge already exists. Raises BadRequest, Conflict, Unavailable or KernelError,
    with nothing changed.
    """
    rules.check_name(request.name)
    async with cluster.locks.lan_bridge_lock:
        for bridge_id, bridge in cluster.bridges.items():
            if bridge.name == request.name:
                return await current_state(cluster, bridge_id), False
        nic = await read_nic(cluster, request.name)
        lost = unrecorded_bridge_id(cluster, nic)
        if lost is not None:
            return await _rebuild_record(cluster, lost, nic), True
        if not nic.missing:
            raise name_taken_error(cluster, nic, await network_manager_of(nic))
        maker = await trio.to_thread.run_sync(managers.manager_creating_bridge, request.name)
        if maker is not None:
            raise Conflict(
                f"{maker.program} is configured to create bridge {request.name} ({maker.file})",
                "let that program create it, or choose another name; "
                "network create --parent can use the bridge as it is",
                unchanged=True,
            )
        bridge_id = cluster.entropy(ID_BYTES)
        bridge = Bridge(request.name, names.lan_bridge_mac(bridge_id), cluster.clock.wall_ms())
        await commit_bridge_record(cluster, bridge_id, bridge)
        await cluster.reconciler.settled()
        for op, error in cluster.reconciler.failures().items():
            if isinstance(op, PutLink) and op.link.name == request.name:
                await forget(cluster.writer, bridge_id)
                raise error
        log.info("bridge created", bridge=request.name)
        return await current_state(cluster, bridge_id), True


def unrecorded_bridge_id(tables: Tables, nic: Nic) -> bytes | None:
    """Return the id of the LAN bridge ``nic`` if this cluster created it but lost its record, else None."""
    if not names.is_lan_bridge(nic.alias):
        return None
    bridge_id = names.network_id_from_alias(nic.alias, tables.mark)
    return None if bridge_id in tables.bridges else bridge_id


async def _rebuild_record(cluster: Cluster, bridge_id: bytes, nic: Nic) -> BridgeState:
    """Rebuild a bridge's record, leaving the device untouched because it carries the host's addresses.

    The NIC that shares the bridge's MAC is recorded as its port. If that NIC is later removed from the
    bridge, all of the bridge's addresses and routes move to the NIC.
    """
    ports = [await read_nic_basics(cluster, name) for name in nic.ports]
    kept = tuple(
        BridgePort(port.name, port.mac, cluster.boot_id, port.index, nic.index, moved_ms=boottime_ms())
        for port in ports
        if port.mac == nic.mac
    )
    await commit_bridge_record(cluster, bridge_id, Bridge(nic.name, nic.mac, cluster.clock.wall_ms(), kept))
    await cluster.reconciler.settled()
    log.info("existing bridge adopted", bridge=nic.name, ports=[port.name for port in kept])
    return await current_state(cluster, bridge_id)


async def network_manager_of(nic: Nic) -> InterfaceManager | None:
    """Return the network manager that manages a device, or None."""
    return await trio.to_thread.run_sync(managers.find_interface_manager, nic)


def name_taken_error(tables: Tables, nic: Nic, owner: InterfaceManager | None) -> Conflict:
    """Return the error for a requested bridge name that the device ``nic`` already has, naming its owner."""
    what = "a bridge" if nic.kind == "bridge" else f"a {nic.kind} device" if nic.kind else "a NIC"
    if unrecorded_bridge_id(tables, nic) is not None:
        return Conflict(
            f"{nic.name} is a bridge that meshd created but no longer has a record of; it was left alone",
            f"{shell.meshctl('bridge', 'create', nic.name)} adopts it again, with its port and its addresses",
        )
    if names.is_lan_bridge(nic.alias):
        return Conflict(
            f"{nic.name} is a bridge that another cluster's meshd created; it was left alone",
            "if that cluster is gone, "
            f"`{shell.quote_command('ip', 'link', 'set', nic.name, 'alias', '')}` makes "
            "it an ordinary host bridge",
        )
    whose = f"; {advice.describe_manager(owner, nic.name)}" if owner and not owner.watches else ""
    return Conflict(
        f"{nic.name} exists on this host: {what} that meshd does not manage; it was left alone{whose}",
        "choose another name",
    )


async def remove(cluster: Cluster, name: str) -> None:
    """Remove a bridge without ports. Raises NotFound, Conflict, Unavailable, KernelError."""
    async with cluster.locks.lan_bridge_lock:
        nic = await read_nic(cluster, name)
        name = nic.name
        try:
            bridge_id, bridge = await find(cluster, name)
        except NotFound:
            if nic.missing:
                raise
            what = name_taken_error(cluster, nic, await network_manager_of(nic)).what
            raise Conflict(what, "meshctl bridge ls lists the bridges that meshd manages") from None
        ports = sorted({port.name for port in bridge.ports} | {*nic.ports})
        if ports:
            own = next((port.name for port in bridge.ports), None)
            hint = f"ip link set {quote(ports[0])} nomaster"
            if own:
                hint = f"meshctl bridge port rm {quote(name)} {quote(own)}"
            raise Conflict(f"bridge {name} has ports: {', '.join(ports)}", hint, unchanged=True)
        if using := await lan.networks_on_parent(cluster, name):
            what = f"bridge {name} is the parent of endpoints of {', '.join(using)}"
            raise Conflict(what, "detach them first", unchanged=True)
        dependent = cluster.kernel.bridging.dependent
        if not nic.missing and (upper := await cluster.reconciler.in_kernel_thread(dependent, nic.index)):
            what = f"bridge {name} is the parent of {upper}"
            raise Conflict(
                what, "remove that device first: it would be deleted with the bridge", unchanged=True
            )
        await forget(cluster.writer, bridge_id)
        await cluster.reconciler.settled()
        for op, error in cluster.reconciler.failures().items():
            if isinstance(op, DelLink) and op.key == name:
                await commit_bridge_record(cluster, bridge_id, bridge)
                raise error
    log.info("bridge removed", bridge=name)


async def list_all(cluster: Cluster) -> list[BridgeState]:
    """List the bridges by name, skipping any that is removed meanwhile. Raises KernelError."""
    ids = sorted(cluster.bridges, key=lambda bridge_id: cluster.bridges[bridge_id].name)
    return [await current_state(cluster, bridge_id) for bridge_id in ids if bridge_id in cluster.bridges]


async def current_state(cluster: Cluster, bridge_id: bytes) -> BridgeState:
    """Return a bridge's record with the current state of its device. Raises KernelError."""
    bridge = cluster.bridges[bridge_id]
    nic = await read_nic(cluster, bridge.name)
    ours = {port.name for port in bridge.ports}
    return BridgeState(bridge_id, bridge, nic, tuple(port for port in nic.ports if port not in ours))


async def commit_bridge_record(cluster: Cluster, bridge_id: bytes, bridge: Bridge) -> None:
    """Commit a bridge's record. Raises Unavailable, with nothing changed."""
    before = cluster.store.get(Kind.LOCAL_BRIDGE, bridge_id)
    counter = before.version.counter + 1 if before is not None else 0
    await cluster.writer.commit([Item(Kind.LOCAL_BRIDGE, bridge_id, Version(0, counter, cluster.me), bridge)])


async def forget(writer: RecordWriter, bridge_id: bytes) -> None:
    """Delete a bridge's record. Raises Unavailable, with nothing changed."""
    await writer.commit([], [Key(Kind.LOCAL_BRIDGE, bridge_id)])


def port_state(found_: BridgeState, port: BridgePort) -> tuple[str, float | None]:
    """Return a bridge port's state and, if it is unconfirmed, the seconds until it is rolled back."""
    if port.name not in found_.nic.ports:
        return "missing", None
    if not port.deadline_ms:
        return "up", None
    return "unconfirmed", max(0.0, (port.deadline_ms - boottime_ms()) / 1000)


def publish(kind: str, events: EventBus, **fields: object) -> None:
    """Log and publish an event about a bridge port."""
    # Confirming or removing a port is the operator's own doing, so it is not logged as a warning.
    settled = kind in ("bridge-port-confirmed", "bridge-port-removed")
    (log.info if settled else log.warning)(kind.replace("-", " "), **fields)
    events.publish(kind, **fields)


def boottime_ms() -> int:
    """Return milliseconds since boot, including suspend. Deadlines on disk use this clock."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000
