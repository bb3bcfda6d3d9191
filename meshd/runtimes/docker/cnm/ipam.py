"""Docker's IpamDriver calls.

A pool is one subnet of a network. Its addresses come from the same allocator as those of attach, so they are
unique across all engines in the cluster.

Pools are not stored, because a pool's id holds everything: ``NETWORK|SUBNET|RANGE``. NETWORK is a network's
id in hex. It may be empty, which means whichever network has SUBNET: Docker requests the pool before it
creates the network. Docker keeps the id for good, so NETWORK may since have been replaced (binding.py).
"""

import ipaddress
from functools import partial
from typing import NamedTuple

from meshd.core.plan import names
from meshd.core.plan.recovered import is_recovered
from meshd.core.state.addresses.layout import EXCLUDED, AddressLayout, Ip, Prefix, parse_address
from meshd.core.state.networks.retired import all_subnets
from meshd.core.state.networks.subnets import choose_gateways, parse_prefix
from meshd.errors import BadRequest, Conflict, NotFound
from meshd.features.addresses.per_family import endpoints_with_address
from meshd.features.endpoints import reserved
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach, detach_vanished_endpoints
from meshd.features.endpoints.reclaim import endpoints_of_dead_containers
from meshd.features.networks import networks
from meshd.model import Item
from meshd.runtimes.docker import binding, moves
from meshd.runtimes.docker.cnm import protocol as cnm
from meshd.runtimes.docker.cnm.driver import non_docker_options
from meshd.runtimes.docker.context import DockerContext
from meshd.runtimes.docker.helper.engine import NAME
from meshd.runtimes.docker.ownership import OWNER
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.clusterlock import ClusterLock


class Pool(NamedTuple):
    """A parsed pool id. ``network`` is b"" if the subnet identifies the network."""

    network: bytes
    subnet: Prefix
    range: Prefix | None

    def __str__(self) -> str:
        return f"{self.network.hex()}|{self.subnet}|{self.range or ''}"

    @classmethod
    def parse(cls, text: str) -> "Pool":
        """Parse a pool id. Raises BadRequest."""
        network, _, rest = text.partition("|")
        subnet, _, part = rest.partition("|")
        try:
            inner = ipaddress.ip_network(part) if part else None
            return cls(bytes.fromhex(network), ipaddress.ip_network(subnet), inner)
        except ValueError:
            raise BadRequest(f"no meshd pool has the id {text[:80]!r}") from None


async def _network_of(cluster: Cluster, cluster_lock: ClusterLock, pool: Pool) -> Item | None:
    """Return the pool's network, or None if no network has the subnet. Raises NotFound, Conflict."""
    return await binding.find_or_recreate_by_subnet(cluster, cluster_lock, str(pool.subnet), pool.network)


async def request_pool(ctx: DockerContext, ask: cnm.RequestPool) -> cnm.RequestPoolResponse:
    """Choose a Docker network's subnet: an existing network's, the requested one, or a free one."""
    cluster = ctx.cluster
    name = non_docker_options(ask.Options, "ipam-opt", ("network",)).get("network")
    wanted = parse_prefix(ask.Pool, "subnet") if ask.Pool else None
    part = parse_prefix(ask.SubPool, "ip-range") if ask.SubPool else None
    found: Item | None
    if name is not None:
        found = networks.find_by_name_or_id(cluster, name)
        subnet = _select_subnet(found, wanted, 6 if ask.V6 else 4)
    else:
        subnet = wanted or ctx.kept_networks.choose_subnet(ask.V6)
        found = binding.find_network_by_subnets(cluster, [str(subnet)])
        if left := binding.network_that_left(cluster, str(subnet)):  # the two pools would have the same id
            raise Conflict(
                f"a Docker network on this host still has subnet {subnet}, which its network "
                f"{cluster.network_name(left.id)} has retired; nothing was created",
                "choose another subnet, or use meshctl network create and meshctl docker create",
            )
    if part and not (part.version == subnet.version and part.subnet_of(subnet)):  # type: ignore[arg-type]
        raise BadRequest(f"ip-range {part} is outside subnet {subnet}", "choose a range inside the subnet")
    ctx.requested_ranges.pop(str(subnet), None)
    if part and found is None:
        ctx.requested_ranges[str(subnet)] = str(part)
    network = found.id if found is not None and name is not None else b""
    data = {} if found is None else {cnm.GATEWAY: f"{_gateway(found, subnet)}/{subnet.prefixlen}"}
    return cnm.RequestPoolResponse(str(Pool(network, subnet, part)), str(subnet), data)


