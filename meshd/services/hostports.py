"""Finds out whether the ports that a service publishes are free on the hosts."""

from collections.abc import Collection
from contextlib import suppress

import msgspec
import trio

from meshd.errors import Conflict, Unavailable
from meshd.hosts import queries
from meshd.model import HostId, Network, Service, text_first
from meshd.plan.publish import Publication
from meshd.runtime.cluster import Cluster
from meshd.services.spec import PROTOCOLS, port_maps

QUERY = "service-ports"
ANSWERED_WITHIN_S = 3.0  # how long to wait for a host; a slow one checks the ports later by itself
ASKED_AT_ONCE = 32
NAMED_MAX = 5  # limit on the hosts named in one error or warning

HostPort = tuple[int, str]
"""A port number on a host, and its protocol ("tcp" or "udp")."""


class Question(msgspec.Struct, frozen=True):
    """Asks a host whether it can publish these ports."""

    ports: list[HostPort]
    families: list[int]  # the IP versions to publish in: 4, 6 or both


class Taken(msgspec.Struct, frozen=True):
    """A port that a host cannot publish."""

    port: HostPort
    holder: str  # what uses the port, such as "a socket of uid 0", for messages


def published_ports(service: Service) -> list[HostPort]:
    """Return the host ports that a service publishes."""
    return [(each.port, each.protocol) for each in port_maps(service.published)]


def families_of(network: Network) -> list[int]:
    """Return the IP versions in which a network's services are published."""
    return sorted({6 if ":" in subnet.cidr else 4 for subnet in network.subnets})


async def taken_here(cluster: Cluster, question: Question) -> list[Taken]:
    """Return those of the ports in ``question`` that are in use on this host. Raises KernelError.

    A socket, an endpoint's published port, meshd itself or another cluster's daemon may use a port.
    """
    in_kernel, families = cluster.reconciler.in_kernel_thread, set(question.families)
    holders = {
        (other.port, other.protocol): f"another cluster's daemon (table inet {other.table})"
        for other in await in_kernel(cluster.kernel.published_elsewhere)
        if families.intersection(other.families)
    }
    for listener in await in_kernel(cluster.kernel.listeners):
        if families.intersection(listener.families):
            holders[listener.port, listener.protocol] = f"a socket of uid {listener.uid}"
    holders[cluster.settings.vxlan.port, PROTOCOLS["udp"]] = "the overlay networks' traffic"
    holders[cluster.settings.wireguard.port, PROTOCOLS["udp"]] = "the encrypted networks' traffic"
    found = []
    for port, protocol in question.ports:
        number = PROTOCOLS.get(protocol, 0)
        holder = holders.get((port, number))
        for family in families:
            for id_, _ in cluster.published.clashing(Publication(family, None, port, port, 1, number)):
                holder = f"endpoint {cluster.endpoints[id_].name}"
        if holder is not None:
            found.append(Taken((port, protocol), holder))
    return found


async def check(cluster: Cluster, hosts: Collection[HostId], question: Question) -> list[str]:
    """Ask the hosts whether the ports are free, and return a warning if some did not answer.

    Raises Conflict, naming the hosts on which a port is taken.
    """
    answers: dict[HostId, list[Taken]] = {}
    limiter, alive = trio.CapacityLimiter(ASKED_AT_ONCE), set(cluster.alive())

    async def ask(host: HostId) -> None:
        async with limiter:
            with suppress(Unavailable), trio.move_on_after(ANSWERED_WITHIN_S):
                answers[host] = await queries.ask(cluster, host, QUERY, question, list[Taken])

    async with trio.open_nursery() as nursery:
        for host in alive.intersection(hosts):
            nursery.start_soon(ask, host)
    conflicts = sorted(
        f"port {each.port[0]}/{each.port[1]} is taken on {cluster.host_name(host)} by {each.holder}"
        for host, taken in answers.items()
        for each in taken
    )
    if conflicts:
        raise Conflict(
            f"publish: {text_first(conflicts, NAMED_MAX)}; nothing was changed",
            "choose another host port, or free this one; ss -lntup names the owner of a socket",
        )
    silent = text_first(sorted(map(cluster.host_name, set(hosts) - answers.keys())), NAMED_MAX)
    unchecked = f"the published ports were not checked on {silent}, which did not answer"
    return [f"{unchecked}; meshctl doctor --all reports any conflict later"] if silent else []
