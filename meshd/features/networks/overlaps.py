"""Finds this host's routes that overlap a network's subnet, such as that of a newer Docker network.

Such a route diverts the packets that the host routes into the network: its own, those for published ports,
and all those between containers and a service's backends. If a LAN contains the subnet, the network's own
route wins, and hides that part of the LAN.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from ipaddress import ip_network
from typing import NamedTuple

import msgspec

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.config import docker_host_options
from meshd.core.plan.desired import BRIDGED_DRIVERS
from meshd.core.state.addresses.layout import Prefix
from meshd.core.state.networks import routed
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.core.state.networks.pools import cluster_ula_prefix, summarise_routes
from meshd.core.state.networks.prefixes import parse_used_prefix
from meshd.core.state.networks.retired import is_retired
from meshd.features.networks import moves
from meshd.model import HostFacts, HostId, Network, NetworkId
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.host.underlay import HostRoute

OVERLAP = AlarmKind("subnet-overlap", check="routes")
ROUTES_MAX = 1024  # the most routes of this host to check a new subnet against; more are summarised
BROAD_PREFIX = 12  # a prefix this short, such as 10.0.0.0/8, is a cloud's or a VPN's whole range, not a LAN
_DOCKER_BRIDGE = re.compile(r"br-([0-9a-f]{12})")  # the digits start the id of Docker's network


class RouteOverlap(NamedTuple):
    """A route that overlaps a network's subnet."""

    route: HostRoute
    alarm: Alarm


class Collision(NamedTuple):
    """A route, and the subnet of a network that it overlaps."""

    route: HostRoute
    network: NetworkId
    subnet: Prefix

    @property
    def diverts(self) -> bool:
        """Whether the route takes the network's packets. A wider one does only if Docker masquerades it."""
        is_dockers = bool(_DOCKER_BRIDGE.fullmatch(self.route.device))
        return self.route.prefix.prefixlen >= self.subnet.prefixlen or is_dockers


def find_collisions(routes: Iterable[HostRoute], networks: Mapping[NetworkId, Network]) -> list[Collision]:
    """List the routes that divert the networks' packets, and the LANs that contain one of their subnets.

    A network with ``--opt routed`` is meant to have routes through gateways, or to be part of a LAN.
    """
    subnets = [(id_, ip_network(each.cidr)) for id_, network in networks.items() for each in network.subnets]
    found = []
    for route in routes:
        for id_, subnet in subnets:
            if route.prefix.overlaps(subnet):
                collision = Collision(route, id_, subnet)
                is_routed = routed.routed_address_lengths(networks[id_].options)
                is_lan = route.connected and route.prefix.prefixlen > BROAD_PREFIX
                if (collision.diverts and not (route.via and is_routed)) or (is_lan and not is_routed):
                    found.append(collision)
    return found


def collision_alarm(cluster: Cluster, collision: Collision) -> Alarm:
    """Describe a collision, with the ways to end it."""
    route, id_, subnet = collision
    network = cluster.networks[id_]
    words = (route.prefix, *(("via", route.via) if route.via else ()), "dev", route.device)
    what = f"the route {' '.join(map(str, words))} overlaps the subnet {subnet} of network {network.name}"
    if not collision.diverts:
        what += ", so this host cannot reach that part of the LAN"
    if route.connected and (docker := _DOCKER_BRIDGE.fullmatch(route.device)):
        options = docker_host_options(cluster.settings.docker.socket)
        return OVERLAP(
            f"{what}: {route.device} is the bridge of a Docker network",
            "move its containers to another subnet, then remove that Docker network",
            remedy=shell.quote_command("docker", *options, "network", "rm", docker[1]),
        )
    if is_retired(network, subnet.network_address.packed):
        inspect = shell.meshctl("network", "inspect", cluster.network_name(id_))
        return OVERLAP(what, "the subnet is retired; to see what has yet to leave it", remedy=inspect)
    move = moves.move_command(cluster, id_, subnet)
    if not route.connected:
        hint = f"move the network with `{move}`, or delete the route" if move else "delete the route"
        return OVERLAP(what, hint, remedy=shell.quote_command("ip", "route", "del", *words))
    hint = f"give {route.device} a subnet outside {subnet}"
    return OVERLAP(what, f"{hint}, or move the network" if move else hint, remedy=move)


def locally_used_networks(cluster: Cluster) -> list[Network]:
    """Return the networks that have an endpoint or a published service on this host."""
    return [cluster.networks[id_] for id_ in sorted(cluster.networks_in_use()) if id_ in cluster.networks]


async def _read_collisions(cluster: Cluster, networks: Sequence[Network]) -> list[Collision]:
    """Read this host's routes, and return those that collide with the networks. Raises KernelError."""
    bridged = {
        id_: each
        for id_, each in cluster.networks.items()
        if each.driver in BRIDGED_DRIVERS and each in networks
    }
    found = await cluster.reconciler.in_kernel_thread(
        lambda: find_collisions(cluster.kernel.routes(cluster.mark), bridged)
    )
    return [each for each in found if each.network in cluster.networks]


async def read_overlapping_routes(cluster: Cluster, networks: Sequence[Network]) -> list[RouteOverlap]:
    """Return this host's routes that divert the networks' packets. Raises KernelError."""
    found = await _read_collisions(cluster, networks)
    return [RouteOverlap(each.route, collision_alarm(cluster, each)) for each in found if each.diverts]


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
        # These have a route here even while they are unused, so they can hide a part of a LAN.
        idle = [each for each in cluster.networks.values() if each.driver == "bridge" or is_encrypted(each)]
        if mine is None:
            return
        if (mine.routes, used, idle) == self._checked and not cluster.alarms.is_active(OVERLAP):
            return
        found = await _read_collisions(cluster, [*used, *idle])
        self._checked = (mine.routes, used, idle)
        harmful = (each for each in found if not each.diverts or cluster.networks[each.network] in used)
        first = next(harmful, None)
        cluster.alarms.update(OVERLAP, collision_alarm(cluster, first) if first else None)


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
