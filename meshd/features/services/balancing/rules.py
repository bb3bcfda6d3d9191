"""The nftables rules of services. They never change: services and backends are set elements. No I/O.

docs/internals/dataplane.md follows a packet through them. There are two rulesets, so that a host pays only
for the hooks that it needs. A rule with ``IPV`` or the suffix ``V`` is expanded once for IPv4 and once for
IPv6.

``services``, bridge table. Conntrack must see both directions of a NATed connection, but the bridge would
deliver replies without involving the host. So the chain ``detour`` makes the host route all IP packets
between a local endpoint and a service or backend, by readdressing them to the gateway's MAC. That includes
direct connections to a backend, because other firewalls drop a connection if they see only one direction.
Other frames cost two lookups in the set ``watched``, and a backend's frames to the gateway only one. Routing
replaces a frame's source MAC. The chain ``sending`` restores it, because the receiving host identifies the
sender by that MAC.

``services``, inet table. It has only nat chains, which see just the first packet of a connection. Each port
of a service has a number of slots (hash buckets), given by the map ``sizes``. The chain ``draw`` hashes the
connection to a slot, and the map ``slots`` gives that slot's backend. The count and the slot are held in the
packet's priority, because changing its mark could change its route. A verdict map with an entry per service
would be simpler, but the kernel validates all of it at every change. The hash has a fixed seed, so
connections keep their backends even if conntrack is flushed. A connection without a backend is rejected. On
an internal network ``reject`` has no route to the client, so the connection is sent to port 0 of the name
server's address instead, where no socket can listen. poolrules.py continues these chains for port ranges,
ports that are published on an address, and affinity. The chain ``lan_address`` treats containers' calls to a
LAN address alike on its holder and on other hosts. It follows the DNS redirect, because that address may be
the containers' resolver.

``published``. The host that a client calls is the *entry host*. It forwards packets to a remote backend from
a source MAC of its own, its *entry MAC*. The backend's host tracks the connection in a separate conntrack
zone for each entry MAC. Replies must return through the entry host, whatever the route to the client is. So
the chain ``replies`` replaces each reply with a copy (``dup``) whose next hop is the service's address. That
leads into the VXLAN device, where ``sending`` addresses the copy to the entry MAC. This ruleset has an ip and
an ip6 table, because the inet family lacks ``dup``. With --host-access the copy enters the
bridge through the host's own port. It has lost the mark that lets an isolated backend's packets through the
policy barrier, so ``from_own`` records again that the reply has been judged. It does the same for the other
packets that the host routes for local endpoints, because another program may have overwritten their mark.

The copy has its zone's number as its priority while it passes other programs' firewalls. After them, ``last``
moves the number into the mark, which also survives the host's own port. Requests get the mark that
returnpath.py needs, and get it again if a mangle rule has overwritten it, as wg-quick's does. Other packets
lose that mark if such a rule happens to set it.
"""

import functools
import re

from meshd.core.plan import marks, names
from meshd.core.plan.elements import SetSpec
from meshd.core.plan.reserved_numbers import (
    ACCEPTED_OUT,
    ADMITTED_LABEL,
    CLIENT_LABEL,
    HEALTH_CHECK,
    TRESPASS_LABEL,
)
from meshd.core.plan.rulesets import OnAttach, Ruleset
from meshd.core.plan.service_devices import SERVICES_MAC, forwarding_source_mac
from meshd.features.services.balancing import poolrules
from meshd.model import HostId, text_mac

EXACT_MAX = 64  # a service with up to this many backends has one slot (hash bucket) for each
WIDE_SLOTS = 1024  # the number of hash buckets if a service has more than EXACT_MAX backends
# Stands in place of a service's number of hash buckets if the service has client affinity (poolrules.py).
AFFINITY = 0xFFFE

_VERSION = re.compile(r"(?<=[a-z])V\b")
_FAMILIES = {"4": ("ip", "ipv4_addr"), "6": ("ip6", "ipv6_addr")}

