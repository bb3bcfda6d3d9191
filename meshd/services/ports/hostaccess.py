"""Lets the packets of a --host-access network pass another firewall's strict reverse-path rule.

Containers' packets arrive on the network's bridge, but the host's route to them uses its own device on that
network. A strict rule, such as firewalld's default for IPv6, would drop them all. So they carry a mark while
they pass the prerouting hook, and a routing rule sends lookups with that mark to the bridge, as for forwarded
clients (services/returnpath.py). The mark is cleared before the packet itself is routed.

Only two kinds of packets are marked: those from the subnets of such networks, and untracked ones. The host
has routed the latter into the bridge itself, and br_netfilter shows them to the firewall a second time.

Other programs' rules can see the mark, so a host sets it only while it has a rule that needs it. No mark
helps where the kernel finds the source in the routing table ``local``: on an encrypted network, and for the
host's own address under br_netfilter. blocked.py reports those cases.
"""

import itertools
from collections.abc import Iterator, Mapping, Set

from meshd.kernel.firewall import foreign
from meshd.kernel.host import brnetfilter
from meshd.model import NetworkId
from meshd.plan import barrier, clamp, names
from meshd.plan.elements import Elements, SetSpec
from meshd.plan.host import verdicts
from meshd.plan.names import ACCESS_BITS, ACCESS_MARKS
from meshd.plan.routing import RouteSet
from meshd.plan.rulesets import Ruleset
from meshd.runtime.cluster import Cluster
from meshd.services.elements import family, zones
from meshd.services.ports.flows import Flow, TrafficKind
from meshd.services.returnpath import routes_back
from meshd.state.networks.encrypted import is_encrypted
from meshd.state.networks.kubernetes import is_kubernetes

_SETS = {
    "bridges": SetSpec("inet", ("ifname",)),
    "devices": SetSpec("inet", ("fib saddr oifname",)),  # the host's own devices on the networks
    "marks": SetSpec("inet", ("ifname", "mark"), ("mark",)),  # adds a bridge's bits to a mark
}
# The marks that meshd's other rules may have given a packet by then.
_EARLIER_MARKS = [
    *map(sum, itertools.product((0, barrier.JUDGED_OUT), (0, barrier.POD_REPLY), (0, clamp.STAYS_BRIDGED)))
]
_CHAINS = f"""\
	chain m_before {{
		type filter hook prerouting priority raw - 2; policy accept;
		iifname @m_bridges goto m_mark
	}}

	chain m_mark {{
		ct state untracked meta mark set iifname . meta mark map @m_marks accept
		fib saddr oifname @m_devices meta mark set iifname . meta mark map @m_marks
	}}

	chain m_after {{
		type filter hook prerouting priority 199; policy accept;
		meta mark & {ACCESS_MARKS[0]:#x} != 0 iifname @m_bridges \
meta mark set meta mark & {0xFFFF_FFFF ^ ACCESS_BITS:#x}
	}}
"""


def ruleset() -> Ruleset:
    """Create the table ``inet meshd_access``. After a restart, it stays until the first check."""
    return Ruleset("access", _SETS, {"inet": _CHAINS}, from_records=False)


class HostAccess:
    """Keeps the marks and routing rules of the overlays on which this host has an endpoint of its own."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.ruleset = ruleset()
        self.routes = RouteSet(
            lambda entry: entry.table in ACCESS_MARKS, needed_by=[self.ruleset], from_records=False
        )
        self._needed = False  # whether another firewall has a strict reverse-path rule that uses the mark
        self._marks: dict[NetworkId, int] = {}

    def endpoint_changed(self) -> None:
        """Mark a new network's packets without waiting for the next check."""
        if self._needed and self._wanted() != self._marks:
            self._cluster.tasks.background(self._update)

    async def check(self) -> None:
        """Follow changes to the other firewalls. Raises KernelError."""
        cluster = self._cluster
        in_use = any(each.host_access and each.driver == "overlay" for each in cluster.networks.values())
        self._needed = in_use and await cluster.reconciler.in_kernel_thread(
            lambda: _uses_mark(cluster.kernel.openings.firewalls())
        )
        await self._update()

    def flows(self) -> Iterator[Flow]:
        """Yield the traffic that a reverse-path rule may drop."""
        for id_, versions in self._networks().items():
            network = self._cluster.networks[id_]
            always_filtered = is_kubernetes(network) and self._cluster.bridge_netfilter
            for version in versions:
                flow = Flow(TrafficKind.SENT, f"network {network.name}", names.bridge(id_), version, "tcp")
                yield flow._replace(marked=id_ in self._marks and self.ruleset.error is None)
                if always_filtered or brnetfilter.is_on(version):
                    yield flow._replace(way=TrafficKind.FROM_HOST)

    def _networks(self) -> dict[NetworkId, list[int]]:
        """Map each overlay on which this host has its own endpoint to that endpoint's IP versions."""
        cluster = self._cluster
        own = filter(None, map(cluster.endpoints.get, sorted(cluster.attachments.host_access())))
        return {
            each.network: [*map(family, each.ips)]
            for each in own
            if (network := cluster.networks.get(each.network)) and network.driver == "overlay"
        }

    def _wanted(self) -> dict[NetworkId, int]:
        plain = {id_ for id_ in self._networks() if not is_encrypted(self._cluster.networks[id_])}
        return assign_marks(self._marks, plain) if self._needed else {}

    async def _update(self) -> None:
        rules, before, marks = self.ruleset, self._marks, self._wanted()
        found: Elements = {}
        for id_, mark in marks.items():
            bridge = names.bridge(id_)
            found |= {rules.key("bridges", bridge): b"", rules.key("devices", names.host(id_)): b""}
            for earlier in _EARLIER_MARKS:
                found[rules.key("marks", bridge, earlier)] = rules.value("marks", earlier | mark)
        rules.put("networks", found)
        by_bridge = {names.bridge(id_): mark for id_, mark in marks.items()}
        self.routes.put("networks", routes_back(by_bridge, names.ACCESS_MASK))
        self._marks = marks
        if marks != before:
            await self._cluster.reconciler.settled()  # ``flows`` needs to know whether the kernel took them


def assign_marks(marks: Mapping[NetworkId, int], networks: Set[NetworkId]) -> dict[NetworkId, int]:
    """Give the networks that have no mark the free ones. A network in use never loses its mark to another."""
    kept = {id_: mark for id_, mark in marks.items() if id_ in networks}
    return kept | zones(networks - kept.keys(), [mark for mark in ACCESS_MARKS if mark not in kept.values()])


def _uses_mark(firewalls: foreign.Firewalls) -> bool:
    """Return whether a table on the prerouting hook has a strict reverse-path rule that uses the mark."""
    return any(
        verdicts.tested_field(part) == "fib saddr . mark . iif"
        for table, bases in firewalls.on("prerouting").items()
        for chain in {*table.chains, *(base["name"] for base in bases)}
        for rule in table.rules(chain)
        for part in verdicts.significant_parts(rule)
    )
