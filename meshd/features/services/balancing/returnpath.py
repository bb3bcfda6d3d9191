"""Makes the kernel's route back to a forwarded client lead into the overlay. No I/O.

A request that another host forwards to a local backend arrives on the network's bridge with the client's own
address. A reverse-path filter would drop it, because this host's route to the client uses an uplink, or does
not exist. So the request gets the mark FORWARDED_REQUEST, and routing rules send lookups with that mark to a
table whose default route is the bridge. They compare all of meshd's bits, because a container's packet that
another program has marked would otherwise return to the bridge.

One mark serves all networks, because each lookup also shows the network. The kernel's own lookups have the
bridge as their input interface. A firewall's lookup has ``lo``, and the backend's address as its source.

No filter is turned off or skipped, and only frames from another host's entry MAC get the mark.
"""

from collections.abc import Hashable, Iterator, Mapping
from ipaddress import ip_network

from meshd.core.plan import marks, names
from meshd.core.plan.reserved_numbers import RETURN_TABLES
from meshd.core.plan.routing import Entry, NextHop, Prefix, RouteSet, RoutingRule, TableRoute
from meshd.core.plan.rulesets import Ruleset
from meshd.features.services.balancing import elements
from meshd.model import Network, NetworkId


class ReturnPaths:
    """The routing rules of the networks that have a published service's backend on this host."""

    def __init__(self, published: Ruleset, networks: Mapping[NetworkId, Network]) -> None:
        self._networks = networks
        self.backends: dict[NetworkId, set[Hashable]] = {}
        self._subnets: dict[NetworkId, list[Prefix]] = {}
        self.routes = RouteSet(_is_return_path_entry, needed_by=[published])

    def put(self, network: NetworkId, backend: Hashable, *, needed: bool) -> None:
        """Record whether other hosts may forward clients to a backend."""
        before = self._subnets.get(network)
        if needed:
            self.backends.setdefault(network, set()).add(backend)
            self._subnets[network] = subnets(self._networks[network])
        elif network in self.backends:
            self.backends[network].discard(backend)
            if not self.backends[network]:
                del self.backends[network], self._subnets[network]
        if before != self._subnets.get(network):
            self.routes.put("networks", self._routing_entries())

    def _routing_entries(self) -> Iterator[Entry]:
        mark = marks.FORWARDED_REQUEST
        for network, table in elements.assign_stable_numbers(self._subnets, RETURN_TABLES).items():
            bridge = names.bridge(network)
            for subnet in self._subnets[network]:
                yield RoutingRule(subnet.version, table, iif=bridge, mark=mark, mask=marks.ALL)
                yield RoutingRule(subnet.version, table, iif="lo", source=subnet, mark=mark, mask=marks.ALL)
                yield default_route_via_bridge(bridge, table, subnet.version)


def subnets(network: Network) -> list[Prefix]:
    """Return a network's subnets."""
    parsed = (ip_network(each.cidr) for each in network.subnets)
    return [Prefix(each.network_address.packed, each.prefixlen) for each in parsed]


def default_route_via_bridge(bridge: str, table: int, version: int) -> TableRoute:
    """Return the route ``default dev BRIDGE``."""
    return TableRoute(table, Prefix.default(version), (NextHop(bridge),))


def _is_return_path_entry(entry: Entry) -> bool:
    """A table's number contains the mark bit that leads to it, here and in ports/hostaccess.py."""
    return entry.table & (marks.RETURN | marks.ACCESS) == marks.RETURN
