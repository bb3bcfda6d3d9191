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

After the redirect has ended, UDP queries for the names in ``m_blocked`` are refused (blocklist.py). That
set is in the redirect's table, so a release that does not know it deletes it when it replaces the table.
"""

import contextlib
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_address

import structlog

from meshd.core.plan.elements import FIELDS, QUESTION_PART, Elements, SetElementKey, SetSpec
from meshd.core.plan.names import BRIDGE, NAME_PORT, NAME_SERVERS
from meshd.core.plan.reserved_numbers import (
    DNS_ZONE,
    FIRST_QUERY_LABEL,
    FORWARDED_QUERY,
    UNREACHABLE_PRIORITY,
)
from meshd.core.plan.rulesets import Ruleset
from meshd.features.dns import message
from meshd.features.dns.zone import DOMAIN
from meshd.system.kernel.firewall.nameserver import ForeignBridgePort

log = structlog.get_logger("meshd.dns")

ALIVE_S = 6
"""How long the redirect lasts after a heartbeat: shorter than glibc's 10 s timeout.

When the daemon exits, meshd.service extends this time to cover a slow restart.
"""

BLOCKED_MAX = 65_536  # limit on the elements of m_blocked, each of which costs the daemon about 600 bytes

# The key of m_blocked is the start of a query's question section, up to the end of its name. A rule cannot
# read beyond the end of a packet, so each key length has its own rule. Odd lengths are enough, because the
# name is followed by the type's high byte, which is 0. A name that exceeds the last length is recognised by
# its start.
_KEY_LENGTHS = range(7, 28, 2)
_PART = FIELDS[QUESTION_PART].size
# For each length, where the key's four parts start in the question. They overlap to make up the length.
_PART_OFFSETS = {length: [min(n * _PART, length - _PART) for n in range(4)] for length in _KEY_LENGTHS}
# The rules set this bit to ignore case. nft 1.1 would list a mask that clears it as another field.
_CASE_BIT = 0x20
_WITHOUT_CASE = bytes(byte | _CASE_BIT for byte in range(256))
_REFUSALS = "\n".join(
    "\t\t"
    + " . ".join(f"@th,{160 + 8 * at},{8 * _PART} | 0x{f'{_CASE_BIT:x}' * _PART}" for at in offsets)
    + " @m_blocked reject"
    for offsets in _PART_OFFSETS.values()
)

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
    "blocked": SetSpec("inet", (QUESTION_PART,) * 4, optional=True, numerous=True),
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
		udp dport != @m_alive ip daddr @m_resolvers4 goto m_outage # with @m_blocked
		udp dport != @m_alive ip6 daddr @m_resolvers6 goto m_outage # with @m_blocked
	}}

	chain m_outage {{
		iifname "{BRIDGE}*" meta priority != {FORWARDED_QUERY} goto m_refuse
		{_OTHER} meta nfproto ipv4 meta priority @m_labels4 goto m_refuse
		{_OTHER} meta nfproto ipv6 meta priority @m_labels6 goto m_refuse
	}}

	chain m_refuse {{
{_REFUSALS}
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
        self._held = True  # the previous daemon's table stays as it is until ``start`` or ``stop``

    def block(self, owner: Hashable, names: Iterable[str]) -> None:
        """Replace the names that ``owner`` wants refused while the daemon is down."""
        wanted: Elements = {}
        for name in names:
            with contextlib.suppress(ValueError):  # skip names that are invalid in DNS
                wanted.update(dict.fromkeys(_blocked_elements(name), b""))
        if owner in self._by_owner or (wanted and len(self._owners) < BLOCKED_MAX):
            self.put(owner, wanted)
        elif wanted:
            log.warning("too many names to refuse them all while meshd is down", seldom=True)

    def _changed(self) -> None:
        if not self._held:
            super()._changed()

    def set_bridge_ports(self, ports: Mapping[ForeignBridgePort, Sequence[bytes]]) -> None:
        """Also redirect DNS queries from these bridge ports, which are containers' veths on other bridges.

        ``ports`` gives each container's meshd addresses, which replace the source address of its queries.
        """
        self._ports = ports
        if self._started:
            self._update_port_elements(ports)

    def start(self, resolvers: Iterable[str]) -> None:
        """Redirect the queries that are addressed to these resolvers, or to meshd's name server itself."""
        self._held = False
        addresses = map(ip_address, (*resolvers, *NAME_SERVERS))
        self.put("resolvers", {self.key(f"resolvers{ip.version}", ip.packed): b"" for ip in addresses})
        self._started = True
        self._update_port_elements(self._ports)

    def stop(self) -> None:
        """Let all queries go directly to their resolvers. This removes the table, unless it blocks names."""
        self._held = False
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


def _blocked_elements(name: str) -> Iterator[SetElementKey]:
    """Yield the elements of ``m_blocked`` for a name's A and AAAA queries. Raises ValueError."""
    packed = message.pack_name(name)
    # A full name is recognised without its end, because a resolver may append a search domain to it too.
    significant = len(packed) - 2 if name.endswith(f".{DOMAIN}") else len(packed)
    length = min(max(significant | 1, _KEY_LENGTHS[0]), _KEY_LENGTHS[-1])
    # Only the key of a very short name reaches into the type, and so differs between A and AAAA.
    questions = {(packed + bytes((0, kind, 0, message.IN)))[:length] for kind in (message.A, message.AAAA)}
    for question in questions:
        folded = question.translate(_WITHOUT_CASE)
        parts = (folded[at : at + _PART] + b"\0" for at in _PART_OFFSETS[length])  # each padded to 8 bytes
        yield SetElementKey("blocked", b"".join(parts))