_BRIDGE = """\
	chain m_detour {
		type filter hook prerouting priority filter + 10; policy accept;
		ether saddr @m_watched jump m_from_watched
		iifname "PORTS*" ether daddr @m_watched goto m_to_watched
	}

	chain m_from_watched {
		meta pkttype host accept
		icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
		ether saddr . IPV saddr @m_targetsV goto m_from_backend
		iifname "VXLANS*" ether saddr @m_entries goto m_to_local
		ether saddr @m_own goto m_from_own
	}

	chain m_from_own {
		ether daddr SERVICES_MAC meta priority set ACCEPTED_OUT
		iifname . IPV saddr @m_macsV meta priority set ACCEPTED_OUT # with inet _policy
		goto m_sending
	}

	chain m_from_backend {
		ether daddr ENTRY_MAC ether daddr set iifname map @m_gateways meta pkttype set host accept
		goto m_to_local
	}

	chain m_to_local {
		ether daddr set ether daddr . IPV daddr map @m_localsV meta pkttype set host accept
	}

	chain m_to_watched {
		meta mark & STAYS_BRIDGED != 0 accept
		icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
		ether daddr . IPV daddr @m_targetsV \
ether daddr set ether saddr . IPV saddr map @m_localsV meta pkttype set host accept
	}

	chain m_routed {
		type filter hook output priority filter; policy accept;
		oifname "VXLANS*" meta mark & SECOND_PASS != SECOND_PASS goto m_sending
	}

	chain m_sending {
		ether daddr SERVICES_MAC ether daddr set meta mark map @m_marked meta mark set 0
		ether saddr set oifname . IPV saddr map @m_macsV accept
		ether saddr set iifname . IPV saddr map @m_macsV accept
		IPV daddr @m_remoteV ether saddr set ENTRY_MAC
		accept
	}
"""

_INET = """\
	chain m_prerouting {
		type nat hook prerouting priority dstnat - 10; policy accept;
		tcp flags & syn == 0 IPV saddr . tcp sport . IPV daddr . tcp dport @m_endedV goto m_ended
		iifname . IPV daddr @m_reachableV goto m_service
		iifname "BRIDGES*" IPV daddr @m_lanV accept
		iifname != "BRIDGES*" goto m_gated # with ip _gate
		jump m_host_port
	}

	chain m_gated {
		ct label ADMITTED_LABEL jump m_host_port
	}

	chain m_lan_address {
		type nat hook prerouting priority dstnat - 3; policy accept;
		iifname "BRIDGES*" IPV daddr @m_lanV meta l4proto . th dport @m_portsV goto m_published
	}

	chain m_output {
		type nat hook output priority -110; policy accept;
		meta priority HEALTH_CHECK meta mark set OWN_MARK
		tcp flags & syn == 0 IPV saddr . tcp sport . IPV daddr . tcp dport @m_endedV goto m_ended
		IPV daddr @m_from_hostV goto m_service
		ip6 daddr ::1 accept
		jump m_host_port
	}

	chain m_host_port {
		IPV daddr NAME_SERVERV return
		meta nfproto ipvV meta l4proto . th dport @m_portsV fib daddr type local goto m_published
	}

	chain m_service {
		meta priority ACCEPTED_OUT LABEL_OUT
		meta priority set IPV daddr . meta l4proto . th dport map @m_sizesV jump m_draw
		meta l4proto { tcp, udp } \
dnat IPV to IPV daddr . meta l4proto . th dport . meta priority map @m_slotsV
		meta priority set IPV daddr map @m_pool_sizesV jump m_draw
		meta l4proto { tcp, udp } dnat IPV to IPV daddr . meta priority map @m_pool_slotsV \
: IPV daddr . meta l4proto . th dport map @m_pool_portsV
		meta l4proto { tcp, udp } iifname @m_internal dnat IPV to NAME_SERVERV:0
		iifname @m_internal drop
		goto m_refuse
	}

	chain m_published {
		meta priority ACCEPTED_OUT LABEL_OUT
		meta nfproto ipvV meta priority set meta l4proto . th dport map @m_port_sizesV jump m_draw
		meta nfproto ipvV meta l4proto { tcp, udp } \
dnat IPV to meta l4proto . th dport . meta priority map @m_port_slotsV
		ip daddr 127.0.0.0/8 meta iiftype != loopback return
		ct label TRESPASS_LABEL meta nfproto ipvV meta l4proto . th dport @m_boundV return
		IPV daddr set IPV daddr . ct protocol . th dport map @m_entriesV goto m_entered
		meta nfproto ipvV meta l4proto . th dport @m_boundV return
		goto m_refuse
	}

	chain m_ended {
		meta l4proto tcp iifname @m_internal dnat IPV to NAME_SERVERV:0
		goto m_refuse
	}

	chain m_refuse {
		meta l4proto tcp reject with tcp reset
		reject
	}

	chain m_postrouting {
		type nat hook postrouting priority srcnat - 10; policy accept;
		ct status dnat goto m_translated
	}

	chain m_translated {
		ct original IPV daddr @m_addressesV goto m_called_service
		IPV daddr @m_backendsV meta l4proto { tcp, udp } \
meta l4proto . ct original proto-dst @m_portsV goto m_called_port
	}

	chain m_called_service {
		IPV saddr . IPV daddr @m_selvesV snat IPV to ct original IPV daddr
		snat IPV to IPV saddr
	}

	chain m_called_port {
		snat IPV to IPV saddr . IPV daddr map @m_self_sourcesV
		iifname "BRIDGES*" snat IPV to IPV saddr
		meta iifkind "bridge" accept
		ct label CLIENT_LABEL snat IPV to IPV saddr
	}
"""

