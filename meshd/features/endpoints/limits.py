"""Checks two kernel limits before they are hit: ports per bridge, and learned neighbour entries.

The neighbour entries that meshd programs are permanent and not limited. Entries for underlay hosts and local
endpoints are learned dynamically, in tables that all namespaces on the machine share.
"""

import socket
from collections import Counter
from collections.abc import Mapping

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.errors import Unavailable
from meshd.model import NetworkId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables
from meshd.system.kernel.host.neighlimits import NeighLimit

BRIDGE_PORTS_MAX = 1023  # BR_MAX_PORTS is 1 << BR_PORT_BITS (10), and port 0 is not used
NEIGHBOURS = AlarmKind("neighbours", check="neighbour tables")
NEIGHBOURS_ALARM = 0.8  # the alarm is raised at this fraction of the kernel's limit, gc_thresh3

_SYSCTL: dict[int, str] = {
    socket.AF_INET: "net.ipv4.neigh.default.gc_thresh3",
    socket.AF_INET6: "net.ipv6.neigh.default.gc_thresh3",
}


def check_bridge_port_limit(tables: Tables, network: NetworkId, name: str, driver: str) -> None:
    """Raise Unavailable if the network's bridge has no free port for another endpoint."""
    if driver in LAN_DRIVERS:
        return  # macvlan and ipvlan networks have no bridge
    room = BRIDGE_PORTS_MAX - (1 if driver == "overlay" else 0)  # the VXLAN device is a port too
    here = tables.endpoints.at(network, tables.me)
    if len(here) < room:
        return
    used = sum(endpoint in tables.attachments for endpoint in here)
    if used >= room:
        what = f"network {name} has {used} endpoints on this host, and its bridge has no free port"
        hint = "attach it on another host, or to another network"
        raise Unavailable(f"{what}: Linux allows {BRIDGE_PORTS_MAX}", hint, unchanged=True)


def neighbours_needed(tables: Tables) -> dict[int, int]:
    """Count, by IP family, the neighbour entries needed for other hosts and for local endpoints."""
    needed = Counter(len(facts.vtep) for host, facts in tables.hosts.items() if host != tables.me)
    for endpoint in tables.attachments:
        found = tables.endpoints.get(endpoint)
        needed.update({len(ip) for ip in found.ips} if found is not None else ())
    return {socket.AF_INET: needed[4], socket.AF_INET6: needed[16]}


def neighbour_limit_alarm(
    needed: Mapping[int, int], limits: Mapping[int, NeighLimit], before: Mapping[int, NeighLimit]
) -> Alarm | None:
    """Return an alarm if the neighbour tables are too small.

    ``before`` holds the limits and counters from when the daemon started or the limit was last raised.
    """
    for family, limit in limits.items():
        name = _SYSCTL.get(family)
        if name is None:
            continue
        since = limit.refused - before.get(family, limit).refused
        count = needed.get(family, 0)
        if since > 0:
            summary = f"the kernel's neighbour table has overflowed {since} times since meshd started"
        elif count >= NEIGHBOURS_ALARM * limit.maximum:
            summary = (
                f"{count} hosts and endpoints may need neighbour entries, "
                f"and the kernel's limit is {limit.maximum}"
            )
        else:
            continue
        hint = f"raise {name} from {limit.maximum} (the package's sysctl.d sets 32768)"
        enough = max(32768, 2 * limit.maximum, 2 * count)
        return NEIGHBOURS(summary, hint, remedy=shell.quote_command("sysctl", "-w", f"{name}={enough}"))
    return None


class NeighbourLimitWatch:
    """Compares the kernel's neighbour table limits with the number of entries that this host needs."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        # The kernel's limits and overflow counters at the first check, or when a limit was last raised.
        self._before: dict[int, NeighLimit] = {}
        self._limits: dict[int, NeighLimit] = {}  # the kernel's limits at the previous check

    async def check(self) -> None:
        """Raise or clear the alarm about too small neighbour tables. Call periodically."""
        limits = await self._cluster.reconciler.in_kernel_thread(self._cluster.kernel.neighbour_limits)
        for family, limit in limits.items():
            # Overflows from before the operator raised the limit say nothing about the new limit.
            if family not in self._before or limit.maximum > self._limits[family].maximum:
                self._before[family] = limit
        self._limits |= limits
        self._cluster.alarms.update(
            NEIGHBOURS, neighbour_limit_alarm(neighbours_needed(self._cluster), limits, self._before)
        )
