"""Reports a host firewall that blocks clients' UDP ports. Opening a port is the operator's decision."""

from collections.abc import Iterator, Sequence
from ipaddress import ip_address
from itertools import groupby

from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan.host.remedies import SuggestedAcceptRule
from meshd.core.plan.host.traffic import RequiredTraffic
from meshd.model import Client, text_first
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.firewall import checker, foreign
from meshd.system.kernel.host import uplinks

BLOCKED = AlarmKind("client-port-blocked", check="other firewalls")

_ANYWHERE = {4: "198.51.100.77", 6: "2001:db8:ffff::77"}  # these stand for a client whom no rule names


class PortCheck:
    """Checks the clients' ports against the other firewalls' input chains."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._inputs: object = None  # what ``_alarm`` was computed from
        self._alarm: Alarm | None = None

    async def check(self, clients: Sequence[Client]) -> None:
        """Update the alarm. Raises KernelError."""
        cluster = self._cluster
        found = (
            await cluster.reconciler.in_kernel_thread(self._blocked_port_alarm, clients) if clients else None
        )
        cluster.alarms.update(BLOCKED, found)

    def _blocked_port_alarm(self, clients: Sequence[Client]) -> Alarm | None:
        """Runs in the kernel thread."""
        inputs = (clients, *_read(self._cluster))
        if inputs != self._inputs:
            self._alarm = next(_blocked_port_alarms(*inputs), None)
            self._inputs = inputs
        return self._alarm


async def blocked_port_warnings(cluster: Cluster, client: Client) -> list[str]:
    """Warn of each firewall that does not admit a client from every address. Raises KernelError.

    The alarm ignores a port that is open to some addresses, because the client may have one of them.
    """

    def examine() -> list[str]:
        return [
            f"{each.summary}, unless a rule admits the client's address; to admit any, run: {each.remedy}"
            for each in _blocked_port_alarms([client], *_read(cluster), anywhere=True)
        ]

    return await cluster.reconciler.in_kernel_thread(examine)


def _read(cluster: Cluster) -> tuple[int, list[str], foreign.ForeignTablesSnapshot]:
    """Return the clients' IP version, the interfaces that have it, and the other firewalls. Blocks."""
    version = ip_address(cluster.bound.host).version
    devices = [each.device for each in uplinks.read() if ip_address(each.ip).version == version]
    return version, devices, cluster.kernel.openings.firewalls()


def _blocked_port_alarms(
    clients: Sequence[Client],
    version: int,
    devices: Sequence[str],
    firewalls: foreign.ForeignTablesSnapshot,
    *,
    anywhere: bool = False,
) -> Iterator[Alarm]:
    """Yield an alarm for each chain that refuses a client's packets on all of the host's interfaces."""
    if not devices:
        return
    source = _ANYWHERE[version] if anywhere else ""
    inbound = RequiredTraffic("input", version, "udp", in_devices=devices, source=source, match_iif=True)
    required = [inbound._replace(port=client.port, owner=f"client {client.name}") for client in clients]
    for _, blockers in groupby(
        checker.find_blocking_chains(firewalls, required), key=lambda blocker: blocker.chain
    ):
        first, *others = blockers
        ports = tuple(blocker.traffic.port for blocker in (first, *others))
        remedy = first.remedy(SuggestedAcceptRule(protocol="udp", ports=ports))
        blocked = [f"{each.traffic.port} of {each.traffic.owner}" for each in (first, *others)]
        summary = f"{remedy.firewall} blocks UDP port {text_first(blocked, 1)}"
        yield BLOCKED(summary, "to allow that, run", remedy=remedy.command)
