"""Adds a NIC to a LAN bridge, and moves the NIC's addresses and routes to the bridge.

Moving a NIC can cut the operator off from the host, so the change is rolled back unless it is confirmed in
time. The port's record is written before the kernel is changed, and holds the deadline (as time since boot)
and the NIC's original configuration. A daemon that crashed can therefore roll back at its next start. A
reboot undoes the change by itself.

bridges/keeper.py maintains confirmed ports. kernel/devices/portmove.py makes the kernel changes.
"""

from collections.abc import Sequence
from shlex import quote

import msgspec
import trio

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan import names
from meshd.core.plan.host import bridges as rules
from meshd.core.plan.host import managers as advice
from meshd.core.plan.host.bridges import Nic, NicMoveRequest
from meshd.errors import BadRequest, Conflict, KernelError, MeshdError, NotFound, Unavailable
from meshd.features.bridges.bridges import (
    BridgeState,
    boottime_ms,
    commit_bridge_record,
    current_state,
    find,
    name_taken_error,
    network_manager_of,
    publish,
    read_nic,
)
from meshd.features.endpoints import lan
from meshd.model import Bridge, BridgePort, text_first, text_mac
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

CONFIRM_S = 60.0
CONFIRM_MIN_S = 1.0
# The longest time for confirming a bridge port; a locked-out operator would not wait longer.
CONFIRM_MAX_S = 3600.0
# How often a new bridge port's confirmation deadline is checked, in case the host was suspended.
DEADLINE_STEP_S = 10.0
REVERT_RETRY_S = 1.0
# Time limit for rolling back an unconfirmed bridge port at shutdown; systemd gives a stopping daemon 10 s.
STOP_S = 5.0

ALARM = AlarmKind("bridge-revert", check="bridges")
MISSING_PORT = AlarmKind("bridge-port", check="bridges")  # its subject is the NIC's name
WAITS = AlarmKind("bridge-unconfirmed", check="bridges")
PORTS_MAX = 64  # the most ports that a bridge's record (model.Bridge) can hold


class PortRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/bridges/ports.

    The change is rolled back unless it is confirmed within ``confirm_within_s`` seconds.
    """

    bridge: str
    interface: str
    confirm_within_s: float = CONFIRM_S


class AddedPort(msgspec.Struct, frozen=True):
    """The result of adding a NIC to a LAN bridge: the bridge, and warnings for the operator."""

    found: BridgeState
    warnings: tuple[str, ...]
    new: bool = True  # False if the NIC was already a port of the bridge


class UnconfirmedPort(msgspec.Struct, frozen=True):
    """A NIC that was added to a LAN bridge, and is taken out again unless the operator confirms."""

    id: bytes
    bridge: Bridge
    port: BridgePort

    @property
    def left_s(self) -> float:
        """Seconds until the unconfirmed bridge port is rolled back."""
        return (self.port.deadline_ms - boottime_ms()) / 1000


def unconfirmed_port(tables: Tables) -> UnconfirmedPort | None:
    """Return the bridge port that awaits the operator's confirmation, if any. There is at most one."""
    for bridge_id, bridge in tables.bridges.items():
        for port in bridge.ports:
            if port.deadline_ms:
                return UnconfirmedPort(bridge_id, bridge, port)
    return None


