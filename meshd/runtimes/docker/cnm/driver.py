"""Docker's NetworkDriver calls.

They are answered from this host's state and never depend on Docker, which is blocked waiting for the answer.

When a container starts, dockerd (20.10 to 29) calls CreateEndpoint, Join and ProgramExternalConnectivity, and
later occasionally EndpointOperInfo. When it stops, dockerd calls RevokeExternalConnectivity, Leave (and moves
the container's end of the veth pair back to the host's namespace), and DeleteEndpoint. Each of the last three
may never arrive, and any call may arrive twice.
"""

import contextlib
import ipaddress
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from meshd.core.plan.endpoint_kinds import EndpointKind
from meshd.core.plan.recovered import is_recovered
from meshd.core.plan.source_routing import has_default_route
from meshd.core.state import labels
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.networks.docker import SHORT_ID, CreateArguments
from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.core.state.networks.subnets import parse_prefix
from meshd.core.state.readiness import Health
from meshd.errors import AddressInUse, BadRequest, Conflict, InUse, MeshdError, NotFound
from meshd.features.addresses.per_family import endpoints_with_address
from meshd.features.dns.server import Resolver
from meshd.features.endpoints import amend, reserved
from meshd.features.endpoints.attach import attach
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach, detach_nowait, detach_vanished_endpoints
from meshd.features.endpoints.interface import default_routes, on_link_routes
from meshd.features.endpoints.request import AttachRequest, RequestingContainer, check
from meshd.features.networks import networks
from meshd.model import (
    UNKNOWN_NETNS,
    ContainerRef,
    Endpoint,
    EndpointId,
    Item,
    Network,
    Subnet,
    text_id,
    text_ip,
    text_mac,
)
from meshd.runtimes.docker import binding as docker
from meshd.runtimes.docker import moves
from meshd.runtimes.docker.cnm import protocol as cnm
from meshd.runtimes.docker.compose import splitprojects
from meshd.runtimes.docker.context import DockerContext
from meshd.runtimes.docker.dns.dnsproxies import SANDBOX_PREFIX
from meshd.runtimes.docker.helper.runs import STARTUP_S
from meshd.runtimes.docker.ownership import OWNER
from meshd.system.agent.tables import Tables
from meshd.system.http.body import convert_to_type, decode

ADDRESS_SPACE = "meshd"  # the only IPAM address space, because addresses are unique across the cluster
ANY_POOLS = ("0.0.0.0/0", "::/0")
"""The pools that Docker passes with ``--ipam-driver null``, which assigns no addresses."""

NAME_SERVER_PREFIX = "169.254.53.52/31"
"""The destination of a container's route to meshd's name server.

On a network without a default route, a container already gets a /32 route to the name server. Docker rejects
two routes to one destination, so this route uses a /31.
"""

# Prefix of the container's interface name. Docker appends a number, and does not tell the driver which.
PREFIX = labels.DOCKER_IFNAME
ENDPOINT_OPTIONS = ("name", "alias", "allow", f"{labels.OPTION_PREFIX}KEY")
"""The keys accepted in an endpoint's ``--driver-opt``."""

UNNAMED_WITH_FIXED_ADDRESS = ContainerRef(OWNER)
"""Stands for a container until the helper names it, so that its address is remembered in any case."""


async def activate(ctx: DockerContext, _request: cnm.EmptyBody) -> dict[str, object]:
    """Answer Plugin.Activate with the list of drivers.

    dockerd makes this call after it has started, so addresses reserved for an earlier dockerd are freed. It
    has yet to start the containers that have a restart policy.
    """
    reserved.expire_reservations(ctx.cluster, ctx.endpoint_ctx.adoption, math.inf)
    await ctx.requesters.hold(booting=True)
    return {"Implements": ["NetworkDriver", "IpamDriver"]}


async def refuse_swarm_call(ctx: DockerContext, _request: cnm.EmptyBody) -> None:
    """Refuse a call from a Swarm manager. Swarm manages only drivers with global scope, unlike meshd's."""
    message = "meshd's networks have scope local: Swarm does not manage them"
    raise BadRequest(message, "run docker network create on each engine, with the same -o network=NAME")


