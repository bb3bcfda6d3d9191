"""Limits what reaches a host through its own endpoint on an overlay: the tables ``meshd_host``.

The host drops the packets of WireGuard clients, unless it was attached with --clients. The reconciler writes
these elements before a client's FDB entry, without which the bridge accepts none of its frames. So a client
that this host has not heard of is shut out too. While there are clients to drop, the host's bridge port is
behind the policy barrier (plan/barrier.py), which closes it if these rules disappear.

The endpoint also accepts packets only for its own addresses. Otherwise a container on any host could use it
as a router to this host's other addresses and LAN. Networks with --host-access have neither limit.

On any network, the endpoint's addresses take connections only from that network, although the kernel would
accept them on every interface.
"""

from collections.abc import Iterator
from itertools import product

from meshd.core.plan import barrier, marks, names
from meshd.core.plan.elements import SetElementKey, SetSpec, set_name_for_ip
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.plan.rulesets import Ruleset
from meshd.core.state.store import Change
from meshd.model import Endpoint, EndpointId, Kind, NetworkId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks

CAPABILITY = "host-clients"  # 0.2.2314 drops clients' packets too, but has no barrier for them

_SETS = {
    "addresses4": SetSpec("inet", ("ipv4_addr",)),
    "addresses6": SetSpec("inet", ("ipv6_addr",)),
    "inside4": SetSpec("inet", ("ifname", "ipv4_addr")),  # each address with each device of its network
    "inside6": SetSpec("inet", ("ifname", "ipv6_addr")),
    "macs": SetSpec("bridge", ("ether_addr",), optional=True),
    "own4": SetSpec("bridge", ("ether_addr", "ipv4_addr")),
    "own6": SetSpec("bridge", ("ether_addr", "ipv6_addr")),
    # A client's address, and this host's address on the client's network.
    "refused4": SetSpec("bridge", ("ipv4_addr", "ipv4_addr"), optional=True),
    "refused6": SetSpec("bridge", ("ipv6_addr", "ipv6_addr"), optional=True),
    "barred_in": barrier.SETS["barred_in"]._replace(optional=True),
}
# A chain of the type nat sees only a connection's first packet, and none of the host's own connections.
_INET = """\
	chain m_prerouting {
		type nat hook prerouting priority -199; policy accept;
		ip daddr @m_addresses4 iifname . ip daddr != @m_inside4 drop
		ip6 daddr @m_addresses6 iifname . ip6 daddr != @m_inside6 drop
	}
"""
# The first chain runs before services readdress frames, and before br_netfilter translates published ports.
# It refuses clients whatever the destination MAC, because the gateway also leads to the host's address.
_BRIDGE = f"""\
	chain m_prerouting {{
		type filter hook prerouting priority filter + 5; policy accept;
		ip saddr . ip daddr @m_refused4 drop
		ip6 saddr . ip6 daddr @m_refused6 drop
		ether daddr @m_macs goto m_to_host
	}}

	chain m_postrouting {{
		type filter hook postrouting priority srcnat; policy accept;
		oifname @m_barred_in {marks.nft_set_label(marks.JUDGED_IN)}
	}}

	chain m_to_host {{
		ether daddr . ip daddr @m_own4 accept
		ether daddr . ip6 daddr @m_own6 accept
		ip6 daddr fe80::/64 accept
		ether type != arp drop
	}}
"""


class HostGuard:
    """Keeps the tables' set elements."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.ruleset = Ruleset("host", _SETS, {"inet": _INET, "bridge": _BRIDGE})
        self._own: dict[EndpointId, Endpoint] = {}
        self._clients: dict[EndpointId, Endpoint] = {}  # those of all hosts

    def hooks(self) -> Iterator[Hooks]:
        """Follow the endpoints of this host and of clients."""
        yield Hooks(
            index={
                Kind.ENDPOINT: self._index_endpoint,
                Kind.NETWORK: lambda change: self._update_elements(change.key.id),
            },
            rulesets=[self.ruleset],
        )

    def _index_endpoint(self, change: Change) -> None:
        id_ = change.key.id
        endpoint = change.body
        before = self._own.pop(id_, None) or self._clients.pop(id_, None)
        if isinstance(endpoint, Endpoint):
            if kind_of(endpoint) is EndpointKind.CLIENT:
                self._clients[id_] = endpoint
            elif endpoint.host == self._cluster.me and kind_of(endpoint) is EndpointKind.HOST:
                self._own[id_] = endpoint
        after = self._own.get(id_) or self._clients.get(id_)
        for network in {each.network for each in (before, after) if each}:
            self._update_elements(network)

    def _update_elements(self, network: NetworkId) -> None:
        cluster = self._cluster
        rules = self.ruleset
        keys = []
        for id_ in self._own.keys() & cluster.endpoints.at(network, cluster.me):
            own = self._own[id_]
            for ip in own.ips:
                keys.append(rules.key(set_name_for_ip("addresses", ip), ip))
                devices = (names.bridge(network), own.ifname)
                keys += [rules.key(set_name_for_ip("inside", ip), device, ip) for device in devices]
            if network not in cluster.networks or not cluster.networks[network].host_access:
                keys.append(rules.key("macs", own.mac))
                keys += [rules.key(set_name_for_ip("own", ip), own.mac, ip) for ip in own.ips]
                keys += self._elements_against_clients(id_, own)
        rules.put(network, dict.fromkeys(keys, b""))

    def _elements_against_clients(self, id_: EndpointId, own: Endpoint) -> Iterator[SetElementKey]:
        clients = [each for each in self._clients.values() if each.network == own.network]
        if own.admits_clients or not clients:
            return
        yield self.ruleset.key("barred_in", names.veth(id_))
        for client in clients:
            for source, ip in product(client.ips, own.ips):
                if len(source) == len(ip):
                    yield self.ruleset.key(set_name_for_ip("refused", ip), source, ip)
