"""Rebuilds records from the kernel's state: the reverse of desired.py.

This module does not know which records exist, or whether the rebuilt ones may be written.

Some information cannot be recovered. The kernel stores no names, labels, ranges or exclusions, and only the
first bytes of a veth's endpoint id. It also does not show whether an ``allow`` permission was set on the
network or on the endpoint.
"""

import ipaddress
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from meshd.core.plan import elements, names, publish, tunnel
from meshd.core.plan.changes.stale_flows import PORT_ADDRESSES, ROUTED, flow_changes_for_elements
from meshd.core.plan.elements import build_element, unpack_key_fields
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_reserving
from meshd.core.plan.objects import CONTAINER_DEVICE_KINDS, ContainerInterface, KernelObjects, Link
from meshd.core.state.addresses.layout import AddressLayout, Prefix
from meshd.core.state.addresses.singles import index_or_hash
from meshd.core.state.networks import allowed, encrypted, kubernetes, routed, vips
from meshd.core.state.networks.subnets import with_address_plan
from meshd.errors import BadRequest
from meshd.model import (
    HOST_NETNS,
    ID_BYTES,
    UNKNOWN_NETNS,
    Attachment,
    Endpoint,
    EndpointId,
    HostId,
    Network,
    NetworkId,
    text_id,
)

RUNTIME = "unknown"
"""The container runtime that is recorded for an adopted endpoint, whose real runtime is unknown."""

ALLOWS = {"forwarding": allowed.FORWARDING, "advertising": allowed.ADVERTISING, "dhcp": allowed.DHCP}
"""Maps the name of a firewall set to the permission (``--allow``) of the bridge ports listed in it."""

OPTION_MAX_CHARS = 255  # the longest option value that a record can hold (model.Short)


class RunningEndpoint(msgspec.Struct, frozen=True):
    """An endpoint that the kernel shows to be in use."""

    id: bytes  # the endpoint's id, or its first bytes
    network: NetworkId
    device: str  # the name under which KernelObjects.links lists the endpoint's device
    ifname: str
    mac: bytes
    ips: tuple[bytes, ...]  # packed; may include addresses that the container added itself
    published: tuple[str, ...] = ()
    allow: tuple[str, ...] = ()
    own: bool = False  # the endpoint connects the host itself to the network (--host-access)
    parent: str = ""  # the parent interface of a macvlan or ipvlan device
    parent_index: int = 0


def placeholder_name(id_: bytes) -> str:
    """Return a name for a network or endpoint whose original name is lost."""
    return f"adopted-{text_id(id_)[: names.NAME_HEX]}"


def is_recovered(attachment: Attachment) -> bool:
    """Return whether an attachment was rebuilt from the kernel, and its container runtime is unknown."""
    return attachment.owner.startswith(f"{RUNTIME}/")


# --- endpoints ----------------------------------------------------------------------------------------------
def running_endpoints(
    kernel: KernelObjects,
    mark: str,
    far_ends: Mapping[str, ContainerInterface | None],
    devices: Mapping[int, str],
) -> list[RunningEndpoint]:
    """Return the endpoints that containers are using.

    ``far_ends`` maps each endpoint's device to its interface inside the container, and ``devices`` maps every
    ifindex to its name.

    Devices left by an interrupted attach are skipped. Their container end is either still in this namespace,
    or down and without an address.
    """
    macs = {key.dev: key.mac for key, target in kernel.fdb.items() if target.local}
    guarded = _allowed_ips_by_port(kernel)
    allow = _permissions_by_port(kernel)
    published = _published_ports_by_address(kernel)
    found = []
    for device, far in sorted(far_ends.items()):
        link = kernel.links[device]
        network = names.network_id_from_alias(link.alias, mark)
        id_ = names.endpoint_in_alias(link.alias)
        if network is None or not id_:
            continue
        ips = guarded.get(device, ())
        host = names.host(network)
        if far is None:
            if device in macs and host in kernel.links and kernel.links[host].mac == macs[device]:
                ips = tuple(addr.ip for addr in kernel.addrs if addr.dev == host)
                found.append(RunningEndpoint(id_, network, device, host, macs[device], ips, own=True))
            continue
        has = tuple(ipaddress.ip_address(text).packed for text in far.ips)
        if link.kind in CONTAINER_DEVICE_KINDS and has:
            place = (id_, network, device, far.name, far.mac, has)
            found.append(RunningEndpoint(*place, parent=devices.get(far.link, ""), parent_index=far.link))
        elif device in macs and (far.up or has):
            ips = ips or has  # if the firewall was flushed, fall back to the interface's own addresses
            ports = _format_published_ports({len(ip): published[ip] for ip in ips})
            found.append(
                RunningEndpoint(id_, network, device, far.name, macs[device], ips, ports, allow[device])
            )
    return found