# --- networks -----------------------------------------------------------------------------------------------
async def create_network(ctx: DockerContext, request: cnm.CreateNetwork) -> None:
    """Map a new Docker network permanently to a meshd network."""
    wanted = _parse_create_arguments(request)
    cidrs = [subnet.cidr for subnet in wanted.subnets]
    ctx.kept_networks.offered.difference_update(cidrs)
    ranges = [ctx.requested_ranges.pop(cidr) for cidr in cidrs if cidr in ctx.requested_ranges]
    wanted = msgspec.structs.replace(wanted, ip_range=tuple(ranges))
    try:
        await docker.bind_docker_network(ctx.endpoint_ctx, ctx.cluster_lock, wanted)
    except Conflict:  # perhaps with the settings of a kept network
        if wanted.ours or "network" in wanted.options:
            raise
        await ctx.kept_networks.vacate(wanted.subnets)
        await docker.bind_docker_network(ctx.endpoint_ctx, ctx.cluster_lock, wanted)
    await ctx.requesters.hold()


def _parse_create_arguments(request: cnm.CreateNetwork) -> CreateArguments:
    options = request.Options or {}
    generic = convert_to_type(options.get(cnm.GENERIC) or {}, cnm.Strings, "-o")
    pools = [*(request.IPv4Data or []), *(request.IPv6Data or [])]
    pools = [pool for pool in pools if pool.Pool not in ("", *ANY_POOLS)]
    aux = [address for pool in pools for address in (pool.AuxAddresses or {}).values()]
    return CreateArguments(
        docker_id=request.NetworkID,
        options=generic,
        subnets=tuple(
            Subnet(str(parse_prefix(pool.Pool, "subnet")), _without_prefix_length(pool.Gateway))
            for pool in pools
        ),
        aux=tuple(map(_without_prefix_length, aux)),
        internal=options.get(cnm.INTERNAL) is True,
        ipv6=options.get(cnm.IPV6) is True,
        ours=all(pool.AddressSpace == ADDRESS_SPACE for pool in pools),
    )


def _without_prefix_length(text: str) -> str:
    return text.partition("/")[0]


async def delete_network(ctx: DockerContext, request: cnm.NetworkIdRequest) -> None:
    """Delete a Docker network's mapping. An unknown network counts as already deleted."""
    await docker.unbind(ctx.endpoint_ctx, request.NetworkID)


# --- endpoints ----------------------------------------------------------------------------------------------
async def create_endpoint(ctx: DockerContext, request: cnm.CreateEndpoint) -> cnm.CreateEndpointResponse:
    """Attach a container that is starting or being connected to the network."""
    cluster = ctx.cluster
    interface = request.Interface or cnm.InterfaceAddresses()
    await docker.rebuild_binding(
        cluster, request.NetworkID, _without_prefix_length(interface.Address or interface.AddressIPv6)
    )
    await ctx.kept_networks.before_start(request.NetworkID)
    network = await docker.ensure_bound_network(cluster, ctx.cluster_lock, request.NetworkID)
    await docker.move_aux_addresses(ctx.endpoint_ctx, network)
    layout = AddressLayout.of(network)
    body: dict[str, object] = {
        "network": cluster.networks.display_name(network.id) or text_id(network.id),
        "netns": {"cookie": UNKNOWN_NETNS},
        "ifname": PREFIX,
        "ips": [_without_prefix_length(ip) for ip in (interface.Address, interface.AddressIPv6) if ip],
        "mac": interface.MacAddress or None,
    }
    options = _parse_endpoint_options(request)
    if docker.endpoint_of(cluster, request.NetworkID, request.EndpointID) not in cluster.endpoints:
        # Apply --driver-opt only on the first call: the endpoint may have been renamed since.
        body |= options
    checked = await check(decode(msgspec.json.encode(body), AttachRequest), EndpointKind.DOCKER)
    ips = layout.parse_requested_ips(checked.request.ips)
    await _detach_stale_holders(ctx.endpoint_ctx, network, ips, request)
    owner = docker.attachment_owner(request.NetworkID, request.EndpointID)
    reservation = await reserved.pop_reservation(ctx.endpoint_ctx, network, ips)
    if reservation is None:  # Docker's own IPAM
        moves.check_not_newly_retired(ctx.endpoint_ctx, network, ips)
    requester = RequestingContainer((reservation and reservation.requester) or UNNAMED_WITH_FIXED_ADDRESS)
    if not ips and not cluster.attachments.by_runtime_owner(owner):  # --ipam-driver null
        requester = await ctx.requesters.identify(network.id)
    checked = checked._replace(owner=owner, reserved=reservation, labels_pending=True, requester=requester)
    if reservation is not None and reservation.container and "name" not in (request.Options or {}):
        checked = checked._replace(
            request=msgspec.structs.replace(checked.request, name=reservation.container)
        )
    try:
        attached = await attach(ctx.endpoint_ctx, checked)
    except InUse as error:
        raise _with_ipam_hint(cluster, request, error) from None
    finally:
        if reservation is not None:
            reserved.cancel_reservation(cluster, ctx.endpoint_ctx.adoption, network.id, reservation.endpoint)
    cidr_by_length = {len(ip): f"{text_ip(ip)}/{layout.prefix_length_of(ip)}" for ip in attached.endpoint.ips}
    # Return no MAC for an ipvlan: Docker would set it on the device, which the kernel refuses.
    fixed_mac = networks.settings_from_record(network).driver == "ipvlan"
    return cnm.CreateEndpointResponse(
        cnm.InterfaceAddresses(
            Address="" if interface.Address else cidr_by_length.get(4, ""),
            AddressIPv6="" if interface.AddressIPv6 else cidr_by_length.get(16, ""),
            MacAddress="" if interface.MacAddress or fixed_mac else text_mac(attached.endpoint.mac),
        )
    )