async def add(cluster: Cluster, request: PortRequest) -> AddedPort:
    """Add a NIC to a bridge and move its addresses and routes there. The operator must then confirm.

    If the NIC is already a port of the bridge, nothing changes, including its deadline. Raises BadRequest,
    NotFound, Conflict, Unavailable or KernelError, with nothing changed.
    """
    if not CONFIRM_MIN_S <= request.confirm_within_s <= CONFIRM_MAX_S:
        raise BadRequest(
            f"confirm_within_s: {request.confirm_within_s:.10g} is not between {CONFIRM_MIN_S:g} and "
            f"{CONFIRM_MAX_S:g}",
            "allow enough time to check that the host is still reachable, "
            "but no more than you can wait for a rollback",
        )
    async with cluster.locks.lan_bridge_lock:
        bridge_id, bridge = await _find_bridge(cluster, request.bridge, request.interface, adding=True)
        nic = await read_nic(cluster, request.interface)
        if any(port.name == nic.name for port in bridge.ports):
            return AddedPort(await current_state(cluster, bridge_id), (), new=False)
        if len(bridge.ports) >= PORTS_MAX:
            what = f"bridge {bridge.name} already has the maximum of {PORTS_MAX} interfaces"
            raise Conflict(what, "remove one, or use another bridge", unchanged=True)
        device = await read_nic(cluster, bridge.name)
        await _check_may_join(cluster, nic, device)
        owner = await _manager_of(nic, device)
        notes = [advice.ifupdown_boot_advice(owner, device.name, nic.name)] if owner is not None else []
        port = await _port(cluster, nic, device, request.confirm_within_s)
        nic_config = await device_configuration(cluster, nic.index)
        notes += added_port_warnings(bridge, nic.name, nic_config, follows=owner is not None and owner.dhcp)
        joined = msgspec.structs.replace(
            bridge, mac=bridge.mac if bridge.ports else nic.mac, ports=(*bridge.ports, port)
        )
        with trio.CancelScope(shield=True):  # finish the change even if the caller disconnects
            await commit_bridge_record(cluster, bridge_id, joined)
            try:
                await cluster.reconciler.in_kernel_thread(
                    cluster.kernel.bridging.join, build_nic_move(joined, port)
                )
            except BaseException:
                await commit_bridge_record(cluster, bridge_id, bridge)
                raise
        cluster.tasks.background(roll_back_at_deadline, cluster, bridge_id, port)
        cluster.alarms.report(_unconfirmed_port_alarm(bridge.name, port))
        within_s = request.confirm_within_s
        publish(
            "bridge-port-added", cluster.events, bridge=bridge.name, port=port.name, confirm_within_s=within_s
        )
        return AddedPort(await current_state(cluster, bridge_id), tuple(notes))


async def _check_may_join(cluster: Cluster, nic: Nic, device: Nic) -> None:
    """Raise Conflict, BadRequest or Unavailable if the NIC cannot be added to the bridge now."""
    waiting = unconfirmed_port(cluster)
    if waiting is not None:
        raise Conflict(
            f"{waiting.port.name} in {waiting.bridge.name} is not confirmed yet, and will be rolled back in "
            f"{max(0, waiting.left_s):.0f} s",
            "meshctl bridge confirm, or wait",
            unchanged=True,
        )
    if using := await lan.networks_on_parent(cluster, nic.name):
        what = (
            f"{nic.name} cannot be a port of {device.name}: "
            f"it is the parent of endpoints of {', '.join(using)}"
        )
        hint = shell.recreate_advice(using[0], f'set `parent = "{device.name}"`')
        if using[1:]:
            hint += f"; do the same for {', '.join(using[1:])}"
        raise Conflict(what, hint, unchanged=True)
    in_kernel_thread = cluster.reconciler.in_kernel_thread
    sharing = cluster.kernel.bridging.macvlans_and_ipvlans
    above = [] if nic.missing else await in_kernel_thread(sharing, nic.index)
    rules.check_nic_can_be_port(nic, device.name, [*map(str, above)])
    if device.missing:
        raise Unavailable(f"bridge {device.name} is being recreated", "try again", unchanged=True)


async def _find_bridge(cluster: Cluster, name: str, interface: str, *, adding: bool) -> tuple[bytes, Bridge]:
    """Find the LAN bridge ``name``, in order to add or remove the NIC ``interface``.

    Raises NotFound, or Conflict naming the owner if the bridge is not meshd's.
    """
    try:
        return await find(cluster, name)
    except NotFound:
        nic = await read_nic(cluster, name)
        if nic.missing or nic.kind != "bridge":
            raise
        owner = await network_manager_of(nic)
        owner = None if owner is not None and owner.watches else owner
        what = name_taken_error(cluster, nic, owner).what
        if not adding:
            raise Conflict(what, advice.remove_port_instructions(owner, name, interface)) from None
        if interface in nic.ports:
            raise Conflict(f"{what}; {interface} is already one of its ports") from None
        raise _conflict_error(what, advice.add_port_instructions(owner, name, interface)) from None


def _conflict_error(what: str, remedy: Sequence[str]) -> Conflict:
    """Build a Conflict. ``remedy[0]`` is its hint; the rest are commands or configuration lines to copy."""
    return Conflict(what, remedy[0], lines=remedy[1:], unchanged=True)


