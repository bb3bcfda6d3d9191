"""The nftables rules that make senders fit their packets to a narrow path between hosts. No I/O.

A path is narrow if it carries smaller packets than a network needs. The table exists only while this host
has such a path, so other hosts pay nothing for it. It recognises the path by the MAC behind the VXLAN device,
which covers direct connections, services and published ports.

New TCP connections get a smaller MSS, which does not depend on ICMP. For any other packet that is too large,
the VXLAN device returns an ICMP error (plan/narrowroutes.py). That error has three defects:

* It counts as addressed to the host, so the rules of services would skip it. The chain ``received`` undoes
  that.
* The kernel builds it in the packet's own buffer, so it inherits the packet's conntrack entry and route. NAT
  would translate it in the wrong direction, and the host would send it the wrong way.
* A fragment gets none, nor does an IPv4 packet that may be fragmented. Those are lost unless the tunnel's
  packet can be fragmented, which the kernel never does for VXLAN over IPv6.

So frames for a narrow path make a *second pass*. The chain ``sent`` marks them, and tc filters send marked
frames through the bridge again without their conntrack entry and route (kernel/firewall/secondpass.py). By
then br_netfilter has split the datagrams that it had reassembled, so the chains ``unanswered`` see the
real sizes. They report a packet that will be lost without an error, and the daemon sends one instead
(hosts/pathlimits.py). A rule cannot make the kernel do so, because it may not clear the more-fragments bit.

The host's own IPv4 packets keep their route, so that the kernel notes the MTU there and fragments the next
one. The VXLAN device's error does not help a process that sends UDP to a published port of its own host.
br_netfilter then silently drops a container's larger fragments if they take the same route, as calls to a
service on an encrypted network do. So the chain ``received`` reports those fragments before br_netfilter.
"""

from meshd.config import MTU_MIN_V6
from meshd.core.plan import names
from meshd.core.plan.elements import MSS, Elements, SetSpec
from meshd.core.plan.marks import (
    SECOND_PASS,
    STAYS_BRIDGED,
    clear_bits_statement,
    nft_set_bits,
    nft_set_label,
)
from meshd.core.plan.rulesets import Ruleset
from meshd.core.state.pathcheck import PathMtuLimit

HEADER_BYTES = {4: 40, 6: 60}  # the IP and TCP headers without options, by IP version

OVERSIZED = "oversized"  # the NFLOG prefix of the packets that need an ICMP error from the daemon

# Services must not have the host route an IPv4 fragment (hosts/pathlimits.py says why), so it has the mark
# STAYS_BRIDGED while it passes their chain. Conntrack may then see only the replies, which is fine for UDP.
# nft 1.0.6 lists the source and destination MAC in these rules as raw fields. The sets must have that type,
# or a saved ruleset would not load. The bridge would answer a neighbour solicitation in the second pass.
_CHAINS = f"""\
	chain m_received {{
		type filter hook prerouting priority filter; policy accept;
		ip frag-off & 0x3fff != 0 ip protocol udp ether daddr @m_limited {nft_set_bits(STAYS_BRIDGED)}
		ip frag-off & 0x3fff == 0x2000 ip daddr . @nh,16,32 @m_lost_service4 jump m_oversized
		iifname != "{names.VXLAN}*" accept
		tcp flags syn / syn,rst goto m_from_peer
		meta pkttype host meta l4proto {{ icmp, ipv6-icmp }} meta pkttype set other
	}}

	chain m_after_services {{
		type filter hook prerouting priority filter + 11; policy accept;
		ip frag-off & 0x3fff != 0 ether daddr @m_limited {clear_bits_statement(STAYS_BRIDGED)}
	}}

	chain m_from_peer {{
		meta protocol ip {MSS} set @ll,48,48 map @m_mss4
		meta protocol ip6 {MSS} set @ll,48,48 map @m_mss6
	}}

	chain m_sent {{
		type filter hook postrouting priority filter; policy accept;
		oifname != "{names.VXLAN}*" accept
		meta mark & {SECOND_PASS:#x} == {SECOND_PASS:#x} goto m_second_pass
		tcp flags syn / syn,rst jump m_to_peer
		ip protocol tcp meta skuid >= 0 accept
		meta protocol ip meta skuid >= 0 goto m_second_pass
		meta protocol arp accept
		icmpv6 type nd-neighbor-solicit accept
		ether daddr @m_limited {nft_set_label(SECOND_PASS)}
	}}

	chain m_to_peer {{
		meta protocol ip {MSS} set @ll,0,48 map @m_mss4
		meta protocol ip6 {MSS} set @ll,0,48 map @m_mss6
	}}

	chain m_second_pass {{
		{clear_bits_statement(SECOND_PASS)}
		ip frag-off & 0x5fff == 0 goto m_unanswered4
		ip frag-off 0x6000 goto m_unanswered4
		ip6 nexthdr ipv6-frag frag frag-off 0 goto m_unanswered6
	}}

	chain m_unanswered4 {{
		oifname @m_encrypted ether daddr . @nh,16,32 @m_lost_encrypted4 goto m_oversized
		oifname != @m_encrypted ether daddr . @nh,16,32 @m_lost_plain4 goto m_oversized
	}}

	chain m_unanswered6 {{
		oifname @m_encrypted ether daddr . @nh,32,32 @m_lost_encrypted6 goto m_oversized
		oifname != @m_encrypted ether daddr . @nh,32,32 @m_lost_plain6 goto m_oversized
	}}

	chain m_oversized {{
		limit rate 100/second log prefix "{OVERSIZED}" group GROUP queue-threshold 1
	}}
"""


