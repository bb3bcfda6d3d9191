"""The nftables rules of the gate, which gives a published port the verdict of the host's firewall. No I/O.

DNAT precedes the hook ``input``, so a translated packet never meets the rules that protect the host. The gate
therefore lets a connection's first packet arrive twice:

1. Chain ``arriving`` translates its destination to itself, which keeps all other DNAT rules away. The packet
   passes the hook ``input``, where every firewall judges it.
2. If they all accept it, chain ``judged`` sends a copy to the loopback device, which even a firewall for
   outgoing packets allows, and drops the packet before conntrack has stored it.
3. The copy's priority numbers the interface on which the packet arrived. Chain ``returning`` moves that
   number into the mark, now that no other program's rule can overwrite it, and sends the copy out again.
4. A tc filter for that mark moves the copy to the interface (firewall/reinjection.py). Chain ``returned``
   clears the mark before other programs set theirs, and ``arriving`` labels the connection as admitted.

While these tables are wanted, meshd's DNAT rules require that label. So a missing table or filter closes a
port. Packets from the host itself and from meshd's containers need no label.

``judged`` is a filter chain, because all nat chains run at priority 100, and a firewall's may run later. It
has the last priority before conntrack stores an IPv6 connection. It never copies a copy, which could loop.
``returned`` is one too, because a nat chain would miss the copies of the other datagrams in a first burst.

``dup`` sets IPv4's DF flag, so a datagram that is too large for the network would be lost. ``returning``
clears the flag again, which Linux 7 allows only in a netdev chain.
"""

from meshd.core.plan import names
from meshd.core.plan.elements import SetSpec
from meshd.core.plan.reserved_numbers import (
    ADMITTED,
    ADMITTED_LABEL,
    GATE_COPY,
    GATE_MAY_FRAGMENT,
    JUDGING_LABEL,
)

_FAMILIES = {4: ("ip", "ipv4_addr", "127.0.0.1"), 6: ("ip6", "ipv6_addr", "::1")}
_CHAINS = """\
	chain m_returned {{
		type filter hook prerouting priority -10000; policy accept;
		meta priority {admitted} meta mark & 0xfffff800 == {copy_mark:#x} meta mark set 0
	}}

	chain m_arriving {{
		type nat hook prerouting priority -198; policy accept;
		meta priority {admitted} meta priority set 0:0 ct label set {admitted_label} accept
		iifname "{bridges}*" iifname != @m_lookalikes{version} accept
		{family} daddr . ct protocol . th dport @m_endpoint_ports{version} goto m_published
		{family} daddr . ct protocol . th dport @m_service_ports{version} goto m_published
	}}

	chain m_published {{
		fib daddr type local ct label set {judging_label} dnat to {family} daddr
	}}

	chain m_judged {{
		type filter hook input priority 2147483645; policy accept;
		ct label {judging_label} goto m_return
	}}

	chain m_return {{
		meta priority != {admitted} meta priority set iifname map @m_numbers{version} goto m_copy
		drop
	}}

	chain m_copy {{
		meta mark set {copy_mark:#x}
{may_fragment}\
		dup to {loopback} device "lo" drop
	}}
"""
_MAY_FRAGMENT = f"\t\tip frag-off & 0x4000 == 0 meta mark set {GATE_COPY | GATE_MAY_FRAGMENT:#x}\n"
_NETDEV = f"""\
	chain m_loopback {{
		type filter hook ingress device "lo" priority -500; policy accept;
		meta priority != 0:0 meta priority @m_copies goto m_returning
	}}

	chain m_returning {{
		meta mark & {GATE_MAY_FRAGMENT:#x} != 0 ip frag-off set ip frag-off & 0xbfff
		meta mark set meta priority map @m_marks meta priority set {ADMITTED} fwd to "lo"
	}}
"""


def _render_chains(version: int) -> str:
    family, _, loopback = _FAMILIES[version]
    return _CHAINS.format(
        version=version,
        family=family,
        loopback=loopback,
        bridges=names.BRIDGE,
        admitted=ADMITTED,
        admitted_label=ADMITTED_LABEL,
        judging_label=JUDGING_LABEL,
        copy_mark=GATE_COPY,
        may_fragment=_MAY_FRAGMENT if version == 4 else "",
    )


def _declare_sets() -> dict[str, SetSpec]:
    sets = {
        "copies": SetSpec("netdev", ("classid",)),  # the interfaces' numbers
        "marks": SetSpec("netdev", ("classid",), ("mark",)),  # maps each to itself, in the other type
    }
    for version, (family, address, _) in _FAMILIES.items():
        # The ranges in one set must not overlap, but an endpoint's and a service's can.
        ports = SetSpec(family, (address, "inet_proto", "inet_service"), interval=True)
        sets |= {f"endpoint_ports{version}": ports, f"service_ports{version}": ports}
        sets[f"numbers{version}"] = SetSpec(family, ("ifname",), ("classid",))
        sets[f"lookalikes{version}"] = SetSpec(family, ("ifname",))  # foreign devices named like bridges
    return sets


SETS = _declare_sets()
CHAINS = {"ip": _render_chains(4), "ip6": _render_chains(6), "netdev": _NETDEV}
