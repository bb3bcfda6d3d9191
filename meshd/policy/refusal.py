"""The nftables rules that answer a denied packet with a TCP reset or an ICMP "port unreachable". No I/O.

They serve ``isolate --reject``, and reset connections whose opener is unknown. The bridge family's own
``reject`` cannot be used in the hooks where an incoming packet is judged, and some kernels lack it. So the
packet is changed until no socket can receive it, and handed to a kernel that then refuses it.

``refuse_in``: the endpoint's own kernel answers, so the answer takes the path of any reply, through NAT and
tunnels. A TCP segment is sent to port 0, and ``restore_port`` puts the real port into the reset. A datagram
gets an unassigned protocol number, and ``restore_protocol`` turns the resulting error into "port
unreachable". The constants there leave the ICMP checksum as it is.

``refuse_out``, ``to_host``: the host answers. The frame is readdressed to the gateway, and the inet table
translates it to port 0 of the name server's address, which even an internal network reaches. That happens in
a conntrack zone of its own, so that it works in mid-connection and ends with the refusal.
"""

from meshd.plan import names
from meshd.plan.elements import SetSpec
from meshd.policy.words import (
    ADDRESSES,
    BACK,
    CLASS,
    FAMILY,
    IN,
    NUMBER,
    OUT,
    PORT,
    REFUSED,
    VERSIONS,
    learned_set,
    render,
    words,
)

ZONE = 7954
_PENDING_S, _PENDING_MAX = 1, 1 << 18  # while a set of refused packets is full, further ones are dropped
_UNASSIGNED = 253  # an IP protocol number that RFC 3692 reserves for experiments

SETS = {
    "rejecting_in": SetSpec(FAMILY, (PORT,)),
    "rejecting_out": SetSpec(FAMILY, (PORT,)),
    "gateways": SetSpec(FAMILY, (PORT,), ("ether_addr",)),  # an isolated bridge port -> its gateway's MAC
}

_IN = """
	chain m_refuse_$here {
		meta pkttype { broadcast, multicast } drop
		[4] ip frag-off & 0x2000 != 0 drop
		[6] ip6 nexthdr != { tcp, udp } drop
		tcp flags & rst == 0 update @m_refused_$here { $flow } $cls set $caller \
delete @m_refused_ports { $cls : tcp dport } add @m_refused_ports { $cls : tcp dport } \
tcp dport set 0 $cls set $passes accept
		meta l4proto != udp drop
		jump m_quotable_$here
		[4] ip protocol set $unassigned $cls set $passes accept
		[6] ip6 nexthdr set $unassigned $cls set $passes accept
		drop
	}
"""

_OUT = """
	chain m_refuse_$here {
		meta pkttype { broadcast, multicast } drop
		[4] ip frag-off & 0x2000 != 0 drop
		[6] ip6 nexthdr != { tcp, udp } drop
		meta l4proto != { tcp, udp } drop
		tcp flags & rst == rst drop
		meta l4proto tcp update @m_refused_$here { $flow }
		jump m_quotable_$here
		$cls set $refused
	}

	chain m_restore_port$v {
		$cls set $caller tcp sport set $cls map @m_refused_ports
		$cls set $passes
	}

	chain m_restore_protocol$v {
		[4] @th,136,8 $unassigned @th,0,16 0x0302 @th,48,16 0 \
@th,0,16 set 0x0303 @th,136,8 set 17 @th,48,16 set 0x00eb
		[6] @th,112,8 $unassigned @th,0,16 0x0401 @th,48,16 6 \
@th,0,16 set 0x0104 @th,112,8 set 17 @th,48,16 set 0xef03
	}
"""

_TO_HOST = """
	chain m_to_host {
		ether daddr set iifname map @m_gateways meta pkttype set host accept
		drop
	}
"""

_V4, _V6 = names.NAME_SERVERS
_REFUSED = f'meta priority {REFUSED} iifname "{names.BRIDGE}*"'

INET_CHAINS = f"""
	chain m_zone {{
		type filter hook prerouting priority raw + 10; policy accept;
		{_REFUSED} ct original zone set {ZONE}
	}}

	chain m_translate {{
		type nat hook prerouting priority dstnat - 20; policy accept;
		{_REFUSED} meta l4proto {{ tcp, udp }} dnat ip to {_V4}:0
		{_REFUSED} meta l4proto {{ tcp, udp }} dnat ip6 to [{_V6}]:0
	}}

	chain m_translated {{
		type filter hook prerouting priority dstnat + 5; policy accept;
		{_REFUSED} goto m_check
	}}

	chain m_check {{
		ip daddr {_V4} th dport 0 accept
		ip6 daddr {_V6} th dport 0 accept
		drop
	}}
"""


def chains() -> str:
    """Return the chains of the bridge table, and the sets that only they use."""
    text = learned_set("refused_ports", f"type {CLASS} : {NUMBER}", _PENDING_S, _PENDING_MAX, "map")
    for way in BACK:
        for version in VERSIONS:
            said, key = words(way, version), f"type {PORT} . {ADDRESSES[version]} . {NUMBER} . {NUMBER}"
            # nft 1.0.6 cannot add to a map whose key has several fields, so the key is their hash.
            caller = f"jhash {said['device']} . {said['peer']} . {said['peer_port']} mod 4294967295 seed 0x1"
            text += learned_set(f"refused_{way}{version}", key, _PENDING_S, _PENDING_MAX)
            text += render({IN: _IN, OUT: _OUT}[way], said, caller=caller, unassigned=_UNASSIGNED)
    return text + _TO_HOST
