"""Computes the desired state of this host's kernel from a View.

This module must not depend on the kernel's actual state, or on when changes are applied.

An overlay network is programmed only on hosts where it has a local endpoint, or on all hosts if it has a
published service. A ``bridge`` network is always programmed.

If a network gives containers no default route, its bridge gets the addresses of meshd's name server, so that
they can still reach it. An internal network's bridge has no gateway address. The host's route into an
internal network is in a separate routing table. Only DNS answers and the network's own services use that
table, so no other traffic from this host can enter.
"""

import ipaddress
from collections.abc import Iterable, Iterator, Mapping
from typing import cast

import msgspec

from meshd import config
from meshd.core.plan import firewall, firewall_elements, lanroutes, names, objects, tunnel
from meshd.core.plan.changes import set_operations
from meshd.core.plan.elements import Elements
from meshd.core.plan.host.bridges import desired_bridge_link
from meshd.core.plan.network_state import (
    DesiredNetworkState,
    add_all_remote_endpoints,
    add_local_endpoint,
    add_service,
    add_service_macs,
)
from meshd.core.plan.reserved_numbers import NAME_TABLE
from meshd.core.plan.service_devices import SERVICES_MAC
from meshd.core.plan.source_routing import has_default_route
from meshd.core.plan.view import View
from meshd.core.state.addresses.layout import Prefix
from meshd.core.state.networks import routed, vips
from meshd.core.state.networks.allowed import effective_permissions
from meshd.core.state.networks.encrypted import is_encrypted, overlay_overhead
from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.core.state.networks.lan import is_ipvlan_l3, mode_of, shares_parents_mac
from meshd.model import HOST_NETNS, Endpoint, EndpointId, Network, NetworkId

Members = dict[EndpointId, Endpoint]
"""A network's endpoints on all hosts."""

BRIDGED_DRIVERS = ("overlay", "bridge")
"""The drivers for which meshd creates a bridge. The others have only their endpoints' devices."""

VXLAN_PORT = objects.BridgePortFlags(
    learning=False, flood=False, mcast_flood=False, bcast_flood=False, neigh_suppress=True, locked=True
)
"""The flags of the VXLAN device's bridge port.

The bridge answers ARP and neighbour discovery from its neighbour entries, so neither is sent to other hosts.
The port is locked: it drops frames from a MAC that no record places on another host. Linux before 5.18 has no
locked ports and accepts such frames.
"""

VXLAN_PORT_FOR_ALL = objects.BridgePortFlags(learning=False, flood=False, neigh_suppress=True, locked=True)
"""The flags of the VXLAN device's bridge port on a network with ``--broadcast``.

Broadcast and multicast frames are forwarded. Unknown unicast, and ARP that the bridge can answer, are not.
"""

VXLAN_PORT_WITH_VIPS = objects.BridgePortFlags(learning=False, flood=False, neigh_suppress=False, locked=True)
"""The flags of the VXLAN device's bridge port if the network has virtual (floating) IP addresses.

Every container must see gratuitous ARP, which the kernel does not forward to a port with neigh_suppress
(br_do_proxy_suppress_arp).
"""

SERVICES_PORT = objects.BridgePortFlags(mcast_flood=False, bcast_flood=False, neigh_suppress=True)
"""The flags of the dummy bridge port that lets a ``bridge`` network answer ARP for services."""

LINK_LOCAL_PREFIX = 64
"""The prefix length of a link-local address (RFC 4291).

A device to which IPv6 packets are forwarded needs a link-local address. Without one, the kernel sends no
neighbour solicitations (net/ipv6/ndisc.c, ndisc_send_ns).
"""

WHY_NETWORK_UNKNOWN = (
    "network unknown: its record has not arrived, or was written by a later version; its kernel state is "
    "left unchanged"
)
WHY_ME_UNKNOWN = "this host's own VXLAN address is not known yet; the kernel state is left unchanged"


def desired_kernel_state(view: View) -> objects.KernelObjects:
    """Return all the objects that meshd should have in this host's kernel."""
    return merge_network_states(view, desired_state_by_network(view))


def desired_state_by_network(view: View) -> dict[NetworkId, DesiredNetworkState]:
    """Return each network's desired state, also for networks whose own record is missing."""
    members: dict[NetworkId, Members] = {
        network: {} for network in (*view.networks, *view.unrecorded_networks)
    }
    for id_, endpoint in view.endpoints.items():
        members.setdefault(endpoint.network, {})[id_] = endpoint
    members.update((bridge, {}) for bridge in view.bridges)
    return {network: desired_network_state(view, network, of) for network, of in members.items()}


