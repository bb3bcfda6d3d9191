"""What this host's kernel should hold, computed from a View. Must not know what the kernel holds, nor when anything is
written.

An overlay is programmed only where it has a local endpoint, a ``bridge`` network always. Where a network gives no default
route its bridge has the name server's addresses. An internal network's has no gateway address, and the way back is in a
routing table for that server's answers alone, so that nothing else of this host gets in."""

import ipaddress
from collections.abc import Iterable, Iterator, Mapping
from typing import cast

import msgspec

from meshd import config
from meshd.model import HOST_NETNS, Endpoint, EndpointId, Network, NetworkId
from meshd.plan import firewall, lanroutes, names, objects, tunnel
from meshd.plan.changes import kernels
from meshd.plan.elements import Elements
from meshd.plan.host.bridges import lan_link
from meshd.plan.part import Part, add_local, add_remotes
from meshd.plan.view import View
from meshd.plan.ways import leads_out
from meshd.state.networks import routed, vips
from meshd.state.networks.allowed import allowed
from meshd.state.networks.encrypted import is_encrypted
from meshd.state.networks.kubernetes import is_kubernetes
from meshd.state.networks.lan import is_routed, mode_of, shares_parents_mac

Members = dict[EndpointId, Endpoint]
"""A network's endpoints, all hosts'."""

BRIDGED_DRIVERS = ("overlay", "bridge")
"""Drivers that have a bridge of ours; the others have only their endpoints' devices."""

VXLAN_PORT = objects.Port(
    learning=False, flood=False, mcast_flood=False, bcast_flood=False, neigh_suppress=True, locked=True
)
"""The tunnel's port on a bridge. The bridge answers ARP and neighbour discovery from its rows, so none is sent
through the tunnel. A frame from a MAC that no record places on another host is dropped; Linux before 5.18 has no
locked ports and takes it."""

VXLAN_PORT_FOR_ALL = objects.Port(learning=False, flood=False, neigh_suppress=True, locked=True)
"""The same for a network with ``--broadcast``: frames for all go through, unknown unicast and ARP that the rows
answer do not."""

VXLAN_PORT_WITH_VIPS = objects.Port(learning=False, flood=False, neigh_suppress=False, locked=True)
"""The same where endpoints pass virtual addresses on. Every container must see gratuitous ARP, which the kernel
keeps from a port that suppresses (br_do_proxy_suppress_arp)."""

LINK_LOCAL_PREFIX = 64
"""Bits (RFC 4291). Devices to which IPv6 packets are forwarded need a link-local address: without one the kernel
solicits nobody (net/ipv6/ndisc.c, ndisc_send_ns)."""

WHY_NETWORK_UNKNOWN = (
    "network unknown: its record has not arrived, or is a later version's; what is there stays"
)
WHY_ME_UNKNOWN = "this host's own VXLAN address is not known yet; what is there stays"


def desired(view: View) -> objects.Kernel:
    """Return all that should be ours in this host's kernel."""
    return merged(view, desired_parts(view))


def desired_parts(view: View) -> dict[NetworkId, Part]:
    """Return every network's share; networks that only endpoints name included."""
    members: dict[NetworkId, Members] = {network: {} for network in (*view.networks, *view.kept)}
    for id_, endpoint in view.endpoints.items():
        members.setdefault(endpoint.network, {})[id_] = endpoint
    members.update((bridge, {}) for bridge in view.bridges)
    return {network: network_part(view, network, of) for network, of in members.items()}


def members_of_each(view: View, networks: Iterable[NetworkId]) -> dict[NetworkId, Members]:
    """List networks' endpoints, all hosts', in one pass over what there is."""
    members: dict[NetworkId, Members] = {network: {} for network in networks}
    for id_, endpoint in view.endpoints.items():
        found = members.get(endpoint.network)
        if found is not None:
            found[id_] = endpoint
    return members


def merged(view: View, parts: Mapping[NetworkId, Part]) -> objects.Kernel:
    """Join the networks' shares and add the firewall."""
    text = firewall_text(view, parts)
    whole = objects.Kernel(firewall=text)
    if text:
        whole.elements.update(member_elements(view))
    by_size = sorted((part.kernel for part in parts.values()), key=lambda kernel: -len(kernel.fdb))
    for kernel in by_size[:1]:  # to copy 200,000 rows takes 5 ms, to add as many 40, and either is one step
        whole.fdb, whole.neigh = kernel.fdb.copy(), kernel.neigh.copy()
        kernels.join(whole, msgspec.structs.replace(kernel, fdb={}, neigh={}))
    for kernel in by_size[1:]:
        kernels.join(whole, kernel)
    return whole


