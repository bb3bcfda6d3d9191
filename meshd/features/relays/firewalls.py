"""Reports the firewalls that drop the packets which this host relays, with the commands that open them."""

from collections.abc import Iterator, Sequence

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan import names
from meshd.core.plan.host import refusals, remedies
from meshd.core.plan.host.verdicts import Packet
from meshd.core.plan.objects import Chain
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.firewall import foreign, legacy

BLOCKED = AlarmKind("relay-blocked", check="other firewalls", fatal=True)

# The commands match all of meshd's WireGuard devices, because a device's name changes with the host's id.
_DEVICES = f"{names.TUNNEL}+"
_ACCEPT = ("FORWARD", "-i", _DEVICES, "-o", _DEVICES, "-j", "ACCEPT")


class RelayFirewall:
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
        found = await examine(cluster) if cluster.me in cluster.node.routes.topology.relays else None
        cluster.alarms.update(BLOCKED, found if self._suspected else None)
        self._suspected = found is not None


async def examine(cluster: Cluster) -> Alarm | None:
    """Return an alarm if a firewall on this host would drop relayed packets. Raises KernelError."""
    device, ports = names.tunnel(cluster.me), (cluster.settings.wireguard.port, cluster.settings.gossip.port)

    def look() -> dict[str, str]:
        return dict(blockers(cluster.kernel.openings.firewalls(), device, ports))

    if not (found := await cluster.reconciler.in_kernel_thread(look)):
        return None
    drop = "drops" if len(found) == 1 else "drop"
    summary = f"{' and '.join(found)} {drop} the packets that {cluster.host_name(cluster.me)} relays"
    return BLOCKED(summary, "to allow them, run", remedy=" && ".join(found.values()))


def blockers(firewalls: foreign.Firewalls, device: str, ports: Sequence[int]) -> Iterator[tuple[str, str]]:
    """Yield the name of each firewall that drops relayed packets, and the command that opens it. Blocks."""
    packets = [_relayed(device, port) for port in ports]
    for table, bases in firewalls.on("forward").items():
        for base in (each for each in bases if each["family"] in ("inet", "ip6")):
            if any(refusals.certain_refusal(table.rules, base, packet) for packet in packets):
                yield _opening(foreign.chain_of(base), table.names)
    if legacy.drops_ipv6_within(device):
        yield "ip6tables-legacy", shell.command("ip6tables-legacy", "-I", *_ACCEPT)


def _relayed(device: str, port: int) -> Packet:
    """Describe a relayed packet as a forward chain sees it."""
    return {
        "meta nfproto": "ipv6",
        "meta l4proto": "udp",
        "ip6 nexthdr": "udp",
        "meta iifname": device,
        "meta oifname": device,
        "ct state": "new",
        "ct status": "",
        "udp dport": port,
        "th dport": port,
    }


def _opening(chain: Chain, neighbours: Sequence[str]) -> tuple[str, str]:
    """Name the firewall that manages a chain, and the command that makes it accept relayed packets."""
    if chain.table == remedies.FIREWALLD:
        trust = f"--zone=trusted --add-interface={_DEVICES}"
        return remedies.FIREWALLD, f"firewall-cmd --permanent {trust} && firewall-cmd {trust}"
    if remedies.is_ufw(neighbours):
        return "ufw", f"ufw route prepend allow in on {_DEVICES} out on {_DEVICES}"
    if (chain.family, chain.table, chain.chain) == ("ip6", "filter", "FORWARD"):
        return "ip6tables", shell.command("ip6tables", "-I", *_ACCEPT)
    accept = f'insert rule {chain} iifname "{names.TUNNEL}*" oifname "{names.TUNNEL}*" accept'
    return f"the nftables chain {chain}", shell.command("nft", accept)
