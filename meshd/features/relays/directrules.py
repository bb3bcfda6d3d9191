"""The nftables table for direct paths. It exists while this host and a relayed peer are both behind NAT.

``output``, ``input``: WireGuard owns its socket, so the probes of node/punch.py use the gossip socket, and
these rules make that appear at WireGuard's port. They run before and after all other rules, so conntrack and
the host's firewall see only WireGuard's port. WireGuard's own messages begin with a byte from 1 to 4.

``probe``: the port is shared only with the routers that this host has just probed (``called``). Even they
cannot send a handshake, and the socket's filter drops a datagram that lacks the daemon's session tag.

``wireguard``: drops packets on a path that this host has left, for a moment (direct.py).

A table that outlives the daemon does no harm. Only the daemon sets the probes' priority, and the elements of
``called`` and the ``former`` sets expire.
"""

from meshd.core.plan.elements import Elements, SetSpec
from meshd.core.plan.reserved_numbers import HOLE_PUNCH
from meshd.core.plan.rulesets import LearnedKeys, Ruleset
from meshd.core.wire.header import VERSION, PayloadType
from meshd.model import Address

CALLED_S = 10  # longer than an attempt
BLOCKED_S = 2  # longer than a round trip through any relay

_SETS = {
    "gossip_port": SetSpec("inet", ("inet_service",), ("inet_service",)),  # to WireGuard's port
    "wireguard_port": SetSpec("inet", ("inet_service",), ("inet_service",)),  # to the gossip port
    "shared": SetSpec("inet", ("inet_service",)),  # WireGuard's port; Linux 6.1 cannot use a map as a set
    "called": SetSpec("inet", ("ipv4_addr",), learned=True, timeout_s=CALLED_S),
    "former4": SetSpec("inet", ("ipv4_addr", "inet_service"), learned=True, timeout_s=BLOCKED_S),
    "former6": SetSpec("inet", ("ipv6_addr", "inet_service"), learned=True, timeout_s=BLOCKED_S),
}
_CHAINS = f"""\
	chain m_output {{
		type filter hook output priority raw - 10; policy accept;
		meta priority {HOLE_PUNCH} udp sport set udp sport map @m_gossip_port update @m_called {{ ip daddr }}
	}}

	chain m_input {{
		type filter hook input priority 1000; policy accept;
		udp dport @m_shared goto m_wireguard
	}}

	chain m_wireguard {{
		@th,64,16 {VERSION << 8 | PayloadType.DATA:#x} goto m_probe
		ip saddr . udp sport @m_former4 drop
		ip6 saddr . udp sport @m_former6 drop
	}}

	chain m_probe {{
		ip saddr @m_called @th,96,32 != 0x0 udp dport set udp dport map @m_wireguard_port
	}}"""  # noqa: S608  # not SQL


class DirectRules(Ruleset):
    """The table ``inet meshd_direct``."""

    def __init__(self) -> None:
        super().__init__("direct", _SETS, {"inet": _CHAINS})

    def share_port(self, gossip_port: int, wireguard_port: int) -> None:
        """Create the table for these ports."""
        wanted: Elements = {
            self.key("shared", wireguard_port): b"",
            self.key("gossip_port", gossip_port): self.value("gossip_port", wireguard_port),
            self.key("wireguard_port", wireguard_port): self.value("wireguard_port", gossip_port),
        }
        self.put(None, wanted)

    def remove(self) -> None:
        """Delete the table."""
        self.put(None, {})

    def block(self, source: Address) -> LearnedKeys:
        """Return the element that drops WireGuard's packets from ``source`` for BLOCKED_S."""
        name = "former4" if len(source.packed) == 4 else "former6"
        return LearnedKeys(name, [(self.key(name, source.packed, source.port).key, BLOCKED_S)])