def _allowed_ips_by_port(kernel: KernelObjects) -> dict[str, tuple[bytes, ...]]:
    """Return the source addresses that the firewall allows on each bridge port, except link-local ones."""
    found: defaultdict[str, tuple[bytes, ...]] = defaultdict(tuple)
    for of in sorted(of for of in kernel.elements if of.set in PORT_ADDRESSES):
        ip = unpack_key_fields(of)[-1]
        if (
            elements.virtual_ip_element(ip) not in kernel.elements
            and not ipaddress.ip_address(ip).is_link_local
        ):
            found[elements.device_name_in_key(of)] += (ip,)
    return found


def _permissions_by_port(kernel: KernelObjects) -> dict[str, tuple[str, ...]]:
    found: defaultdict[str, tuple[str, ...]] = defaultdict(tuple)
    for which, word in ALLOWS.items():
        for of in (of for of in kernel.elements if of.set == which):
            found[elements.device_name_in_key(of)] += (word,)
    return found


def _published_ports_by_address(kernel: KernelObjects) -> dict[bytes, set[publish.PublishedPortRange]]:
    """Return the individual published ports by the packed address of their endpoint.

    Ports that are published on all host addresses get family 0, which means both IP families.
    ``_format_published_ports`` later corrects that for ports that are published in only one family.
    """
    found: defaultdict[bytes, set[publish.PublishedPortRange]] = defaultdict(set)
    for one in flow_changes_for_elements(kernel.elements, ()).published:
        family = 0 if one.address is None else _ip_version_of_length(len(one.ip))
        found[one.ip].add(
            publish.PublishedPortRange(family, one.address, one.dport, one.port, 1, one.protocol)
        )
    return found


def _format_published_ports(ports: Mapping[int, set[publish.PublishedPortRange]]) -> tuple[str, ...]:
    """Format an endpoint's published ports. ``ports`` is keyed by address length: 4 for IPv4, 16 for IPv6."""
    found = [
        one
        if all(one in others for others in ports.values())
        else replace(one, family=_ip_version_of_length(length))
        for length, some in ports.items()
        for one in some
    ]
    return tuple(str(part) for one in publish.merge_adjacent(found) for part in one.parts())


def _ip_version_of_length(length: int) -> int:
    return 4 if length == 4 else 6


def recover_endpoint_id(found: RunningEndpoint) -> EndpointId:
    """Return an endpoint's id, building one if only its first bytes are known.

    A container that restarts with the same address gets this id again, and so keeps the MAC that its
    neighbours have cached.
    """
    return found.id if len(found.id) == ID_BYTES else names.id_with_mac(found.id, found.mac)


def endpoint(found: RunningEndpoint, layout: AddressLayout, me: HostId, now_ms: int) -> Endpoint | None:
    """Return an endpoint's record, or None if it has no address that its network could have assigned."""
    usable = sorted((ip for ip in found.ips if _is_allocatable(layout, ip)), key=len)
    if not usable:
        return None
    index = index_or_hash(layout, usable[0])
    ips = layout.ips(index)
    apart = tuple[int, ...]()
    if not ips or not {*ips} <= {*usable}:
        # Keep the first usable address of each IP family.
        ips = tuple({len(ip): ip for ip in reversed(usable)}.values())[::-1]
        apart = tuple(index_or_hash(layout, ip) for ip in ips)
    # A container with NET_ADMIN can rename its interface, and must not gain the host's rights by that.
    poses_as_host = not found.own and kind_reserving(found.ifname) is EndpointKind.HOST
    ifname = "unknown" if poses_as_host else found.ifname
    return Endpoint(
        found.network, me, placeholder_name(found.id), index, ips, found.mac, ifname,
        published=found.published, created_ms=now_ms, apart=apart, labels_pending=not found.own,
    )  # fmt: skip


def _is_allocatable(layout: AddressLayout, ip: bytes) -> bool:
    try:
        return layout.why_reserved(ip) is None
    except BadRequest:
        return False


def rebuild_attachment(found: RunningEndpoint, id_: EndpointId, boot_id: str) -> Attachment:
    """Return an endpoint's attachment. The container's namespace cannot be recovered."""
    if found.own:
        return Attachment(boot_id, HOST_NETNS, "", found.ifname, names.veth(id_), found.ifname)
    on_lan = names.container_device(id_)
    host_if, peer_if = (on_lan, on_lan) if found.parent_index else (names.veth(id_), names.peer(id_))
    owner = f"{RUNTIME}/{text_id(found.network)}/{text_id(id_)}"
    return Attachment(
        boot_id, UNKNOWN_NETNS, "", found.ifname, host_if, peer_if, owner,
        found.parent, found.parent_index, found.allow,
    )  # fmt: skip


# --- networks -----------------------------------------------------------------------------------------------
def rebuild_networks(kernel: KernelObjects, mark: str, me: HostId, now_ms: int) -> dict[NetworkId, Network]:
    """Return records for the networks that have a bridge here and whose subnets can be recovered."""
    found = {}
    for link in kernel.links.values():
        id_ = names.network_id_from_alias(link.alias, mark)
        if id_ is not None and link.name == names.bridge(id_) and link.kind == "bridge":
            bare = Network(placeholder_name(id_), "bridge", (), mtu=link.mtu, creator=me, created_ms=now_ms)
            with suppress(BadRequest):
                found[id_] = _recover_network_settings(kernel, id_, bare)
    return found


