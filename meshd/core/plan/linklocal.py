"""The firewall rules for IPv6 link-local addresses that containers choose themselves.

An interface normally derives its link-local address from its MAC (EUI-64), and the firewall knows that
address in advance. NetworkManager, systemd-networkd and router software pick other addresses in fe80::/64.
The rules here give each such address to the first MAC on the network that sends from it, and drop packets in
which any other MAC uses or advertises it. Addresses of the EUI-64 form can never be claimed this way, so no
container can take the default link-local address of the gateway or of another endpoint.

The kernel records the claims by itself, also from frames that arrive through the VXLAN device, so this works
while the daemon is down. The daemon only deletes the claims of endpoints that are gone.

Claims are per network. Not every kernel can match on the bridge that a port belongs to. So the map ``scopes``
gives each port its network's number, and the rules keep that number in the packet's mark while they look up
the claim.
"""

from collections.abc import Collection, Iterable, Iterator

from meshd.core.plan import names
from meshd.core.plan.elements import (
    Elements,
    SetElementKey,
    build_element,
    device_name_in_key,
    pack_map_data,
    unpack_key_fields,
)

RULES = """\
	chain m_chosen_source {
		@nh,152,16 != 0xfffe meta mark set iifname map @m_scopes goto m_claim
		drop
	}

	chain m_claim {
		meta mark . ether saddr . @nh,64,128 @m_claimants meta mark set 0x00000000 return
		meta mark . @nh,64,128 @m_claimed drop
		update @m_claim_rates { ether saddr limit rate over 6/hour burst 16 packets } drop
		add @m_claimants { meta mark . ether saddr . @nh,64,128 } \
add @m_claimed { meta mark . @nh,64,128 } meta mark set 0x00000000 return
		drop
	}

	chain m_chosen_target {
		meta mark set iifname map @m_scopes meta mark . ether saddr . @th,64,128 @m_claimants \
meta mark set 0x00000000 accept
		drop
	}

	chain m_remote_ip6 {
		ip6 saddr fe80::/64 jump m_remote_source
		icmpv6 type nd-neighbor-advert goto m_remote_target
	}

	chain m_remote_source {
		@nh,152,16 != 0xfffe meta mark set iifname map @m_scopes goto m_claim
	}

	chain m_remote_target {
		meta mark set iifname map @m_scopes meta mark . @th,64,128 @m_claimed goto m_chosen_target
		meta mark set 0x00000000
	}
"""
"""The nftables chains for link-local addresses, which are part of the table ``bridge meshd``.

``@nh,152,16`` is where EUI-64 puts ff:fe in the source address. The rate limit keeps one container from
filling the sets of claimed addresses.
"""


def address_claim_elements(port: str, bridge: str) -> Elements:
    """Return the nftables map element that lets senders behind a bridge port claim link-local addresses."""
    return {build_element("scopes", port.encode()): pack_map_data("scopes", _network_scope_id(bridge))}


def _network_scope_id(network_device: str) -> bytes:
    return bytes.fromhex(network_device[-names.NAME_HEX :])


def stale_address_reservations(
    claimants: Iterable[SetElementKey], deleted: Collection[SetElementKey], macs: Iterable[bytes]
) -> Iterator[SetElementKey]:
    """Yield the nftables set elements that reserve link-local addresses for removed endpoints and networks.

    ``deleted`` holds the set elements, and ``macs`` the MACs of the FDB entries, that were just deleted.
    """
    gone = {*macs, *(unpack_key_fields(each)[1] for each in deleted if each.set == "macs")}
    ports = (device_name_in_key(each) for each in deleted if each.set == "scopes")
    networks = {_network_scope_id(port) for port in ports if port.startswith(names.VXLAN)}
    for claimant in claimants:
        scope, mac, address = unpack_key_fields(claimant)
        if mac in gone or scope in networks:
            yield claimant
            yield build_element("claimed", scope, address)
