"""Reports a route that overlaps the subnet of a traced path. networks/overlaps.py finds such routes."""

from collections.abc import Iterable

from meshd.diagnose.causes import Place
from meshd.diagnose.facts import End, Step
from meshd.model import Network
from meshd.networks import overlaps
from meshd.runtime.cluster import Cluster
from meshd.state.networks.prefixes import prefix_taken


async def steps(cluster: Cluster, network: Network, ends: Iterable[End]) -> tuple[Step, ...]:
    """Return a step for each of this host's conflicting routes that covers an end's address.

    Raises KernelError.
    """
    host = Place(cluster.host_name(cluster.me))
    ips = [parsed.prefix for end in ends if (parsed := prefix_taken(end.ip, end.name))]  # skips invalid text
    return tuple(
        host.fault_line("route", f"on {host}, {alarm.summary}", alarm.remedy, alarm.hint)
        for route, alarm in await overlaps.read(cluster, [network])
        if any(route.prefix.overlaps(ip) for ip in ips)
    )
