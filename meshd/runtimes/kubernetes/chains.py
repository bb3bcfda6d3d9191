"""The constant rules of the nftables tables ``meshd_podpolicy`` (docs/internals/dataplane.md).

The inet table judges packets after kube-proxy's DNAT and before any SNAT, so it sees both pods' real
addresses. br_netfilter passes bridged packets through the same hooks. Conntrack only says which end opened
the connection: each packet is judged by the current sets, so a connection ends with the rule that allowed it.
Each paragraph below begins with the names of the chains that it describes, without their prefix ``m_``.

``sent``, ``mark``: mark the packets of isolated pods. The bridge table and the tc filters of plan/barrier.py
drop unmarked frames, such as those with link-local addresses, or all of them if br_netfilter or the inet
table is missing. ``sent`` runs late, because other rules overwrite the mark. By then, the chain ``uplink`` of
plan/firewall.py may have changed a reply's source.

``bridged``, ``routed``: clear RETURN, which another program may have set and the filters refuse (marks.py).

``delivered``: meshd's services send a copy of a backend's reply with the pod's MAC, but without its mark.

``from_node``: the node's packets enter the bridge through its own port. They come from the node's processes,
which may always call its pods, or were judged when the node routed them. The chain runs after meshd's own
policy, which resets the priority. ``unmark`` clears the bits from the packet's first pass.

``input``: judges pods' calls to their node. A DNS query that meshd has redirected to its name server is
judged by the address that the pod asked. Port 53 is in no whole block of ports, as port 0 is invalid.

``in``, ``out``, ``audience``, ``last``: return if the pod's rules allow the connection. The packet's priority
holds first the peer's class and then the audience (permissions.py). A peer can have a class as a pod
(``who``), one for its address family (``anywhere``), and one for its range of addresses.

``node``: for another node's calls, the class of its own addresses replaces that of its range. The clients
that it masquerades differ only in their TTL (plan/clientaddress.py), so a reply passes if either is allowed.

``client``: records a denied client of an admitted node without the node's address, or it would seem allowed.
"""

import itertools

from meshd.core.plan import barrier, marks, names
from meshd.core.plan.elements import PORT_BLOCK, SetSpec
from meshd.core.plan.reserved_numbers import FROM_NODE, MASQUERADED_TTL, OWN_CALL_TTL, UPLINK_LABEL
from meshd.features.policy.nftables.chains import DENIED_MAX, DENIED_S
from meshd.features.policy.nftables.templates import (
    ADDRESSES,
    CLASS,
    IN,
    NUMBER,
    OUT,
    PORT,
    PROTOCOL,
    render,
    template_vars,
)

WAYS = {"ingress": IN, "egress": OUT}
_UNMARKED = 0xFFFF_FFFF ^ marks.POD_IN ^ marks.POD_OUT
_DISCOVERY = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert }"


def _nft_set_specs() -> dict[str, SetSpec]:
    def inet(*key: str) -> SetSpec:
        return SetSpec("inet", key)

    sets = {name: SetSpec("bridge", (PORT,)) for name in ("node", "closed_in", "closed_out")}
    sets["anywhere"] = SetSpec("inet", ("nf_proto",), (CLASS,))
    for way in WAYS.values():
        sets |= {
            f"ports_{way}": SetSpec("inet", (CLASS, PROTOCOL, NUMBER), (CLASS,)),
            f"blocks_{way}": SetSpec("inet", (CLASS, PROTOCOL, PORT_BLOCK), (CLASS,)),
            f"protocols_{way}": SetSpec("inet", (CLASS, PROTOCOL), (CLASS,)),
            f"all_{way}": SetSpec("inet", (CLASS,), (CLASS,)),
        }
    for version, address in ADDRESSES.items():
        flow = address, address, PROTOCOL, NUMBER  # the local pod, the other end, the server's port
        sets |= {
            f"isolated{version}": inet(address),  # in either direction
            f"selves{version}": inet(address, address),
            f"who{version}": SetSpec("inet", (address,), (CLASS,)),
            f"nodes{version}": SetSpec("inet", (address,), (CLASS,)),
            f"ranges{version}": SetSpec("inet", (address,), (CLASS,), interval=True),
            f"allowed{version}": inet(address, CLASS),  # a local pod, and an audience that it is in
        }
        for way in WAYS.values():
            sets |= {
                f"isolated_{way}{version}": inet(address),
                f"denied_{way}{version}": SetSpec(
                    "inet", flow, learned=True, counted=True, timeout_s=DENIED_S, size=DENIED_MAX
                ),
            }
    return sets | barrier.POD_SETS


