"""The rules of the nftables tables ``inet meshd``, ``bridge meshd`` and ``ip6 meshd``.

With a non-default VXLAN port, the tables have other names (names.nft_table_name). The text is constant:
networks, endpoints, members and published ports are set elements (firewall_elements.py). A host loads only
the rules in use (pruning.py). Those marked ``with POLICY`` guard mark bits that nothing sets or trusts
without an isolation.

Every chain and set name starts with ``m_`` (elements.PREFIX), which is omitted below. The reasons, by chain:

``raw``: a packet that has a container's source address but does not arrive through one of meshd's bridges is
forged, because containers' packets leave the host masqueraded. Strict rp_filter would drop it too, but only
for IPv4. VXLAN packets are exempt, because chain ``vxlan`` checks their source. The check cannot be in a nat
chain, which sees only new connections: a forged datagram that matches an existing connection would get
through.

``loopback``: drops containers' packets to and from 127.0.0.0/8 before conntrack translates replies. This is
needed because bridges with published ports have route_localnet on.

``forward``: with br_netfilter, this hook also sees bridged frames. Frames within one network are accepted
first (``same``), unless the network isolates its endpoints. Containers may not reach other hosts' VXLAN and
gossip ports. After masquerading, their packets would have this host's address, from which other members
accept VXLAN.

``caller``, ``guarded``: an outside client may have one of those ports as its source port, and must get its
replies. The direction alone proves nothing: a container that may forward can open a connection in a member's
name, and then "reply" to it. So the first packet must have come from outside meshd's bridges. A container on
a member can open such a connection too, and keep sending once that member has forgotten the masquerading. So
no reply goes to any address of a member (``hosts4``, ``hosts6``), or into the tunnel.

``inward``: packets that are routed into a network. Connections with DNAT are accepted first, so that a
published port's packets need no further lookup.

``open``: a new connection into a network needs a published port or the operator's own DNAT. Masquerading
alone does not keep out a LAN host that adds a route. Containers with routed addresses (``--opt routed``) also
answer pings.

``closed``: an internal network can reach the host's name server, but no other service on the host. On any
network, the name server's address offers only DNS and the feeds, because other firewalls accept all traffic
to that address (plan/host/accept_rules.py). Neighbour discovery is allowed so that the name server can be
found over IPv6. It reveals only the bridge's own addresses. TCP replies are accepted because this host's
health checks need them. Port 0 is accepted because connections to an internal network's service are
redirected there if the service has no backends, so that the kernel refuses them.

``vxlan``: accepts VXLAN packets whose source address is a member's. Other packets are dropped if their VNI is
one of meshd's, and otherwise left to other programs. Encrypted networks accept packets only from the tunnel.
Their devices have IPv6 sockets, which VXLAN packets over IPv4 cannot reach. Of this host's processes, only
the daemon may send such packets to this host, as it does with ICMP errors (hosts/pathlimits.py).

``too_big``: tells the daemon of ICMP errors that lower one of the host's path MTUs, which the tunnel shares
(hosts/narrowpaths.py). The NFLOG group's number is the VXLAN port, so each cluster on a host has its own.

``prerouting``, ``output``: these run just before other programs' DNAT. If a container is on both a meshd
network and podman's bridge, podman has a rule for the same port, and at equal priority the table that was
created last would win. A neighbour's packet for 127.0.0.0/8 is not translated, so the kernel drops it.

``gated``: if the host has a firewall, only the connections that it accepts reach a published port
(services/ports/gaterules.py).

``trespass``: the kernel accepts a packet for any of the host's addresses on any interface. So this chain
labels the connections from a public interface to a private address of another one, and they skip the ports
that are published on that address. Private interfaces and VPNs, including IPsec, may carry routed clients.

``postrouting``: a container that reaches a published port on its own network through the host's address is
masqueraded. Otherwise the reply would go to it directly, untranslated. With br_netfilter, the bridge
translates the reply and the container keeps its address. clientaddress.py deals with other programs' NAT.

On a Kubernetes network, ``postrouting`` also sees the packets that kube-proxy has translated, which leave
through the host's own device. With br_netfilter they keep the pod's address, because the bridge can translate
the replies (set ``unmasqueraded``). Packets from the node itself to pods always get the node's overlay
address as their source (set ``nodes``). Otherwise they would keep a LAN address, and the backend would reply
through its own node, bypassing this node's NAT.

``uplink``: makes a published port's replies obey the operator's routing rules, such as ``from HOST_ADDRESS
lookup 100``. Such a rule normally does not match, because the kernel routes a reply while its source is still
the container's address. So a connection gets a conntrack label if its replies would leave by a different
interface than the request arrived on. The chain gives such replies the host's address before they are routed,
and NAT later writes the same address again. The chain runs late, after other programs' reverse-path filters.
For IPv4, the bridge must accept packets whose source is a host address (Link.accept_local). Containers could
abuse that, so chain ``containers`` drops such packets if they are addressed to the host.

``uplink_errors``: if such a reply exceeds the uplink's MTU, the host's ICMP error has the uplink's address as
its source, and the same routing rule would send it away from the container. So the error gets the client's
address as its source instead.

``outward``: containers with routed addresses (``routed4``, ``routed6``) are still masqueraded towards
members. Otherwise a member on the same overlay would drop their packets as forged. A call to a member from
the gossip or VXLAN port gets another source port. Otherwise it would get no reply, and conntrack would take
that member's VXLAN packets for replies and hand them to the container.

``leaving``: handles TCP segments outside their connection's window, which conntrack treats as invalid and
does not translate. Only a chain that runs after masquerading can see which packets were translated. This
extra chain costs 0.2 us per round trip. An invalid segment from a container would leave with the container's
address, so it is dropped (chain ``bare``). An invalid segment for a container is delivered to the host
instead. The host's reset would end the container's connection, so the reset is dropped. The incoming segment
is not dropped, because with asymmetric routes the host's own connections also look invalid.

``guard``: sets the mark that the network guard requires (guard.py), after other programs' chains and the
services' ``last``, but before a trace's. It leaves out the frames that br_netfilter shows to this hook,
because nothing would clear their mark. Like the host's own packets they have no input interface, but unlike
those they have an Ethernet header. If br_netfilter has translated a frame's destination and does not know the
new MAC yet, it sends the frame through the bridge device without passing this hook. So chain ``uplink`` marks
those.

``tunnelled``: stops local processes from sending VXLAN packets. The kernel's own VXLAN packets pass, because
their input interface is still the VXLAN device. Packets on a VRF device pass too, because they reach this
hook a second time with the real device. Packets that this host forwards for other machines pass, because they
have neither a local source address nor a local socket. Both tests are needed: a process can use any IPv6
source address (IPV6_FREEBIND).

Rules that every packet passes are ordered by cost. Comparisons come before set lookups (0.2 us each; entering
a chain takes 0.1 us), so a device name's prefix is tested before the set of names. A frame's source MAC and
EtherType are loaded together (elements.py). VXLAN packets go through conntrack like all others. Skipping it
would make a round trip 1 % faster, but a host firewall that accepts UDP 4789 only in state NEW would then
drop the overlay's traffic.

The kernel reads raw fields (``@nh``, ``@th``) inline, whereas a named field first needs a call that tests the
protocol. So chains ``loopback`` and ``entering`` have a raw rule that accepts the packets for which no later
rule would do anything else. A new rule there or in ``leaving`` must take that shortcut into account.
Never test two adjacent fields with ``!=`` in one rule: nft 1.0.6 merges them into a single, weaker test.
"""