def endpoints_by_network(view: View, networks: Iterable[NetworkId]) -> dict[NetworkId, Members]:
    """Group the endpoints of all hosts by the given networks, in a single pass."""
    members: dict[NetworkId, Members] = {network: {} for network in networks}
    for id_, endpoint in view.endpoints.items():
        found = members.get(endpoint.network)
        if found is not None:
            found[id_] = endpoint
    return members


def merge_network_states(view: View, parts: Mapping[NetworkId, DesiredNetworkState]) -> objects.KernelObjects:
    """Merge the desired objects of all networks into one KernelObjects, and add the nftables rules."""
    text = render_firewall_rules(view, parts)
    whole = objects.KernelObjects(firewall=text)
    if text:
        whole.elements.update(member_elements(view))
    by_size = sorted((part.kernel for part in parts.values()), key=lambda kernel: -len(kernel.fdb))
    # Start from a copy of the largest network's dicts, to block other threads only briefly: copying 200,000
    # entries takes 5 ms, and adding them with update() takes 40 ms.
    for kernel in by_size[:1]:
        whole.fdb, whole.neigh = kernel.fdb.copy(), kernel.neigh.copy()
        set_operations.merge_into(whole, msgspec.structs.replace(kernel, fdb={}, neigh={}))
    for kernel in by_size[1:]:
        set_operations.merge_into(whole, kernel)
    return whole


def render_firewall_rules(view: View, parts: Mapping[NetworkId, DesiredNetworkState]) -> str:
    """Render the nftables rules, or return "" if no network has a bridge on this host."""
    links = (link for part in parts.values() for link in part.kernel.links.values())
    if all(link.kind in objects.CONTAINER_DEVICE_KINDS for link in links):
        return ""
    return firewall.render(gossip_port=view.gossip_port, vxlan_port=view.vxlan_port)


def member_elements(view: View) -> Elements:
    """Return the nftables set elements for all known hosts, even failed ones, and the public interfaces.

    VXLAN packets are not accepted from hosts beyond NAT or a relay, because any machine on this host's LAN
    may have their address.
    """
    indirect = view.topology.indirect
    senders = firewall_elements.member_vtep_elements(
        facts.vtep for host, facts in view.hosts.items() if host not in indirect
    )
    public = firewall_elements.public_interface_elements(view.public_interfaces)
    return senders | public | firewall_elements.host_address_elements(view.hosts, view.me)


def networks_with_egress(here: Iterable[Network], version: int) -> Iterator[str]:
    """Yield the names of the networks in ``here`` that need external access over IP ``version`` 4 or 6."""
    return (
        network.name
        for network in here
        if network.driver in BRIDGED_DRIVERS
        and not network.internal
        and any((":" in subnet.cidr) == (version == 6) for subnet in network.subnets)
    )


def network_mtu(view: View, network: Network) -> int:
    """Return the MTU of a network's devices: the configured one, or the largest that fits the underlay."""
    me = view.hosts.get(view.me)
    if network.mtu or network.driver != "overlay" or me is None or not me.underlay_mtu:
        return network.mtu or config.MTU_DEFAULT
    return me.underlay_mtu - overlay_overhead(me.underlay_mtu, me.vtep, encrypted=False)


