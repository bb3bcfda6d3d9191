"""Turns networks, endpoints and members into the set elements that the rules in firewall.py look up."""

import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set

from meshd.core.plan import linklocal, names
from meshd.core.plan.elements import (
    FIELD_BYTES,
    Elements,
    SetElementKey,
    build_element,
    pack_map_data,
    set_name_for_ip,
    virtual_ip_element,
)
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.plan.objects import Link
from meshd.core.plan.publish import PublishedPortRange, parse_skipping_unknown
from meshd.core.state.families import has_ipv6
from meshd.core.state.networks.allowed import ADVERTISING, DHCP, FORWARDING
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.core.state.networks.request import option_value
from meshd.model import Endpoint, HostFacts, HostId, Network

VNI_BYTES = 3
LINK_LOCAL = bytes.fromhex("fe80000000000000")

_PORT = struct.Struct("!H2x")
"""Packs a TCP or UDP port as the last field of an nftables set element's key or data.

For a range of ports, the preceding fields then have to be packed only once.
"""

FRAME_TYPE = {4: b"\x08\x00", 16: b"\x86\xdd"}
"""Maps an IP address's length in bytes to its EtherType, which the rules match along with the source MAC."""


_SERVER_SETS = {ADVERTISING: "advertising", DHCP: "dhcp"}
_CLOSED = Network("closed", "bridge", (), internal=True)


def network_elements(bridge: str, network: Network, also: Sequence[str] = ()) -> Elements:
    """Return the nftables set elements of a network that has a bridge on this host.

    ``also`` names the network's --host-access device, if any. The host routes packets into the network
    through that device instead of the bridge.
    """
    devices = [name.encode() for name in (bridge, *also)]
    elements = {build_element(name, device): b"" for name in ("bridges", "ways") for device in devices}
    pair_set = "apart" if isolates_ports(network) else "same"
    elements |= {build_element(pair_set, one, other): b"" for one in devices for other in devices}
    if network.internal:
        elements |= {build_element("internal", name): b"" for name in devices}
    if network.driver == "overlay":
        vni = network.vni.to_bytes(VNI_BYTES, "big")
        elements[build_element("vnis", vni)] = b""
        if has_ipv6(network):
            elements |= linklocal.address_claim_elements(
                names.VXLAN + bridge.removeprefix(names.BRIDGE), bridge
            )
        if is_encrypted(network):
            elements[build_element("encrypted", vni)] = b""
    return elements


def kubernetes_node_elements(host_device: str, *, bridge_netfilter: bool) -> Elements:
    """Return the nftables set elements for the device that connects the host to a Kubernetes network."""
    sets = ("nodes", "unmasqueraded") if bridge_netfilter else ("nodes",)
    return {build_element(name, host_device.encode()): b"" for name in sets}


def unknown_network_isolation_elements(links: Iterable[Link]) -> Elements:
    """Return nftables set elements that isolate a network with unknown settings, like an internal one."""
    elements: Elements = {}
    for link in links:
        if link.kind == "bridge":
            elements |= network_elements(link.name, _CLOSED)
        elif link.vxlan is not None:
            elements[build_element("vnis", link.vxlan.vni.to_bytes(VNI_BYTES, "big"))] = b""
    return elements


def isolates_ports(network: Network) -> bool:
    """Return whether a network's endpoints may reach only the gateway and beyond, and not each other.

    The bridge forwards nothing between isolated ports. Packets that the gateway would route back into the
    network are dropped (set ``apart``), unless they go to a published port. With br_netfilter, even a
    neighbour's published port is unreachable, because the bridge does the translation.
    """
    return network.driver == "bridge" and option_value(network.options, "isolate-ports") == "yes"


def allowed_source_elements(
    host_if: str, endpoint: Endpoint, also: Sequence[bytes] = (), allowed: Set[str] = frozenset()
) -> Elements:
    """Return the nftables set elements that let a local endpoint send from its MAC and IP addresses.

    Those include the IPv6 link-local address that is derived from the MAC.

    ``also`` holds the network's virtual addresses, which any endpoint may use. ``allowed`` holds the
    endpoint's extra permissions (state/networks/allowed.py).
    """
    name = host_if.encode()
    mac = endpoint.mac
    elements = {build_element("ports", name): b"", build_element("macs", name, mac): b""}
    ips = [ip for ip in (*endpoint.ips, *also) if len(ip) == 4]
    if any(len(ip) == 16 for ip in endpoint.ips):
        elements |= linklocal.address_claim_elements(host_if, names.bridge(endpoint.network))
        ips += [ip for ip in (*endpoint.ips, *also, link_local_from_mac(mac)) if len(ip) == 16]
    for ip in ips:
        elements[build_element(set_name_for_ip("ips", ip), name, mac + FRAME_TYPE[len(ip)], ip)] = b""
        elements[build_element(set_name_for_ip("targets", ip), name, ip)] = b""
    if kind_of(endpoint) is EndpointKind.GUEST:
        elements[build_element("guests", name)] = b""
    if FORWARDING in allowed:
        elements[build_element("forwarding", name, mac)] = b""
    for permission, set_name in _SERVER_SETS.items():
        if permission in allowed:
            elements[build_element(set_name, name)] = b""
    return elements