import functools
from collections.abc import Mapping, Set

from meshd import config
from meshd.core.plan import clientaddress, guard, linklocal, marks, names
from meshd.core.plan.elements import SETS, Elements, SetSpec, add_element_commands, set_declarations
from meshd.core.plan.reserved_numbers import (
    ADMITTED_LABEL,
    CALLER_LABEL,
    FEED_LABEL,
    FORWARDED_QUERY,
    PATH_PROBE,
    TRESPASS_LABEL,
    UPLINK_LABEL,
)
from meshd.core.plan.tunnel import SITE
from meshd.core.state.internet import OFF_INTERNET
from meshd.model import text_ip

# The policy's mark bits that a packet still has when it leaves its network. UNMARK clears them.
_SENDER_BITS = marks.JUDGED_OUT | marks.POD_OUT
_USUAL_PORTS = (config.GOSSIP_PORT, config.VXLAN_PORT)
_BRIDGES = f'"{names.BRIDGE}*"'
_FROM_ANY_CLUSTER = f"iifname {_BRIDGES}"
"""An nft condition that matches packets from the containers of any meshd cluster on this host.

With a non-default VXLAN port, there may be a second cluster on this host. Neither cluster's containers may
reach the other's members with this host's address.
"""

_INET = """\
	chain m_raw {
		type filter hook prerouting priority raw; policy accept;
		iifname "HOSTS*" CLEAR_LABELS # with @m_own
		iifname "BRIDGES*" goto m_loopback
		udp dport VXLAN_PORT accept
		iif "lo" accept
		fib saddr oifname @m_ways drop
	}

	chain m_loopback {
		@nh,96,8 != 0x7f @nh,128,8 != 0x7f accept comment "no address in 127.0.0.0/8"
		ip daddr 127.0.0.0/8 iifname @m_bridges drop
		ip saddr 127.0.0.0/8 iifname @m_bridges drop
	}

	chain m_clamp {
		iifname @m_bridges tcp option maxseg size set rt mtu
		oifname @m_bridges tcp option maxseg size set rt mtu
	}

	chain m_forward {
		type filter hook forward priority filter; policy accept;
		iifname != "BRIDGES*" oifname != "BRIDGES*" accept
		ct status dnat CLEAR_GUARDED
		iifname . oifname @m_same accept
		tcp flags syn / syn,rst jump m_clamp
		iifname @m_internal drop
		oifname @m_internal drop
		oifname @m_bridges goto m_inward
		meta mark & SENDER_BITS != 0x00000000 oifname != "BRIDGES*" UNMARK # with POLICY
		udp dport CLOSED_UDP FROM_CONTAINERS OUTWARD goto m_guarded
		tcp dport CLOSED_TCP FROM_CONTAINERS OUTWARD goto m_guarded
	}

	chain m_caller {
		type nat hook prerouting priority -199; policy accept;
		iifname != "BRIDGES*" th sport CLOSED_UDP ct label set CALLER_LABEL
		iifname @m_public meta ipsec missing goto m_trespass # with PUBLISHED, inet _services
	}

	chain m_trespass {
		ip daddr PRIVATE4 fib daddr . iif type != local ct label set TRESPASS_LABEL
		ip6 daddr PRIVATE6 fib daddr . iif type != local ct label set TRESPASS_LABEL
	}

	chain m_guarded {
		ip daddr @m_hosts4 drop
		ip6 daddr @m_hosts6 drop
		ct direction reply ct label CALLER_LABEL oifname != "TUNNEL*" accept
		drop
	}

	chain m_inward {
		ct status dnat accept
		iifname @m_bridges goto m_open
		ct state established,related accept
		goto m_open
	}

	chain m_open {
		ct state established,related ct direction reply ip saddr @m_routed4 accept
		ct state established,related ct direction reply ip6 saddr @m_routed6 accept
		ip daddr . meta l4proto . th dport @m_open4 accept
		ip6 daddr . meta l4proto . th dport @m_open6 accept
		icmp type echo-request ip daddr @m_routed4 accept
		icmpv6 type echo-request ip6 daddr @m_routed6 accept
		drop
	}

	chain m_input {
		type filter hook input priority filter; policy accept;
		iifname "BRIDGES*" goto m_containers
		udp dport VXLAN_PORT goto m_vxlan
		icmp type destination-unreachable icmp code frag-needed goto m_too_big
		icmpv6 type packet-too-big goto m_too_big
	}

	chain m_too_big {
		limit rate 100/second log group VXLAN_PORT queue-threshold 1
	}

	chain m_containers {
		UNMARK # with POLICY
		meta nfproto ipv4 iifname @m_bridges fib saddr type local drop
		iifname @m_internal goto m_closed
		ip daddr NAME_SERVER4 goto m_closed
		ip6 daddr NAME_SERVER6 goto m_closed
		udp dport CLOSED_UDP FROM_CONTAINERS drop
		tcp dport CLOSED_TCP FROM_CONTAINERS drop
		udp dport VXLAN_PORT goto m_vxlan
	}

	chain m_closed {
		ip daddr NAME_SERVER4 meta l4proto { tcp, udp } th dport { 0, NAME_PORT } accept
		ip6 daddr NAME_SERVER6 meta l4proto { tcp, udp } th dport { 0, NAME_PORT } accept
		icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
		ip daddr NAME_SERVER4 meta l4proto tcp ct direction reply accept
		ip6 daddr NAME_SERVER6 meta l4proto tcp ct direction reply accept
		tcp dport FEED_PORT ct label FEED_LABEL accept
		drop
	}

	chain m_vxlan {
		meta mark & VOUCHING_BITS != 0x00000000 @th,96,24 @m_vnis UNVOUCH # with POLICY
		iif "lo" meta priority PATH_PROBE accept
		iif "lo" goto m_stranger
		ip saddr @m_members4 accept
		iifname "TUNNEL*" accept
		@th,96,24 @m_encrypted drop
		ip6 saddr @m_members6 accept
		goto m_stranger
	}

	chain m_stranger {
		@th,96,24 @m_vnis drop
	}

	chain m_prerouting {
		type nat hook prerouting priority dstnat - 1; policy accept;
		ip daddr 127.0.0.0/8 accept # with PUBLISHED
		iifname != "BRIDGES*" goto m_gated # with ip _gate
		fib daddr type local jump m_published # with PUBLISHED
	}

	chain m_gated {
		ct label ADMITTED_LABEL fib daddr type local jump m_published # with PUBLISHED
	}

	chain m_uplink {
		type filter hook prerouting priority 200; policy accept;
		meta mark & POD_VERDICT != 0x00000000 iifname @m_bridges jump m_unvouch # with POLICY
		meta mark & POD_REPLY != 0x00000000 iifname @m_bridges jump m_unvouch # with inet _kubeproxy
		ct status dnat iifname "BRIDGES*" fib daddr . iif oif exists SET_GUARDED
		ct status dnat goto m_translated # with UPLINKS
	}

	chain m_translated {
		ct state new iifname != "BRIDGES*" fib saddr . iif oif missing ct label set UPLINK_LABEL
		ct direction reply ct label UPLINK_LABEL ip saddr . ip saddr @m_selves4 \
ip saddr set ct original ip daddr
		ct direction reply ct label UPLINK_LABEL ip6 saddr . ip6 saddr @m_selves6 \
ip6 saddr set ct original ip6 daddr
	}

	chain m_uplink_errors {
		type filter hook output priority -110; policy accept;
		meta mark & SENDER_BITS != 0x00000000 udp dport VXLAN_PORT @th,96,24 @m_vnis UNMARK # with POLICY
		ct state related ct direction original ct label UPLINK_LABEL goto m_from_client # with UPLINKS
	}

	chain m_from_client {
		ip saddr set ct original ip saddr
		ip6 saddr set ct original ip6 saddr
	}

	chain m_output {
		type nat hook output priority -101; policy accept;
		fib daddr type local jump m_published # with PUBLISHED
	}

	chain m_published {
		ip6 daddr ::1 return
		ct label TRESPASS_LABEL goto m_any_address
		meta l4proto { tcp, udp, sctp } dnat ip to ip daddr . meta l4proto . th dport map @m_publish4
		meta l4proto { tcp, udp, sctp } dnat ip6 to ip6 daddr . meta l4proto . th dport map @m_publish6
		goto m_any_address
	}

	chain m_any_address {
		meta nfproto ipv4 meta l4proto { tcp, udp, sctp } \
dnat ip to meta l4proto . th dport map @m_everywhere4
		meta nfproto ipv6 meta l4proto { tcp, udp, sctp } \
dnat ip6 to meta l4proto . th dport map @m_everywhere6
	}

	chain m_postrouting {
		type nat hook postrouting priority srcnat; policy accept;
		oifname != @m_unmasqueraded iifname . oifname @m_same ct status dnat masquerade
		oifname @m_nodes fib saddr type local masquerade
		iifname . oifname @m_apart ct status dnat masquerade
		ip saddr . ip daddr @m_selves4 masquerade
		ip6 saddr . ip6 daddr @m_selves6 masquerade
		oifname @m_bridges ip saddr 127.0.0.0/8 masquerade
		iifname @m_bridges oifname != @m_bridges goto m_outward
	}

	chain m_outward {
		th sport CLOSED_UDP ip daddr @m_hosts4 masquerade random
		th sport CLOSED_UDP ip6 daddr @m_hosts6 masquerade random
		ip daddr @m_members4 masquerade
		ip6 daddr @m_members6 masquerade
		ip saddr @m_routed4 accept
		ip6 saddr @m_routed6 accept
		masquerade
	}

	chain m_leaving {
		type filter hook postrouting priority 99999; policy accept;
		oifname "BRIDGES*" jump m_guard
		udp dport VXLAN_PORT goto m_tunnelled
		tcp flags == rst ct state invalid fib saddr type local drop
		iifname != "BRIDGES*" accept
		ct status snat,dnat accept
		iifname @m_bridges oifname != @m_bridges goto m_bare
	}

	chain m_guard {
		iif 0 @ll,96,16 != 0x0 goto m_entering
		oifname @m_bridges SET_GUARDED
		goto m_entering
	}

	chain m_bare {
		ip saddr @m_routed4 accept
		ip6 saddr @m_routed6 accept
		drop
	}

	chain m_tunnelled {
		meta iifkind "vxlan" accept
		meta iifkind "vrf" accept
		meta oifkind "vrf" accept
		oif "lo" accept
		oifname "BRIDGES*" accept
		meta priority PATH_PROBE accept
		fib saddr type local goto m_guarded
		meta skuid >= 0 goto m_guarded
	}
"""
"""The inet table's chains, formatted as ``nft list`` 1.0.6 prints them so that a listing is easy to diff."""

