"""The constant rules of the nftables table ``bridge meshd_policy``. docs/dataplane.md explains the design.

Packets are judged at the isolated endpoint's own bridge port, without conntrack. "in" means towards the
endpoint and "out" away from it. In this package a *peer* is the other end of a flow, not another host. Each
paragraph below begins with the names of the chains that it describes, without their prefix ``m_``.

``sent``, ``bridged``, ``delivered``: the base chains. ``sent`` runs before any address translation, and the
other two run after the host has routed a packet, so the rules see the addresses that the container sees. A
bridge port that is not isolated costs one lookup.

``stray``: drops the traffic of an isolated endpoint whose bridge port has been renamed, and so is in no set.

``requests``: peers with the same rights form a numbered *class* (classes.py). A peer is in up to three
classes: one for its names and labels (map ``who``), one for its address range (map ``ranges``), and the class
of all peers. For each class, the chain ``request`` looks up (bridge port, class, protocol, destination port).
The class number is held in the packet's priority, because services and other programs use the firewall mark.
A veth clears the priority, so a container cannot choose its class.

``reply``: a reply passes if the flow that it answers is still allowed. UDP flows are remembered in the set
``flows``. TCP needs no entry per connection: a segment without SYN is a reply if it goes to one of the
container's client ports, or comes from one of its server ports. Ports from 32768 up count as client ports,
and lower ones as server ports. The chain ``roles`` watches handshakes, and records the exceptions in the sets
``serving`` and ``calling``.

``unseen``: handles connections that were opened before the endpoint was isolated or the table existed, so
that ``roles`` missed the handshake. If both TCP ports are 32768 or higher, and a rule lets the peer connect
to the container's port, that port is recorded as a server port.

``translated``: a container may send UDP to a published port that leads back into its own network. With
br_netfilter, the reply then passes these chains before NAT has restored its source address. So the flow is
remembered under its translated address too. Likewise, when a backend calls its own service, the request
passes these chains before SNAT. So ``datagram`` looks the reply up under the backend's own address.
"""

from string import Template

from meshd.plan import names
from meshd.plan.elements import SetSpec

FAMILY = "bridge"
IN, OUT = "in", "out"

ALL_PEERS = {4: 4, 6: 6}
"""By IP version: the number that stands for "any remote address" (selector "*") in the nftables sets."""
OUTCOMES = {(IN, False): 1, (IN, True): 2, (OUT, False): 3, (OUT, True): 5}
"""By (direction, audit mode): the key of the nftables set element that counts such denied packets."""
OVERFLOW = 7
"""The key of the nftables set element that counts the flows which did not fit into a full set."""
FIRST_CLASS = 0x10000
"""The lowest number that can identify a class of peers (remote ends that the policy treats alike).

Lower numbers are reserved for constants such as ALL_PEERS and OUTCOMES.
"""

BLOCK_PORTS = 256  # a long TCP or UDP port range takes one set element per aligned block of this size
FIRST_CLIENT_PORT = 32768  # the start of Linux's default ip_local_port_range
FLOW_S = 180
FLOWS_MAX = 262_144  # limit on the UDP flows that the kernel remembers, per direction and IP version
ROLES_MAX = 262_144
DENIED_S = 3600
DENIED_MAX = 16_384  # size limit of each nftables set that records denied flows

_PORT, _CLASS, _PROTOCOL, _NUMBER = "ifname", "classid", "inet_proto", "inet_service"
_ADDRESSES = {4: "ipv4_addr", 6: "ipv6_addr"}


def _set(*key: str) -> SetSpec:
    return SetSpec(FAMILY, key)


