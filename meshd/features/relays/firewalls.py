"""Reports the firewalls that drop the packets which this host relays, with the commands that open them."""

from collections.abc import Iterator, Sequence

from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan import names
from meshd.core.plan.host import remedies
from meshd.core.plan.host.traffic import RequiredTraffic
from meshd.core.plan.objects import ForeignChain
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.firewall import checker, foreign, legacy

BLOCKED = AlarmKind("relay-blocked", check="other firewalls", fatal=True)

# The commands match all of meshd's WireGuard devices, because a device's name changes with the host's id.
_ALLOW = remedies.SuggestedAcceptRule(in_device=f"{names.TUNNEL}*", out_device=f"{names.TUNNEL}*")


class RelayFirewallCheck:
    """Checks the other programs' forward chains while some host asks this one to relay."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._suspected = False  # a firewall dropped the packets at the previous check

    async def check(self) -> None:
        """Update the alarm. Raises KernelError.

        A firewall must drop the packets at two checks in a row, because meshd may be about to add its accept
        rules.
        """
        cluster = self._cluster
        found = (
            await relay_firewall_alarm(cluster) if cluster.me in cluster.node.routes.topology.relays else None
        )
        cluster.alarms.update(BLOCKED, found if self._suspected else None)
        self._suspected = found is not None


async def relay_firewall_alarm(cluster: Cluster) -> Alarm | None:
    """Return an alarm if a firewall on this host would drop relayed packets. Raises KernelError."""
    device = names.tunnel(cluster.me)
    ports = (cluster.settings.wireguard.port, cluster.settings.gossip.port)

    def look() -> dict[str, str]:
        return dict(blocking_firewalls(cluster.kernel.openings.firewalls(), device, ports))

    if not (found := await cluster.reconciler.in_kernel_thread(look)):
        return None
    drop = "drops" if len(found) == 1 else "drop"
    summary = f"{' and '.join(found)} {drop} the packets that {cluster.host_name(cluster.me)} relays"
    return BLOCKED(summary, "to allow them, run", remedy=" && ".join(found.values()))


def blocking_firewalls(
    firewalls: foreign.ForeignTablesSnapshot, device: str, ports: Sequence[int]
) -> Iterator[tuple[str, str]]:
    """Yield the name of each firewall that drops relayed packets, and the command that opens it. Blocks."""
    required = [
        RequiredTraffic("forward", 6, "udp", port, in_devices=[device], out_devices=[device])
        for port in ports
    ]
    for blocker in checker.find_blocking_chains(firewalls, required):
        remedy = blocker.remedy(_ALLOW)
        firewall = f"the nftables {remedy.firewall}" if remedy.program == "nft" else remedy.program
        yield firewall, remedy.command
    if legacy.drops_ipv6_within(device):
        chain = ForeignChain("ip6tables-legacy", legacy.TABLE, "FORWARD")
        yield chain.family, remedies.insert_legacy_rule(chain, _ALLOW)
