"""Bridges the frames that a container sends through its gateway to another subnet of the same overlay.

A running container reaches a subnet that was added later, or a retired one, by its default route. Routing
those packets would not work: the receiving host knows the sender by its MAC, and each host's conntrack would
see only one direction. So the table ``meshd_subnets`` gives such a frame its target's MAC, before any other
chain sees it. From there on, it is like a frame within one subnet.
"""

from meshd.core.plan import names
from meshd.core.plan.elements import SetSpec
from meshd.core.plan.rulesets import Ruleset
from meshd.core.state.families import ip_version_of
from meshd.core.state.store import Change
from meshd.model import Endpoint, EndpointId, Kind, Network, NetworkId
from meshd.system.agent.hooks import Hooks
from meshd.system.agent.tables import Tables

_SETS = {
    "targets4": SetSpec("bridge", ("ether_addr", "ipv4_addr"), ("ether_addr",)),
    "targets6": SetSpec("bridge", ("ether_addr", "ipv6_addr"), ("ether_addr",)),
}
_BRIDGE = f"""\
	chain m_prerouting {{
		type filter hook prerouting priority filter - 40; policy accept;
		meta pkttype host iifname "{names.VETH}*" goto m_to_gateway
	}}

	chain m_to_gateway {{
		ether daddr set ether daddr . ip daddr map @m_targets4 meta pkttype set other accept
		ether daddr set ether daddr . ip6 daddr map @m_targets6 meta pkttype set other accept
	}}
"""


def _needs_shortcut(network: Network) -> bool:
    """Return whether an overlay has several subnets of one IP family."""
    families = {":" in subnet.cidr for subnet in network.subnets}
    return network.driver == "overlay" and len(network.subnets) > len(families)


class SubnetShortcut:
    """Keeps an element for each address of the networks that need the table, and that this host uses."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._rules = Ruleset("subnets", _SETS, {"bridge": _BRIDGE})
        self._candidates: set[NetworkId] = set()  # the networks that need the table
        self._networks: set[NetworkId] = set()  # those of them on which this host has an endpoint

    def hooks(self) -> Hooks:
        """Follow the networks and their endpoints."""
        return Hooks(
            rulesets=[self._rules],
            index={
                Kind.NETWORK: lambda change: self._follow_network(change.key.id),
                Kind.ENDPOINT: self._follow_endpoint,
            },
        )

    def _follow_network(self, id_: NetworkId) -> None:
        self._candidates.discard(id_)
        if id_ in self._tables.networks and _needs_shortcut(self._tables.networks[id_]):
            self._candidates.add(id_)
        self._follow_use(id_)

    def _follow_use(self, id_: NetworkId) -> None:
        tables = self._tables
        is_needed = id_ in self._candidates and bool(tables.endpoints.at(id_, tables.me))
        if is_needed != (id_ in self._networks):
            self._networks ^= {id_}
            for endpoint in tables.endpoints.on(id_):
                self._put(endpoint)

    def _follow_endpoint(self, change: Change) -> None:
        if not (self._candidates or self._networks):
            return  # the usual case, and this runs for every endpoint of the cluster
        self._put(change.key.id)
        if isinstance(endpoint := change.body or change.former, Endpoint):
            self._follow_use(endpoint.network)

    def _put(self, id_: EndpointId) -> None:
        elements = {}
        endpoint = self._tables.endpoints.get(id_)
        if endpoint is not None and endpoint.network in self._networks:
            gateway = names.gateway_mac(endpoint.network)
            for ip in endpoint.ips:
                elements[self._rules.key(f"targets{ip_version_of(ip)}", gateway, ip)] = endpoint.mac
        self._rules.put(id_, elements)
