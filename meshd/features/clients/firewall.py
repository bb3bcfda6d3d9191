"""Reports a host firewall that blocks clients' UDP ports. Opening a port is the operator's decision."""

from collections.abc import Iterator, Sequence
from ipaddress import ip_address

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan.host import refusals, remedies
from meshd.core.plan.host.verdicts import Packet
from meshd.core.plan.objects import Chain
from meshd.model import Client
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.firewall import foreign
from meshd.system.kernel.host import uplinks

BLOCKED = AlarmKind("client-port-blocked", check="other firewalls")

_FAMILIES = {4: "ip", 6: "ip6"}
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
        found = await cluster.reconciler.in_kernel_thread(self._examine, clients) if clients else None
        cluster.alarms.update(BLOCKED, found)

    def _examine(self, clients: Sequence[Client]) -> Alarm | None:
        """Runs in the kernel thread."""
        inputs = (clients, *_read(self._cluster))
        if inputs != self._inputs:
            self._alarm, self._inputs = next(_alarms(*inputs), None), inputs
        return self._alarm


async def warnings(cluster: Cluster, client: Client) -> list[str]:
    """Warn of each firewall that does not admit a client from every address. Raises KernelError.

    The alarm ignores a port that is open to some addresses, because the client may have one of them.
    """

    def examine() -> list[str]:
        return [
            f"{each.summary}, unless a rule admits the client's address; to admit any, run: {each.remedy}"
            for each in _alarms([client], *_read(cluster), anywhere=True)
        ]

    return await cluster.reconciler.in_kernel_thread(examine)


def _read(cluster: Cluster) -> tuple[int, list[str], foreign.Firewalls]:
    """Return the clients' IP version, the interfaces that have it, and the other firewalls. Blocks."""
    version = ip_address(cluster.bound.host).version
    devices = [each.device for each in uplinks.read() if ip_address(each.ip).version == version]
    return version, devices, cluster.kernel.openings.firewalls()


def _alarms(
    clients: Sequence[Client],
    version: int,
    devices: Sequence[str],
    firewalls: foreign.Firewalls,
    *,
    anywhere: bool = False,
) -> Iterator[Alarm]:
    """Yield an alarm for each chain that refuses a client's packets on all of the host's interfaces."""
    source = {f"{_FAMILIES[version]} saddr": _ANYWHERE[version]} if anywhere else {}
    for table, bases in firewalls.on("input").items() if devices else ():
        for base in (each for each in bases if each["family"] in ("inet", _FAMILIES[version])):
            blocked = [
                client
                for client in clients
                if all(
                    refusals.certain_refusal(
                        table.rules, base, {**_packet(version, device, client.port), **source}
                    )
                    for device in devices
                )
            ]
            if blocked:
                firewall, remedy = _opening(foreign.chain_of(base), table.names, [c.port for c in blocked])
                more = f", and {len(blocked) - 1} more" if blocked[1:] else ""
                summary = f"{firewall} blocks UDP port {blocked[0].port} of client {blocked[0].name}{more}"
                yield BLOCKED(summary, "to allow that, run", remedy=remedy)


def _packet(version: int, device: str, port: int) -> Packet:
    return {
        "meta nfproto": f"ipv{version}",
        "meta l4proto": "udp",
        "ip protocol" if version == 4 else "ip6 nexthdr": "udp",
        "meta iifname": device,
        "meta iif": device,
        "ct state": "new",
        "ct status": "",
        "udp dport": port,
        "th dport": port,
    }


def _opening(chain: Chain, neighbours: Sequence[str], ports: Sequence[int]) -> tuple[str, str]:
    """Return a firewall's name, and the command that opens ports in it. ``neighbours``: its other chains."""
    if chain.table == remedies.FIREWALLD:
        add = " ".join(f"--add-port={port}/udp" for port in ports)
        return remedies.FIREWALLD, f"firewall-cmd --permanent {add} && firewall-cmd {add}"
    if remedies.is_ufw(neighbours):
        return "ufw", " && ".join(f"ufw prepend allow {port}/udp" for port in ports)
    if (chain.table, chain.chain) == ("filter", "INPUT") and chain.family != "inet":
        commands = (f"{chain.family}tables -I INPUT -p udp --dport {port} -j ACCEPT" for port in ports)
        return f"chain {chain}", " && ".join(commands)
    accept = f"insert rule {chain} udp dport {{ {', '.join(map(str, ports))} }} accept"
    return f"chain {chain}", shell.command("nft", accept)