def _sets() -> dict[str, SetSpec]:
    roles = _set(_PORT, _NUMBER)._replace(learned=True, size=ROLES_MAX)
    sets = {
        "watched": _set(_PORT),  # the bridge ports of all isolated endpoints
        "macs": _set("ether_addr"),  # the MACs of the endpoints that are isolated and not merely audited
        # (bridge port, class of remote ends) pairs between which a policy rule allows some traffic.
        "related": _set(_PORT, _CLASS),
        "serving": roles,
        "calling": roles,
        "totals": _set(_CLASS)._replace(learned=True, counted=True, size=16),
    }
    for way in (IN, OUT):
        sets |= {
            f"isolated_{way}": _set(_PORT),  # bridge ports isolated in this direction, even if in audit mode
            f"enforced_{way}": _set(_PORT),
            f"ports_{way}": _set(_PORT, _CLASS, _PROTOCOL, _NUMBER),
            f"blocks_{way}": _set(_PORT, _CLASS, _PROTOCOL, _NUMBER),
            f"pings_{way}": _set(_PORT, _CLASS),
            f"all_{way}": _set(_PORT, _CLASS),
        }
    for version, address in _ADDRESSES.items():
        denied = {"learned": True, "counted": True, "timeout_s": DENIED_S, "size": DENIED_MAX}
        flows = _set(_PORT, address, _NUMBER, _NUMBER)._replace(
            learned=True, timeout_s=FLOW_S, size=FLOWS_MAX
        )
        sets |= {
            # The IP addresses of the endpoints that are isolated and not merely audited.
            f"addresses{version}": _set(address),
            f"resolvers{version}": _set(address),
            f"checkers{version}": _set(address),  # the sources of health checks
            f"services{version}": _set(address),
            f"who{version}": SetSpec(FAMILY, (address,), (_CLASS,)),
            # Maps (the endpoint's subnet, a range of remote addresses) to a class number. A class is a group
            # of remote addresses that the policy treats alike.
            f"ranges{version}": SetSpec(FAMILY, (address, address), (_CLASS,), interval=True),
            # Allowed UDP flows: (bridge port, remote address, endpoint's UDP port, remote UDP port).
            f"flows_{IN}{version}": flows,
            f"flows_{OUT}{version}": flows,
            f"denied{version}": _set(_PORT, _CLASS, address, _PROTOCOL, _NUMBER)._replace(**denied),  # type: ignore[arg-type]
            f"denied_portless{version}": _set(_PORT, _CLASS, address, _PROTOCOL)._replace(**denied),  # type: ignore[arg-type]
        }
    return sets


SETS = _sets()

_HOOKS = Template("""
	chain m_sent {
		type filter hook prerouting priority filter - 20; policy accept;
		iifname "$vxlans*" accept
		iifname @m_watched goto m_out
		iifname != "$veths*" ether saddr @m_macs drop
	}

	chain m_bridged {
		type filter hook forward priority filter + 20; policy accept;
		meta l4proto udp iifname "$veths*" iifname @m_watched jump m_translated
		oifname "$vxlans*" accept
		oifname @m_watched goto m_in
		oifname != "$veths*" goto m_stray
	}

	chain m_delivered {
		type filter hook output priority filter + 20; policy accept;
		oifname @m_watched goto m_in
		oifname != "$veths*" goto m_stray
	}

	chain m_stray {
		ip daddr @m_addresses4 drop
		ip6 daddr @m_addresses6 drop
	}

	chain m_translated {
		udp dport 53 return
		iifname . ip daddr . udp sport . udp dport != @m_flows_in4 \
update @m_flows_out4 { iifname . ip daddr . udp sport . udp dport }
		iifname . ip6 daddr . udp sport . udp dport != @m_flows_in6 \
update @m_flows_out6 { iifname . ip6 daddr . udp sport . udp dport }
	}

	chain m_in {
		meta priority $health accept
		meta protocol ip goto m_in4
		meta protocol ip6 goto m_in6
		meta protocol != arp oifname @m_enforced_in drop
	}

	chain m_out {
		tcp flags & syn == syn jump m_roles
		meta l4proto != udp iifname != @m_isolated_out accept
		meta protocol ip goto m_out4
		meta protocol ip6 goto m_out6
		meta protocol != arp iifname @m_enforced_out drop
	}

	chain m_roles {
		tcp flags & ack == ack goto m_server
		tcp sport >= $client delete @m_serving { iifname . tcp sport }
		tcp sport >= $client return
		add @m_calling { iifname . tcp sport } return
		goto m_overflow
	}

	chain m_server {
		tcp sport < $client delete @m_calling { iifname . tcp sport }
		tcp sport < $client return
		add @m_serving { iifname . tcp sport } return
		goto m_overflow
	}

	chain m_overflow {
		meta priority set 0:$overflow update @m_totals { meta priority }
		meta priority set 0:0
	}
""")

