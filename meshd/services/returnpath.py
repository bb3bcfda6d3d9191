"""Tells the kernel's routing that the way back to a forwarded client leads into the overlay. No I/O.

A request that another host forwards to a local backend arrives on the network's bridge with the client's own
address. A reverse-path filter would drop it, because this host's route to the client uses an uplink, or does
not exist. So the request gets a packet mark that stands for the bridge, and a routing rule sends lookups with
that mark to a table whose default route is the bridge.

No filter is turned off or skipped, and only frames from another host's entry MAC get the mark.
"""

from collections.abc import Hashable, Iterator, Mapping

from meshd.model import NetworkId
from meshd.plan import names
from meshd.plan.routing import Entry, Hop, Prefix, RouteSet, RoutingRule, TableRoute
from meshd.plan.rulesets import Ruleset
from meshd.services import elements


class ReturnPaths:
    """The marks of the networks that have a published service's backend on this host."""

    def __init__(self, published: Ruleset) -> None:
        self._published = published
        self._backends: dict[NetworkId, set[Hashable]] = {}
        self.routes = RouteSet(_owns, needed_by=[published])

    def put(self, network: NetworkId, backend: Hashable, *, needed: bool) -> None:
        """Record whether other hosts may forward clients to a backend."""
        was_needed = network in self._backends
        if needed:
            self._backends.setdefault(network, set()).add(backend)
        elif was_needed:
            self._backends[network].discard(backend)
            if not self._backends[network]:
                del self._backends[network]
        if was_needed != (network in self._backends):
            self._renumber()

    def _renumber(self) -> None:
        numbers, rules = elements.zones(self._backends), self._published
        marks = {names.bridge(id_): names.RETURN_MARK | number for id_, number in numbers.items()}
        wanted = {
            rules.key(name, bridge): rules.value(name, mark)
            for name in ("returns4", "returns6")
            for bridge, mark in marks.items()
        }
        rules.put("returns", wanted)
        self.routes.put("returns", routes_back(marks, names.RETURN_MASK))


def routes_back(marks: Mapping[str, int], mask: int) -> Iterator[Entry]:
    """Yield the rule ``fwmark MARK lookup MARK`` for each bridge, and that table's route into the bridge."""
    for bridge, mark in marks.items():
        for version in (4, 6):
            yield RoutingRule(version, mark, mark=mark, mask=mask)
            yield TableRoute(mark, Prefix.default(version), (Hop(bridge),))


def _owns(entry: Entry) -> bool:
    return entry.table & ~0xFFFF == names.RETURN_MARK