async def _manager_of(nic: Nic, device: Nic) -> advice.InterfaceManager | None:
    """Return the network manager that manages the NIC, if any.

    Raises Conflict if a manager would undo meshd's changes to the NIC or the bridge.
    """
    owner = await network_manager_of(nic)
    other = await network_manager_of(device)
    if owner is not None and owner.watches:
        would = f"watches {nic.name}, and would reconfigure it once it leaves {device.name}"
        remedy = advice.unmanage_commands(owner, device.name, nic.name)
        raise _conflict_error(f"{owner.program} {would}", remedy)
    if owner is not None and owner.program in advice.KEEPS_AT_IT:
        what = f"{advice.describe_manager(owner, nic.name)} and would undo meshd's changes"
        raise _conflict_error(
            what, advice.create_bridge_instructions(owner, device.name, nic.name, text_mac(nic.mac))
        )
    if other is not None and other.program in advice.KEEPS_AT_IT and not other.watches:
        what = f"{advice.describe_manager(other, device.name)} too"
        raise _conflict_error(what, advice.unmanage_commands(other, device.name))
    return owner


async def device_configuration(cluster: Cluster, index: int) -> rules.DeviceConfiguration:
    """Read a device's configuration, such as its addresses and routes. Raises KernelError."""
    return await cluster.reconciler.in_kernel_thread(cluster.kernel.bridging.device_configuration, index)


async def _port(cluster: Cluster, nic: Nic, device: Nic, confirm_within_s: float) -> BridgePort:
    """Build a new bridge port's record, including the current configuration of the NIC and the bridge.

    Raises Conflict if the NIC's configuration cannot be moved.
    """
    nic_config = await device_configuration(cluster, nic.index)
    before = await device_configuration(cluster, device.index)
    if not nic_config.fits:
        raise Conflict(
            f"{nic.name} has {nic_config.count} addresses and routes, too many to move in one step",
            "if a routing daemon installed the routes, withdraw them first: "
            "it will reinstall them on the bridge",
            unchanged=True,
        )
    if nic_config.advertised and not device.accept_ra:
        raise Conflict(
            f"{nic.name} gets its IPv6 default route or addresses from router advertisements, "
            f"which {device.name} would ignore, so they would expire",
            f"sysctl -w net.ipv6.conf.{quote(device.name)}.accept_ra=2, and the same line in /etc/sysctl.d",
            unchanged=True,
        )
    now = boottime_ms()
    return BridgePort(
        nic.name, nic.mac, cluster.boot_id, nic.index, device.index,
        deadline_ms=now + round(confirm_within_s * 1000), moved_ms=now, configuration=nic_config.packed,
        before=before.packed,
    )  # fmt: skip


def added_port_warnings(
    bridge: Bridge, nic: str, nic_config: rules.DeviceConfiguration, *, follows: bool = False
) -> list[str]:
    """Return one-line warnings for the operator about a NIC that was just added to a bridge.

    ``follows`` is true if the NIC's DHCP client is known to move to the bridge by itself.
    """
    notes = [
        f"a DHCP client manages {ip} on {nic}: move the client to {bridge.name} before the lease expires"
        for ip in nic_config.leased
        if not follows
    ]
    if nic_config.count:
        notes.append(
            f"firewall and ip rules, sysctls and sockets that name {nic} do not apply to {bridge.name}, "
            "where packets now arrive"
        )
    if bridge.ports:
        others = ", ".join(port.name for port in bridge.ports)
        notes.append(
            f"if {nic} and {others} are connected to the same switch, they form a loop: "
            f"{bridge.name} runs no spanning tree"
        )
    return notes


def build_nic_move(
    bridge: Bridge, port: BridgePort, *, restore: bool = False, mac: bytes = b""
) -> NicMoveRequest:
    """Describe the kernel change that moves a NIC into or out of a bridge.

    With ``restore``, addresses and routes that the kernel has lost are restored from the port's record.
    ``mac`` is the bridge's MAC afterwards, if it differs from the recorded one.
    """
    return NicMoveRequest(
        nic=port.name,
        bridge=bridge.name,
        mac=mac or bridge.mac,
        index=port.index,
        configuration=port.configuration,
        before=port.before,
        others=b"".join(other.configuration for other in bridge.ports if other.name != port.name),
        elapsed_s=max(0, boottime_ms() - port.moved_ms) // 1000,
        restore=restore,
    )


def _unconfirmed_port_alarm(bridge: str, port: BridgePort) -> Alarm:
    return WAITS(
        f"{port.name} will be removed from bridge {bridge} unless the change is confirmed",
        remedy="meshctl bridge confirm",
    )