_PUBLISHED = """\
	chain m_requests {
		type filter hook prerouting priority raw - 1; policy accept;
		iifname "BRIDGES*" ct original zone set ether saddr map @m_zonesV MARK_REQUEST
	}

	chain m_replies {
		type filter hook prerouting priority dstnat + 10; policy accept;
		iifname != "BRIDGES*" accept
		meta mark & ALL_BITS == REQUEST_MARK ct original zone 0 UNMARK
		ct original zone 0 accept
		ct direction reply meta priority set ct original zone map @m_labelsV meta mark set OWN_MARK \
dup to IPV saddr map @m_next_hopsV drop
		meta mark & ALL_BITS != REQUEST_MARK ether saddr @m_entriesV MARK_REQUEST
	}

	chain m_last {
		type filter hook postrouting priority 99998; policy accept;
		meta mark & BOTH_MARKS != 0 meta mark & SECOND_PASS != SECOND_PASS oifname "BRIDGES*" UNMARK \
ct state untracked meta mark set meta priority map @m_entry_marksV meta priority set 0:0
	}
"""


def services(me: HostId, on_attach: OnAttach | None = None) -> Ruleset:
    """Create the ruleset that every host with services has."""
    mac = "ether_addr"
    port = ("inet_proto", "inet_service")
    sets = {
        # The MACs whose frames need special handling: those of services, backends, --host-access endpoints,
        # and hosts that forward clients.
        "watched": SetSpec("bridge", (mac,)),
        "entries": SetSpec("bridge", (mac,)),  # source MACs of hosts that forward clients to backends
        "own": SetSpec("bridge", (mac,)),  # the MACs of this host's --host-access endpoints
        "gateways": SetSpec("bridge", ("ifname",), (mac,)),  # VXLAN device -> its network's gateway MAC
        # Maps a reply's firewall mark to the MAC of the host that the client connected to.
        "marked": SetSpec("bridge", ("mark",), (mac,)),
        "internal": SetSpec("inet", ("ifname",)),  # bridges of internal networks
    }
    for version, (_, ip) in _FAMILIES.items():
        backend = (ip, "inet_service")
        per_family = {
            "targets": SetSpec("bridge", (mac, ip)),  # the MAC and address of each service and backend
            "locals": SetSpec("bridge", (mac, ip), (mac,)),  # local endpoint's (MAC, IP) -> gateway's MAC
            # (VXLAN device or the host's own port, address of a local endpoint on that network) -> its MAC.
            # Callers from other networks must get the entry MAC instead, or their replies would be lost.
            "macs": SetSpec("bridge", ("ifname", ip), (mac,)),
            "remote": SetSpec("bridge", (ip,)),  # addresses of published services' backends on other hosts
            "addresses": SetSpec("inet", (ip,)),  # the addresses of services
            "reachable": SetSpec("inet", ("ifname", ip)),  # (network's bridge, service's address) pairs
            "from_host": SetSpec("inet", (ip,)),  # addresses of services that host processes may call
            "sizes": SetSpec("inet", (ip, *port), ("classid",)),
            "slots": SetSpec("inet", (ip, *port, "classid"), backend),
            # The client's and the called address and port of connections whose backend is gone (resets.py).
            "ended": SetSpec("inet", (ip, "inet_service", ip, "inet_service")),
            "ports": SetSpec("inet", port),  # published ports
            "lan": SetSpec("inet", (ip,)),  # the LAN addresses that this host translates for its containers
            "port_sizes": SetSpec("inet", port, ("classid",)),
            "port_slots": SetSpec("inet", (*port, "classid"), backend),
            "backends": SetSpec("inet", (ip,)),  # the addresses of published services' backends
            # Each local backend's address, twice. This matches the (source, destination) of a hairpin
            # connection, in which a backend calls its service and is itself chosen.
            "selves": SetSpec("inet", (ip, ip)),
            # If a backend reaches itself through a published port (hairpin), this maps the connection's
            # (source, destination) to the service's address, which becomes the new source.
            "self_sources": SetSpec("inet", (ip, ip), (ip,)),
        }
        sets |= {name + version: spec for name, spec in per_family.items()}
    sets |= poolrules.SETS
    bridge = _render(_BRIDGE).replace("ENTRY_MAC", text_mac(forwarding_source_mac(me)))
    return Ruleset("services", sets, {"bridge": bridge, "inet": _render_inet_chains()}, on_attach=on_attach)