def create_clamp_ruleset(log_group: int) -> Ruleset:
    """Create the ruleset. Its sets are keyed by the MACs behind narrow paths."""
    sets = {f"mss{version}": SetSpec("bridge", ("@ll,48,48",), (MSS,)) for version in HEADER_BYTES}
    sets["limited"] = SetSpec("bridge", ("ether_addr",))  # the MACs whose frames make the second pass
    sets["encrypted"] = SetSpec("bridge", ("ifname",))  # the VXLAN devices of encrypted networks
    # The sizes that cannot cross the path. A host's entry MAC is on networks of both kinds. The second field
    # is an IP header's length and the 16 bits after it. Any raw field of 32 bits stands in for its type.
    lengths = SetSpec("bridge", ("ether_addr", "@nh,96,32"), interval=True)
    sets |= {f"lost_{kind}{version}": lengths for kind in ("plain", "encrypted") for version in HEADER_BYTES}
    sets["lost_service4"] = SetSpec("bridge", ("ipv4_addr", "@nh,96,32"), interval=True)  # by service address
    return Ruleset(
        "clamp",
        sets,
        {"bridge": _CHAINS.replace("GROUP", str(log_group))},
        from_records=False,
    )


def mss_elements(rules: Ruleset, mac: bytes, room: int) -> Elements:
    """Return the nftables set elements that fit a MAC's new TCP connections to packets of ``room`` bytes."""
    return {
        rules.key(f"mss{version}", mac): rules.value(f"mss{version}", room - headers)
        for version, headers in HEADER_BYTES.items()
    }


def service_limit_elements(rules: Ruleset, ip: bytes, room: int) -> Elements:
    """Return the set elements that report fragments of more than ``room`` bytes to a service's address."""
    return {rules.key("lost_service4", ip, ((room + 1) << 16, 0xFFFF_FFFF)): b""}


def size_limit_elements(rules: Ruleset, mac: bytes, device: str, limit: PathMtuLimit) -> Elements:
    """Return the nftables set elements that apply ``limit`` to a MAC behind the VXLAN device ``device``."""
    found = mss_elements(rules, mac, limit.room)
    if limit.refuses_oversized_packets:
        found[rules.key("limited", mac)] = b""
    if limit.encrypted:
        found[rules.key("encrypted", device)] = b""
    for version, uncounted in () if limit.fragments else ((4, 0), (6, 40)):  # IPv6's length omits its header
        name = f"lost_{'encrypted' if limit.encrypted else 'plain'}{version}"
        largest = limit.room if version == 4 else max(limit.room, MTU_MIN_V6)
        found[rules.key(name, mac, ((largest + 1 - uncounted) << 16, 0xFFFF_FFFF))] = b""
    return found