def desired_network_state(view: View, network_id: NetworkId, members: Members) -> DesiredNetworkState:
    """Compute the desired kernel objects of one network or LAN bridge."""
    part = DesiredNetworkState(network_id)
    if network_id in view.bridges:
        link = desired_bridge_link(view.cluster, network_id, view.bridges[network_id])
        part.kernel.links[link.name] = link
        return part
    network = view.networks.get(network_id)
    local = sorted(id_ for id_, of in members.items() if of.host == view.me)
    if network is None:
        used = local or network_id in view.unrecorded_networks
        return _state_without_record(view, network_id, local, WHY_NETWORK_UNKNOWN) if used else part
    overlay = network.driver == "overlay"
    if network.driver in objects.CONTAINER_DEVICE_KINDS:
        _add_lan_endpoint_devices(part, view, local, network)
        if is_ipvlan_l3(network):
            part.kernel.routes |= dict.fromkeys(lanroutes.routes_to_remote_endpoints(view, members))
        return part
    if network.driver not in BRIDGED_DRIVERS or (overlay and not local and not view.served.get(network_id)):
        return part
    if overlay and view.me not in view.hosts:
        return _state_without_record(view, network_id, local, WHY_ME_UNKNOWN)
    part.broadcast, part.has_services = overlay and network.broadcast, network_id in view.served
    for id_ in local:
        add_local_endpoint(part, id_, view.endpoints[id_])
        add_local_endpoint_objects(part, view, id_, view.endpoints[id_], network)
    part.devices = devices(view, part, network)
    for share in (part.devices, *part.local_objects.values()):
        set_operations.merge_into(part.kernel, share)
    links = part.kernel.links
    host = names.host(network_id)
    if links[part.bridge].localnet and host in links:  # ports published on 127.0.0.1 need route_localnet
        links[host] = msgspec.structs.replace(links[host], localnet=True)
    if overlay:
        add_all_remote_endpoints(part, view, members)
    if part.has_services:
        _add_service_entries(part, view, network)
    return part


def _add_service_entries(part: DesiredNetworkState, view: View, network: Network) -> None:
    """Add the FDB and neighbour entries from which the bridge answers ARP for services."""
    for id_, service in view.services.items():
        if service.network == part.id:
            add_service(part, network, id_, service)
    if network.driver == "overlay":
        add_service_macs(part, view)
        return
    alias = names.ownership_alias(view.cluster, part.id)
    mtu = network_mtu(view, network)
    far = names.peer(part.id)
    part.kernel.links[far] = objects.Link(far, "veth", alias, mtu, peer=part.device, up=False)
    part.kernel.links[part.device] = objects.Link(
        part.device, "veth", alias, mtu, SERVICES_MAC, part.bridge, SERVICES_PORT, up=False, peer=far
    )


def _state_without_record(
    view: View, network_id: NetworkId, local: Iterable[EndpointId], why: str
) -> DesiredNetworkState:
    """Return the desired state of a network if the network's record or this host's record is missing.

    The network is reported, and its existing kernel objects are kept (changes/kernelcache.py).
    """
    finding = objects.Finding("network", f"network {network_id.hex()}", why)
    part = DesiredNetworkState(network_id, omitted={network_id: finding}, unknown=True)
    for id_ in local:
        attachment = view.attachments.get(id_)
        if attachment is not None and attachment.netns_cookie != HOST_NETNS:
            part.kernel.elements |= firewall_elements.allowed_source_elements(
                attachment.host_if, view.endpoints[id_]
            )
    return part


def _add_lan_endpoint_devices(
    part: DesiredNetworkState, view: View, local: Iterable[EndpointId], network: Network
) -> None:
    """Add the devices of a macvlan or ipvlan network: one per local endpoint, including --host-access."""
    for id_ in local:
        add_local_endpoint(part, id_, view.endpoints[id_])
        attachment = view.attachments.get(id_)
        if attachment is not None and attachment.netns_cookie == HOST_NETNS:
            here = [view.endpoints[other] for other in local if other != id_]
            _add_host_access_device(part, view, network, id_, attachment.parent, here)
        elif attachment is not None:
            name = attachment.host_if
            mark = names.container_device_alias(view.cluster, part.id, id_)
            part.kernel.links[name] = objects.lan_endpoint_link(name, network.driver, mark)


def _add_host_access_device(
    part: DesiredNetworkState,
    view: View,
    network: Network,
    id_: EndpointId,
    parent: str,
    others: Iterable[Endpoint],
) -> None:
    """Add the macvlan or ipvlan device that connects the host itself to a network (--host-access).

    Through the parent interface, the host reaches the LAN but not the endpoints on that parent. So the host
    gets a route to each of those endpoints through this device.
    """
    name = names.shim(part.id)
    kernel = part.kernel
    mine = view.endpoints[id_]
    kernel.links[name] = objects.Link(
        name,
        cast("objects.LinkKind", network.driver),
        names.ownership_alias(view.cluster, part.id),
        network_mtu(view, network),
        mac=None if shares_parents_mac(network) else mine.mac,
        narrow=True,
        parent=parent,
        mode=mode_of(network),
    )
    source = {len(ip): ip for ip in mine.ips}
    # Derive the link-local address from a unique MAC, because an ipvlan device shares its parent's MAC.
    unique_mac = names.endpoint_mac(id_)
    kernel.addrs |= _addresses_with_link_local(name, unique_mac, {ip: 8 * len(ip) for ip in mine.ips})
    kernel.routes |= {
        objects.Route(name, ip, source[len(ip)]): None
        for other in others
        for ip in other.ips
        if len(ip) in source
    }