def published_reply_ruleset() -> Ruleset:
    """Create the ruleset that returns a published service's replies to the host that the client called."""
    sets = {}
    for version, (family, ip) in _FAMILIES.items():
        # Maps the source MAC of a host that forwards clients here to that host's conntrack zone.
        sets[f"zones{version}"] = SetSpec(family, ("ether_addr",), ("ct zone",))
        sets[f"entries{version}"] = SetSpec(family, ("ether_addr",))  # the same MACs
        # Both map a zone's number to itself, because nft cannot assign a value to a field of another type.
        sets[f"labels{version}"] = SetSpec(family, ("ct zone",), ("classid",))
        sets[f"entry_marks{version}"] = SetSpec(family, ("classid",), ("mark",))
        sets[f"next_hops{version}"] = SetSpec(family, (ip,), (ip,))  # backend's address -> service's address
    chains = {family: _render(_PUBLISHED, version) for version, (family, _) in _FAMILIES.items()}
    return Ruleset("published", sets, chains)


@functools.cache
def _render_inet_chains() -> str:
    draws = {size: f"IPV saddr . th sport mod {size}" for size in (*range(2, EXACT_MAX + 1), WIDE_SLOTS)}
    chains = "".join(
        f"\n\tchain m_of{size} {{\n\t\tmeta priority set jhash {draw} seed 0x1\n\t}}\n"
        for size, draw in draws.items()
    )
    # An anonymous verdict map would crash an older nft (elements.rewrite_for_older_nft). The usual sizes come
    # first.
    verdicts = {1: "meta priority set 0:0 return", AFFINITY: "goto m_affinity"}
    verdicts |= {size: f"goto m_of{size}" for size in draws}
    choice = "".join(f"\t\tmeta priority 0:{size:x} {verdict}\n" for size, verdict in verdicts.items())
    draw = f"\n\tchain m_draw {{\n{choice}\t\tmeta priority set 0:0\n\t}}\n"
    return _render(_INET + poolrules.CHAINS + draw + chains)


@functools.cache
def _render(text: str, versions: str = "46") -> str:
    """Turn a template into nftables rules, and fill in the constants.

    A line with the placeholder ``IPV``, or a name that ends in ``V``, is repeated for each IP version.
    """
    lines = []
    for line in text.splitlines():
        if "IPV" not in line and not _VERSION.search(line):
            lines.append(line)
            continue
        for version in versions:
            server = names.NAME_SERVERS[version == "6"]
            one = line.replace("NAME_SERVERV:", f"[{server}]:") if version == "6" else line
            one = one.replace("NAME_SERVERV", server)
            lines.append(_VERSION.sub(version, one.replace("IPV", _FAMILIES[version][0])))
    constants = {
        "ACCEPTED_OUT": ACCEPTED_OUT,
        "LABEL_OUT": marks.nft_set_label(marks.JUDGED_OUT),  # the slot's number will replace that priority
        "ADMITTED_LABEL": str(ADMITTED_LABEL),
        "BRIDGES": names.BRIDGE,
        "PORTS": names.VETH,
        "CLIENT_LABEL": str(CLIENT_LABEL),
        "TRESPASS_LABEL": str(TRESPASS_LABEL),
        "SECOND_PASS": f"{marks.SECOND_PASS:#x}",
        "STAYS_BRIDGED": f"{marks.STAYS_BRIDGED:#x}",
        "VXLANS": names.VXLAN,
        "HEALTH_CHECK": HEALTH_CHECK,
        "OWN_MARK": f"{marks.OWN:#x}",
        "ALL_BITS": f"{marks.ALL:#x}",
        "REQUEST_MARK": f"{marks.FORWARDED_REQUEST:#x}",
        "MARK_REQUEST": f"{marks.clear_bits_statement(marks.ALL)} | {marks.FORWARDED_REQUEST:#x}",
        "BOTH_MARKS": f"{marks.OWN | marks.RETURN:#x}",
        "UNMARK": marks.clear_bits_statement(marks.OWN | marks.RETURN),
        "SERVICES_MAC": text_mac(SERVICES_MAC),
    }
    return functools.reduce(
        lambda done, word: done.replace(word, constants[word]), constants, "\n".join(lines)
    )
