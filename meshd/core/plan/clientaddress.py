"""The firewall rules that keep other programs' source NAT from hiding a client. No I/O.

They are part of the table ``inet meshd``. Each paragraph begins with the names of the chains it describes.

``client``: labels each connection into a network that the host has not opened itself. It runs before all
other NAT chains, so it still sees the real source.

``keep_source``, ``keep_published``: only the first NAT rule that matches a connection takes effect. So
translating the source to itself disables the masquerade rules that follow, such as Tailscale's.
services/balancing/rules.py does the same for services. Two kinds of connections are left to those rules:

* those that another program has redirected, as kube-proxy does, because their replies may need the NAT.
  Those of a local endpoint with published ports or services do not, so it sees these clients too;
* those from another program's bridge, because Docker 28 drops replies to its containers' own addresses.

``masqueraded``: a client that is masqueraded anyway has an address that the policy's selector ``host``
matches. Its packets get a TTL by which the policy recognises them, also on another host, and NetworkPolicy
does too. A pod's call to itself keeps the TTL that policy/nftables/kubeproxy.py has set.

``unvouch``, ``no_own_call``: the policy trusts the mark and the TTL by which policy/nftables/kubeproxy.py
vouches for a reply and for a pod's call to itself. Neither another program's mark nor a host process may
imitate them. A frame inherits its VXLAN packet's mark. A masqueraded client's packet also has that TTL once a
backend's host has routed it, and gets its own back.
"""

from meshd.core.plan import marks, names
from meshd.core.plan.reserved_numbers import CLIENT_LABEL, MASQUERADED_TTL, OWN_CALL_TTL

VOUCHING_BITS = marks.POD_REPLY | marks.POD_VERDICT

RULES = f"""\
	chain m_client {{
		type nat hook postrouting priority -199; policy accept;
		oifname @m_bridges fib saddr type != local ct label set {CLIENT_LABEL}
	}}

	chain m_keep_source {{
		type nat hook postrouting priority srcnat - 5; policy accept;
		oifname != @m_bridges accept
		iifname != "{names.BRIDGE}*" meta iifkind "bridge" accept
		ct status dnat goto m_keep_published
		oifname != @m_nodes iifname != "{names.HOST}*" goto m_keep
	}}

	chain m_keep_published {{
		iifname . oifname @m_same accept
		iifname . oifname @m_apart accept
		ip daddr . ip daddr @m_selves4 ip saddr . ip daddr != @m_selves4 goto m_keep
		ip6 daddr . ip6 daddr @m_selves6 ip6 saddr . ip6 daddr != @m_selves6 goto m_keep
	}}

	chain m_keep {{
		ct label {CLIENT_LABEL} snat ip to ip saddr
		ct label {CLIENT_LABEL} snat ip6 to ip6 saddr
	}}

	chain m_entering {{
		meta mark & {VOUCHING_BITS:#010x} != 0x00000000 oifname @m_bridges jump m_unvouch # with POLICY
		ct status snat ct label {CLIENT_LABEL} goto m_masqueraded
		ip ttl != {OWN_CALL_TTL} iifname != "{names.BRIDGE}*" @th,104,8 != 0x4 accept comment "no RST"
		ip6 hoplimit != {OWN_CALL_TTL} iifname != "{names.BRIDGE}*" @th,104,8 != 0x4 accept comment "no RST"
		ip ttl {OWN_CALL_TTL} goto m_no_own_call
		ip6 hoplimit {OWN_CALL_TTL} goto m_no_own_call
	}}

	chain m_unvouch {{
		ct direction reply return
		{marks.clear_bits_statement(VOUCHING_BITS)}
	}}

	chain m_no_own_call {{
		ct state untracked return
		oifname != @m_nodes goto m_masqueraded
	}}

	chain m_masqueraded {{
		ct direction reply return
		oifname != @m_bridges return
		oifname @m_nodes ct status dnat ip ttl {OWN_CALL_TTL} return
		oifname @m_nodes ct status dnat ip6 hoplimit {OWN_CALL_TTL} return
		fib saddr type != local return
		ip ttl set {MASQUERADED_TTL}
		ip6 hoplimit set {MASQUERADED_TTL}
	}}
"""
