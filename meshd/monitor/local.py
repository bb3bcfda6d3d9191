"""Polls for faults on this host that cause no kernel event, or that meshd must report but not repair.

They are a full conntrack table, a change of the forwarding sysctls, and a container whose interface is down
or has lost its address or MAC.
"""

from pathlib import Path

from meshd import shell
from meshd.alarms import AlarmKind
from meshd.config import PEERS_NAMED_MAX
from meshd.model import HOST_NETNS, EndpointId, text_first, text_id, text_ip, text_mac
from meshd.plan import names
from meshd.runtime.cluster import Cluster

CONNTRACK_FULL = AlarmKind("conntrack-full", check="conntrack")
BROKEN_ENDPOINT = AlarmKind("broken-endpoint", check="endpoints")
FULL = 0.99  # conntrack counts as full at this fraction; entries keep expiring, so it rarely reaches 100%
PER_ROUND = 16  # endpoints inspected in each round, which bounds the idle cost
SYSCTLS = Path("/proc/sys/net")


def conntrack_limit(count: int, most: int) -> str:
    """Return the sysctl setting that enlarges a full conntrack table, or "" if the table is not full."""
    full = most and count >= FULL * most
    return f"net.netfilter.nf_conntrack_max={max(4 * most, 262144)}" if full else ""


class LocalChecks:
    """Raises and clears the alarms about this host's settings and containers."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._due: list[EndpointId] = []
        self._faults: dict[EndpointId, str] = {}

    async def run(self, *, thorough: bool = False) -> None:
        """Check the sysctls and the next few endpoints (all, if ``thorough``). Raises KernelError."""
        cluster = self._cluster
        count, most = (_sysctl(f"netfilter/nf_conntrack_{name}") for name in ("count", "max"))
        if setting := conntrack_limit(count, most):
            summary = "the conntrack table is full, so new connections are dropped"
            cluster.alarms.report(CONNTRACK_FULL(summary, remedy=shell.command("sysctl", "-w", setting)))
        else:
            cluster.alarms.clear(CONNTRACK_FULL)
        if not cluster.attachments and not self._faults and not thorough:
            return
        known = cluster.forwarding
        now = bool(_sysctl("ipv4/ip_forward")), bool(_sysctl("ipv6/conf/all/forwarding"))
        if thorough or (known is not None and (known.v4, known.v6) != now):
            cluster.forwarding = await cluster.reconciler.in_kernel_thread(cluster.kernel.forwarding)
        await self._check_endpoints(thorough=thorough)

    async def _check_endpoints(self, *, thorough: bool) -> None:
        cluster = self._cluster
        due = self._due or [*cluster.attachments]
        batch, self._due = ([*cluster.attachments], due) if thorough else (due[:PER_ROUND], due[PER_ROUND:])
        faults = {id_: fault for id_ in {*batch, *self._faults} if (fault := await self._fault(id_))}
        # An interface is also down while a runtime sets it up, so only a lasting fault is reported.
        lasting = sorted(fault for id_, fault in faults.items() if thorough or id_ in self._faults)
        self._faults = faults
        hint = "restart the container, or run meshctl trace to it for the command that repairs it"
        alarm = BROKEN_ENDPOINT(text_first(lasting, PEERS_NAMED_MAX), hint) if lasting else None
        cluster.alarms.update(BROKEN_ENDPOINT, alarm)

    async def _fault(self, id_: EndpointId) -> str:
        """Describe what is wrong with an endpoint's interface, or return ""."""
        cluster = self._cluster
        at, endpoint = cluster.attachments.get(id_), cluster.endpoints.get(id_)
        if at is None or endpoint is None or at.netns_cookie == HOST_NETNS:
            return ""
        found = await cluster.reconciler.in_kernel_thread(cluster.kernel.far_end, at.host_if)
        # Not a fault: the interface is not in the container yet, or was deleted and its endpoint will be too.
        if found is None:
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


def _sysctl(name: str) -> int:
    """Read a network sysctl. Return 0 if the kernel lacks it."""
    try:
        return int((SYSCTLS / name).read_text())
    except (OSError, ValueError):
        return 0