def hairpin_elements(host_if: str, endpoint: Endpoint) -> Elements:
    """Return the nftables set elements that let an endpoint reach its own published ports under br_netfilter.

    The bridge translates such packets and sends them back out of the same bridge port (Port.hairpin). The
    endpoint would reject packets from its own address, so postrouting masquerades those whose source equals
    their destination (``selves4``). Broadcast and multicast frames are not sent back (``loops``), because
    duplicate address detection would receive its own probes.
    """
    name = host_if.encode()
    selves = {build_element(set_name_for_ip("selves", ip), ip, ip): b"" for ip in endpoint.ips}
    return {build_element("loops", name, name): b"", **selves}


def host_access_port_elements(host_if: str, endpoint: Endpoint, allowed: Set[str]) -> Elements:
    """Return the nftables set elements for the bridge port of this host's --host-access endpoint.

    The port's source addresses are not filtered, because the host also forwards packets through it. Conntrack
    has already seen those packets in the host's stack, so br_netfilter must not track them again. The
    elements with the host's addresses serve only to tell stale_flows.py that the addresses are in use.
    """
    name = host_if.encode()
    own = {build_element(set_name_for_ip("targets", ip), name, ip): b"" for ip in endpoint.ips}
    for permission in _SERVER_SETS.keys() - allowed:
        macs = (endpoint.mac, names.gateway_mac(endpoint.network))
        own |= {build_element(f"no_{_SERVER_SETS[permission]}", mac): b"" for mac in macs}
    return {build_element("own", name): b"", **own}


def vip_elements(vips: Iterable[bytes]) -> Elements:
    """Return the nftables set elements that mark packed addresses as virtual: no endpoint owns them."""
    return {virtual_ip_element(ip): b"" for ip in vips}


def link_local_from_mac(mac: bytes) -> bytes:
    """Return the packed link-local address that an interface derives from this MAC (RFC 4291, appendix A)."""
    return LINK_LOCAL + bytes((mac[0] ^ 2,)) + mac[1:3] + b"\xff\xfe" + mac[3:]


def published_port_elements(endpoint: Endpoint) -> Elements:
    """Return the DNAT map elements for an endpoint's published ports."""
    elements: Elements = {}
    for publication in parse_skipping_unknown(endpoint.published):
        for ip in endpoint.ips:
            elements.update(_dnat_elements(publication, ip))
    return elements


def _dnat_elements(publication: PublishedPortRange, ip: bytes) -> Iterator[tuple[SetElementKey, bytes]]:
    family = 4 if len(ip) == 4 else 6
    if publication.family not in (0, family):
        return
    protocol = bytes((publication.protocol,))
    port_0 = bytes(2)
    if publication.address is None:
        template = build_element(f"everywhere{family}", protocol, port_0)
    else:
        template = build_element(f"publish{family}", publication.address, protocol, port_0)
    key = template.key[:-FIELD_BYTES]
    value = pack_map_data(template.set, ip, port_0)[:-FIELD_BYTES]
    for host_port, port in publication.ports():
        yield SetElementKey(template.set, key + _PORT.pack(host_port)), value + _PORT.pack(port)


def no_masquerade_elements(endpoint: Endpoint, families: Set[int]) -> Elements:
    """Return the nftables set elements that exempt an endpoint from masquerading (``--opt routed``).

    ``families`` holds the lengths, in bytes, of the addresses that are routed. The endpoint's published ports
    are also opened on those addresses, except for ports published on one specific host address.
    """
    ips = [ip for ip in endpoint.ips if len(ip) in families]
    elements: Elements = {build_element(set_name_for_ip("routed", ip), ip): b"" for ip in ips}
    if not ips:
        return elements
    for publication in parse_skipping_unknown(endpoint.published):
        for ip in ips:
            if publication.address is None and (4 if len(ip) == 4 else 6) in publication.families():
                name = set_name_for_ip("open", ip)
                protocol = bytes((publication.protocol,))
                key = build_element(name, ip, protocol, bytes(2)).key[:-FIELD_BYTES]
                for _, port in publication.ports():
                    elements[SetElementKey(name, key + _PORT.pack(port))] = b""
    return elements


def public_interface_elements(interfaces: Iterable[str]) -> Elements:
    """Return the nftables set elements that close the ports on private addresses to these interfaces."""
    return {build_element("public", name.encode(errors="surrogateescape")): b"" for name in interfaces}


def member_vtep_elements(vteps: Iterable[bytes]) -> Elements:
    """Return the nftables set elements that accept VXLAN packets from these packed VTEP addresses."""
    return {build_element(set_name_for_ip("members", vtep), vtep): b"" for vtep in vteps}


def host_address_elements(hosts: Mapping[HostId, HostFacts], me: HostId) -> Elements:
    """Return the nftables set elements for all addresses at which these hosts may take gossip or VXLAN.

    This host's further addresses are left out, because packets to them never leave the host.
    """
    return {
        build_element(set_name_for_ip("hosts", ip), ip): b""
        for id_, host in hosts.items()
        for ip in ((host.vtep,) if id_ == me else (host.vtep, *host.addresses, *host.nic_addresses))
    }
