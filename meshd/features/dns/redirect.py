"""The ruleset that redirects containers' DNS queries to this host's name server.

The redirect applies only while the nftables set ``m_alive`` is not empty, and its one element expires after
ALIVE_S. The name server renews the element with a heartbeat: an empty datagram to port 53 of its own address.
So the redirect ends if the daemon dies or hangs. Renewing the element by changing the ruleset would disturb
programs that watch for nftables changes. The rule then drops the heartbeat, which would only wake the daemon.

NAT is decided once per connection, and some clients, such as nginx, keep one UDP socket for ever. Such a
client must still switch over when the redirect starts or ends. So redirected UDP queries have a conntrack
zone of their own: after a switch, the next query is in a different zone, and counts as a new connection.

Queries from a container's veth on another program's bridge (otherbridges.py) are redirected too. Only an
nftables table of the bridge family can see that veth, so a second table writes a number for the veth into the
packet's priority. Source NAT maps that number to the container's meshd address, by which the name server
identifies the client.
"""

from collections.abc import Iterable, Mapping, Sequence
from ipaddress import ip_address

from meshd.core.plan.elements import Elements, SetSpec
from meshd.core.plan.names import BRIDGE, NAME_PORT, NAME_SERVERS
from meshd.core.plan.reserved_numbers import (
    DNS_ZONE,
    FIRST_QUERY_LABEL,
    FORWARDED_QUERY,
    UNREACHABLE_PRIORITY,
)
from meshd.core.plan.rulesets import Ruleset
from meshd.system.kernel.firewall.nameserver import ForeignBridgePort

ALIVE_S = 6
"""How long the redirect lasts after a heartbeat: shorter than glibc's 10 s timeout.

When the daemon exits, meshd.service extends this time to cover a slow restart.
"""


_V4, _V6 = NAME_SERVERS
_UNREACHABLE = "{:x}:{:x}".format(*divmod(UNREACHABLE_PRIORITY, 1 << 16))

# Matches packets from any device except meshd's bridges. On meshd's bridges, network policy uses the packet
# priority, so there the priority does not identify a container's veth.
_OTHER = f'iifname != "{BRIDGE}*"'

_SETS = {
    "alive": SetSpec("inet", ("inet_service",), learned=True, size=4, timeout_s=ALIVE_S, initial=("53",)),
    "resolvers4": SetSpec("inet", ("ipv4_addr",)),
    "resolvers6": SetSpec("inet", ("ipv6_addr",)),
    "labels4": SetSpec("inet", ("classid",), optional=True),
    "labels6": SetSpec("inet", ("classid",), optional=True),
    "sources4": SetSpec("inet", ("classid",), ("ipv4_addr",), optional=True),
    "sources6": SetSpec("inet", ("classid",), ("ipv6_addr",), optional=True),
}

