"""The nftables rules of a host that holds LAN addresses. No I/O.

The daemon has no raw sockets, so the kernel sends its announcements. The daemon has the kernel resolve an
address that the host itself holds, and the chains ``announcing`` rewrite that request into a gratuitous ARP
or an unsolicited neighbour advertisement.

A holder that hears another machine use the address is *silenced*: its kernel stops answering for the address
and announcing it. That needs no daemon, so a host whose daemon is down cannot compete with its successor. The
announcement must come from the address's own LAN. The silence expires, in case the successor disappears too.
"""

from meshd.core.plan.elements import Elements, SetElementKey, SetSpec, set_name_for_ip
from meshd.core.plan.rulesets import Ruleset
from meshd.features.lanaddress.election import ANNOUNCE_S
from meshd.system.kernel.host.lanaddresses import Nic

SILENCED_S = int(3 * ANNOUNCE_S)

# An announcement can come back, for example through a second NIC on the same LAN. ``own`` recognises it.
# A silenced host may still serve clients that have its MAC. Its requests for their MACs get its own address
# as the sender, because they would otherwise draw further clients to it.
_ARP = """\
	chain m_hearing {
		type filter hook input priority filter - 10; policy accept;
		iifname . arp saddr ip @m_held4 arp saddr ether != @m_own4 update @m_silenced4 { arp saddr ip }
	}

	chain m_announcing {
		type filter hook output priority filter + 10; policy accept;
		arp operation reply arp saddr ip @m_silenced4 drop
		arp saddr ip @m_silenced4 arp saddr ip set arp saddr ip map @m_sources
		arp operation request oifname . arp daddr ip @m_held4 arp daddr ip != @m_silenced4 \
arp saddr ip set arp daddr ip
	}
"""

# nft has no names for an advertisement's flags or for an option's type, and does not update the checksum
# when it writes raw fields. So the raw writes cancel out. The type adds 0x0100 to the sum, the flag Override
# 0x2000, and the option's type (from source MAC to target MAC) 0x0100. The reserved field, which receivers
# must ignore (RFC 4861, 4.4), adds the missing 0xddff. Raw fields are in chains of their own, so
# that nft also lists them as raw fields, and a saved ruleset loads and does the same.
_IP6 = """\
	chain m_hearing {
		type filter hook prerouting priority raw - 10; policy accept;
		icmpv6 type nd-neighbor-advert ip6 hoplimit 255 goto m_heard
	}

	chain m_heard {
		iifname . @th,64,128 @m_held6 ether saddr != @m_own6 update @m_silenced6 { @th,64,128 }
	}

	chain m_announcing {
		type filter hook postrouting priority srcnat + 10; policy accept;
		icmpv6 type nd-neighbor-advert goto m_advertising
		icmpv6 type nd-neighbor-solicit goto m_soliciting
	}

	chain m_advertising {
		@th,64,128 @m_silenced6 drop
	}

	chain m_soliciting {
		oifname . @th,64,128 @m_held6 @th,64,128 != @m_silenced6 \
@th,0,16 set 0x8800 @th,32,32 set 0x2000ddff @th,192,16 set 0x0201 ip6 daddr set ff02::1
	}
"""


def create_ruleset() -> Ruleset:
    """Create the tables ``arp meshd_lan`` and ``ip6 meshd_lan``."""
    sets = {
        "sources": SetSpec("arp", ("ipv4_addr",), ("ipv4_addr",))  # held address -> the host's own address
    }
    for version, family, ip in ((4, "arp", "ipv4_addr"), (6, "ip6", "@th,64,128")):
        sets[f"held{version}"] = SetSpec(family, ("ifname", ip))  # each held address, with its NIC
        sets[f"own{version}"] = SetSpec(family, ("ether_addr",))  # the MACs of the NICs that hold addresses
        sets[f"silenced{version}"] = SetSpec(family, (ip,), learned=True, timeout_s=SILENCED_S)
    return Ruleset("lan", sets, {"arp": _ARP, "ip6": _IP6}, from_records=False)


def held_address_elements(rules: Ruleset, ip: bytes, nic: Nic) -> Elements:
    """Return the set elements for an address that this host holds on ``nic``."""
    found = {
        rules.key(set_name_for_ip("held", ip), nic.name, ip): b"",
        rules.key(set_name_for_ip("own", ip), nic.mac): b"",
    }
    return found | {rules.key("sources", ip): nic.source} if len(ip) == 4 else found


def address_conflict_element(rules: Ruleset, ip: bytes) -> SetElementKey:
    """Return the set element that the kernel adds when it hears another machine use an address."""
    return rules.key(set_name_for_ip("silenced", ip), ip)