SETS = _nft_set_specs()

_BRIDGE = f"""
	chain m_unmark {{
		type filter hook prerouting priority -10; policy accept;
		iifname @m_node meta mark set meta mark & {_UNMARKED}
	}}

	chain m_from_node {{
		type filter hook forward priority -10; policy accept;
		iifname @m_node meta priority set {FROM_NODE}
	}}

	chain m_bridged {{
		type filter hook forward priority 10; policy accept;
		{marks.clear_bits_statement(marks.RETURN)}
		meta mark & {marks.POD_IN} == 0 oifname @m_closed_in jump m_unjudged
		meta mark & {marks.POD_OUT} == 0 iifname @m_closed_out jump m_unjudged
	}}

	chain m_routed {{
		type filter hook input priority 10; policy accept;
		iifname @m_closed_out {marks.clear_bits_statement(marks.RETURN)}
		meta mark & {marks.POD_OUT} == 0 iifname @m_closed_out jump m_unjudged
	}}

	chain m_delivered {{
		type filter hook output priority 10; policy accept;
		oifname "{names.VXLAN}*" meta mark set meta mark | {marks.POD_OUT}
		meta mark & {marks.POD_IN} == 0 oifname @m_closed_in jump m_unjudged
	}}

	chain m_unjudged {{
		meta protocol arp return
		{_DISCOVERY} return
		drop
	}}
"""

_INET = f"""
	chain m_sent {{
		type filter hook prerouting priority 210; policy accept;
		ip saddr @m_isolated_out4 meta mark set meta mark | {marks.POD_OUT}
		ip6 saddr @m_isolated_out6 meta mark set meta mark | {marks.POD_OUT}
		ct label {UPLINK_LABEL} ct direction reply meta mark set meta mark | {marks.POD_OUT}
	}}

	chain m_forward {{
		type filter hook forward priority filter + 10; policy accept;
		meta priority {FROM_NODE} ct state untracked goto m_pass
		ip saddr @m_isolated4 goto m_judge4
		ip daddr @m_isolated4 goto m_judge4
		ip6 saddr @m_isolated6 goto m_judge6
		ip6 daddr @m_isolated6 goto m_judge6
	}}

	chain m_input {{
		type filter hook input priority filter + 10; policy accept;
		ip saddr @m_isolated_out4 goto m_to_node4
		ip6 saddr @m_isolated_out6 goto m_to_node6
	}}

	chain m_output {{
		type filter hook output priority filter + 10; policy accept;
		oifname "{names.BRIDGE}*" goto m_mark
	}}

	chain m_audience_query {{
		meta l4proto {{ tcp, udp }} \
meta priority set meta priority . meta l4proto . ct original proto-dst map @m_ports_out return
		meta priority set meta priority . meta l4proto map @m_protocols_out return
		meta priority set meta priority map @m_all_out
	}}

	chain m_pass {{
		meta priority set 0:0 goto m_mark
	}}

	chain m_mark {{
		ip daddr @m_isolated_in4 meta mark set meta mark | {marks.POD_IN}
		ip6 daddr @m_isolated_in6 meta mark set meta mark | {marks.POD_IN}
	}}
"""