_DIRECTION = Template("""
	chain m_$here {
		tcp $own_port >= $client tcp $peer_port >= $client tcp flags & syn == 0 \
$device . tcp $own_port != @m_serving jump m_unseen_$here
		$not_syn $usual_reply goto m_reply_$here
		meta l4proto udp jump m_datagram_$here
		jump m_requests_$here
		$device != @m_isolated_$way goto m_allow_$here
		$not_syn $unusual_reply goto m_reply_$here
		$icmp type echo-reply goto m_reply_$here
		jump m_exempt_$here
		jump m_count_$way
		meta l4proto $ported update @m_denied$v { $device . $cls . $peer . meta l4proto . th dport }
		meta l4proto != $ported update @m_denied_portless$v { $device . $cls . $peer . meta l4proto }
		$device @m_enforced_$way drop
		goto m_allow_$here
	}

	chain m_unseen_$here {
		$cls set $peer map @m_who$v jump m_named_$here
		$cls set 0:$all jump m_named_$here
		$cls set $own . $peer map @m_ranges$v jump m_named_$here
		$cls set 0:0
	}

	chain m_named_$here {
		$device . $cls . meta l4proto . th $own_port @m_ports_in add @m_serving { $device . tcp $own_port }
	}

	chain m_datagram_$here {
		udp dport 53 $ip daddr @m_resolvers$v accept
		udp sport 53 $ip saddr @m_resolvers$v accept
		$flow @m_flows_$back$v goto m_reply_$here
		$to_itself
	}

	chain m_requests_$here {
		$cls set $peer map @m_who$v jump m_request_$here
		$peer @m_services$v return
		$cls set 0:$all jump m_request_$here
		$cls set $own . $peer map @m_ranges$v jump m_request_$here
	}

	chain m_request_$here {
		$device . $cls . meta l4proto . th dport @m_ports_$way goto m_allow_$here
		$device . $cls @m_all_$way goto m_allow_$here
		$device . $cls . meta l4proto . th dport & $block @m_blocks_$way goto m_allow_$here
		$icmp type echo-request $device . $cls @m_pings_$way goto m_allow_$here
	}

	chain m_allow_$here {
		$cls set 0:0
		meta l4proto != udp accept
		update @m_flows_$way$v { $flow } accept
		jump m_overflow
		accept
	}

	chain m_reply_$here {
		$device != @m_enforced_$back goto m_answer_$here
		$device != @m_isolated_$way goto m_answer_$here
		$cls set $peer map @m_who$v jump m_asked_$here
		$peer != @m_services$v $cls set 0:$all jump m_asked_$here
		$peer != @m_services$v $cls set $own . $peer map @m_ranges$v jump m_asked_$here
		jump m_requests_$here
		jump m_exempt_$here
		$checked
		jump m_count_$way
		$device @m_enforced_$way drop
		goto m_answer_$here
	}

	chain m_asked_$here {
		$device . $cls . meta l4proto . th sport @m_ports_$back goto m_answer_$here
		$device . $cls @m_all_$back goto m_answer_$here
		$device . $cls . meta l4proto . th sport & $block @m_blocks_$back goto m_answer_$here
		$icmp type echo-reply $device . $cls @m_pings_$back goto m_answer_$here
	}

	chain m_answer_$here {
		meta l4proto udp update @m_flows_$back$v { $flow }
		$cls set 0:0 accept
	}

	chain m_exempt_$here {
		$cls set 0:0
		tcp dport 53 $ip daddr @m_resolvers$v accept
		$not_syn tcp sport 53 $ip saddr @m_resolvers$v accept
		$exempt
		$icmp type $errors $accessory
		$later_fragment $accessory
	}
""")

_COUNT = Template("""
	chain m_count_$way {
		$cls set 0:$audited
		$device @m_enforced_$way $cls set 0:$dropped
		update @m_totals { $cls }
	}
""")

