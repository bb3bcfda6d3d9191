"""The constant rules of the nftables tables ``meshd_podpolicy``. docs/dataplane.md explains the design.

The inet table judges packets after kube-proxy's DNAT and before any SNAT, so it sees both pods' real
addresses. br_netfilter passes bridged packets through the same hooks. Conntrack only says which end opened
the connection: each packet is judged by the current sets, so a connection ends with the rule that allowed it.
Each paragraph below begins with the names of the chains that it describes, without their prefix ``m_``.

``sent``, ``mark``: mark the packets of isolated pods. The bridge table and the tc filters of plan/barrier.py
drop unmarked frames, such as those with link-local addresses, or all of them if br_netfilter or the inet
table is missing. ``sent`` runs late, because other rules overwrite the mark. By then, the chain ``uplink`` of
plan/firewall.py may have changed a reply's source.

``delivered``: meshd's services send a copy of a backend's reply with the pod's MAC, but without its mark.

``from_node``: the node's packets enter the bridge through its own port. They come from the node's processes,
which may always call its pods, or were judged when the node routed them. The chain runs after meshd's own
policy, which resets the priority. ``unmark`` clears the bits from the packet's first pass.

``input``: judges pods' calls to their node. A DNS query that meshd has redirected to its name server is
judged by the address that the pod asked.

``in``, ``out``: return if the pod's rules allow the connection. Pods that the rules treat alike form a
numbered *class* (map ``who``), so one pod's change is one set element. The packet's priority holds it.
"""

from meshd.plan import barrier, marks, names
from meshd.plan.claims import FROM_NODE, UPLINK_LABEL
from meshd.plan.elements import PROTOCOLS, SetSpec
from meshd.policy.chains import BLOCK_PORTS, DENIED_MAX, DENIED_S
from meshd.policy.words import ADDRESSES, CLASS, IN, NUMBER, OUT, PORT, PROTOCOL, render, words

WAYS = {"ingress": IN, "egress": OUT}
_UNMARKED = 0xFFFF_FFFF ^ marks.POD_IN ^ marks.POD_OUT
_DISCOVERY = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert }"


def _sets() -> dict[str, SetSpec]:
    def inet(*key: str) -> SetSpec:
        return SetSpec("inet", key)

    sets = {name: SetSpec("bridge", (PORT,)) for name in ("node", "closed_in", "closed_out")}
    for version, address in ADDRESSES.items():
        flow = address, address, PROTOCOL, NUMBER  # the local pod, the other end, the server's port
        sets |= {
            f"isolated{version}": inet(address),  # in either direction
            f"selves{version}": inet(address, address),
            f"who{version}": SetSpec("inet", (address,), (CLASS,)),
        }
        for way in WAYS.values():
            sets |= {
                f"isolated_{way}{version}": inet(address),
                # One set for each protocol, as nft 1.0.6 cannot look up the protocol in an interval set.
                **{
                    f"ranges_{each}_{way}{version}": SetSpec(
                        "inet", (address, address, NUMBER), interval=True
                    )
                    for each in PROTOCOLS
                },
                f"ranges_all_{way}{version}": SetSpec("inet", (address, address), interval=True),
                f"all_{way}{version}": inet(address, CLASS),
                f"ports_{way}{version}": inet(address, CLASS, PROTOCOL, NUMBER),  # port 0 stands for all
                f"blocks_{way}{version}": inet(address, CLASS, PROTOCOL, NUMBER),  # BLOCK_PORTS ports each
                f"denied_{way}{version}": SetSpec(
                    "inet", flow, learned=True, counted=True, timeout_s=DENIED_S, size=DENIED_MAX
                ),
            }
    return sets | barrier.POD_SETS


SETS = _sets()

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
		meta mark & {marks.POD_IN} == 0 oifname @m_closed_in jump m_unjudged
		meta mark & {marks.POD_OUT} == 0 iifname @m_closed_out jump m_unjudged
	}}

	chain m_routed {{
		type filter hook input priority 10; policy accept;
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
		$query @m_ranges_all_out$v accept
		meta l4proto tcp $query . ct original proto-dst @m_ranges_tcp_out$v accept
		meta l4proto udp $query . ct original proto-dst @m_ranges_udp_out$v accept
		meta l4proto { tcp, udp } update @m_denied_out$v { $query . meta l4proto . ct original proto-dst }
		drop
	}
"""

_ASK = """
	chain m_${opened}_$kind$v {
		meta priority set 0:0 meta priority set $peer map @m_who$v
		$own . meta priority . meta l4proto . $server_port @m_ports_$opened$v return
		$own . meta priority @m_all_$opened$v return
		$own . $peer @m_ranges_all_$opened$v return
		meta l4proto tcp $own . $peer . $server_port @m_ranges_tcp_$opened$v return
		meta l4proto udp $own . $peer . $server_port @m_ranges_udp_$opened$v return
		meta l4proto sctp $own . $peer . $server_port @m_ranges_sctp_$opened$v return
		$own . meta priority . meta l4proto . $server_port & $block @m_blocks_$opened$v return
		$own . meta priority . meta l4proto . $server_port & 0 @m_ports_$opened$v return
		meta l4proto { tcp, udp, sctp } \
update @m_denied_$opened$v { $own . $peer . meta l4proto . $server_port } drop
		update @m_denied_$opened$v { $own . $peer . meta l4proto . $server_port & 0 }
		drop
	}
"""


def _inet_chains() -> str:
    text = _INET
    for version in ADDRESSES:
        ip = words(IN, version)["ip"]
        query = f"{ip} saddr . ct original {ip} daddr"
        text += render(
            _VERSION, words(IN, version), discovery=_DISCOVERY, name_port=names.NAME_PORT, query=query
        )
        for way in (IN, OUT):
            for opened in (IN, OUT):
                kind = "request" if way == opened else "reply"
                text += render(_ASK, words(way, version, opened), kind=kind, block=0x10000 - BLOCK_PORTS)
    return text


CHAINS = {"inet": _inet_chains(), "bridge": _BRIDGE}
