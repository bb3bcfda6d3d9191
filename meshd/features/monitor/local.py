"""Polls for faults on this host that cause no kernel event, or that meshd must report but not repair.

The faults are a full conntrack table, a change of the forwarding sysctls, a systemd-networkd that manages
meshd's devices, and a container whose interface is down or has lost its address or MAC.
"""

import itertools
import math
import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan import names
from meshd.core.plan.objects import ContainerInterface
from meshd.core.state.attachments import is_guest
from meshd.model import HOST_NETNS, EndpointId, text_first, text_id, text_ip, text_mac
from meshd.system.agent.cluster import Cluster

CONNTRACK_FULL = AlarmKind("conntrack-full", check="conntrack")
BROKEN_ENDPOINT = AlarmKind("broken-endpoint", check="endpoints")
NETWORKD = AlarmKind("networkd", check="network manager")
FULL = 0.99  # conntrack counts as full at this fraction; entries keep expiring, so it rarely reaches 100%
# Reading one container's interface takes three netlink requests. To limit the idle daemon's CPU use, the
# endpoints are inspected in batches, with a pause between batches.
BATCH = 8  # the smallest batch, and the most endpoints that occupy the kernel thread at a time
BATCH_EVERY_S = 30.0
PASS_S = 300.0  # batches grow so that every endpoint is inspected within this time
SYSCTLS = "/proc/sys/net"
NETWORKD_STATE = Path("/run/systemd/netif")


def conntrack_full_remedy(count: int, most: int) -> str:
    """Return the sysctl setting that enlarges a full conntrack table, or "" if the table is not full."""
    full = most and count >= FULL * most
    return f"net.netfilter.nf_conntrack_max={max(4 * most, 262144)}" if full else ""