_CHAINS = f"""\
	chain m_raw {{
		type filter hook prerouting priority raw + 5; policy accept;
		th dport 53 goto m_query
	}}

	chain m_query {{
		iifname "{BRIDGE}*" udp dport @m_alive meta priority != {FORWARDED_QUERY} goto m_zone
		{_OTHER} meta nfproto ipv4 meta priority @m_labels4 udp dport @m_alive goto m_zone
		{_OTHER} meta nfproto ipv6 meta priority @m_labels6 udp dport @m_alive goto m_zone
	}}

	chain m_zone {{
		ip daddr @m_resolvers4 ct original zone set {DNS_ZONE}
		ip6 daddr @m_resolvers6 ct original zone set {DNS_ZONE}
	}}

	chain m_containers {{
		type nat hook prerouting priority dstnat - 5; policy accept;
		udp dport 53 ct original zone {DNS_ZONE} goto m_redirect
		iifname "{BRIDGE}*" tcp dport @m_alive meta priority != {FORWARDED_QUERY} goto m_redirect
		tcp dport @m_alive {_OTHER} meta nfproto ipv4 meta priority @m_labels4 goto m_redirect
		tcp dport @m_alive {_OTHER} meta nfproto ipv6 meta priority @m_labels6 goto m_redirect
	}}

	chain m_sources {{
		type nat hook input priority 95; policy accept;
		ip daddr {_V4} {_OTHER} snat ip to meta priority map @m_sources4
		ip6 daddr {_V6} {_OTHER} snat ip6 to meta priority map @m_sources6
	}}

	chain m_host {{
		type nat hook output priority -105; policy accept;
		ip daddr {_V4} udp dport 53 udp length 8 update @m_alive {{ udp dport }} drop
		ip6 daddr {_V6} udp dport 53 udp length 8 update @m_alive {{ udp dport }} drop
		udp dport 53 meta priority {_UNREACHABLE} reject
		ip daddr {_V4} meta l4proto {{ tcp, udp }} th dport 53 goto m_redirect
		ip6 daddr {_V6} meta l4proto {{ tcp, udp }} th dport 53 goto m_redirect
	}}

	chain m_redirect {{
		ip daddr @m_resolvers4 meta l4proto {{ tcp, udp }} dnat ip to {_V4}:{NAME_PORT}
		ip6 daddr @m_resolvers6 meta l4proto {{ tcp, udp }} dnat ip6 to [{_V6}]:{NAME_PORT}
	}}
"""

_PORT_SETS = {"ports": SetSpec("bridge", ("ifname",), ("classid",))}

_PORT_CHAINS = """\
	chain m_label {
		type filter hook prerouting priority filter; policy accept;
		meta pkttype host meta l4proto { tcp, udp } th dport 53 meta priority set iifname map @m_ports
	}
"""


class DnsRedirectRuleset(Ruleset):
    """The nftables table ``inet meshd_names``, which redirects DNS queries to meshd.

    The attribute ``labels`` is a second nftables table, which tags the queries from Docker's bridges.
    """

    def __init__(self) -> None:
        super().__init__("names", _SETS, {"inet": _CHAINS}, from_records=False)
        self.labels = Ruleset("dnsports", _PORT_SETS, {"bridge": _PORT_CHAINS}, from_records=False)
        self._ports: Mapping[ForeignBridgePort, Sequence[bytes]] = {}
        self._started = False

    def set_bridge_ports(self, ports: Mapping[ForeignBridgePort, Sequence[bytes]]) -> None:
        """Also redirect DNS queries from these bridge ports, which are containers' veths on other bridges.

        ``ports`` gives each container's meshd addresses, which replace the source address of its queries.
        """
        self._ports = ports
        if self._started:
            self._update_port_elements(ports)

    def start(self, resolvers: Iterable[str]) -> None:
        """Redirect the queries that are addressed to these resolvers, or to meshd's name server itself."""
        addresses = map(ip_address, (*resolvers, *NAME_SERVERS))
        self.put("resolvers", {self.key(f"resolvers{ip.version}", ip.packed): b"" for ip in addresses})
        self._started = True
        self._update_port_elements(self._ports)

    def stop(self) -> None:
        """Remove the nftables table, so that containers' queries go directly to their resolvers."""
        self.put("resolvers", {})
        self._started = False
        self._update_port_elements({})

    def _update_port_elements(self, ports: Mapping[ForeignBridgePort, Sequence[bytes]]) -> None:
        labels: Elements = {}
        sources: Elements = {}
        for port, ips in ports.items():
            label = port.ifindex ^ FIRST_QUERY_LABEL
            for ip in sorted(ips):  # any one address of each family identifies the container
                version = 4 if len(ip) == 4 else 6
                labels[self.labels.key("ports", port.name)] = self.labels.value("ports", label)
                sources[self.key(f"labels{version}", label)] = b""
                sources[self.key(f"sources{version}", label)] = ip
        self.put("ports", sources)
        self.labels.put("ports", labels)
