"""The nftables table ``inet meshd_feeds``, which exists while a feed is turned on.

It labels connections to the feeds' port, so that meshd's main table admits them (plan/firewall.py).

Whoever answers on that port decides where Traefik sends requests, and Traefik keeps asking while the daemon
is down. So the table stays then. It keeps other local users from answering, and keeps the requests from
leaving the host once the name server's address has been removed.
"""

from meshd.core.plan.elements import SetSpec
from meshd.core.plan.names import FEED_PORT, NAME_SERVERS
from meshd.core.plan.reserved_numbers import FEED_LABEL
from meshd.core.plan.rulesets import Ruleset

_SETS = {"port": SetSpec("inet", ("inet_service",))}

_CHAINS = """\
	chain m_input {{
		type filter hook input priority filter - 5; policy accept;
		tcp dport @m_port ip daddr {v4} ct label set {label}
		tcp dport @m_port ip6 daddr {v6} ct label set {label}
	}}

	chain m_leaving {{
		type filter hook postrouting priority filter; policy accept;
		ip daddr {v4} tcp dport @m_port oif != "lo" drop
		ip6 daddr {v6} tcp dport @m_port oif != "lo" drop
		ip saddr {v4} tcp sport @m_port meta skuid != {uid} drop
		ip6 saddr {v6} tcp sport @m_port meta skuid != {uid} drop
	}}
"""


class FeedPortFirewall(Ruleset):
    """Opens the feeds' port to containers, for answers from the user ``uid`` only."""

    def __init__(self, uid: int) -> None:
        chains = _CHAINS.format(v4=NAME_SERVERS[0], v6=NAME_SERVERS[1], label=FEED_LABEL, uid=uid)
        super().__init__("feeds", _SETS, {"inet": chains}, from_records=False)

    def set_table_enabled(self, *, wanted: bool) -> None:
        """Create or remove the table."""
        self.put("port", {self.key("port", FEED_PORT): b""} if wanted else {})