def _addresses_with_link_local(
    device: str, mac: bytes, held: Mapping[bytes, int]
) -> dict[objects.Addr, None]:
    """Return a device's addresses, adding a link-local one if any is IPv6.

    ``held`` maps packed addresses to prefix lengths.
    """
    found = {objects.Addr(device, ip, bits): None for ip, bits in held.items()}
    if any(len(ip) == 16 for ip in held):
        found[objects.Addr(device, firewall_elements.link_local_from_mac(mac), LINK_LOCAL_PREFIX)] = None
    return found


def devices(view: View, part: DesiredNetworkState, network: Network) -> objects.KernelObjects:
    """Return a network's bridge, its gateway addresses and, for an overlay, its VXLAN device.

    With --host-access, the routes to the subnets use the host's veth on the network instead of the bridge. A
    packet sent through the bridge would have the gateway address as its source. Every host has that address,
    so a remote container's reply would go to the container's own host.
    """
    kernel = objects.KernelObjects()
    network_id = part.id
    host = bool(part.host_access)
    alias = names.ownership_alias(view.cluster, network_id)
    mtu = network_mtu(view, network)
    bridge = part.bridge
    mac = names.gateway_mac(network_id)
    netfilter = is_kubernetes(network) and view.bridge_netfilter
    publishes = bool(part.publishing) or view.served.get(network_id, False)
    kernel.links[bridge] = objects.Link(
        bridge,
        "bridge",
        alias,
        mtu,
        mac=mac,
        narrow=host,
        localnet=publishes,
        accept_local=publishes,
        quiet=network_id in view.served,
        netfilter=netfilter,
    )
    if is_kubernetes(network):
        kernel.elements.update(
            firewall_elements.kubernetes_node_elements(names.host(network_id), bridge_netfilter=netfilter)
        )
    also = (names.host(network_id),) if host else ()
    kernel.elements.update(firewall_elements.network_elements(bridge, network, also))
    kernel.elements.update(firewall_elements.vip_elements(vips.packed_vips(network)))
    own_lengths = {len(ip) for id_ in part.host_access for ip in part.local[id_].ips}
    for subnet in network.subnets:
        prefix = ipaddress.ip_network(subnet.cidr)
        # The host's endpoint lacks IPv6 if the network gained that later.
        by_veth = len(prefix.network_address.packed) in own_lengths
        if not has_default_route(network):
            server = ipaddress.ip_address(names.NAME_SERVERS[prefix.version == 6]).packed
            kernel.addrs |= _addresses_with_link_local(bridge, mac, {server: 8 * len(server)})
            kernel.routes[_subnet_route(bridge, prefix, server, NAME_TABLE)] = None
        if subnet.gateway and not network.internal:
            bits = prefix.max_prefixlen if by_veth else prefix.prefixlen
            gateway = ipaddress.ip_address(subnet.gateway).packed
            kernel.addrs |= _addresses_with_link_local(bridge, mac, {gateway: bits})
            if is_encrypted(network) and not by_veth:
                kernel.routes[_subnet_route(bridge, prefix, gateway, tunnel.LOCAL_TABLE)] = None
    if network.driver == "overlay":
        here = tunnel.address(view.cluster, view.me) if is_encrypted(network) else view.hosts[view.me].vtep
        vxlan = objects.VxlanDeviceSettings(network.vni, here, view.vxlan_port)
        name = part.device
        mac = names.vtep_mac(network_id, view.me)
        port = _vxlan_bridge_port_flags(network)
        kernel.links[name] = objects.Link(name, "vxlan", alias, mtu, mac, bridge, port, vxlan)
    return kernel


def _vxlan_bridge_port_flags(network: Network) -> objects.BridgePortFlags:
    if vips.packed_vips(network):
        return VXLAN_PORT_WITH_VIPS
    return VXLAN_PORT_FOR_ALL if network.broadcast else VXLAN_PORT


