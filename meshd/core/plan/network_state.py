"""One network's part of the desired kernel state, updated endpoint by endpoint.

A remote endpoint has an FDB entry in the VXLAN device (MAC -> host), an FDB entry in the bridge (MAC -> VXLAN
device; the bridge answers ARP only for MACs that it knows), and a neighbour entry for each address. An
endpoint that this host cannot reach has no entries and is reported instead.

This module must not depend on device settings or on the kernel's actual state.
"""

import ipaddress
from collections.abc import Iterator, Mapping

import msgspec

from meshd.core.plan import names, tunnel
from meshd.core.plan.objects import BROADCAST, FdbKey, FdbTarget, Finding, KernelObjects, NeighKey, Route
from meshd.core.plan.service_devices import SERVICES_MAC, forwarding_source_mac
from meshd.core.plan.view import View
from meshd.core.state.networks.encrypted import excludes_host, is_encrypted
from meshd.model import Endpoint, EndpointId, HostId, Network, NetworkId, Service, text_ip

WHY_HOST_UNKNOWN = "host unknown yet: its record has not arrived, so its VXLAN address is not known"
WHY_FAMILY = (
    "its host's VXLAN address is in a different IP family from this host's, and one VXLAN device cannot "
    "serve both"
)
WHY_TAKEN = (
    "another endpoint of this network has the same address or MAC and keeps the FDB and neighbour entries: "
    "detach one of the two and attach it again"
)


_ON_BRIDGE = FdbTarget()


class DesiredNetworkState(msgspec.Struct):
    """The desired kernel objects of one network, and the bookkeeping to update them incrementally."""

    id: NetworkId
    kernel: KernelObjects = msgspec.field(default_factory=KernelObjects)
    # Why an endpoint has no FDB and neighbour entries, by its id. If the whole network cannot be programmed,
    # the key is the network's id.
    omitted: dict[bytes, Finding] = {}
    # Endpoints whose address or MAC another endpoint has. Remote ones get no FDB and neighbour entries.
    disputed: set[EndpointId] = set()
    unknown: bool = False  # a record that the network needs is missing, so its kernel objects are left alone
    # Maps local endpoints' MACs and packed addresses to their ids, to detect conflicts. Remote endpoints'
    # MACs and addresses are looked up in the FDB and neighbour entries instead.
    claims: dict[bytes, EndpointId] = {}
    # The network's desired objects that belong to no endpoint, such as the bridge and the VXLAN device.
    devices: KernelObjects = msgspec.field(default_factory=KernelObjects)
    local_objects: dict[
        EndpointId, KernelObjects
    ] = {}  # the desired objects that belong to each local endpoint
    # Endpoints that connect the host itself to the network (--host-access).
    host_access: set[EndpointId] = set()
    publishing: set[EndpointId] = set()  # local endpoints that publish ports
    local: dict[EndpointId, Endpoint] = {}
    remote: dict[EndpointId, Endpoint] = {}  # remote endpoints that have FDB and neighbour entries
    remote_counts: dict[
        HostId, int
    ] = {}  # for each remote host, how many of its endpoints have FDB entries here
    broadcast: bool = False  # broadcast and multicast frames are copied to each remote host with an endpoint
    vteps: dict[HostId, bytes] = {}  # the VTEP of each remote host that gets copies of broadcast frames
    has_services: bool = False  # the network has services
    services: dict[
        bytes, KernelObjects
    ] = {}  # service id -> the service's desired neighbour entries and route
    device: str = ""
    bridge: str = ""

    def __post_init__(self) -> None:
        self.device, self.bridge = names.vxlan(self.id), names.bridge(self.id)


def add_local_endpoint(part: DesiredNetworkState, id_: EndpointId, endpoint: Endpoint) -> None:
    """Add a local endpoint and claim its MAC and addresses.

    A local endpoint wins any conflict with a remote one, because the local container's interface stays up and
    keeps using the address.
    """
    part.local[id_] = endpoint
    for claim in (endpoint.mac, *endpoint.ips):
        if part.claims.setdefault(claim, id_) != id_:
            part.disputed.add(id_)


