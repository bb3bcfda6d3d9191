"""Compares the on-link routes that a container was given with those that it needs now. No I/O."""

import msgspec

from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state.networks.added_subnets import V4_START
from meshd.core.state.networks.retired import all_subnets
from meshd.features.endpoints.interface import is_primary, on_link_subnets, other_subnets
from meshd.model import EndpointId, text_id, text_ip, text_mac
from meshd.system.agent.tables import Tables

# The routes of hosts and WireGuard clients are kept by their own features.
KINDS = (EndpointKind.CONTAINER, EndpointKind.DOCKER, EndpointKind.GUEST)


class RouteChanges(msgspec.Struct, frozen=True):
    """The on-link routes to add and to delete on the interface of a running container.

    ``id``, ``name``, ``mac`` and ``ip`` are the endpoint's. A guest must restart to change its routes.
    ``unless_routed`` are needed only if the container's default route does not use the interface after all.
    """

    id: str
    name: str
    mac: str
    ip: str
    is_guest: bool
    add: list[str]
    delete: list[str]
    unless_routed: list[str] = []


def recorded_routes(tables: Tables, id_: EndpointId) -> tuple[str, ...]:
    """Return the subnets to which a local endpoint's container has on-link routes."""
    if (recorded := tables.attachments[id_].on_link) is not None:
        return recorded
    # Release 0.2.2314 kept no record. Its containers at least got the subnets that were not added later.
    endpoint = tables.endpoints[id_]
    network = tables.networks[endpoint.network]
    first = tuple(each for each in all_subnets(network) if each.start < V4_START)
    return on_link_subnets(msgspec.structs.replace(network, subnets=first, retired=()), endpoint)


def _is_first_network(tables: Tables, id_: EndpointId) -> bool:
    """Return whether an endpoint is the oldest one of its container. A guest's always counts."""
    if kind_of(tables.endpoints[id_]) is EndpointKind.GUEST:
        return True
    siblings = tables.attachments.in_same_namespace(tables.attachments[id_]) & tables.endpoints.keys()
    return all(tables.endpoints[each].created_ms >= tables.endpoints[id_].created_ms for each in siblings)


def route_changes(tables: Tables, id_: EndpointId, *, thorough: bool = False) -> RouteChanges | None:
    """Return the changes that a local endpoint needs, or None if there are none or the endpoint is gone.

    Only a ``thorough`` result has ``unless_routed``.
    """
    endpoint = tables.endpoints.get(id_)
    network = tables.networks.get(endpoint.network) if endpoint else None
    if endpoint is None or network is None or id_ not in tables.attachments or kind_of(endpoint) not in KINDS:
        return None
    if not network.retired and all(each.start < V4_START for each in network.subnets):
        return None  # the usual case: the subnets have never changed
    has = recorded_routes(tables, id_)
    lacking = [each for each in other_subnets(network, endpoint) if each not in has]
    add = [] if is_primary(network, endpoint) and _is_first_network(tables, id_) else lacking
    delete = [each for each in has if all(each != subnet.cidr for subnet in network.subnets)]
    is_guest = kind_of(endpoint) is EndpointKind.GUEST
    if is_guest:
        delete = []  # it drops the route when it renews its lease
    unless_routed = lacking if thorough and not (add or is_guest) else []
    if not (add or delete or unless_routed):
        return None
    ip = text_ip(endpoint.ips[0])
    mac = text_mac(endpoint.mac)
    return RouteChanges(text_id(id_), endpoint.name, mac, ip, is_guest, add, delete, unless_routed)
