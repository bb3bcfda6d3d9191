"""Leads containers' DNS queries to this host's own name server (meshd/dns): queries to the site's resolvers and to the
server's own addresses.

This ends ALIVE_S after the server last sent itself a datagram, so while the daemon is away the site's resolvers
answer. A packet renews it and not a change of the ruleset, which other programs would react to. All rules are in chains
that only the first packet of a connection passes, so each such datagram must begin one. All first packets have the same
direction, which is therefore the key of ``alive``: one datagram does for both families.

Nothing is led here while another firewall drops the queries. Blocking; one thread at a time.

The server's answers are first looked up in a routing table of their own, which knows the way into internal networks
(plan/desired.py). Its rule is put there again and again: systemd-networkd removes those that it does not know."""

import contextlib
import functools
from collections.abc import Collection
from ipaddress import ip_address

from meshd.errors import KernelError
from meshd.kernel.devices import inside
from meshd.kernel.firewall import queryaccepts
from meshd.kernel.firewall.nft import Firewall
from meshd.kernel.netlink.echoes import Echoes
from meshd.kernel.netlink.netlink import Netlink
from meshd.kernel.rows import addresses
from meshd.plan.names import BRIDGE, NAME_PORT, NAME_SERVERS, NAME_TABLE
from meshd.plan.objects import Addr
from meshd.plan.ways import Rule

SUFFIX = "_names"
"""Ends the table's name: an earlier version of meshd takes every table of its own name for one of those that it knows."""

ALIVE_S = 6
"""Longer than a restart takes, shorter than a resolver in a container waits altogether (glibc: 10 s)."""

LOOPBACK = {"lo": 1}
"""The server's addresses are this host's wherever they are; on a card a network manager would take them for its own."""

BEFORE_OTHERS = 53
"""The rule's priority. A VPN's would have the answers leave by its tunnel."""

_TABLE = """\
table inet {table} {{
	set alive {{
		typeof ct direction
		size 4
		flags dynamic,timeout
		timeout {alive}s
		elements = {{ original }}
	}}

	chain containers {{
		type nat hook prerouting priority dstnat - 5; policy accept;
		iifname "{bridges}*" meta l4proto {{ tcp, udp }} th dport 53 ct direction @alive jump led
	}}

	chain host {{
		type nat hook output priority -105; policy accept;
		ip daddr {v4} udp dport {port} update @alive {{ ct direction }}
		ip6 daddr {v6} udp dport {port} update @alive {{ ct direction }}
		ip daddr {v4} meta l4proto {{ tcp, udp }} th dport 53 ct direction @alive jump led
		ip6 daddr {v6} meta l4proto {{ tcp, udp }} th dport 53 ct direction @alive jump led
	}}

	chain led {{
		ip daddr {{ {resolvers4} }} meta l4proto {{ tcp, udp }} dnat ip to {v4}:{port}
		ip6 daddr {{ {resolvers6} }} meta l4proto {{ tcp, udp }} dnat ip6 to [{v6}]:{port}
	}}
}}
"""


class NameRedirect:
    """One of these for each namespace."""

    def __init__(self, firewall: Firewall, echoes: Echoes, link: Netlink, table: str) -> None:
        self._firewall = firewall
        self._echoes = echoes
        self._seen_at: int | None = None
        """The ruleset's generation at which all was found well."""
        self._link = link
        self._table = table + SUFFIX
        self._resolvers: set[str] = set()
        self._opens = False

    def lead(self, resolvers: Collection[str], *, opens: bool = True) -> None:
        """Lead queries to these resolvers here, and check that they still are. ``opens``: accepts of ours may go into other
        firewalls. Raises KernelError, also where one of these drops the queries; they then go where they always went."""
        wanted = {*resolvers, *NAME_SERVERS}
        seen = (self._resolvers, self._opens, self._seen_at)
        if seen != (wanted, opens, self._firewall.generation()):
            self._check(wanted, opens=opens)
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
                table=self._table, bridges=BRIDGE, alive=ALIVE_S, v4=v4, v6=v6, port=NAME_PORT,
                resolvers4=", ".join(sorted(each for each in wanted if ":" not in each)),
                resolvers6=", ".join(sorted(each for each in wanted if ":" in each)),
            )
        )  # fmt: skip
        self._resolvers = wanted

    def clear(self) -> None:
        """Have the site's resolvers asked again."""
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