def _parse_endpoint_options(request: cnm.CreateEndpoint) -> dict[str, object]:
    """Read the endpoint's name, aliases, labels and allowed traffic from --driver-opt. Raises BadRequest."""
    all_options = request.Options or {}
    if all_options.get(cnm.IFNAME):
        message = f"driver-opt {cnm.IFNAME}: Docker does not let a plugin choose the name of an interface"
        raise BadRequest(message, "omit it (in Compose: interface_name)")
    labelled = {key: value for key, value in all_options.items() if key.startswith(labels.OPTION_PREFIX)}
    others = non_docker_options(
        {key: all_options[key] for key in all_options.keys() - labelled}, "driver-opt", ENDPOINT_OPTIONS
    )
    texts = convert_to_type(others | labelled, cnm.Strings, "--driver-opt")
    return {
        "name": texts.get("name", request.EndpointID[:SHORT_ID]),
        "aliases": _split_commas(texts.get("alias", "")),
        "allow": _split_commas(texts.get("allow", "")),
        "labels": labels.extract_prefixed_options(texts, labels.OPTION_PREFIX),
    }


def _split_commas(text: str) -> list[str]:
    return [word.strip() for word in text.split(",") if word.strip()]


def non_docker_options(
    all_options: Mapping[str, Any] | None, flag: str, known: Sequence[str]
) -> dict[str, Any]:
    """Return the options that are not Docker's own (com.docker.*). Raises BadRequest for an unknown one."""
    options = {
        key: value for key, value in (all_options or {}).items() if not key.startswith(cnm.DOCKERS_OWN)
    }
    if unknown := options.keys() - set(known):
        raise BadRequest(f"{flag} {min(unknown)[:80]} is not a meshd option", f"known: {', '.join(known)}")
    return options


async def _detach_stale_holders(
    endpoint_ctx: EndpointContext, network: Item, ips: Iterable[bytes], request: cnm.CreateEndpoint
) -> None:
    """Detach the Docker network's other endpoints that hold any of ``ips``.

    Such endpoints are stale: dockerd was killed, and forgot them without deleting them.
    """
    tables = endpoint_ctx.cluster
    owner_prefix = docker.attachment_owner(request.NetworkID)
    new_owner = docker.attachment_owner(request.NetworkID, request.EndpointID)
    holders: list[EndpointId] = []
    for ip in ips:
        holders += endpoints_with_address(tables, network, ip)
    for id_ in dict.fromkeys(holders):
        attachment = tables.attachments.get(id_)
        if (
            attachment is not None
            and attachment.owner.startswith(owner_prefix)
            and attachment.owner != new_owner
        ):
            await detach(endpoint_ctx, id_, force=True)


def _with_ipam_hint(tables: Tables, request: cnm.CreateEndpoint, error: InUse) -> InUse:
    """Add an explanation to an address conflict if Docker's own IPAM assigned the address."""
    binding = docker.binding_of(tables, request.NetworkID)
    if binding is None or binding.ours or not isinstance(error, AddressInUse):
        return error
    return InUse(
        f"{error.what}; Docker's own IPAM assigned it again because it only tracks this engine's addresses",
        f"with Compose, {splitprojects.ADVICE}; with docker network create, give every engine the same "
        "--subnet, and either --ipam-driver meshd or its own --ip-range",
        error.holders,
    )