def firewall_text(view: View, parts: Mapping[NetworkId, Part]) -> str:
    """Render the tables' rules, "" where no network has a bridge here."""
    links = (link for part in parts.values() for link in part.kernel.links.values())
    if all(link.kind in objects.CONTAINER_DEVICE_KINDS for link in links):
        return ""
    return firewall.render(gossip_port=view.gossip_port, vxlan_port=view.vxlan_port)


def member_elements(view: View) -> Elements:
    """Return the elements that say whose VXLAN frames are taken: those of all hosts known, failed ones included."""
    return firewall.member_elements(facts.vtep for facts in view.hosts.values())


def forward_chains(
    view: View, text: str, found: Mapping[objects.ForwardChain, objects.ForwardState]
) -> dict[objects.ForwardChain, objects.ForwardState]:
    """Return what should be in the forward chains of others that were ``found``. ``text``: our own tables'.
    Accepts of ours belong where our packets would be dropped, and nowhere else."""
    opened = bool(text) and view.open_forward
    return {
        chain: objects.ForwardState(state.shut, objects.FORWARD_ACCEPTS if opened and state.shut else 0)
        for chain, state in found.items()
    }


def outward(here: Iterable[Network], version: int) -> Iterator[str]:
    """Name those of the networks here whose endpoints are to reach the outside over IP ``version`` 4 or 6."""
    return (
        network.name
        for network in here
        if network.driver in BRIDGED_DRIVERS
        and not network.internal
        and any((":" in subnet.cidr) == (version == 6) for subnet in network.subnets)
    )


def network_mtu(view: View, network: Network) -> int:
    """Return bytes for every device of the network: its own, or what the underlay leaves room for."""
    me = view.hosts.get(view.me)
    if network.mtu or network.driver != "overlay" or me is None or not me.underlay_mtu:
        return network.mtu or config.MTU_DEFAULT
    return me.underlay_mtu - (config.VXLAN_OVERHEAD_V4 if len(me.vtep) == 4 else config.VXLAN_OVERHEAD_V6)


def network_part(view: View, network_id: NetworkId, members: Members) -> Part:
    """Work out one network's share, or an operator's bridge."""
    part = Part(network_id)
    if network_id in view.bridges:
        link = lan_link(view.cluster, network_id, view.bridges[network_id])
        part.kernel.links[link.name] = link
        return part
    network = view.networks.get(network_id)
    local = sorted(id_ for id_, of in members.items() if of.host == view.me)
    if network is None:
        used = local or network_id in view.kept
        return _unknown(view, network_id, local, WHY_NETWORK_UNKNOWN) if used else part
    overlay = network.driver == "overlay"
    if network.driver in objects.CONTAINER_DEVICE_KINDS:
        _container_devices(part, view, local, network)
        if is_routed(network):
            part.kernel.routes |= dict.fromkeys(lanroutes.routes(view, members))
        return part
    if network.driver not in BRIDGED_DRIVERS or (overlay and not local):
        return part
    if overlay and view.me not in view.hosts:
        return _unknown(view, network_id, local, WHY_ME_UNKNOWN)
    part.broadcast = overlay and network.broadcast
    for id_ in local:
        add_local(part, id_, view.endpoints[id_])
        add_end(part, view, id_, view.endpoints[id_], network)
    part.devices = devices(view, part, network)
    for share in (part.devices, *part.ends.values()):
        kernels.join(part.kernel, share)
    if part.devices.links[names.bridge(network_id)].localnet:
        _open_loopback(part.kernel, (names.host(network_id),))
    if overlay:
        add_remotes(part, view, members)
    return part


def _unknown(view: View, network_id: NetworkId, local: Iterable[EndpointId], why: str) -> Part:
    """Report a network of which too little is known. What the kernel holds for it stays (changes/kernelcache.py)."""
    finding = objects.Finding("network", f"network {network_id.hex()}", why)
    part = Part(network_id, omitted={network_id: finding}, unknown=True)
    for id_ in local:
        attachment = view.attachments.get(id_)
        if attachment is not None and attachment.netns_cookie != HOST_NETNS:
            part.kernel.elements |= firewall.port_elements(attachment.host_if, view.endpoints[id_])
    return part


def _container_devices(part: Part, view: View, local: Iterable[EndpointId], network: Network) -> None:
    """Add the devices of a macvlan or ipvlan network: its endpoints' and the host's own. All else of it is the
    LAN."""
    for id_ in local:
        add_local(part, id_, view.endpoints[id_])
        attachment = view.attachments.get(id_)
        if attachment is not None and attachment.netns_cookie == HOST_NETNS:
            here = [view.endpoints[other] for other in local if other != id_]
            _shim(part, view, network, id_, attachment.parent, here)
        elif attachment is not None:
            mark = names.container_device_alias(view.cluster, part.id, id_)
            name = attachment.host_if
            part.kernel.links[name] = objects.container_device(
                name, cast("objects.LinkKind", network.driver), mark
            )