_IP6 = """\
	chain m_encrypted {
		type filter hook postrouting priority raw; policy accept;
		ip6 saddr TUNNEL_SITE meta l4proto udp oifname != "TUNNEL*" drop
	}
"""
"""The firewall rule that lets encrypted networks' VXLAN packets leave only through WireGuard.

The rule runs after the last routing decision and before source NAT, so it matches even if another program has
changed the route, the destination or the port. It needs no set element. It has its own table so that IPv4
packets skip it.
"""

_BRIDGE = """\
	chain m_prerouting {
		type filter hook prerouting priority filter; policy accept;
		ether type ip6 iifname "VXLANS*" goto m_remote_ip6 # with @m_scopes
		iifname != "PORTS*" accept
		iifname . @ll,48,64 . @nh,96,32 @m_ips4 goto m_container_ip
		iifname . @ll,48,64 . @nh,64,128 @m_ips6 goto m_container_ip6
		ether type ip6 goto m_unspecified # with @m_scopes
		ether type arp goto m_container_arp
		goto m_other
	}

	chain m_forward {
		type filter hook forward priority filter; policy accept;
		meta pkttype != other iifname . oifname @m_loops meta pkttype { broadcast, multicast } drop
	}

	chain m_input {
		type filter hook input priority 300; policy accept;
		meta pkttype other accept
		ether type arp accept
		iifname @m_ports @ll,0,8 set STAMP accept
		iifname @m_own @ll,0,8 set STAMP accept
		iifname "VXLANS*" @ll,0,8 set STAMP
	}

	chain m_output {
		type filter hook output priority -300; policy accept;
		oifname "VXLANS*" CLEAR_GUARDED
		meta l4proto != tcp goto m_from_host # with @m_own
	}

	chain m_postrouting {
		type filter hook postrouting priority srcnat; policy accept;
		oifname @m_own SET_GUARDED
	}

	chain m_container_ip {
		meta l4proto != udp accept
		th sport 67 iifname != @m_dhcp drop
		th dport != 68 accept
		meta pkttype host meta length < 264 udp length < 244 accept comment "too short for DHCP"
		th dport 68 iifname != @m_dhcp drop
	}

	chain m_container_ip6 {
		meta l4proto tcp accept
		meta l4proto udp goto m_container_udp6
		icmpv6 type nd-router-advert iifname @m_advertising accept
		icmpv6 type { nd-router-advert, nd-redirect } drop
		icmpv6 type nd-neighbor-advert goto m_target
	}

	chain m_target {
		iifname . @th,64,128 @m_targets6 accept
		goto m_chosen_target
	}

	chain m_container_udp6 {
		th sport 547 iifname != @m_dhcp drop
		th dport 546 iifname != @m_dhcp drop
	}

	chain m_unspecified {
		ip6 saddr :: icmpv6 type nd-neighbor-solicit iifname . ether saddr @m_macs goto m_target
		ip6 saddr fe80::/64 iifname . ether saddr @m_macs goto m_link_local
		goto m_other
	}

	chain m_link_local {
		jump m_chosen_source
		goto m_container_ip6
	}

	chain m_container_arp {
		iifname . ether saddr != @m_macs goto m_other
		iifname . arp saddr ether != @m_macs drop
		arp saddr ip 0.0.0.0 accept
		iifname . arp saddr ip @m_targets4 accept
		drop
	}

	chain m_other {
		iifname @m_ports goto m_foreign
		iifname @m_own notrack CLEAR_GUARDED meta l4proto != tcp goto m_from_host
	}

	chain m_from_host {
		udp sport 67 udp dport 68 ether saddr @m_no_dhcp drop
		udp sport 547 udp dport 546 ether saddr @m_no_dhcp drop
		icmpv6 type nd-router-advert ether saddr @m_no_advertising drop
	}

	chain m_foreign {
		ip saddr 0.0.0.0 drop
		icmp type redirect drop
		ip daddr NAME_SERVER4 drop
		ip6 daddr NAME_SERVER6 drop
		th dport 53 meta priority set FORWARDED_QUERY
		ether type ip iifname . ether saddr @m_forwarding goto m_container_ip
		ip6 saddr { ::, fe80::/10 } drop
		icmpv6 type { nd-router-solicit, nd-router-advert, \
nd-neighbor-solicit, nd-neighbor-advert, nd-redirect } drop
		ether type ip6 iifname . ether saddr @m_forwarding goto m_container_ip6
		drop
	}
"""
"""The chains of the nftables table ``bridge meshd``, which restrict what containers may send.

An IPv4 packet costs one set lookup if it comes from a container, and none if it comes from a VXLAN device.

Frames that are neither ARP nor IP are dropped. That includes VLAN-tagged frames, whose payload would go
unchecked.

Bridges have no conntrack, so a reply to a client whose source port is 68 looks like a DHCP server's. It
passes if it is sent to the gateway and is shorter than any DHCP message, as NTP's replies are. Both lengths
count: a fragment is shorter than its datagram, and a GSO packet may understate its UDP length.

A container that is allowed to forward (chain ``foreign``) must still use its own addresses in traffic that
routers never forward: ARP, neighbour discovery, redirects, and packets with an unspecified or link-local
source. It also cannot pose as another container to the name server. linklocal.py has the chains for
link-local addresses that containers choose.

Chain ``from_host`` checks what an attached host sends, through its own port or as the gateway. That includes
the packets that it forwards. So their sources are not checked, and only a reply to a client counts as DHCP.

Chains ``input`` and ``postrouting`` label the frames for the host, as the network guard requires (guard.py).
Chain ``output`` keeps the guard's mark from the VXLAN packets, which would inherit it.

Chain ``target`` checks the target address of neighbour discovery. The check has its own chain because nft
1.0.9 and later list that field as ``icmpv6 taddr`` in a rule that also matches the ICMPv6 type, and then
refuse their own listing: a saved ruleset would not load.
"""


