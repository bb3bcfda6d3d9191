"""The nftables tables ``meshd_guests``, which exist while this host has a guest. No I/O.

The daemon may neither bind port 67 nor open a raw socket. So one rule hands it the guests' DHCP requests
through NFLOG, and another gives its replies the source port 67. Each guest has its own rate limit.

Some guests ignore the MTU in their lease, and the bridge drops oversized frames without an ICMP error. So
the MSS of guests' TCP connections is clamped, and other oversized packets are reported to the daemon. Only
those of up to 1,500 bytes count, because a larger one may be a batch that the kernel has yet to segment.

The frames that a guest sends from its own addresses are counted, because they show that it is configured
correctly (monitor.py). Its tap has already dropped those from other addresses.
"""

from meshd.core.plan import names
from meshd.core.plan.clamp import HEADER_BYTES
from meshd.core.plan.elements import MSS, Elements, SetSpec
from meshd.core.plan.reserved_numbers import DHCP_REPLY
from meshd.core.plan.rulesets import Ruleset

DHCP, OVERSIZED = "dhcp", "oversized"  # the NFLOG prefixes
HEARD = "heard"  # the set that counts the frames which each guest has sent from its own addresses
USUAL_MTU = 1500

# The second field is an IP header's length and the 16 bits after it, as in clamp.py.
_LENGTHS = SetSpec("bridge", ("ether_addr", "@nh,96,32"), interval=True)
_RATES = SetSpec("bridge", ("ifname",), learned=True, timeout_s=120)
_SETS = {
    "ports": SetSpec("bridge", ("ifname",)),
    "mss4": SetSpec("bridge", ("ifname",), (MSS,)),
    "mss6": SetSpec("bridge", ("ifname",), (MSS,)),
    "oversized4": _LENGTHS,
    "oversized6": _LENGTHS,
    "requests": _RATES,
    "reports": _RATES,
    HEARD: SetSpec("bridge", ("ifname",), learned=True, timeout_s=600, counted=True),
}

# This runs before the policy and the main table, which would drop a DHCP request.
_BRIDGE = f"""\
	chain m_prerouting {{
		type filter hook prerouting priority filter - 30; policy accept;
		iifname "{names.VETH}*" iifname @m_ports goto m_guest
	}}

	chain m_guest {{
		ip saddr != 0.0.0.0 update @m_heard {{ iifname }}
		arp saddr ip != 0.0.0.0 update @m_heard {{ iifname }}
		ip6 saddr != :: ip6 saddr != fe80::/10 update @m_heard {{ iifname }}
		tcp flags syn / syn,rst goto m_clamp
		meta l4proto tcp accept
		meta protocol ip udp sport 68 udp dport 67 goto m_dhcp
		meta protocol ip ether saddr . @nh,16,32 @m_oversized4 goto m_oversized
		meta protocol ip6 ether saddr . @nh,32,32 @m_oversized6 goto m_oversized
	}}

	chain m_clamp {{
		meta protocol ip {MSS} set iifname map @m_mss4
		meta protocol ip6 {MSS} set iifname map @m_mss6
	}}

	chain m_dhcp {{
		update @m_requests {{ iifname limit rate 2/second burst 10 packets }} \
log prefix "{DHCP}" group GROUP queue-threshold 1
		drop
	}}

	chain m_oversized {{
		update @m_reports {{ iifname limit rate 1/minute burst 1 packets }} \
log prefix "{OVERSIZED}" group GROUP queue-threshold 1
	}}
"""  # noqa: S608 (nft's "update", not SQL)

# The reply has no checksum (taps.py), but the change of its port would leave a wrong one.
_IP = f"""\
	chain m_output {{
		type filter hook output priority raw - 10; policy accept;
		meta priority {DHCP_REPLY} udp dport 68 udp sport set 67 udp checksum set 0 notrack
	}}
"""


def create_ruleset(log_group: int) -> Ruleset:
    """Create the ruleset, which reports to this NFLOG group."""
    chains = {"bridge": _BRIDGE.replace("GROUP", str(log_group)), "ip": _IP}
    return Ruleset("guests", _SETS, chains, from_records=False)


def guest_elements(rules: Ruleset, port: str, mac: bytes, mtu: int) -> Elements:
    """Return the nftables set elements of the guest behind a bridge port."""
    elements = {rules.key("ports", port): b""}
    for version, uncounted in ((4, 0), (6, 40)):  # IPv6's length omits its header
        elements[rules.key(f"mss{version}", port)] = rules.value(f"mss{version}", mtu - HEADER_BYTES[version])
        if mtu < USUAL_MTU:
            lengths = ((mtu + 1 - uncounted) << 16, (USUAL_MTU - uncounted) << 16 | 0xFFFF)
            elements[rules.key(f"oversized{version}", mac, lengths)] = b""
    return elements
