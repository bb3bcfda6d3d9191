"""Reports other programs' routing rules and flowtables that cut off the traffic between host and networks."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan.desired import BRIDGED_DRIVERS
from meshd.core.state.addresses.layout import Prefix
from meshd.model import text_first
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.firewall.flowtables import OffloadRule, find_offload_rules
from meshd.system.kernel.host.diversions import Diversion

DIVERTED = AlarmKind("subnet-diverted", check="routes")
FLOWTABLE = AlarmKind("flowtable", check="other firewalls")
SAMPLE = 8  # how many endpoints of each network to look up


class DetourWatch:
    """Keeps both alarms up to date while this host uses a network."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._firewalls: object = None  # the snapshot in which ``_offloads`` were found
        self._offloads: list[OffloadRule] = []

    async def check(self) -> None:
        """Raise or clear the alarms. Raises KernelError."""
        cluster = self._cluster
        ips = [*self._sample_addresses()]
        diverted, offloads = await cluster.reconciler.in_kernel_thread(self._read, ips) if ips else ({}, [])
        cluster.alarms.update(DIVERTED, _diverted_alarm(diverted) if diverted else None)
        cluster.alarms.update(FLOWTABLE, _flowtable_alarm(offloads) if offloads else None)

    def _sample_addresses(self) -> Iterator[bytes]:
        cluster = self._cluster
        for id_ in cluster.networks_in_use():
            if id_ in cluster.networks and cluster.networks[id_].driver in BRIDGED_DRIVERS:
                local_first = chain(cluster.endpoints.at(id_, cluster.me), cluster.endpoints.on(id_))
                for endpoint in islice(local_first, SAMPLE):
                    yield from cluster.endpoints[endpoint].ips

    def _read(self, ips: list[bytes]) -> tuple[dict[Prefix, Diversion], list[OffloadRule]]:
        kernel = self._cluster.kernel
        if (firewalls := kernel.openings.firewalls()) is not self._firewalls:
            self._offloads = find_offload_rules(firewalls)
            self._firewalls = firewalls
        return kernel.diversions(dict.fromkeys(ips)), self._offloads


def _diverted_alarm(diverted: Mapping[Prefix, Diversion]) -> Alarm:
    subnets = sorted(diverted, key=str)
    device, priority = diverted[subnets[0]]
    packets = f"the packets for {text_first(subnets)}"
    fate = f"sends {packets} out of {device}" if device else f"discards {packets}"
    commands = (
        (
            "ip",
            f"-{each.version}",
            "rule",
            "add",
            "pref",
            max(diverted[each].priority - 1, 0),
            "to",
            each,
            "lookup",
            "main",
        )
        for each in subnets
    )
    return DIVERTED(
        f"the routing rule with priority {priority} {fate}, so this host's containers there get no answers "
        "from it or from the outside",
        "exempt these packets from that rule, now and at each boot",
        remedy=" && ".join(shell.quote_command(*each) for each in commands),
    )


def _flowtable_alarm(rules: Sequence[OffloadRule]) -> Alarm:
    what = f"the flowtable {rules[0].flowtable} makes containers' outbound and published connections hang"
    if not all(rule.remedy for rule in rules):
        return FLOWTABLE(what, "turn flow offloading off in the program that owns its table")
    hint = "exempt them with these rules, and add the rules to your firewall's configuration"
    return FLOWTABLE(what, hint, remedy=" && ".join(rule.remedy for rule in rules))