def _shim(
    part: Part, view: View, network: Network, id_: EndpointId, parent: str, others: Iterable[Endpoint]
) -> None:
    """Add the host's own macvlan or ipvlan. The host reaches the LAN by the parent, but not the
    endpoints on that parent: each of these gets a route by this device."""
    name, kernel, mine = names.shim(part.id), part.kernel, view.endpoints[id_]
    kernel.links[name] = objects.Link(
        name,
        cast("objects.LinkKind", network.driver),
        names.alias(view.cluster, part.id),
        network_mtu(view, network),
        mac=None if shares_parents_mac(network) else mine.mac,
        narrow=True,
        parent=parent,
        mode=mode_of(network),
    )
    source = {len(ip): ip for ip in mine.ips}
    unique_mac = names.endpoint_mac(id_)  # for the link-local address: an ipvlan's own MAC is its parent's
    kernel.addrs |= _addresses(name, unique_mac, {ip: 8 * len(ip) for ip in mine.ips})
    kernel.routes |= {
        objects.Route(name, ip, source[len(ip)]): None
        for other in others
        for ip in other.ips
        if len(ip) in source
    }


def _addresses(device: str, mac: bytes, held: Mapping[bytes, int]) -> dict[objects.Addr, None]:
    """Return a device's addresses. ``held``: packed address -> prefix length; IPv6 brings a link-local one."""
    found = {objects.Addr(device, ip, bits): None for ip, bits in held.items()}
    if any(len(ip) == 16 for ip in held):
        found[objects.Addr(device, firewall.link_local(mac), LINK_LOCAL_PREFIX)] = None
    return found


def devices(view: View, part: Part, network: Network) -> objects.Kernel:
    """Return the bridge, its gateway addresses and, for an overlay, the VXLAN device.

    Where the host is an endpoint itself, its own device has the routes to the subnets. The gateway's addresses are
    every host's, so as a source they would bring answers to another host."""
    kernel, network_id, host = objects.Kernel(), part.id, bool(part.own)
    alias, mtu = names.alias(view.cluster, network_id), network_mtu(view, network)
    bridge = names.bridge(network_id)
    mac = names.gateway_mac(network_id)
    netfilter = is_kubernetes(network) and view.bridge_netfilter
    kernel.links[bridge] = objects.Link(
        bridge,
        "bridge",
        alias,
        mtu,
        mac=mac,
        narrow=host,
        localnet=bool(part.publishing),
        accept_local=bool(part.publishing),
        netfilter=netfilter,
    )
    if is_kubernetes(network):
        kernel.elements.update(firewall.node_elements(names.host(network_id), bridge_netfilter=netfilter))
    also = (names.host(network_id),) if host else ()
    kernel.elements.update(firewall.network_elements(bridge, network, also))
    kernel.elements.update(firewall.vip_elements(vips.packed(network)))
    for subnet in network.subnets:
        prefix = ipaddress.ip_network(subnet.cidr)
        if not leads_out(network):
            server = ipaddress.ip_address(names.NAME_SERVERS[prefix.version == 6]).packed
            kernel.addrs |= _addresses(bridge, mac, {server: 8 * len(server)})
            way = objects.Route(
                bridge, prefix.network_address.packed, server, prefix.prefixlen, names.NAME_TABLE
            )
            kernel.routes[way] = None
        if subnet.gateway and not network.internal:
            bits = prefix.max_prefixlen if host else prefix.prefixlen
            gateway = ipaddress.ip_address(subnet.gateway).packed
            kernel.addrs |= _addresses(bridge, mac, {gateway: bits})
            if is_encrypted(network) and not host:
                kernel.routes[_pinned(bridge, prefix, gateway)] = None
    if network.driver == "overlay":
        name = names.vxlan(network_id)
        here = tunnel.address(view.cluster, view.me) if is_encrypted(network) else view.hosts[view.me].vtep
        kernel.links[name] = objects.Link(
            name,
            "vxlan",
            alias,
            mtu,
            mac=names.vtep_mac(network_id, view.me),
            master=bridge,
            port=_tunnel_port(network),
            vxlan=objects.Vxlan(network.vni, here, view.vxlan_port),
        )
    return kernel


def _tunnel_port(network: Network) -> objects.Port:
    if vips.packed(network):
        return VXLAN_PORT_WITH_VIPS
    return VXLAN_PORT_FOR_ALL if network.broadcast else VXLAN_PORT