async def confirm(cluster: Cluster) -> BridgeState:
    """Make the unconfirmed bridge port permanent. Confirming again is not an error.

    Raises Conflict if there is no such port or its deadline has passed, and Unavailable.
    """
    async with cluster.locks.lan_bridge_lock:
        waiting = unconfirmed_port(cluster)
        if waiting is None:
            return await current_state(cluster, _last_confirmed_bridge(cluster))
        if waiting.left_s <= 0:
            raise Conflict(
                f"too late: {waiting.port.name} is already being removed from {waiting.bridge.name}"
            )
        kept = msgspec.structs.replace(waiting.port, deadline_ms=0)
        await commit_bridge_record(cluster, waiting.id, with_port_replaced(waiting.bridge, kept))
        cluster.alarms.clear(WAITS)
        publish("bridge-port-confirmed", cluster.events, bridge=waiting.bridge.name, port=kept.name)
        return await current_state(cluster, waiting.id)


def _last_confirmed_bridge(cluster: Cluster) -> bytes:
    """Return the id of the bridge whose port was confirmed last.

    Raises Conflict if there is none, or if a port has been rolled back since.
    """
    moved = [
        (port.moved_ms, bridge_id) for bridge_id, bridge in cluster.bridges.items() for port in bridge.ports
    ]
    decided = ("bridge-port-confirmed", "bridge-port-reverted")
    last = next((e for e in reversed(cluster.events.recent()) if e["kind"] in decided), None)
    if last is not None and last["kind"] == "bridge-port-reverted":
        what = f"{last['port']} was removed from {last['bridge']}: {last['why']}"
        raise Conflict(
            f"no bridge port is waiting for confirmation: {what}", "run meshctl bridge port add again"
        )
    if not moved:
        raise Conflict(
            "no bridge port is waiting for confirmation", "meshctl bridge ls lists bridges and ports"
        )
    return max(moved)[1]


def with_port_replaced(bridge: Bridge, port: BridgePort) -> Bridge:
    """Return the bridge with ``port`` replacing the port of the same name."""
    ports = tuple(port if other.name == port.name else other for other in bridge.ports)
    return msgspec.structs.replace(bridge, ports=ports)


async def remove(cluster: Cluster, name: str, interface: str) -> None:
    """Take a NIC out of a bridge, and move the NIC's addresses and routes from the bridge back to the NIC.

    Raises NotFound, Conflict, Unavailable, KernelError.
    """
    async with cluster.locks.lan_bridge_lock:
        bridge_id, bridge = await _find_bridge(cluster, name, interface, adding=False)
        # ``interface`` may be an alternative name (altname) of the NIC
        if all(port.name != interface for port in bridge.ports):
            interface = (await read_nic(cluster, interface)).name
        port = next((port for port in bridge.ports if port.name == interface), None)
        if port is None:
            device = await read_nic(cluster, name)
            if interface in device.ports:
                raise Conflict(
                    f"{interface} is a port of {name} that meshd did not add",
                    f"ip link set {quote(interface)} nomaster",
                    unchanged=True,
                )
            raise NotFound(f"{interface[:64]} is not a port of {name}", "meshctl bridge ls lists them")
        refused = await _remove_port(cluster, bridge_id, port, strict=not port.deadline_ms)
        if refused:
            raise refused[0]
        publish("bridge-port-removed", cluster.events, bridge=bridge.name, port=interface)


async def _remove_port(
    cluster: Cluster, bridge_id: bytes, port: BridgePort, *, strict: bool = False
) -> Sequence[KernelError]:
    """Take a NIC out of its bridge, delete the port's record, and return any errors from the kernel.

    With ``strict``, the NIC is put back into the bridge if the kernel reports errors. If a reboot has already
    undone an unconfirmed port, only its record is deleted. Raises Unavailable or KernelError, after which the
    call can be retried.
    """
    bridge = cluster.bridges[bridge_id]
    remaining = tuple(other for other in bridge.ports if other.name != port.name)
    mac = bridge.mac
    if mac == port.mac:
        mac = remaining[0].mac if remaining else names.lan_bridge_mac(bridge_id)
    nic = await read_nic(cluster, port.name)
    restore = bool(port.deadline_ms) or (nic.master != bridge.name and port.boot_id == cluster.boot_id)
    kernel = cluster.reconciler.in_kernel_thread
    bridging = cluster.kernel.bridging
    with trio.CancelScope(shield=True):
        undone = port.deadline_ms and port.boot_id != cluster.boot_id
        refused = (
            []
            if undone
            else await kernel(bridging.leave, build_nic_move(bridge, port, restore=restore, mac=mac))
        )
        if refused and strict:
            await kernel(bridging.join, build_nic_move(bridge, port))
            return refused
        await commit_bridge_record(
            cluster, bridge_id, msgspec.structs.replace(bridge, mac=mac, ports=remaining)
        )
    cluster.alarms.clear(MISSING_PORT, port.name)
    if port.deadline_ms:
        cluster.alarms.clear(WAITS)
    return refused