class LocalChecks:
    """Raises and clears the alarms about this host's settings and containers."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        # The endpoints that are still to be inspected in the current pass over all endpoints.
        self._due: list[EndpointId] = []
        self._batch_at = -math.inf  # when the latest batch of endpoints was inspected
        # Endpoints whose fault was seen once, and is reported if the next check sees it again.
        self._suspects: list[EndpointId] = []
        self._faults: dict[EndpointId, str] = {}  # the reported faults, least recently inspected first

    async def run(self, *, thorough: bool = False) -> None:
        """Check the sysctls and the next few endpoints (all, if ``thorough``). Raises KernelError."""
        cluster = self._cluster
        count, most = (_read_net_sysctl(f"netfilter/nf_conntrack_{name}") for name in ("count", "max"))
        if setting := conntrack_full_remedy(count, most):
            summary = "the conntrack table is full, so new connections are dropped"
            cluster.alarms.report(
                CONNTRACK_FULL(summary, remedy=shell.quote_command("sysctl", "-w", setting))
            )
        else:
            cluster.alarms.clear(CONNTRACK_FULL)
        cluster.alarms.update(NETWORKD, self._networkd_alarm())
        if not cluster.attachments and not self._faults and not thorough:
            return
        known = cluster.forwarding
        now = bool(_read_net_sysctl("ipv4/ip_forward")), bool(_read_net_sysctl("ipv6/conf/all/forwarding"))
        if thorough or (known is not None and (known.v4, known.v6) != now):
            cluster.forwarding = await cluster.reconciler.in_kernel_thread(cluster.kernel.forwarding)
        await self._check_endpoints(thorough=thorough)

    def _networkd_alarm(self) -> Alarm | None:
        """Check whether systemd-networkd manages the devices of a few endpoints.

        It does if another of its files matches them, and the installer could not reload it safely.
        """
        cluster = self._cluster
        if not cluster.attachments or not (NETWORKD_STATE / "state").exists():
            return None
        devices = set()
        for id_, attachment in itertools.islice(cluster.attachments.items(), BATCH):
            if endpoint := cluster.endpoints.get(id_):
                devices |= {attachment.host_if, names.bridge(endpoint.network), names.vxlan(endpoint.network)}
        if managed := sorted(filter(_is_managed_by_networkd, devices)):
            return NETWORKD(
                f"systemd-networkd manages meshd's device {managed[0]}, which can disconnect containers",
                "have it read 00-meshd.network; this also reconfigures interfaces whose files have changed",
                remedy="networkctl reload",
            )
        return None

    async def _check_endpoints(self, *, thorough: bool) -> None:
        cluster = self._cluster
        suspects = self._suspects
        self._suspects = []
        batch = [*cluster.attachments] if thorough else [*suspects, *self._next_endpoints_to_inspect()]
        batch += [id_ for id_ in self._faults if id_ not in cluster.attachments]
        if not batch:
            return
        faults = await self._find_endpoint_faults(batch)
        if any(id_ in self._faults and not faults[id_] for id_ in batch):
            # An endpoint has recovered. One repair often fixes many endpoints, so recheck all faulty ones now
            # instead of batch by batch.
            faults |= await self._find_endpoint_faults([id_ for id_ in self._faults if id_ not in faults])
        for id_, fault in faults.items():
            # An interface is also down while a container runtime sets it up. So a fault is reported only when
            # it is seen twice, or in a thorough check.
            confirmed = self._faults.pop(id_, "") or id_ in suspects or thorough
            if fault and confirmed:
                self._faults[id_] = fault
            elif fault:
                self._suspects.append(id_)
        lasting = sorted(self._faults.values())
        hint = "restart the container, or run meshctl trace to it for the command that repairs it"
        alarm = BROKEN_ENDPOINT(text_first(lasting), hint) if lasting else None
        cluster.alarms.update(BROKEN_ENDPOINT, alarm)

    def _next_endpoints_to_inspect(self) -> list[EndpointId]:
        """Return the endpoints to inspect now: some that are known to be faulty, and the next few in turn.

        Returns an empty list if the previous batch was less than BATCH_EVERY_S ago.
        """
        cluster = self._cluster
        waited = cluster.clock.now() - self._batch_at
        if waited < BATCH_EVERY_S:
            return []
        self._batch_at = cluster.clock.now()
        # On a busy host the housekeeping rounds are further apart, which can double the pause.
        size = max(BATCH, math.ceil(len(cluster.attachments) * min(waited, 2 * BATCH_EVERY_S) / PASS_S))
        due = self._due if len(self._due) >= size else [*self._due, *cluster.attachments]
        self._due = due[size:]
        return [*dict.fromkeys([*itertools.islice(self._faults, BATCH), *due[:size]])]

    async def _find_endpoint_faults(self, ids: Sequence[EndpointId]) -> dict[EndpointId, str]:
        """Return each endpoint's fault, or "" if it has none. Other kernel work can run between batches."""
        cluster = self._cluster
        faults = dict.fromkeys(ids, "")

        def read(devices: dict[EndpointId, str]) -> dict[EndpointId, ContainerInterface | None]:
            return {id_: cluster.kernel.far_end(device) for id_, device in devices.items()}

        for start in range(0, len(ids), BATCH):
            here = ((id_, cluster.attachments.get(id_)) for id_ in ids[start : start + BATCH])
            devices = {id_: at.host_if for id_, at in here if at and at.netns_cookie != HOST_NETNS}
            found = await cluster.reconciler.in_kernel_thread(read, devices)
            faults |= {id_: self._describe_interface_fault(id_, device) for id_, device in found.items()}
        return faults

    def _describe_interface_fault(self, id_: EndpointId, found: ContainerInterface | None) -> str:
        """Describe what is wrong with an endpoint's interface, or return ""."""
        at = self._cluster.attachments.get(id_)
        endpoint = self._cluster.endpoints.get(id_)
        # A missing interface is no fault. Either it has not been moved into its container yet, or it was
        # deleted and the endpoint will be released.
        if at is None or endpoint is None or found is None or is_guest(at):
            return ""
        called = f"{endpoint.name or text_id(id_)[:8]}'s interface {found.name}"
        if not found.up:
            return f"{called} is down"
        # Check only one address, IPv4 if there is one, because some containers turn IPv6 off on purpose.
        if missing := [ip for ip in map(text_ip, sorted(endpoint.ips, key=len)[:1]) if ip not in found.ips]:
            return f"{called} does not have its address {missing[0]}"
        if at.host_if.startswith(names.VETH) and found.mac != endpoint.mac and not at.allow:
            return f"{called} does not have its MAC {text_mac(endpoint.mac)}"
        return ""


def _is_managed_by_networkd(device: str) -> bool:
    with suppress(OSError):  # there is no such device, or networkd has not seen it
        state = (NETWORKD_STATE / f"links/{socket.if_nametoindex(device)}").read_bytes()
        return b"\nNETWORK_FILE=" in state
    return False


def _read_net_sysctl(name: str) -> int:
    """Read a network sysctl. Return 0 if the kernel lacks it."""
    try:
        descriptor = os.open(f"{SYSCTLS}/{name}", os.O_RDONLY)  # a text file object costs more than the read
        try:
            return int(os.read(descriptor, 32))
        finally:
            os.close(descriptor)
    except (OSError, ValueError):
        return 0