_VERSION = """
	chain m_judge$v {
		ct state related meta l4proto $icmp goto m_pass
		$ip saddr . $ip daddr @m_selves$v goto m_pass
		ct direction original goto m_request$v
		ct direction reply goto m_reply$v
		[6] $discovery goto m_pass
		$ip saddr @m_isolated_out$v drop
		$ip daddr @m_isolated_in$v drop
		goto m_pass
	}

	chain m_request$v {
		$ip saddr @m_isolated_out$v jump m_out_request$v
		$ip daddr @m_isolated_in$v jump m_in_request$v
		goto m_pass
	}

	chain m_reply$v {
		$ip saddr @m_isolated_in$v fib daddr type != local jump m_in_reply$v
		$ip daddr @m_isolated_out$v jump m_out_reply$v
		goto m_pass
	}

	chain m_node$v {
		jump m_audience_in_request
		goto m_last_in_request$v
	}

	chain m_client$v {
		meta l4proto { tcp, udp, sctp } update @m_denied_in$v { $own . $nobody . meta l4proto . th dport }
		drop
	}

	chain m_to_node$v {
		ct state related meta l4proto $icmp accept
		ct direction reply accept
		[6] $discovery accept
		$ip daddr $name_server th dport 0 accept
		$ip daddr $name_server ct status dnat th dport $name_port goto m_query$v
		jump m_out_request$v
		meta priority set 0:0
	}

	chain m_query$v {
		$cls set 0:0 $cls set meta nfproto map @m_anywhere jump m_audience_query
		$ip saddr . $cls @m_allowed$v $cls set 0:0 accept
		$cls set ct original $ip daddr map @m_ranges$v jump m_audience_query
		$ip saddr . $cls @m_allowed$v $cls set 0:0 accept
		meta l4proto { tcp, udp } update @m_denied_out$v { $query . meta l4proto . ct original proto-dst }
		drop
	}
"""

_AUDIENCE = """
	chain m_audience_$name {
		$cls set $cls . meta l4proto . $server_port map @m_ports_$opened return
		[request] $cls set $cls . meta l4proto . @th,16,8 map @m_blocks_$opened return
		[reply] $cls set $cls . meta l4proto . @th,0,8 map @m_blocks_$opened return
		$cls set $cls . meta l4proto map @m_protocols_$opened return
		$cls set $cls map @m_all_$opened
	}
"""

_ASK = """
	chain m_$name$v {
		$cls set 0:0 $cls set $peer map @m_who$v jump m_audience_$name
		$own . $cls @m_allowed$v return
		$cls set meta nfproto map @m_anywhere jump m_audience_$name
		$own . $cls @m_allowed$v return
		[in request] $ttl != $masqueraded $cls set $peer map @m_nodes$v goto m_node$v
		[out reply] $cls set $peer map @m_nodes$v jump m_audience_$name
		[out reply] $own . $cls @m_allowed$v return
		$cls set $peer map @m_ranges$v jump m_audience_$name
		[in request] $own . $cls @m_allowed$v return
		[in request] $cls set $peer map @m_nodes$v jump m_audience_$name
		[in request] $own . $cls @m_allowed$v goto m_client$v
		goto m_last_$name$v
	}

	chain m_last_$name$v {
		$own . $cls @m_allowed$v return
		meta l4proto { tcp, udp, sctp } \
update @m_denied_$opened$v { $own . $peer . meta l4proto . $server_port } drop
		update @m_denied_$opened$v { $own . $peer . meta l4proto . $server_port & 0 }
		drop
	}
"""


def _render_inet_chains() -> str:
    text = _INET
    masqueraded = f"{OWN_CALL_TTL}-{MASQUERADED_TTL}"
    for version in ADDRESSES:
        ip = template_vars(IN, version)["ip"]
        query = f"{ip} saddr . ct original {ip} daddr"
        nobody = f"{ip} saddr & {'0.0.0.0' if version == 4 else '::'}"
        text += render(
            _VERSION,
            template_vars(IN, version),
            discovery=_DISCOVERY,
            name_port=names.NAME_PORT,
            query=query,
            nobody=nobody,
        )
    for way, opened in itertools.product((IN, OUT), repeat=2):
        name = f"{opened}_{'request' if way == opened else 'reply'}"
        text += render(_AUDIENCE, template_vars(way, 4, opened), name=name)
        for version, ttl in ((4, "ip ttl"), (6, "ip6 hoplimit")):
            text += render(
                _ASK, template_vars(way, version, opened), name=name, ttl=ttl, masqueraded=masqueraded
            )
    return text


CHAINS = {"inet": _render_inet_chains(), "bridge": _BRIDGE}
