"""The nftables table that confines relaying to the tunnel. It exists only while some member uses a relay.

``forward``: a relay forwards only from the tunnel back into the tunnel, between the addresses of its own
prefix. Nothing else enters or leaves the tunnel, even if the host is a router.

``input``: a relay may send from any address of its prefix, on other hosts' behalf. Such packets are gossip or
WireGuard's own, so VXLAN packets among them are dropped.

``prerouting``: WireGuard replies to the source of a peer's latest packet, so steady traffic would keep it on
a former relay. A packet that arrives through another relay therefore gets the addresses of the chosen one.
"""

from meshd.core.plan import names, tunnel
from meshd.core.plan.elements import Elements, SetSpec
from meshd.core.plan.rulesets import Ruleset
from meshd.core.plan.topology import NatTopology
from meshd.model import HostId

_PREFIX = "ffff:ffff:ffff:ffff:ffff::"  # the mask of tunnel.PREFIX_BITS
_SETS = {
    "tunnel": SetSpec("ip6", ("ifname",)),
    "own": SetSpec("ip6", ("ipv6_addr",)),  # this host's prefix, if it is a relay
    "relays": SetSpec("ip6", ("ipv6_addr",)),  # the prefixes of all relays
    "vxlan": SetSpec("ip6", ("inet_service",)),
    "wireguard": SetSpec("ip6", ("inet_service",)),
    # For a peer's address at a relay that this host has not chosen: both hosts' addresses at the chosen one.
    "chosen_source": SetSpec("ip6", ("ipv6_addr",), ("ipv6_addr",)),
    "chosen_destination": SetSpec("ip6", ("ipv6_addr",), ("ipv6_addr",)),
}
_CHAINS = f"""\
	chain m_prerouting {{
		type filter hook prerouting priority raw; policy accept;
		iifname @m_tunnel udp dport @m_wireguard exthdr frag missing goto m_chosen
	}}

	chain m_chosen {{
		ip6 daddr set ip6 saddr map @m_chosen_destination ip6 saddr set ip6 saddr map @m_chosen_source
	}}

	chain m_forward {{
		type filter hook forward priority filter - 10; policy accept;
		iifname @m_tunnel goto m_relayed
		oifname @m_tunnel drop
	}}

	chain m_relayed {{
		oifname @m_tunnel ip6 saddr & {_PREFIX} == @m_own ip6 daddr & {_PREFIX} == @m_own accept
		drop
	}}

	chain m_input {{
		type filter hook input priority filter - 10; policy accept;
		udp dport @m_vxlan ip6 saddr & {_PREFIX} == @m_relays drop
	}}"""


class RelayRules(Ruleset):
    """The table ``ip6 meshd_relay``."""

    def __init__(self) -> None:
        super().__init__("relay", _SETS, {"ip6": _CHAINS})

    def follow(self, me: HostId, topology: NatTopology, vxlan_port: int, wireguard_port: int) -> None:
        """Set the elements for the relays that are in use."""
        wanted: Elements = {self.key("relays", tunnel.relay_prefix(relay)): b"" for relay in topology.relays}
        if wanted:
            wanted |= {self.key("tunnel", names.tunnel(me)): b"", self.key("vxlan", vxlan_port): b""}
        if me in topology.relays:
            wanted[self.key("own", tunnel.relay_prefix(me))] = b""
        for peer, chosen in topology.via.items():
            for other in topology.relays - {me, chosen} if chosen in topology.relays else ():
                source = tunnel.address_via_relay(other, peer)
                wanted[self.key("chosen_source", source)] = tunnel.address_via_relay(chosen, peer)
                wanted[self.key("chosen_destination", source)] = tunnel.address_via_relay(chosen, me)
                wanted[self.key("wireguard", wireguard_port)] = b""
        self.put(None, wanted)