def remove_local_endpoint(part: DesiredNetworkState, id_: EndpointId) -> None:
    """Remove a local endpoint, and stop reserving its MAC and addresses."""
    endpoint = part.local.pop(id_)
    part.disputed.discard(id_)
    part.host_access.discard(id_)
    part.publishing.discard(id_)
    for claim in (endpoint.mac, *endpoint.ips):
        if part.claims.get(claim) == id_:
            del part.claims[claim]


def add_remote_endpoint(part: DesiredNetworkState, view: View, id_: EndpointId, endpoint: Endpoint) -> None:
    """Add a new remote endpoint's FDB and neighbour entries, or note in ``part.omitted`` why it gets none.

    Local endpoints are ignored.
    """
    target = _fdb_target_for_host(part, view, endpoint.host)
    if target is None:
        return
    if isinstance(target, str):
        _record_omitted_endpoint(part, id_, endpoint, target)
    elif _is_address_taken(part, id_, endpoint):
        _record_omitted_endpoint(part, id_, endpoint, WHY_TAKEN)
        part.disputed.add(id_)
    else:
        _add_fdb_and_neighbours(part, {id_: endpoint}, {endpoint.host: target})


def add_all_remote_endpoints(
    part: DesiredNetworkState, view: View, endpoints: Mapping[EndpointId, Endpoint]
) -> None:
    """Add the FDB and neighbour entries of all remote endpoints, for a network that has none yet.

    If two endpoints have the same MAC or address, the lower id wins. The result must not depend on the order
    in which their records arrived.
    """
    hosts = {of.host for of in endpoints.values()}
    targets = {
        host: to for host in hosts if isinstance(to := _fdb_target_for_host(part, view, host), FdbTarget)
    }
    together = {id_: of for id_, of in endpoints.items() if of.host in targets}
    without = [id_ for id_, of in endpoints.items() if of.host not in targets]
    rivals = sorted(_conflicting_endpoints(part, together))
    for id_ in rivals:
        del together[id_]
    _add_fdb_and_neighbours(part, together, targets)
    for id_ in (*without, *rivals):
        add_remote_endpoint(part, view, id_, endpoints[id_])


def _conflicting_endpoints(
    part: DesiredNetworkState, endpoints: Mapping[EndpointId, Endpoint]
) -> list[EndpointId]:
    """Return the endpoints that share a MAC or address with each other or with a local endpoint."""
    seen = set(part.claims)
    twice = set[bytes]()
    for of in endpoints.values():
        for claim in (of.mac, *of.ips):
            (twice if claim in seen else seen).add(claim)
    if not twice:
        return []
    return [id_ for id_, of in endpoints.items() if not twice.isdisjoint((of.mac, *of.ips))]


def _add_fdb_and_neighbours(
    part: DesiredNetworkState, endpoints: Mapping[EndpointId, Endpoint], targets: Mapping[HostId, FdbTarget]
) -> None:
    """Add the endpoints' FDB entries and then their neighbour entries, which is faster than alternating."""
    fdb = part.kernel.fdb
    neigh = part.kernel.neigh
    device = part.device
    bridge = part.bridge
    for of in endpoints.values():
        fdb[FdbKey(device, of.mac, "self")] = targets[of.host]
        fdb[FdbKey(device, of.mac, "master")] = _ON_BRIDGE
        part.remote_counts[of.host] = part.remote_counts.get(of.host, 0) + 1
    for of in endpoints.values():
        for ip in of.ips:
            neigh[NeighKey(bridge, ip)] = of.mac
    part.remote.update(endpoints)
    for host, target in targets.items():
        if part.broadcast and host in part.remote_counts and target.dst is not None:
            part.vteps[host] = target.dst
            fdb[_flood_fdb_key(part, target.dst)] = target