def _select_subnet(item: Item, wanted: Prefix | None, family: int) -> Prefix:
    """Return the network's subnet ``wanted`` or, if that is None, its first of IP version ``family``.

    Raises BadRequest or Conflict if the network has no such subnet.
    """
    name = networks.settings_from_record(item).name
    layout = AddressLayout.of(item)
    subnets = layout.active_prefixes
    if wanted in [subnet.prefix for subnet in layout.subnets]:
        return wanted
    if wanted is not None:
        what = f"network {name} has subnet {', '.join(map(str, subnets))}, not {wanted}"
        raise Conflict(what, "omit --subnet, or specify the network's subnet")
    for prefix in subnets:
        if prefix.version == family:
            return prefix
    if family == 6:
        raise BadRequest(f"network {name} has no IPv6 subnet", "omit --ipv6")
    what = f"network {name} has no IPv4 subnet, but this Docker engine requests one"
    raise BadRequest(what, "Docker 28 or later can create an IPv6-only network: --ipv4=false --ipv6")


def _gateway(item: Item, subnet: Prefix) -> str:
    subnets = all_subnets(networks.settings_from_record(item))
    return next(each.gateway for each in subnets if each.cidr == str(subnet))


async def request_address(ctx: DockerContext, ask: cnm.RequestAddress) -> dict[str, object]:
    """Return the gateway's address, or reserve an address for the CreateEndpoint call that follows."""
    pool = Pool.parse(ask.PoolID)
    wanted = _parse_requested_address(ask.Address, pool.subnet)
    gateway = (ask.Options or {}).get(cnm.REQUEST_TYPE) == cnm.GATEWAY
    item = await _network_of(ctx.cluster, ctx.cluster_lock, pool)
    length = pool.subnet.prefixlen
    if gateway:
        given = await _choose_gateway(ctx.cluster, item, pool.subnet, wanted)
    # Docker requests each --aux-address before it creates the network. Nothing needs to be reserved, because
    # the new network will exclude that address.
    elif item is None:
        if wanted is None or pool.network:
            hint = "create the network again with that subnet, or run: meshctl docker sync"
            raise NotFound(f"no network has subnet {pool.subnet}", hint)
        given = wanted
    elif wanted is not None and AddressLayout.of(item).why_reserved(wanted.packed) == EXCLUDED:
        given = wanted  # an --aux-address; the host that created the network has already excluded it
    else:
        await binding.move_aux_addresses(ctx.endpoint_ctx, item)
        want = None if wanted is None else wanted.packed
        if want is not None:
            await _detach_stale_holder(ctx.endpoint_ctx, item, want)
            moves.check_not_newly_retired(ctx.endpoint_ctx, item, [want])
        name = _container_name(ask)
        identify = partial(ctx.requesters.identify, item.id, name)
        found = await reserved.reserve_address(
            ctx.endpoint_ctx, item, pool.subnet, want, pool.range, name, identify
        )
        ip = next(ip for ip in found.allocation.ips if len(ip) * 8 == pool.subnet.max_prefixlen)
        given = ipaddress.ip_address(ip)
        # If the pool is full or retired, the address is from another subnet of the network, whose prefix
        # length may differ.
        length = AddressLayout.of(item).prefix_length_of(ip)
    return {"Address": f"{given}/{length}", "Data": {}}