async def delete_endpoint(ctx: DockerContext, request: cnm.EndpointIdRequest) -> cnm.EmptyBody:
    """Detach an endpoint.

    Returns once the tombstone is on disk, without waiting tens of milliseconds for the link to be deleted.
    """
    cluster = ctx.cluster
    id_ = docker.endpoint_of(cluster, request.NetworkID, request.EndpointID)
    if id_ is None:
        released = await _release_returned_devices(ctx.endpoint_ctx, request.NetworkID)
        return cnm.EmptyBody() if released else cnm.UNCHANGED
    container = cluster.attachments[id_].container
    await detach_nowait(ctx.endpoint_ctx, id_)
    await ctx.requesters.hold(container)
    # Docker does not retry a failed detach. So the endpoint stays in ``left``, the set of endpoints whose
    # container has stopped, until the detach has succeeded. The periodic job in abandoned.py releases the
    # endpoints that remain in that set.
    cluster.locks.left.discard(id_)
    return cnm.EmptyBody()


async def _release_returned_devices(endpoint_ctx: EndpointContext, docker_network: str) -> bool:
    """Release endpoints whose Docker id is unknown, once Docker has moved their device back to the host.

    An endpoint that was rebuilt from the kernel has no Docker id, and one that was restored from a backup may
    have the id of an earlier container. Returns whether any endpoint was released.
    """
    cluster = endpoint_ctx.cluster
    owner_prefix = docker.attachment_owner(docker_network)
    inherited = endpoint_ctx.adoption.inherited
    endpoint_by_device = {}
    for id_, attachment in cluster.attachments.items():
        has_joined = attachment.owner.startswith(owner_prefix) and attachment.netns_path
        if is_recovered(attachment) or (has_joined and inherited.get(id_) == attachment):
            endpoint_by_device[attachment.peer_if] = id_
    returned = []
    if endpoint_by_device:
        devices = await cluster.reconciler.in_kernel_thread(cluster.kernel.links_exist, [*endpoint_by_device])
        returned = [endpoint_by_device[name] for name in devices]
    await detach_vanished_endpoints(endpoint_ctx, returned)
    return bool(returned)


async def endpoint_oper_info(ctx: DockerContext, request: cnm.EndpointIdRequest) -> dict[str, object]:
    """Return meshd's id for the endpoint, and the name of its network."""
    tables = ctx.cluster
    id_ = docker.endpoint_of(tables, request.NetworkID, request.EndpointID)
    if id_ is None or (endpoint := tables.endpoints.get(id_)) is None:
        return {"Value": {}}
    network = tables.networks.display_name(endpoint.network) or text_id(endpoint.network)
    return {"Value": {"meshd.endpoint": text_id(id_), "meshd.network": network}}


async def join(ctx: DockerContext, request: cnm.Join) -> cnm.JoinResponse:
    """Return the device that dockerd must move into the container, and the container's routes."""
    cluster = ctx.cluster
    id_ = require_endpoint_id(cluster, request.NetworkID, request.EndpointID)
    cluster.locks.left.discard(id_)
    cluster.locks.joined.add(id_)
    await ctx.requesters.confirm(id_, request.NetworkID, request.EndpointID)
    await amend.update_attachment(cluster, id_, netns_path=SANDBOX_PREFIX + request.SandboxKey)
    await ctx.dns_proxies.prepare(request.SandboxKey)
    await ctx.container_names.label_starting_endpoint(id_, request.NetworkID, request.EndpointID)
    require_endpoint_id(cluster, request.NetworkID, request.EndpointID)  # it may have been detached meanwhile
    endpoint = cluster.endpoints[id_]
    network = networks.settings_from_record(networks.get_live_network(cluster, endpoint.network))
    gateway = {4: "", 6: ""}
    static = []
    existing_routes = _existing_routes(cluster, id_)
    for route in (*on_link_routes(network, endpoint), *default_routes(network, endpoint)):
        via = route.via
        if not via and route.dst in ANY_POOLS:
            via = _placeholder_gateway(network, endpoint, route.dst)
        if via:
            gateway[ipaddress.ip_address(via).version] = via
        elif route.dst not in existing_routes:
            static.append(cnm.StaticRoute(route.dst, 1))
    if _needs_name_server_route(cluster, ctx.resolver, id_):
        static.append(cnm.StaticRoute(NAME_SERVER_PREFIX, NextHop=gateway[4]))
    return cnm.JoinResponse(
        cnm.JoinInterfaceName(cluster.attachments[id_].peer_if, PREFIX),
        Gateway=gateway[4],
        GatewayIPv6=gateway[6],
        StaticRoutes=tuple(static),
        DisableGatewayService=not gateway[4],
    )