@functools.cache
def render(*, gossip_port: int, vxlan_port: int) -> str:
    """Return meshd's nftables tables in nft's syntax, with empty sets, for these gossip and VXLAN ports."""
    usual = vxlan_port == config.VXLAN_PORT
    placeholders = {
        "SET_GUARDED": marks.nft_set_label(marks.GUARDED, clearing=marks.ACCESS),
        "CLEAR_GUARDED": marks.clear_bits_statement(marks.GUARDED),
        "CLEAR_LABELS": marks.clear_bits_statement(marks.GUARDED | marks.JUDGED_IN),  # guard.py, barrier.py
        "STAMP": f"{guard.STAMP:#x}",
        "TUNNEL_SITE": f"{text_ip(SITE.ljust(16, bytes(1)))}/{8 * len(SITE)}",
        "CLOSED_UDP": _format_port_set({gossip_port, vxlan_port, *(() if usual else _USUAL_PORTS)}),
        "CLOSED_TCP": _format_port_set({gossip_port, *(() if usual else _USUAL_PORTS[:1])}),
        "VXLAN_PORT": str(vxlan_port),
        "POLICY": "inet _policy, inet _podpolicy, inet _kubeproxy",
        "UPLINKS": "inet _uplinks, @m_selves4, @m_selves6",
        "PUBLISHED": "@m_publish4, @m_publish6, @m_everywhere4, @m_everywhere6",
        "BRIDGES": names.BRIDGE,
        "ADMITTED_LABEL": str(ADMITTED_LABEL),
        "CALLER_LABEL": str(CALLER_LABEL),
        "UPLINK_LABEL": str(UPLINK_LABEL),
        "TRESPASS_LABEL": str(TRESPASS_LABEL),
        "PRIVATE4": _format_private_prefixes(4),
        "PRIVATE6": _format_private_prefixes(6),
        "VOUCHING_BITS": f"{clientaddress.VOUCHING_BITS:#010x}",
        "POD_VERDICT": f"{marks.POD_VERDICT:#010x}",
        "POD_REPLY": f"{marks.POD_REPLY:#010x}",
        "UNVOUCH": marks.clear_bits_statement(clientaddress.VOUCHING_BITS),
        "SENDER_BITS": f"{_SENDER_BITS:#010x}",
        "UNMARK": marks.clear_bits_statement(_SENDER_BITS),
        "FEED_PORT": str(names.FEED_PORT),
        "FEED_LABEL": str(FEED_LABEL),
        "TUNNEL": names.TUNNEL,
        "NAME_SERVER4": names.NAME_SERVERS[0],
        "NAME_SERVER6": names.NAME_SERVERS[1],
        "NAME_PORT": str(names.NAME_PORT),
        "FORWARDED_QUERY": FORWARDED_QUERY,
        "PATH_PROBE": PATH_PROBE,
        "HOSTS": names.HOST,
        "PORTS": names.VETH,
        "VXLANS": names.VXLAN,
        "FROM_CONTAINERS OUTWARD": "iifname @m_bridges"
        if usual
        else f"{_FROM_ANY_CLUSTER} oifname != {_BRIDGES}",
        "FROM_CONTAINERS": "iifname @m_bridges" if usual else _FROM_ANY_CLUSTER,
    }
    rules_by_family = {
        "inet": f"{_INET}\n{clientaddress.RULES}",
        "bridge": f"{_BRIDGE}\n{linklocal.RULES}",
        "ip6": _IP6,
    }
    table = names.nft_table_name(vxlan_port)
    text = ""
    for family, rules in rules_by_family.items():
        for placeholder, value in placeholders.items():
            rules = rules.replace(placeholder, value)
        sets = "\n".join(set_declarations(family))
        text += f"table {family} {table} {{\n{sets}\n{rules}}}\n"
    return text


def _format_port_set(numbers: Set[int]) -> str:
    listed = sorted(numbers)
    return "{ " + ", ".join(map(str, listed)) + " }" if listed[1:] else str(listed[0])


def _format_private_prefixes(version: int) -> str:
    """List the prefixes of private addresses, without those that no interface can have."""
    usable = (each for each in OFF_INTERNET if not (each.is_multicast or each.is_reserved))
    return "{ " + ", ".join(str(each) for each in usable if each.version == version) + " }"


def script_with_elements(
    text: str, elements: Elements, table: str = names.MARK, sets: Mapping[str, SetSpec] = SETS
) -> str:
    """Return the nft script that creates the tables with these elements, or "" if ``text`` is empty."""
    return text + add_element_commands(elements, table, sets) if text else ""