_ACCESSORY = Template("""
	chain m_accessory$v {
		iifname != @m_enforced_in accept
		$cls set $peer map @m_who$v iifname . $cls @m_related $cls set 0:0 accept
		$cls set 0:$all iifname . $cls @m_related $cls set 0:0 accept
		$cls set $own . $peer map @m_ranges$v iifname . $cls @m_related $cls set 0:0 accept
	}
""")
"""The chain for ICMP errors and non-first IP fragments, which have no port numbers.

Such a packet passes if any policy rule connects its two ends.
"""

_DISCOVERY = (
    "icmpv6 type { nd-router-solicit, nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert, "
    "nd-redirect, mld-listener-query, mld-listener-report, mld-listener-done, mld2-listener-report } accept"
)
_VERSIONS = {
    4: {
        "ip": "ip",
        "icmp": "icmp",
        "errors": "{ destination-unreachable, redirect, time-exceeded, parameter-problem }",
        "later_fragment": "ip frag-off & 0x1fff != 0",
    },
    6: {
        "ip": "ip6",
        "icmp": "icmpv6",
        "errors": "{ destination-unreachable, packet-too-big, time-exceeded, parameter-problem }",
        "later_fragment": "frag frag-off != 0",
    },
}
_NOT_SYN = "tcp flags & (syn | ack) != syn"


def _direction(way: str, version: int) -> str:
    """Return the text of the nftables chains for one direction (IN or OUT) and IP version."""
    words, inbound = _VERSIONS[version], way == IN
    device, own, peer = ("oifname", "daddr", "saddr") if inbound else ("iifname", "saddr", "daddr")
    own_port, peer_port = ("dport", "sport") if inbound else ("sport", "dport")
    own, peer = f"{words['ip']} {own}", f"{words['ip']} {peer}"
    high, low = (
        f"tcp {own_port} {test} {FIRST_CLIENT_PORT} {device} . tcp {own_port}" for test in (">=", "<")
    )
    exempt = ["ip protocol igmp accept" if version == 4 else _DISCOVERY]
    if inbound:
        exempt.append(f"{peer} {names.NAME_SERVERS[version == 6]} accept")
    own_call = f"{peer} @m_services{version} iifname . {own} . udp sport . udp dport"
    words = words | {
        "v": str(version),
        "way": way,
        "back": OUT if inbound else IN,
        "here": f"{way}{version}",
        "device": device,
        "own": own,
        "peer": peer,
        "own_port": own_port,
        "peer_port": peer_port,
        "client": str(FIRST_CLIENT_PORT),
        "cls": "meta priority",
        "all": f"{ALL_PEERS[version]:x}",
        "block": str(0x10000 - BLOCK_PORTS),
        "flow": f"{device} . {peer} . udp {own_port} . udp {peer_port}",
        "ported": "{ tcp, udp, sctp }",
        "not_syn": _NOT_SYN,
        "usual_reply": f"{high} != @m_serving" if inbound else f"{low} != @m_calling",
        "unusual_reply": f"{low} @m_calling" if inbound else f"{high} @m_serving",
        "exempt": "\n\t\t".join(exempt),
        "to_itself": "" if inbound else f"{own_call} @m_flows_in{version} goto m_reply_out{version}",
        "checked": "" if inbound else f"meta l4proto tcp {peer} @m_checkers{version} accept",
        "accessory": "accept" if inbound else f"jump m_accessory{version}",
    }
    return _DIRECTION.substitute(words) + ("" if inbound else _ACCESSORY.substitute(words))


def _chains() -> str:
    text = _HOOKS.substitute(
        vxlans=names.VXLAN,
        veths=names.VETH,
        health=names.HEALTH_CHECK,
        client=FIRST_CLIENT_PORT,
        overflow=OVERFLOW,
    )
    for way, device in ((IN, "oifname"), (OUT, "iifname")):
        numbers = {"audited": OUTCOMES[way, True], "dropped": OUTCOMES[way, False]}
        text += _COUNT.substitute(numbers, way=way, device=device, cls="meta priority")
        text += "".join(_direction(way, version) for version in _VERSIONS)
    return text


CHAINS = _chains()