def _needs_name_server_route(tables: Tables, resolver: Resolver, id_: EndpointId) -> bool:
    """Return whether this endpoint should give its container a route to meshd's name server.

    The route goes through the endpoint's IPv4 gateway. It keeps the name server reachable if Docker gives the
    default route to another network. Only the first suitable endpoint of a container adds the route, and only
    if this daemon serves DNS on this host.

    The host's resolvers get no such route. It would divert all traffic for them, not only DNS queries, and
    Docker would refuse to connect the container to any network whose subnet contains a resolver.
    """
    container_endpoints = {id_, *tables.attachments.in_same_namespace(tables.attachments[id_])}
    suitable = set()
    for candidate in container_endpoints & tables.endpoints.keys():
        endpoint = tables.endpoints[candidate]
        network = tables.networks.get(endpoint.network)
        if network is None or network.driver in LAN_DRIVERS:
            continue
        if has_default_route(network) and any(len(ip) == 4 for ip in endpoint.ips):
            suitable.add(candidate)
    return suitable == {id_} and bool(resolver.redirected)


def _placeholder_gateway(network: Network, endpoint: Endpoint, default: str) -> str:
    """Return a placeholder gateway for ipvlan l3 and l3s, where the kernel never resolves a next hop.

    Without a gateway, the default route would have to be a static route, and Docker fails if that is the
    container's second default route. If several networks offer a gateway instead, Docker simply picks one.
    """
    addresses = [ip for ip in map(ipaddress.ip_address, endpoint.ips) if ip in ipaddress.ip_network(default)]
    for subnet in network.subnets:
        if any(ip in ipaddress.ip_network(subnet.cidr) for ip in addresses):
            return subnet.gateway
    return ""


def _existing_routes(tables: Tables, id_: EndpointId) -> set[str]:
    """Return the destinations that the container's other endpoints already route.

    Docker refuses to start a container that is given the same route twice.
    """
    others = tables.attachments.in_same_namespace(tables.attachments[id_]) - {id_}
    destinations: set[str] = set()
    for other in others & tables.endpoints.keys():
        endpoint = tables.endpoints[other]
        network = tables.networks.get(endpoint.network)
        if network is not None:
            destinations.update(route.dst for route in on_link_routes(network, endpoint))
    return destinations


def require_endpoint_id(tables: Tables, docker_network: str, docker_endpoint: str) -> EndpointId:
    """Find a live endpoint by Docker's ids. Raises NotFound."""
    id_ = docker.endpoint_of(tables, docker_network, docker_endpoint)
    if id_ is None or id_ not in tables.endpoints:
        message = (
            f"meshd has no endpoint {docker_endpoint[:SHORT_ID]}: "
            "it was released because its link had disappeared"
        )
        raise NotFound(message, "restart the container with docker restart, or disconnect and reconnect it")
    return id_


async def leave(ctx: DockerContext, request: cnm.EndpointIdRequest) -> None:
    """Handle Leave: note that Docker is moving the container's interface back to the host's namespace.

    If DeleteEndpoint never follows, a periodic job finds the device there and releases the endpoint.
    """
    id_ = docker.endpoint_of(ctx.cluster, request.NetworkID, request.EndpointID)
    if id_ is not None:
        ctx.cluster.locks.left.add(id_)
        # That job may also come first, and DeleteEndpoint then no longer knows the container.
        await ctx.requesters.hold(ctx.cluster.attachments[id_].container)
        await _note_stop_by_shutdown(ctx, id_)


async def _note_stop_by_shutdown(ctx: DockerContext, id_: EndpointId) -> None:
    """Keep a server that ends with dockerd from counting as a finished job.

    Before version 28, dockerd closes its event stream before it signals the containers. The stream is also
    closed for a few seconds after dockerd's start, so new containers do not count.
    """
    cluster = ctx.cluster
    endpoint = cluster.endpoints.get(id_)
    if (
        ctx.dns_proxies.trouble
        and endpoint
        and cluster.clock.wall_ms() - endpoint.created_ms > STARTUP_S * 1000
    ):
        with contextlib.suppress(MeshdError):  # a full disk has its own alarm
            await amend.update_endpoint_record(
                cluster, id_, lambda each: msgspec.structs.replace(each, health=Health.STOPPING)
            )
