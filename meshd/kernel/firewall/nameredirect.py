"""Redirects containers' DNS queries to this host's name server (meshd/dns). Blocking; one thread at a time.

The redirect is active while the set ``m_alive`` has its element. The server renews it by sending an empty
datagram to port 53 of its own address, so the redirect ends ALIVE_S after the daemon dies or hangs. The
heartbeat is a packet because other programs react to changes of the ruleset.

NAT is decided once for each connection, and nginx keeps one UDP socket for ever. Redirected UDP queries are
therefore tracked in a conntrack zone of their own. When the redirect starts or ends, the next query falls
into the other zone and counts as a new connection.
"""

import contextlib
import functools
from collections.abc import Collection
from ipaddress import ip_address

from meshd.errors import KernelError
from meshd.kernel.devices import inside
from meshd.kernel.firewall import queryaccepts
from meshd.kernel.firewall.nft import Firewall
from meshd.kernel.firewall.redirected import UNREACHABLE_PRIORITY
from meshd.kernel.netlink.netlink import Netlink
from meshd.kernel.netlink.own_events import Echoes
from meshd.kernel.rows import addresses
from meshd.plan.names import BRIDGE, FORWARDED_QUERY, NAME_PORT, NAME_SERVERS, NAME_TABLE
from meshd.plan.objects import Addr
from meshd.plan.source_routing import Rule

SUFFIX = "_names"
"""The suffix of the table's name. Earlier versions would mistake a table called meshd for their own."""

ALIVE_S = 6
"""Longer than a restart, and shorter than the total timeout of a container's resolver (glibc: 10 s)."""

ZONE = 7953

LOOPBACK = {"lo": 1}
"""The device that has the server's addresses. A network manager would remove them from a NIC."""

BEFORE_OTHERS = 53
"""The priority of the routing rule for replies. A VPN's rules would send them into its tunnel."""

_TABLE = """\
table inet {table} {{
	set m_alive {{
		type inet_service
		size 4
		flags dynamic,timeout
		timeout {alive}s
		elements = {{ 53 }}
	}}

	set m_resolvers4 {{
		type ipv4_addr
		elements = {{ {resolvers4} }}
	}}

	set m_resolvers6 {{
		type ipv6_addr
		elements = {{ {resolvers6} }}
	}}

	chain m_raw {{
		type filter hook prerouting priority raw + 5; policy accept;
		udp dport 53 iifname "{bridges}*" udp dport @m_alive meta priority != {forwarded} goto m_zone
	}}

	chain m_zone {{
		ip daddr @m_resolvers4 ct original zone set {zone}
		ip6 daddr @m_resolvers6 ct original zone set {zone}
	}}

	chain m_containers {{
		type nat hook prerouting priority dstnat - 5; policy accept;
		udp dport 53 ct original zone {zone} goto m_redirect
		iifname "{bridges}*" tcp dport @m_alive meta priority != {forwarded} goto m_redirect
	}}

	chain m_host {{
		type nat hook output priority -105; policy accept;
		ip daddr {v4} udp dport 53 udp length 8 update @m_alive {{ udp dport }}
		ip6 daddr {v6} udp dport 53 udp length 8 update @m_alive {{ udp dport }}
		udp dport 53 meta priority {unreachable} reject
		ip daddr {v4} meta l4proto {{ tcp, udp }} th dport 53 goto m_redirect
		ip6 daddr {v6} meta l4proto {{ tcp, udp }} th dport 53 goto m_redirect
	}}

	chain m_redirect {{
		ip daddr @m_resolvers4 meta l4proto {{ tcp, udp }} dnat ip to {v4}:{port}
		ip6 daddr @m_resolvers6 meta l4proto {{ tcp, udp }} dnat ip6 to [{v6}]:{port}
	}}
}}
"""


class NameRedirect:
    """The redirect of one network namespace."""

    def __init__(self, firewall: Firewall, echoes: Echoes, link: Netlink, table: str) -> None:
        self._firewall = firewall
        self._echoes = echoes
        self._seen_at: int | None = None  # the ruleset's generation at the last successful check
        self._link = link
        self._table = table + SUFFIX
        self._resolvers: set[str] = set()
        self._opens = False

    def lead(self, resolvers: Collection[str], *, opens: bool = True, reply_rule: bool = True) -> None:
        """Redirect queries for these resolvers, and repair the redirect if somebody has removed it.

        ``opens``: whether accept rules may be added to other firewalls. Raises KernelError, also if another
        firewall would drop the queries. The redirect is then removed, so that the resolvers answer.

        ``reply_rule``: whether to add the routing rule for replies into networks without a default route.
        It is added on demand, because the first such rule slows every route lookup until the next boot.
        """
        wanted = {*resolvers, *NAME_SERVERS}
        seen = (self._resolvers, self._opens, self._seen_at)
        if seen != (wanted, opens, self._firewall.generation()):
            self._check(wanted, opens=opens)
        if reply_rule:  # each time, because systemd-networkd deletes other programs' rules
            self._link.transact(_rules(inside.RTM_NEWRULE))

    def _check(self, wanted: set[str], *, opens: bool) -> None:
        try:
            queryaccepts.allow(self._echoes, write=opens)
        except KernelError:
            self.clear()
            raise
        self._opens = opens
        if wanted != self._resolvers or not self._firewall.has("inet", self._table):
            self._make(wanted)
        self._seen_at = self._firewall.generation()

    def _make(self, wanted: set[str]) -> None:
        self._resolvers = set()
        self._link.transact(addresses.put(_own_addresses(), LOOPBACK))
        v4, v6 = NAME_SERVERS
        self._firewall.run(
            self._no_table()
            + _TABLE.format(
                table=self._table, bridges=BRIDGE, alive=ALIVE_S, v4=v4, v6=v6, port=NAME_PORT, zone=ZONE,
                forwarded=FORWARDED_QUERY,
                unreachable="{:x}:{:x}".format(*divmod(UNREACHABLE_PRIORITY, 1 << 16)),
                resolvers4=", ".join(sorted(each for each in wanted if ":" not in each)),
                resolvers6=", ".join(sorted(each for each in wanted if ":" in each)),
            )
        )  # fmt: skip
        self._resolvers = wanted

    def clear(self) -> None:
        """Remove the redirect and the server's addresses."""
        self._resolvers = set()
        with contextlib.suppress(KernelError):
            self._firewall.run(self._no_table())
        self._link.transact([*addresses.delete(_own_addresses(), LOOPBACK), *_rules(inside.RTM_DELRULE)])

    def _no_table(self) -> str:
        return f"table inet {self._table}\ndelete table inet {self._table}\n"


@functools.cache
def _rules(kind: int) -> list[bytes]:
    return [
        inside.pack_rule(kind, version, Rule(BEFORE_OTHERS, NAME_TABLE, server))
        for version, server in zip((4, 6), NAME_SERVERS, strict=True)
    ]


def _own_addresses() -> list[Addr]:
    return [Addr("lo", ip, 8 * len(ip)) for ip in (ip_address(each).packed for each in NAME_SERVERS)]
