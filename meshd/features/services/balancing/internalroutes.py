"""Routing rules that let the host route packets from an internal network's bridge back into that bridge.

The host does that when a container connects to a service on its own network. The route into an internal
network is only in the table NAME_TABLE, so the host needs the rule ``iif BRIDGE lookup NAME_TABLE``.
"""

from meshd.core.plan import names
from meshd.core.plan.reserved_numbers import NAME_TABLE
from meshd.core.plan.routing import Entry, RoutingRule
from meshd.model import NetworkId


def hairpin_routing_rules(network: NetworkId) -> list[RoutingRule]:
    """Return the rules for an internal network that has services."""
    return [RoutingRule(version, NAME_TABLE, iif=names.bridge(network)) for version in (4, 6)]


def is_internal_routing_rule(entry: Entry) -> bool:
    """Return whether an entry is such a rule."""
    return (
        isinstance(entry, RoutingRule)
        and entry.table == NAME_TABLE
        and names.looks_like_meshd_device(entry.iif)
    )
