"""The routing rules for the name server's replies into networks that have no default route. No I/O."""

from collections.abc import Iterable
from ipaddress import ip_address

from meshd.core.plan.names import NAME_SERVERS
from meshd.core.plan.reserved_numbers import NAME_TABLE
from meshd.core.plan.routing import Entry, Prefix, RouteSet, RoutingRule
from meshd.core.plan.source_routing import has_default_route
from meshd.model import Network

_SERVERS = [Prefix.host(ip_address(server).packed) for server in NAME_SERVERS]


def new_reply_route_set() -> RouteSet:
    """Create the set for the rules. After a restart, they stay until the name server has started."""
    return RouteSet(_is_dns_reply_rule, from_records=False)


def desired_rules(networks: Iterable[Network]) -> list[RoutingRule]:
    """Return the rules if a network needs them. Any rule slows the host's route lookups until it reboots."""
    if all(map(has_default_route, networks)):
        return []
    return [RoutingRule(server.version, NAME_TABLE, source=server) for server in _SERVERS]


def _is_dns_reply_rule(entry: Entry) -> bool:
    return isinstance(entry, RoutingRule) and entry.table == NAME_TABLE and entry.source in _SERVERS