def add_end(part: Part, view: View, id_: EndpointId, endpoint: Endpoint, network: Network) -> objects.Kernel:
    """Add what is a local endpoint's own, and return it."""
    part.ends[id_] = end = host_end(view, id_, endpoint, network)
    attachment = view.attachments.get(id_)
    if attachment is not None and attachment.netns_cookie == HOST_NETNS:
        part.own.add(id_)
    if attachment is not None and endpoint.published:
        part.publishing.add(id_)
    return end


def host_end(view: View, id_: EndpointId, endpoint: Endpoint, network: Network) -> objects.Kernel:
    """Return the host end of the veth pair and its static row, without which a third container sees the frames."""
    kernel, attachment = objects.Kernel(), view.attachments.get(id_)
    if attachment is None:
        return kernel  # attached by an earlier boot and about to be released: there is no link to speak of
    alias, mtu = names.alias(view.cluster, endpoint.network), network_mtu(view, network)
    is_host, far = attachment.netns_cookie == HOST_NETNS, names.host(endpoint.network)
    kernel.links[attachment.host_if] = objects.Link(
        attachment.host_if,
        "veth",
        names.alias(view.cluster, endpoint.network, id_),
        mtu,
        master=names.bridge(endpoint.network),
        port=objects.Port(isolated=firewall.isolates_ports(network), hairpin=bool(endpoint.published)),
        peer=far if is_host else None,
    )
    if is_host:
        kernel.links[far] = objects.Link(
            far, "veth", alias, mtu, mac=endpoint.mac, peer=attachment.host_if, narrow=True
        )
        kernel.addrs |= _addresses(far, endpoint.mac, {ip: _prefixlen(network, ip) for ip in endpoint.ips})
        kernel.routes |= dict.fromkeys(_other_subnets(network, endpoint, far))
        if is_encrypted(network):
            kernel.routes |= dict.fromkeys(_pinned_subnets(network, endpoint, far))
    kernel.fdb[objects.FdbKey(attachment.host_if, endpoint.mac, "master")] = objects.FdbTarget(local=True)
    kernel.elements.update(
        firewall.own_port_elements(attachment.host_if, endpoint)
        if is_host
        else firewall.port_elements(
            attachment.host_if, endpoint, vips.packed(network), allowed(network.options, attachment.allow)
        )
    )
    kernel.elements.update(firewall.routed_elements(endpoint, routed.families(network.options)))
    if endpoint.published:
        kernel.elements.update(firewall.published_elements(endpoint))
        kernel.elements.update(firewall.loop_elements(attachment.host_if, endpoint))
    return kernel


def _other_subnets(network: Network, mine: Endpoint, device: str) -> Iterator[objects.Route]:
    """Yield routes by the host's own device to the subnets that its addresses are not in. They name no gateway:
    its MAC is every host's. A container that was attached before a subnet was added gets its route when it is
    attached again."""
    source = {len(ip): ip for ip in mine.ips}
    for prefix in (ipaddress.ip_network(subnet.cidr) for subnet in network.subnets):
        ip = source.get(len(prefix.network_address.packed))
        if ip is not None and ipaddress.ip_address(ip) not in prefix:
            yield objects.Route(device, prefix.network_address.packed, ip, prefix.prefixlen)


def _pinned(
    device: str, subnet: ipaddress.IPv4Network | ipaddress.IPv6Network, source: bytes
) -> objects.Route:
    """Return the route to an encrypted network's subnet in the local table.

    In the main table alone, a VPN's routing rule could send the host's own packets for containers to the LAN."""
    return objects.Route(device, subnet.network_address.packed, source, subnet.prefixlen, tunnel.LOCAL_TABLE)


def _pinned_subnets(network: Network, mine: Endpoint, device: str) -> Iterator[objects.Route]:
    """Yield those routes for the host's own device on the network."""
    source = {len(ip): ip for ip in mine.ips}
    for prefix in (ipaddress.ip_network(subnet.cidr) for subnet in network.subnets):
        if (ip := source.get(len(prefix.network_address.packed))) is not None:
            yield _pinned(device, prefix, ip)


def _open_loopback(kernel: objects.Kernel, devices: Iterable[str]) -> None:
    """Let packets from 127.0.0.0/8 be routed to those of the devices that exist, for ports published on 127.0.0.1."""
    for name in devices:
        if name in kernel.links:
            kernel.links[name] = msgspec.structs.replace(kernel.links[name], localnet=True)


def _prefixlen(network: Network, ip: bytes) -> int:
    """Return the prefix length of the subnet that an address lies in, else all its bits."""
    address = ipaddress.ip_address(ip)
    for subnet in network.subnets:
        prefix = ipaddress.ip_network(subnet.cidr)
        if address in prefix:
            return prefix.prefixlen
    return address.max_prefixlen