def _fdb_target_for_host(part: DesiredNetworkState, view: View, host: HostId) -> FdbTarget | str | None:
    """Return the FDB destination for a host's endpoints, or a string that explains why there is none.

    Returns None if they need no entries, because the host is this machine, has been failed for a long time,
    or is out of a plain overlay's reach, or if clear text would cross the internet.
    """
    facts = view.hosts.get(host)
    own_vtep = view.hosts[view.me].vtep
    if facts is None:
        return WHY_HOST_UNKNOWN
    if host in view.long_failed:
        return None
    indirect = host in view.topology.indirect  # its address may then be a private one of another site
    if facts.vtep == own_vtep and not indirect:
        return None  # the host is this machine (under any id) or a clone of it, so frames would loop back
    network = view.networks[part.id]
    if is_encrypted(network):
        return FdbTarget(dst=tunnel.address(view.cluster, host))
    if indirect:
        return None  # no repair can add these entries; relays/reachability.py reports the network
    if excludes_host(network, facts) or excludes_host(network, view.hosts[view.me]):
        return None  # networks/cleartext.py reports the network
    if len(facts.vtep) != len(own_vtep):
        return WHY_FAMILY
    return FdbTarget(dst=facts.vtep)


def add_service(part: DesiredNetworkState, network: Network, id_: bytes, service: Service) -> KernelObjects:
    """Add and return the neighbour entries and the route of a service, except for an endpoint's address."""
    keys = [NeighKey(part.bridge, ip) for ip in service.ips if ip not in part.claims]
    own = KernelObjects(neigh={key: SERVICES_MAC for key in keys if key not in part.kernel.neigh})
    if service.published and network.driver == "overlay" and not (part.host_access or network.internal):
        own.routes = {route: None for key in own.neigh for route in _service_reply_route(network, key)}
    part.services[id_] = own
    part.kernel.neigh.update(own.neigh)
    part.kernel.routes.update(own.routes)
    return own


def _service_reply_route(network: Network, service: NeighKey) -> Iterator[Route]:
    """Yield the IPv4 route into the tunnel for a published service's replies (services/balancing/rules.py).

    If a reply is too large for the tunnel, the VXLAN device lowers the path MTU to the reply's destination,
    unless the route's MTU is locked. That destination may be the tunnel's other end, and then each lost reply
    would shrink the tunnel further. IPv6 keeps such path MTUs apart by route, and if the host has its own
    endpoint, the replies lose their route in its veth.
    """
    address = ipaddress.ip_address(service.ip)
    for subnet in network.subnets:
        if address.version == 4 and subnet.gateway and address in ipaddress.ip_network(subnet.cidr):
            gateway = ipaddress.ip_address(subnet.gateway).packed
            yield Route(service.dev, service.ip, gateway, table=tunnel.LOCAL_TABLE, locked=True)


def remove_service(part: DesiredNetworkState, id_: bytes) -> KernelObjects:
    """Remove a service's neighbour entries and route, and return them."""
    own = part.services.pop(id_, KernelObjects())
    for key in own.neigh:
        del part.kernel.neigh[key]
    for route in own.routes:
        del part.kernel.routes[route]
    return own


def add_service_macs(part: DesiredNetworkState, view: View) -> None:
    """Add FDB entries for the MAC that all services share, and for each remote host's forwarding MAC.

    A host sends from its forwarding MAC (``forwarding_source_mac``) only when it forwards a published
    service's traffic.
    """
    fdb = part.kernel.fdb
    fdb[FdbKey(part.device, SERVICES_MAC, "master")] = _ON_BRIDGE
    for host in view.hosts if view.served[part.id] else ():
        if isinstance(target := _fdb_target_for_host(part, view, host), FdbTarget):
            fdb[FdbKey(part.device, forwarding_source_mac(host), "self")] = target
            fdb[FdbKey(part.device, forwarding_source_mac(host), "master")] = _ON_BRIDGE


