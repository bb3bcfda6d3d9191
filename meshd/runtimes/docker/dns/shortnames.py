"""Decides whether meshd answers a name that Docker's resolver knows too.

Compose gives every replica its service's name as an alias. If Docker answered that name, a caller beside a
replica would bypass the service's port mapping, health checks and other replicas. And a caller beside another
project's container would reach that container instead of its own project's.
"""

from collections.abc import Sequence, Set
from typing import NamedTuple

from meshd.core.state.compose import identity_from_labels
from meshd.features.dns.server import Resolver
from meshd.features.dns.zone import QuerySender
from meshd.features.services.model.table import ServiceId, ServiceTable, service_id
from meshd.model import EndpointId
from meshd.runtimes.docker import binding
from meshd.system.agent.tables import Tables


class NamedContainer(NamedTuple):
    """A local container to which Docker resolves the name."""

    endpoints: Set[EndpointId]  # on meshd's networks
    network: str  # Docker's id for the network that it shares with the caller


def should_meshd_answer(
    tables: Tables,
    resolver: Resolver,
    service_table: ServiceTable,
    caller: Set[EndpointId],
    client: QuerySender,
    name: str,
    holders: Sequence[NamedContainer],
) -> bool:
    """Return whether meshd answers ``name`` for the container with the endpoints ``caller``."""
    if any(each.endpoints == caller for each in holders):
        return False  # a program may look up its own name to bind to the address
    short = strip_network_suffix(tables, client, name)
    if _has_second_copy(tables, client.project, short, holders):
        return True
    services = _services_named(tables, service_table, client, name)
    others = [
        each
        for each in holders
        if not any(services & service_table.services_with_backend(id_) for id_ in each.endpoints)
    ]
    owners = [tables.attachments[id_].owner for id_ in caller if id_ in tables.attachments]
    if not all(any(binding.attachment_owner(each.network) in owner for owner in owners) for each in others):
        return False  # the name belongs to a container on one of Docker's own networks
    has_stranger = any(_compose_projects_of(tables, each.endpoints) - {client.project} for each in holders)
    if any(client.project in _compose_projects_of(tables, each.endpoints) for each in others):
        return has_stranger  # Docker knows a container of the caller's project that is no backend
    named = resolver.directory.meaning(client, short).containers
    in_project = client.project and any(
        identity_from_labels(each.labels).project == client.project for each in named
    )
    return bool(services or (has_stranger and in_project) or resolver.directory.is_vacant(client, name))


def strip_network_suffix(tables: Tables, client: QuerySender, name: str) -> str:
    """Return NAME for NAME.NETWORK, and any other name unchanged."""
    return min(
        (name.removesuffix(f".{tables.networks[id_].name.lower()}") for id_ in client.networks), key=len
    )


def docker_answer_addresses(tables: Tables, holders: Sequence[NamedContainer]) -> list[bytes]:
    """Return Docker's answer if all holders are on one meshd network, and otherwise nothing."""
    if len({each.network for each in holders}) != 1:
        return []  # Docker chooses one of the networks
    ids = (id_ for each in holders for id_ in each.endpoints if id_ in tables.attachments)
    there = (
        id_ for id_ in ids if binding.attachment_owner(holders[0].network) in tables.attachments[id_].owner
    )
    return [ip for id_ in there if id_ in tables.endpoints for ip in tables.endpoints[id_].ips]


def _has_second_copy(tables: Tables, project: str, name: str, holders: Sequence[NamedContainer]) -> bool:
    """Return whether Docker's answer may lead to a container whose service has its data on another host."""
    locations = tables.data_locations
    if (location := locations.get((project, name))) and not locations.is_on(location, tables.me):
        return True  # Docker knows a starting container's name before its endpoint has labels
    ids = (id_ for each in holders for id_ in each.endpoints if id_ in tables.endpoints)
    return any(locations.elsewhere(tables.endpoints[id_]) for id_ in ids)


def _services_named(tables: Tables, table: ServiceTable, client: QuerySender, name: str) -> set[ServiceId]:
    """Return the services that a client knows as NAME or NAME.NETWORK."""
    return {
        service_id(network, short)
        for network in client.networks
        for short in (name, name.removesuffix(f".{tables.networks[network].name.lower()}"))
        if short.isascii() and table.named(network, short)
    }


def _compose_projects_of(tables: Tables, ids: Set[EndpointId]) -> set[str]:
    return {
        identity_from_labels(tables.endpoints[id_].labels).project for id_ in ids if id_ in tables.endpoints
    } - {""}
