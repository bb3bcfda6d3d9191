"""Limits what reaches a host through its own endpoint on an overlay: the tables ``meshd_host``.

WireGuard clients must reach no host. `attach --host` and `client add` refuse each other, but a network can
get both anyway: at the same moment, or during a partition. So the attached host drops the clients' packets
itself. The reconciler writes these elements before a client's FDB entry, without which the bridge accepts
none of its frames.

The endpoint also accepts packets only for its own addresses. Otherwise a container on any host could use it
as a router to this host's other addresses and LAN. Networks with --host-access have neither limit.

On any network, the endpoint's addresses take connections only from that network, although the kernel would
accept them on every interface.
"""

from collections.abc import Iterator

from meshd import shell
from meshd.alarms import AlarmKind
from meshd.core.plan import names
from meshd.core.plan.elements import SetSpec, set_name_for_ip
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.plan.rulesets import Ruleset
from meshd.core.state.store import Change
from meshd.model import Endpoint, EndpointId, Kind, NetworkId, text_first
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks

ALARM = AlarmKind("client-beside-host", check="clients")
CLIENTS_NAMED = 3

_SETS = {
    "addresses4": SetSpec("inet", ("ipv4_addr",)),
    "addresses6": SetSpec("inet", ("ipv6_addr",)),
    "inside4": SetSpec("inet", ("ifname", "ipv4_addr")),  # each address with each device of its network
    "inside6": SetSpec("inet", ("ifname", "ipv6_addr")),
    "macs": SetSpec("bridge", ("ether_addr",), optional=True),
    "own4": SetSpec("bridge", ("ether_addr", "ipv4_addr")),
    "own6": SetSpec("bridge", ("ether_addr", "ipv6_addr")),
    "clients4": SetSpec("bridge", ("ipv4_addr",)),
    "clients6": SetSpec("bridge", ("ipv6_addr",)),
}
# A chain of the type nat sees only a connection's first packet, and none of the host's own connections.
_INET = """\
	chain m_prerouting {
		type nat hook prerouting priority -199; policy accept;
		ip daddr @m_addresses4 iifname . ip daddr != @m_inside4 drop
		ip6 daddr @m_addresses6 iifname . ip6 daddr != @m_inside6 drop
	}
"""
# The chain runs before services readdress frames, and before br_netfilter translates published ports.
_BRIDGE = """\
	chain m_prerouting {
		type filter hook prerouting priority filter + 5; policy accept;
		ether daddr @m_macs goto m_to_host
	}

	chain m_to_host {
		ip saddr @m_clients4 drop
		ip6 saddr @m_clients6 drop
		ether daddr . ip daddr @m_own4 accept
		ether daddr . ip6 daddr @m_own6 accept
		ip6 daddr fe80::/64 accept
		ether type != arp drop
	}
"""


class HostGuard:
    """Keeps the tables' set elements, and reports the clients that it blocks."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.ruleset = Ruleset("host", _SETS, {"inet": _INET, "bridge": _BRIDGE})
        self._own: dict[EndpointId, Endpoint] = {}
        self._clients: dict[EndpointId, Endpoint] = {}  # those of all hosts
        self._blocked: dict[NetworkId, list[Endpoint]] = {}  # the clients where this host is attached

    def hooks(self) -> Iterator[Hooks]:
        """Follow the endpoints of this host and of clients."""
        yield Hooks(
            index={
                Kind.ENDPOINT: self._index_endpoint,
                Kind.NETWORK: lambda change: self._update_elements(change.key.id),
            },
            rulesets=[self.ruleset],
            on_record={Kind.ENDPOINT: lambda _: self._update_alarm()},
            tasks=[self._report_at_start],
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
        self._blocked.pop(network, None)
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
                if clients := [each for each in self._clients.values() if each.network == network]:
                    self._blocked[network] = clients
                    keys += [
                        rules.key(set_name_for_ip("clients", ip), ip) for each in clients for ip in each.ips
                    ]
        rules.put(network, dict.fromkeys(keys, b""))

    async def _report_at_start(self) -> None:
        self._update_alarm()

    def _update_alarm(self) -> None:
        """Report the clients on this host's networks, since only its firewall keeps them out."""
        cluster = self._cluster
        if not (blocked := self._blocked):
            cluster.alarms.clear(ALARM)
            return
        network = min(blocked)
        name = cluster.network_name(network)
        clients = sorted(each.name for each in blocked[network])
        summary = (
            f"this host is attached to network {name}, which also has WireGuard clients "
            f"({text_first(clients, CLIENTS_NAMED)}); meshd's firewall keeps them from this host"
        )
        remedy = shell.meshctl("detach", name, "--host")
        cluster.alarms.report(ALARM(summary, "remove the clients, or run", remedy=remedy))