def _container_name(ask: cnm.RequestAddress) -> str:
    """Return the container's name, or "" if Docker does not pass it or it is not a valid endpoint name."""
    name = (ask.Options or {}).get(cnm.CONTAINER_NAME)
    return name if isinstance(name, str) and NAME.fullmatch(name) else ""


def _parse_requested_address(text: str, subnet: Prefix) -> Ip | None:
    if not text:
        return None
    address = parse_address(text.partition("/")[0], "address ")
    if address.version != subnet.version or address not in subnet:
        raise BadRequest(
            f"address {address} is outside subnet {subnet}", "choose an address inside the subnet"
        )
    return address


async def _choose_gateway(cluster: Cluster, item: Item | None, subnet: Prefix, wanted: Ip | None) -> Ip:
    """Return the gateway. For a network that does not exist yet, use ``wanted`` or the default."""
    if item is None:
        return wanted or choose_gateways([subnet], (), routers=await _lan_routers(cluster))[subnet]
    there = parse_address(_gateway(item, subnet))
    if wanted not in (None, there):
        what = (
            f"the gateway of network {networks.settings_from_record(item).name} "
            f"is {there} on every host, not {wanted}"
        )
        raise Conflict(what, f"omit --gateway, or specify --gateway {there}")
    return there


async def _lan_routers(cluster: Cluster) -> list[Ip]:
    """Return the host's routers that lie in one of its connected subnets.

    Docker asks for a gateway before it names the driver, but only a LAN network can overlap such a subnet. An
    overlay may contain an onlink router, whose address its bridge must not take.
    """
    in_kernel = cluster.reconciler.in_kernel_thread
    lans = [route.prefix for route in await in_kernel(cluster.kernel.routes, cluster.mark) if not route.via]
    routers = [hop.router for hop in await in_kernel(cluster.kernel.default_routes) if hop.router]
    return [router for router in routers if any(router in lan for lan in lans)]


async def _detach_stale_holder(endpoint_ctx: EndpointContext, item: Item, ip: bytes) -> None:
    """Detach a stale Docker endpoint that holds the address ``ip``.

    Docker forgets an endpoint without deleting it if dockerd was killed or meshd was down. The endpoint is
    stale if its link disappeared with the container, or was moved back to the host.
    """
    cluster = endpoint_ctx.cluster
    for id_ in endpoints_with_address(cluster, item, ip):
        attachment = cluster.attachments.get(id_)
        if attachment is not None and is_recovered(attachment):
            await detach_vanished_endpoints(endpoint_ctx, await endpoints_of_dead_containers(cluster, [id_]))
        if attachment is None or not attachment.owner.startswith(f"{OWNER}/"):
            continue
        link = attachment.host_if
        if link.startswith(names.CONTAINER_DEVICE) and id_ not in cluster.locks.left:
            # Assume that a macvlan or ipvlan is still in use: looking for it inside the container is too
            # slow.
            continue
        there = await cluster.reconciler.in_kernel_thread(cluster.kernel.links_exist, [link])
        if link not in there or id_ in cluster.locks.left:
            await detach(endpoint_ctx, id_, force=True)


async def release_address(ctx: DockerContext, ask: cnm.ReleaseAddress) -> None:
    """Free an address. If a stale endpoint that Docker failed to delete still has it, detach that too.

    A request without a pool is ignored: meshd's network driver chose that address, and has already freed it.
    """
    cluster = ctx.cluster
    if not ask.PoolID:
        return
    pool = Pool.parse(ask.PoolID)
    address = parse_address(ask.Address.partition("/")[0], "address ")
    try:
        item = await _network_of(cluster, ctx.cluster_lock, pool)
    except NotFound:
        return
    if item is not None:
        reserved.release_address(cluster, ctx.endpoint_ctx.adoption, item.id, address.packed)
        await _detach_stale_holder(ctx.endpoint_ctx, item, address.packed)
