"""Keeps each NIC that the operator added to a LAN bridge in that bridge.

A NIC that was removed from its bridge, or plugged in late, is added again. Addresses that a DHCP client or
the boot configuration puts on the NIC are moved to the bridge. A NIC that another program added to a
different bridge is left there. Repeated repairs of the same port back off exponentially.
"""

import msgspec
import structlog
import trio

from meshd import shell
from meshd.alarms import Alarm
from meshd.config import RECONCILE_S
from meshd.core.plan.host.bridges import Nic
from meshd.core.plan.objects import Finding
from meshd.errors import MeshdError
from meshd.features.bridges import ports
from meshd.features.bridges.bridges import boottime_ms, commit_bridge_record, publish, read_nic_basics
from meshd.model import Bridge, BridgePort
from meshd.system.agent.cluster import Cluster

log = structlog.get_logger("meshd.bridges")

# Minimum pause between checks of the bridge ports; starting containers can trigger hundreds in a burst.
REST_S = 0.2
BACKOFF_S = 1.0  # minimum time between two repairs of a bridge port; doubles each time
BACKOFF_MAX_S = 60.0


class PortKeeper:
    """Watches and repairs bridge ports. There is one per daemon."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._wake = trio.Event()
        # For each NIC, the earliest time of its next repair and its current backoff.
        self._backoff: dict[str, tuple[float, float]] = {}

    def changed(self) -> None:
        """Schedule a check of the LAN bridges' ports, because a device or address has changed."""
        self._wake.set()

    async def run(self) -> None:
        """Check the LAN bridges' ports now, after every change and every RECONCILE_S, until cancelled."""
        while True:
            self._wake = trio.Event()
            await self.check_ports()
            now = trio.current_time()
            due = min([at for at, _ in self._backoff.values() if at > now], default=now + RECONCILE_S)
            await trio.sleep(REST_S)
            with trio.move_on_at(min(due, now + RECONCILE_S)):
                await self._wake.wait()

    async def check_ports(self) -> None:
        """Check and repair every port of every LAN bridge once."""
        for bridge_id, bridge in [*self._cluster.bridges.items()]:
            for port in bridge.ports:
                try:
                    await self._check_port(bridge_id, port.name)
                except MeshdError as error:
                    log.warning("bridge port", port=port.name, error=error.what, seldom=True)
                    summary = f"bridge port {port.name}: {error.what}"
                    self._cluster.alarms.report(ports.MISSING_PORT(summary, subject=port.name))

    async def _check_port(self, bridge_id: bytes, name: str) -> None:
        cluster = self._cluster
        async with cluster.locks.lan_bridge_lock:
            bridge = cluster.bridges.get(bridge_id)
            port = next((port for port in bridge.ports if port.name == name), None) if bridge else None
            if bridge is None or port is None:
                return
            nic = await read_nic_basics(cluster, name)
            device = await read_nic_basics(cluster, bridge.name)
            out = nic.master != bridge.name
            if port.deadline_ms and not nic.missing and (out or device.missing):
                await ports.roll_back(cluster, bridge_id, port, "it is no longer a port of the bridge")
                return
            if why_not_in_bridge(bridge, nic) and not port.deadline_ms:
                cluster.alarms.report(_missing_port_alarm(bridge, name, nic))
            if nic.missing or device.missing or (out and nic.master):
                return
            had = await ports.device_configuration(cluster, nic.index)
            if not out and not had.count:
                cluster.alarms.clear(ports.MISSING_PORT, name)
                return
            if self._claim_repair_attempt(name):
                await self._readd_port(bridge_id, bridge, port, nic, device)

    def _claim_repair_attempt(self, name: str) -> bool:
        """Return whether a bridge port may be repaired now, and if so increase its backoff."""
        now = trio.current_time()
        at, wait = self._backoff.get(name, (0.0, 0.0))
        if now < at:
            return False
        first = not wait or now - at > BACKOFF_MAX_S
        wait = BACKOFF_S if first else min(2 * wait, BACKOFF_MAX_S)
        self._backoff[name] = now + wait, wait
        return True

    async def _readd_port(
        self, bridge_id: bytes, bridge: Bridge, port: BridgePort, nic: Nic, device: Nic
    ) -> None:
        """Add a NIC to its bridge again. If the bridge was recreated, restore its addresses and routes."""
        cluster = self._cluster
        same_boot = port.boot_id == cluster.boot_id
        lost = same_boot and port.bridge_index != device.index
        now = boottime_ms()
        joined = msgspec.structs.replace(
            port, boot_id=cluster.boot_id, index=nic.index, bridge_index=device.index
        )
        if not same_boot:
            had = await ports.device_configuration(cluster, nic.index)
            before = await ports.device_configuration(cluster, device.index)
            joined = msgspec.structs.replace(
                joined, configuration=had.packed, before=before.packed, moved_ms=now
            )
        changed = ports.with_port_replaced(bridge, joined)
        with trio.CancelScope(shield=True):
            kernel = cluster.reconciler.in_kernel_thread
            bridging = cluster.kernel.bridging
            await kernel(bridging.join, ports.build_nic_move(bridge, port, restore=lost))
            if changed != bridge:
                await commit_bridge_record(cluster, bridge_id, changed)
        cluster.alarms.clear(ports.MISSING_PORT, port.name)
        publish("bridge-port-repaired", cluster.events, bridge=bridge.name, port=port.name)


def why_not_in_bridge(bridge: Bridge, nic: Nic) -> str:
    """Return why the NIC ``nic`` is not in the bridge that it should be a port of, or "" if it is."""
    if nic.missing:
        return f"{nic.name}, a port of bridge {bridge.name}, does not exist on this host"
    if nic.master and nic.master != bridge.name:
        return (
            f"{nic.name} should be a port of bridge {bridge.name}, "
            f"but another program moved it to {nic.master}"
        )
    return "" if nic.master else f"{nic.name} is currently not a port of bridge {bridge.name}"


def _missing_port_alarm(bridge: Bridge, name: str, nic: Nic) -> Alarm:
    """Describe the missing bridge port ``name``. A NIC in no bridge needs no remedy: meshd adds it."""
    hint = remedy = ""
    if nic.missing:
        hint = "plug it in, or run"
        remedy = shell.meshctl("bridge", "port", "rm", bridge.name, name)
    elif nic.master:
        hint = "stop that program, then"
        remedy = shell.quote_command("ip", "link", "set", "dev", name, "nomaster")
    return ports.MISSING_PORT(why_not_in_bridge(bridge, nic), hint, remedy=remedy, subject=name)


async def missing_port_findings(cluster: Cluster) -> list[Finding]:
    """List the NICs that are missing from their LAN bridges, for ``meshctl diff``. Raises KernelError."""
    found = []
    for bridge in [*cluster.bridges.values()]:
        for port in bridge.ports:
            why = why_not_in_bridge(bridge, await read_nic_basics(cluster, port.name))
            if why:
                found.append(Finding("port", f"dev {port.name} master {bridge.name}", why))
    return found