def add_local_endpoint_objects(
    part: DesiredNetworkState, view: View, id_: EndpointId, endpoint: Endpoint, network: Network
) -> objects.KernelObjects:
    """Compute a local endpoint's kernel objects, store them in ``part.ends``, and return them."""
    part.local_objects[id_] = end = host_veth_objects(view, id_, endpoint, network)
    attachment = view.attachments.get(id_)
    if attachment is not None and attachment.netns_cookie == HOST_NETNS:
        part.host_access.add(id_)
    if attachment is not None and endpoint.published:
        part.publishing.add(id_)
    return end


def host_veth_objects(
    view: View, id_: EndpointId, endpoint: Endpoint, network: Network
) -> objects.KernelObjects:
    """Return the host end of an endpoint's veth pair, its nftables set elements and its static FDB entry.

    Without the FDB entry, other containers would see the frames sent to this endpoint.
    """
    kernel = objects.KernelObjects()
    attachment = view.attachments.get(id_)
    if attachment is None:
        # Without an attachment, the endpoint is from before the last reboot. It will be released soon.
        return kernel
    alias = names.ownership_alias(view.cluster, endpoint.network)
    mtu = network_mtu(view, network)
    is_host = attachment.netns_cookie == HOST_NETNS
    port = attachment.host_if
    far = names.host(endpoint.network)
    # If a service's backend connects to that same service, the load balancer may choose the backend itself.
    # br_netfilter then sends the packets back out of the bridge port they came from, which needs hairpin
    # mode. Any endpoint may become a backend.
    hairpin = bool(endpoint.published) or (endpoint.network in view.served and not is_host)
    kernel.links[port] = objects.Link(
        port,
        "veth",
        names.ownership_alias(view.cluster, endpoint.network, id_),
        mtu,
        master=names.bridge(endpoint.network),
        port=objects.BridgePortFlags(isolated=firewall_elements.isolates_ports(network), hairpin=hairpin),
        peer=far if is_host else None,
    )
    permissions = effective_permissions(network.options, attachment.allow)
    if is_host:
        kernel.links[far] = objects.Link(far, "veth", alias, mtu, mac=endpoint.mac, peer=port, narrow=True)
        _add_host_access_addresses(kernel, far, endpoint, network)
        kernel.elements |= firewall_elements.host_access_port_elements(port, endpoint, permissions)
    else:
        kernel.elements |= firewall_elements.allowed_source_elements(
            port, endpoint, vips.packed_vips(network), permissions
        )
    kernel.fdb[objects.FdbKey(port, endpoint.mac, "master")] = objects.FdbTarget(local=True)
    kernel.elements.update(
        firewall_elements.no_masquerade_elements(endpoint, routed.routed_address_lengths(network.options))
    )
    kernel.elements.update(firewall_elements.published_port_elements(endpoint))
    if hairpin:
        kernel.elements.update(firewall_elements.hairpin_elements(port, endpoint))
    return kernel


def _add_host_access_addresses(
    kernel: objects.KernelObjects, device: str, mine: Endpoint, network: Network
) -> None:
    """Add the addresses of the --host-access device, and routes to the subnets in which it has no address.

    The routes use no gateway, because each host is its own gateway: packets would come back to this host. An
    existing container gets a route to a subnet that was added later only when it is reattached.
    """
    prefixes = [ipaddress.ip_network(subnet.cidr) for subnet in network.subnets]
    held = {
        ip: next((each.prefixlen for each in prefixes if ipaddress.ip_address(ip) in each), 8 * len(ip))
        for ip in mine.ips
    }
    kernel.addrs |= _addresses_with_link_local(device, mine.mac, held)
    source = {len(ip): ip for ip in mine.ips}
    for prefix in prefixes:
        ip = source.get(len(prefix.network_address.packed))
        if ip is not None and ipaddress.ip_address(ip) not in prefix:
            kernel.routes[_subnet_route(device, prefix, ip, 0)] = None
        if ip is not None and is_encrypted(network):
            kernel.routes[_subnet_route(device, prefix, ip, tunnel.LOCAL_TABLE)] = None


def _subnet_route(device: str, subnet: Prefix, source: bytes, table: int) -> objects.Route:
    """Return the route to a subnet.

    For an encrypted network, callers add this route to the routing table ``local`` too. If the route were
    only in the main table, a VPN's routing rule could divert the host's packets for containers to the LAN.
    """
    return objects.Route(device, subnet.network_address.packed, source, subnet.prefixlen, table)
