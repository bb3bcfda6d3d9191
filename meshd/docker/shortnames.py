"""Decides whether a name means a service, or the local containers that Docker's resolver knows by it.

Compose gives every replica its service's name as an alias. If Docker answered that name, a caller beside a
replica would bypass the service's port mapping, health checks and other replicas.
"""

from collections.abc import Sequence, Set
from typing import NamedTuple

from meshd.dns.zone import Client
from meshd.docker import binding
from meshd.model import EndpointId
from meshd.runtime.cluster import Cluster
from meshd.services.table import ServiceId, ServiceTable, service_id
from meshd.state.compose import origin


class Holder(NamedTuple):
    """A local container to which Docker resolves the name."""

    endpoints: Set[EndpointId]  # on meshd's networks
    network: str  # Docker's id for the network that it shares with the caller


def service_wins(
    cluster: Cluster, caller: Set[EndpointId], client: Client, name: str, holders: Sequence[Holder]
) -> bool:
    """Return whether the container with the endpoints ``caller`` must get a service's address for ``name``.

    Docker's answer stands in two cases. A container that looks up its own name may want to bind to the
    address. And a container that is not a backend keeps its name within its Compose project and on Docker's
    own networks.
    """
    table = cluster.part(ServiceTable)
    services = _services(cluster, table, client, name)
    if not services or any(each.endpoints == caller for each in holders):
        return False
    projects = _projects(cluster, caller)
    owners = [cluster.attachments[id_].owner for id_ in caller if id_ in cluster.attachments]
    return all(
        any(services & table.selecting(id_) for id_ in each.endpoints)
        or (
            any(binding.owner(each.network) in owner for owner in owners)
            and projects.isdisjoint(_projects(cluster, each.endpoints))
        )
        for each in holders
    )


def _services(cluster: Cluster, table: ServiceTable, client: Client, name: str) -> set[ServiceId]:
    """Return the services that a client knows as NAME or NAME.NETWORK."""
    return {
        service_id(network, short)
        for network in client.networks
        for short in (name, name.removesuffix(f".{cluster.networks[network].name.lower()}"))
        if short.isascii() and table.named(network, short)
    }


def _projects(cluster: Cluster, ids: Set[EndpointId]) -> set[str]:
    return {origin(cluster.endpoints[id_].labels).project for id_ in ids if id_ in cluster.endpoints} - {""}