def remove_remote_endpoint(part: DesiredNetworkState, id_: EndpointId) -> KernelObjects:
    """Remove a remote endpoint's FDB and neighbour entries, and return them."""
    part.omitted.pop(id_, None)
    part.disputed.discard(id_)
    endpoint = part.remote.pop(id_, None)
    went = KernelObjects()
    if endpoint is None:
        return went
    for row in _fdb_keys(part, endpoint):
        went.fdb[row] = part.kernel.fdb.pop(row)
    for key in _neigh_keys(part, endpoint):
        went.neigh[key] = part.kernel.neigh.pop(key)
    part.remote_counts[endpoint.host] -= 1
    if not part.remote_counts[endpoint.host]:
        del part.remote_counts[endpoint.host]
        vtep = part.vteps.pop(endpoint.host, None)
        if vtep is not None and vtep not in part.vteps.values():
            for_all = _flood_fdb_key(part, vtep)
            went.fdb[for_all] = part.kernel.fdb.pop(for_all)
    return went


def remote_endpoint_entries(part: DesiredNetworkState, id_: EndpointId) -> KernelObjects:
    """Return a remote endpoint's FDB and neighbour entries, if it has any."""
    rows = KernelObjects()
    endpoint = part.remote.get(id_)
    if endpoint is not None:
        rows.fdb = {key: part.kernel.fdb[key] for key in _fdb_keys(part, endpoint)}
        rows.neigh = {key: part.kernel.neigh[key] for key in _neigh_keys(part, endpoint)}
        vtep = part.vteps.get(endpoint.host)
        if vtep is not None:
            rows.fdb[_flood_fdb_key(part, vtep)] = FdbTarget(dst=vtep)
    return rows


def has_mac_or_ip_conflict(part: DesiredNetworkState, id_: EndpointId, endpoint: Endpoint | None) -> bool:
    """Return whether the network has a MAC or address conflict, or ``endpoint`` would cause one.

    If so, the caller must recompute the whole network to decide which endpoint keeps the MAC or address.
    """
    return bool(part.disputed) or (endpoint is not None and _is_address_taken(part, id_, endpoint))


def _is_address_taken(part: DesiredNetworkState, id_: EndpointId, endpoint: Endpoint) -> bool:
    """Return whether another endpoint, local or remote, has this endpoint's MAC or one of its addresses."""
    was = part.remote.get(id_)
    own = () if was is None else (was.mac, *was.ips)
    return any(
        part.claims.get(claim, id_) != id_ or (claim not in own and _has_fdb_or_neighbour(part, claim))
        for claim in (endpoint.mac, *endpoint.ips)
    )


def _has_fdb_or_neighbour(part: DesiredNetworkState, claim: bytes) -> bool:
    rows = part.kernel
    return FdbKey(part.device, claim, "self") in rows.fdb or NeighKey(part.bridge, claim) in rows.neigh


def _fdb_keys(part: DesiredNetworkState, endpoint: Endpoint) -> tuple[FdbKey, FdbKey]:
    return FdbKey(part.device, endpoint.mac, "self"), FdbKey(part.device, endpoint.mac, "master")


def _flood_fdb_key(part: DesiredNetworkState, vtep: bytes) -> FdbKey:
    return FdbKey(part.device, BROADCAST, "self", vtep)


def _neigh_keys(part: DesiredNetworkState, endpoint: Endpoint) -> list[NeighKey]:
    return [NeighKey(part.bridge, ip) for ip in endpoint.ips]


def _record_omitted_endpoint(
    part: DesiredNetworkState, id_: EndpointId, endpoint: Endpoint, why: str
) -> None:
    ips = ",".join(text_ip(ip) for ip in endpoint.ips)
    what = f"endpoint {endpoint.name} ({id_.hex()}) {ips} on host {endpoint.host.hex()}"
    part.omitted[id_] = Finding("endpoint", what, why)
