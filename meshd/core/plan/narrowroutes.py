"""The routing rules and routes that set MTUs on narrow paths (hosts/narrowpaths.py).

A *tunnel route* is a copy of the host's own route to a peer, with a locked MTU. Only VXLAN and WireGuard
packets use it, and gossip, which tests whether the path carries fragments. The VXLAN device answers a larger
packet with an ICMP error, as a router would. If that is not possible, the kernel fragments the outer IPv4
packet, because a locked MTU clears the don't-fragment bit.

A *limit* is a route to one address behind a narrow path, which takes precedence over meshd's ordinary routes.
WireGuard fragments its packets over both IP versions. If the path drops fragments, a limit for the peer's
tunnel address makes the VXLAN device return errors there too. hosts/pathlimits.py explains the other limits.
"""

from collections.abc import Collection, Iterable, Mapping

from meshd.core.plan.objects import Route
from meshd.core.plan.reserved_numbers import FIRST_TUNNEL_TABLE, LIMIT_METRIC, NAME_TABLE, RECEIVED_TABLE
from meshd.core.plan.routing import (
    KERNEL_PROTOCOL,
    LOCAL_TABLE,
    UDP,
    Entry,
    NextHop,
    Prefix,
    RouteSet,
    RoutingRule,
    TableRoute,
)

# The rules match every real source port. A route lookup without a source port therefore skips them, and finds
# the host's own route.
_ANY_PORT = (1, 65534)
_RECEIVED_RULE = RoutingRule(4, RECEIVED_TABLE, iif="lo", inverted=True)  # all clusters share it
_LIMIT_TABLES = (LOCAL_TABLE, NAME_TABLE, RECEIVED_TABLE)


class PathMtuRoutes:
    """One cluster's tunnel routes and limits. After a restart, each kind stays until it is first put."""

    def __init__(self, vxlan_port: int) -> None:
        self._port = vxlan_port
        self._table = FIRST_TUNNEL_TABLE + vxlan_port
        self.tunnels = RouteSet(lambda each: each.table == self._table, exclusive=True, from_records=False)
        self.limits = RouteSet(_is_mtu_limit_entry, tables=_LIMIT_TABLES, from_records=False)
        self.sets = (self.tunnels, self.limits)

    def set_tunnel_routes(self, routes: Collection[TableRoute], source_ports: Iterable[int] = ()) -> None:
        """Make VXLAN packets, and datagrams from ``source_ports``, use these tunnel routes."""
        flows = [(_ANY_PORT, (self._port, self._port)), *(((n, n), _ANY_PORT) for n in source_ports if n)]
        # Without "iif lo", the kernel would extract the ports of every packet that it receives.
        rules = (
            RoutingRule(version, self._table, iif="lo", ip_protocol=UDP, source_ports=source, ports=ports)
            for version in {route.to.version for route in routes}
            for source, ports in flows
        )
        self.tunnels.put(None, [*routes, *rules])

    def set_route_mtus(self, mtus: Mapping[Route, int]) -> None:
        """Give these routes to single addresses these MTUs."""
        entries: list[Entry] = [_mtu_limit_route(route, mtu) for route, mtu in mtus.items()]
        if any(route.table == RECEIVED_TABLE for route in mtus):
            entries.append(_RECEIVED_RULE)
        self.limits.put(None, entries)


def _mtu_limit_route(route: Route, mtu: int) -> TableRoute:
    # Every release recognises these routes by their metric and the kernel's protocol.
    to = Prefix.host(route.ip)
    hops = (NextHop(route.dev),)
    return TableRoute(route.table, to, hops, LIMIT_METRIC, mtu=mtu, protocol=KERNEL_PROTOCOL)


def _is_mtu_limit_entry(entry: Entry) -> bool:
    if isinstance(entry, RoutingRule):
        return entry.table == RECEIVED_TABLE
    return entry.table in _LIMIT_TABLES and (entry.metric, entry.protocol) == (LIMIT_METRIC, KERNEL_PROTOCOL)
