"""The nftables rules that clamp the TCP MSS on narrow paths between hosts. No I/O.

A path is narrow if it carries smaller packets than a network needs. The table exists only while this host
has such a path, so other hosts pay nothing for it. It recognises the path by the MAC behind the VXLAN device.
That covers direct connections, services and published ports, and does not depend on ICMP.
"""

from meshd.plan import names
from meshd.plan.elements import MSS, Elements, SetSpec
from meshd.plan.rulesets import Ruleset

HEADER_BYTES = {4: 40, 6: 60}  # the IP and TCP headers without options, by IP version

# nft 1.0.6 lists the source and destination MAC in these rules as raw fields. The maps must have that type,
# or a saved ruleset would not load.
_CHAINS = f"""\
	chain m_received {{
		type filter hook prerouting priority filter; policy accept;
		tcp flags syn / syn,rst iifname "{names.VXLAN}*" goto m_from_peer
	}}

	chain m_from_peer {{
		meta protocol ip {MSS} set @ll,48,48 map @m_mss4
		meta protocol ip6 {MSS} set @ll,48,48 map @m_mss6
	}}

	chain m_sent {{
		type filter hook postrouting priority filter; policy accept;
		tcp flags syn / syn,rst oifname "{names.VXLAN}*" goto m_to_peer
	}}

	chain m_to_peer {{
		meta protocol ip {MSS} set @ll,0,48 map @m_mss4
		meta protocol ip6 {MSS} set @ll,0,48 map @m_mss6
	}}
"""


def ruleset() -> Ruleset:
    """Create the ruleset. Its maps give the largest MSS for each MAC behind a narrow path."""
    sets = {f"mss{version}": SetSpec("bridge", ("@ll,48,48",), (MSS,)) for version in HEADER_BYTES}
    return Ruleset("clamp", sets, {"bridge": _CHAINS}, from_records=False)


def elements(rules: Ruleset, mac: bytes, room: int) -> Elements:
    """Return the nftables set elements that fit TCP from and to ``mac`` into packets of ``room`` bytes."""
    return {
        rules.key(f"mss{version}", mac): rules.value(f"mss{version}", room - headers)
        for version, headers in HEADER_BYTES.items()
    }