def _recover_network_settings(kernel: KernelObjects, id_: NetworkId, bare: Network) -> Network:
    """Return the network ``bare`` with its settings read from the kernel. Raises BadRequest if invalid."""
    bridge = names.bridge(id_)
    host = names.host(id_)
    vxlan = kernel.links.get(names.vxlan(id_))
    prefixes = sorted(
        {*_subnets_of_devices(kernel, (bridge, host))}, key=lambda prefix: (prefix.version, prefix)
    )
    held = [addr.ip for addr in kernel.addrs if addr.dev == bridge]
    gateways = tuple(map(str, _addresses_in_prefixes(held, prefixes)))
    options = dict(_recover_network_options(kernel, bridge, prefixes, vxlan))
    if gateways and any(ipaddress.ip_address(server).packed in held for server in names.NAME_SERVERS):
        options["default-route"] = "no"
    if build_element("nodes", host.encode()) in kernel.elements:
        options[kubernetes.OPTION] = "yes"
    if any(len(text) > OPTION_MAX_CHARS for text in options.values()):
        raise BadRequest("too many virtual addresses")
    network = replace(bare, internal=not gateways, options=options, host_access=host in kernel.links)
    if vxlan is not None and vxlan.vxlan is not None:
        for_all = vxlan.port is not None and vxlan.port.bcast_flood
        network = replace(network, driver="overlay", vni=vxlan.vxlan.vni, broadcast=for_all)
    return with_address_plan(id_, network, prefixes, gateways or _choose_free_gateways(kernel, prefixes))


def _subnets_of_devices(kernel: KernelObjects, devices: tuple[str, ...]) -> Iterator[Prefix]:
    """Yield the subnets in which ``devices`` have addresses, or to which they have routes."""
    for each in (each for table in (kernel.addrs, kernel.routes) for each in table if each.dev in devices):
        prefix = ipaddress.ip_network((each.ip, each.prefix), strict=False)
        if 0 < each.prefix < prefix.max_prefixlen and not prefix.is_link_local:
            yield prefix


def _addresses_in_prefixes(ips: Iterable[bytes], prefixes: list[Prefix]) -> list[vips.Ip]:
    addresses = map(ipaddress.ip_address, ips)
    return [address for address in addresses if any(address in prefix for prefix in prefixes)]


def _addresses_in_sets(kernel: KernelObjects, sets: tuple[str, ...]) -> list[bytes]:
    return sorted(unpack_key_fields(of)[-1] for of in kernel.elements if of.set in sets)


def _choose_free_gateways(kernel: KernelObjects, prefixes: list[Prefix]) -> tuple[str, ...]:
    """Choose gateways for an internal network: the first address of each subnet that no endpoint uses.

    The original gateways are lost, because no device has them.
    """
    used = {*_addresses_in_sets(kernel, PORT_ADDRESSES)}
    free = ((ip for ip in prefix.hosts() if ip.packed not in used) for prefix in prefixes)
    return tuple(str(ip) for ips in free if (ip := next(ips, None)) is not None)


def _recover_network_options(
    kernel: KernelObjects, bridge: str, prefixes: list[Prefix], vxlan: Link | None
) -> Iterator[tuple[str, str]]:
    isolated = (link.port.isolated for link in kernel.links.values() if link.master == bridge and link.port)
    if build_element("apart", bridge.encode(), bridge.encode()) in kernel.elements or any(isolated):
        yield "isolate-ports", "yes"
    if vxlan is not None and is_encrypted_vxlan(vxlan):
        yield encrypted.OPTION, "yes"
    lengths = {len(ip.packed) for ip in _addresses_in_prefixes(_addresses_in_sets(kernel, ROUTED), prefixes)}
    if lengths:
        yield routed.OPTION, ",".join(word for word, length in routed.BYTES.items() if length in lengths)
    four = map(
        ipaddress.IPv4Network, _addresses_in_prefixes(_addresses_in_sets(kernel, ("vips4",)), prefixes)
    )
    six = map(ipaddress.IPv6Network, _addresses_in_prefixes(_addresses_in_sets(kernel, ("vips6",)), prefixes))
    virtual: list[Prefix] = [*ipaddress.collapse_addresses(four), *ipaddress.collapse_addresses(six)]
    if virtual:
        yield vips.OPTION, ",".join(str(one if one.num_addresses > 1 else one[0]) for one in virtual)


def is_encrypted_vxlan(link: Link) -> bool:
    """Return whether a device is the VXLAN device of an encrypted network."""
    return link.vxlan is not None and link.vxlan.local.startswith(tunnel.SITE)


def had_peers(kernel: KernelObjects, vteps: Iterable[bytes]) -> bool:
    """Return whether the kernel shows that this host has had peers.

    The signs are an FDB entry for a remote endpoint, or a firewall that accepts VXLAN packets from an address
    that is not in ``vteps``.
    """
    strangers = {*_addresses_in_sets(kernel, ("members4", "members6"))} - {*vteps}
    return bool(strangers) or any(key.where == "self" for key in kernel.fdb)
