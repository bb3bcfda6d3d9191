"""Decides which of a container's endpoints gets the container's published ports.

podman asks for all ports on each of a container's networks, in random order. A host port can forward to only
one address. So regardless of that order, the endpoint with the lowest interface number gets the ports: eth0
rather than eth1.
"""

from collections.abc import Sequence

import structlog

from meshd.core.plan.publish import PublishedPortRange, parse_skipping_unknown
from meshd.errors import MeshdError
from meshd.features.endpoints import amend, publish
from meshd.features.networks import networks
from meshd.model import EndpointId, text_id
from meshd.runtimes.cni.routes import interface_rank
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

log = structlog.get_logger("meshd.cni")


def unpublished_ports(
    tables: Tables, siblings: Sequence[EndpointId], asked: Sequence[PublishedPortRange]
) -> tuple[PublishedPortRange, ...]:
    """Return the requested ports that none of the container's other endpoints publishes."""
    taken = {one for id_ in siblings for one in _published_ports(tables, id_)}
    return tuple(one for one in asked if one not in taken)


async def take_over_ports(
    cluster: Cluster, id_: EndpointId, siblings: Sequence[EndpointId], asked: Sequence[PublishedPortRange]
) -> None:
    """Move the ports ``asked`` to endpoint ``id_`` from the container's endpoints with a higher ethN."""
    for sibling in siblings:
        if _interface_sort_key(cluster, id_) < _interface_sort_key(cluster, sibling):
            await _move_published_ports(cluster, sibling, id_, asked)


async def transfer_ports_to_siblings(
    cluster: Cluster, id_: EndpointId, siblings: Sequence[EndpointId]
) -> None:
    """Before an endpoint is detached, move its published ports to the container's other endpoints.

    A failure is only logged, because a DEL must succeed even on a full disk.
    """
    try:
        for sibling in sorted(siblings, key=lambda each: _interface_sort_key(cluster, each)):
            await _move_published_ports(cluster, id_, sibling, _published_ports(cluster, id_))
    except MeshdError as error:
        what = "could not move published ports to the container's other network"
        log.warning(what, endpoint=text_id(id_), error=error.what)


async def _move_published_ports(
    cluster: Cluster, source: EndpointId, target: EndpointId, some: Sequence[PublishedPortRange]
) -> None:
    endpoint = cluster.endpoints.get(target)
    held = _published_ports(cluster, source)
    if endpoint is None or publish.unsupported_network_error(
        networks.settings_from_record(networks.get_live_network(cluster, endpoint.network))
    ):
        return
    families = {4 if len(ip) == 4 else 6 for ip in endpoint.ips}
    if moving := {one for one in {*some} & {*held} if families.intersection(one.families())}:
        at_source = [one for one in held if one not in moving]
        at_target = [*_published_ports(cluster, target), *(one for one in held if one in moving)]
        await amend.replace_container_ports(cluster, {source: at_source, target: at_target})


def _interface_sort_key(tables: Tables, id_: EndpointId) -> tuple[float, str]:
    endpoint = tables.endpoints.get(id_)  # None if the endpoint has been detached meanwhile
    return (interface_rank(endpoint.ifname), endpoint.ifname) if endpoint else (float("inf"), "")


def _published_ports(tables: Tables, id_: EndpointId) -> tuple[PublishedPortRange, ...]:
    endpoint = tables.endpoints.get(id_)
    return tuple(parse_skipping_unknown(endpoint.published)) if endpoint else ()
