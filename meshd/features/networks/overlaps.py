"""Finds this host's routes that overlap a network's subnet, such as that of a newer Docker network.

Such a route diverts the packets that the host routes into the network: its own, those for published ports,
and all those between containers and a service's backends.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_network
from typing import NamedTuple

import msgspec

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.config import docker_host_options
from meshd.core.plan.desired import BRIDGED_DRIVERS
from meshd.core.state.addresses.layout import Prefix
from meshd.core.state.networks import routed
from meshd.core.state.networks.pools import cluster_ula_prefix, summarise_routes
from meshd.core.state.networks.prefixes import parse_used_prefix
from meshd.model import HostFacts, HostId, Network
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.host.underlay import HostRoute

OVERLAP = AlarmKind("subnet-overlap", check="routes")
ROUTES_MAX = 1024  # the most routes of this host to check a new subnet against; more are summarised
_DOCKER_BRIDGE = re.compile(r"br-([0-9a-f]{12})")  # the digits start the id of Docker's network


class RouteOverlap(NamedTuple):
    """A route that overlaps a network's subnet."""

    route: HostRoute
    alarm: Alarm


def find_overlapping_routes(
    routes: Iterable[HostRoute], networks: Sequence[Network], docker_socket: str
) -> Iterator[RouteOverlap]:
    """Yield the routes that conflict with the networks' subnets.

    A wider route is harmless, because the network's own route wins, unless Docker masquerades its prefix. A
    network with ``--opt routed`` is meant to have routes through gateways.
    """
    subnets = [(network, ip_network(subnet.cidr)) for network in networks for subnet in network.subnets]
    for route in routes:
        for network, subnet in subnets:
            if not route.prefix.overlaps(subnet) or (
                route.via and routed.routed_address_lengths(network.options)
            ):
                continue
            if route.prefix.prefixlen >= subnet.prefixlen or _DOCKER_BRIDGE.fullmatch(route.device):
                yield RouteOverlap(route, _overlap_alarm(route, network.name, subnet, docker_socket))


def _overlap_alarm(route: HostRoute, network: str, subnet: Prefix, docker_socket: str) -> Alarm:
    words = (route.prefix, *(("via", route.via) if route.via else ()), "dev", route.device)
    what = f"the route {' '.join(map(str, words))} overlaps the subnet {subnet} of network {network}"
    if not route.connected:
        return OVERLAP(what, "delete the route", remedy=shell.quote_command("ip", "route", "del", *words))
    if docker := _DOCKER_BRIDGE.fullmatch(route.device):
        return OVERLAP(
            f"{what}: {route.device} is the bridge of a Docker network",
            "move its containers to another subnet, then remove that Docker network",
            remedy=shell.quote_command(
                "docker", *docker_host_options(docker_socket), "network", "rm", docker[1]
            ),
        )
    return OVERLAP(what, f"give {route.device} a subnet outside {subnet}")


def locally_used_networks(cluster: Cluster) -> list[Network]:
    """Return the networks that have an endpoint or a published service on this host."""
    return [cluster.networks[id_] for id_ in sorted(cluster.networks_in_use()) if id_ in cluster.networks]


async def read_overlapping_routes(cluster: Cluster, networks: Sequence[Network]) -> list[RouteOverlap]:
    """Read this host's routes, and return those that conflict with the networks. Raises KernelError."""
    bridged = [network for network in networks if network.driver in BRIDGED_DRIVERS]
    socket = cluster.settings.docker.socket
    return await cluster.reconciler.in_kernel_thread(
        lambda: [*find_overlapping_routes(cluster.kernel.routes(cluster.mark), bridged, socket)]
    )


class OverlapWatch:
    """Keeps the alarm up to date for the networks that this host uses.

    It asks the kernel only when the networks, or the routes in this host's record, have changed. That record
    only summarises the routes, so it keeps asking while the alarm is active.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._checked: object = None  # the routes and networks at the last check

    async def check(self) -> None:
        """Raise or clear the alarm. Raises KernelError."""
        cluster = self._cluster
        mine = cluster.hosts.get(cluster.me)
        used = locally_used_networks(cluster)
        if mine is None or ((mine.routes, used) == self._checked and not cluster.alarms.is_active(OVERLAP)):
            return
        found = await read_overlapping_routes(cluster, used) if used else []
        self._checked = (mine.routes, used)
        cluster.alarms.update(OVERLAP, found[0].alarm if found else None)


async def with_live_routes(cluster: Cluster, subnets: Iterable[str]) -> Mapping[HostId, HostFacts]:
    """Return the hosts' records, with this host's routes as the kernel has them now. Raises KernelError.

    A record's routes may be half a minute old, and incomplete if there are many. Routes that overlap
    ``subnets`` or the pools are kept in preference.
    """
    pools = cluster.settings.pools
    parsed = filter(None, (parse_used_prefix(text, "") for text in (*subnets, *pools.v4, *pools.v6)))
    preferred = [*(each.prefix for each in parsed), cluster_ula_prefix(cluster.secret)]

    def summary() -> tuple[str, ...]:
        prefixes = dict.fromkeys(str(route.prefix) for route in cluster.kernel.routes(cluster.mark))
        return summarise_routes([*prefixes], preferred, ROUTES_MAX)

    routes = await cluster.reconciler.in_kernel_thread(summary)
    if (mine := cluster.hosts.get(cluster.me)) is None:
        return cluster.hosts
    return {**cluster.hosts, cluster.me: msgspec.structs.replace(mine, routes=routes)}