async def roll_back_at_deadline(cluster: Cluster, bridge_id: bytes, port: BridgePort) -> None:
    """Wait for a bridge port's confirmation deadline, then roll the port back if it is still unconfirmed."""
    # Unlike trio's clock, the time since boot advances during suspend.
    while (left_ms := port.deadline_ms - boottime_ms()) > 0:  # noqa: ASYNC110
        await trio.sleep(min(left_ms / 1000, DEADLINE_STEP_S))
    await roll_back_with_retry(cluster, bridge_id, port, "it was not confirmed in time")


async def roll_back_with_retry(cluster: Cluster, bridge_id: bytes, port: BridgePort, why: str) -> None:
    """Roll back an unconfirmed bridge port, retrying until that succeeds."""
    while True:
        try:
            async with cluster.locks.lan_bridge_lock:
                await roll_back(cluster, bridge_id, port, why)
            return
        except MeshdError as error:
            summary = f"cannot remove {port.name} from its bridge to roll back the change: {error.what}"
            cluster.alarms.report(ALARM(summary, "fix that cause; meshd keeps trying"))
            await trio.sleep(REVERT_RETRY_S)


async def roll_back(cluster: Cluster, bridge_id: bytes, port: BridgePort, why: str) -> None:
    """Roll back a bridge port unless it was confirmed or removed. Hold ``locks.lan_bridge_lock``.

    Raises Unavailable or KernelError, after which the call can be retried.
    """
    bridge = cluster.bridges.get(bridge_id)
    ports = bridge.ports if bridge is not None else ()
    if not any(p.name == port.name and p.deadline_ms == port.deadline_ms for p in ports):
        return
    refused = await _remove_port(cluster, bridge_id, port)
    if refused:
        reasons = text_first([error.what for error in refused], separator="; ")
        summary = f"{port.name} left its bridge, but its configuration was not fully restored: {reasons}"
        hint = "add the missing addresses and routes with ip(8); then, to clear this warning"
        cluster.alarms.report(ALARM(summary, hint, remedy="systemctl restart meshd"))
    else:
        cluster.alarms.clear(ALARM)
    publish(
        "bridge-port-reverted",
        cluster.events,
        bridge=cluster.bridges[bridge_id].name,
        port=port.name,
        why=why,
    )


async def recover_unconfirmed_port(cluster: Cluster) -> None:
    """Roll back a bridge port that the daemon's last run left unconfirmed, or keep awaiting confirmation.

    Call at start-up, before the kernel is changed. If the rollback fails, for example because the disk is
    full, it is retried in the background.
    """
    waiting = unconfirmed_port(cluster)
    if waiting is None:
        return
    port = waiting.port
    nic = await read_nic(cluster, port.name)
    if port.boot_id != cluster.boot_id:
        why = "the host was restarted before the change was confirmed"
    elif waiting.left_s > 0 and nic.master == waiting.bridge.name:
        cluster.alarms.report(_unconfirmed_port_alarm(waiting.bridge.name, port))
        cluster.tasks.background(roll_back_at_deadline, cluster, waiting.id, port)
        return
    elif waiting.left_s <= 0:
        why = "it was not confirmed in time"
    else:
        why = "the daemon exited while the port was being added"
    try:
        await roll_back(cluster, waiting.id, port, why)
    except MeshdError:
        cluster.tasks.background(roll_back_with_retry, cluster, waiting.id, port, why)


async def stop(cluster: Cluster) -> None:
    """Roll back an unconfirmed bridge port before the daemon stops, since nothing would do so afterwards."""
    waiting = unconfirmed_port(cluster)
    why = "the daemon was stopped before the change was confirmed"
    if waiting is not None:
        with trio.move_on_after(STOP_S):
            await roll_back_with_retry(cluster, waiting.id, waiting.port, why)
