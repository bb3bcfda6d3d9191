"""CNI's ADD: attaches a container as meshctl does, and tells the executable how to configure it."""

import ipaddress
from collections.abc import Sequence

import msgspec
import structlog
import trio

from meshd.config import Settings
from meshd.core.plan.source_routing import Way
from meshd.core.state import pods
from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.errors import StateError
from meshd.features.dns.server import Resolver
from meshd.features.endpoints import inherited, publish
from meshd.features.endpoints.attach import attach, delete_leftover_interface
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.reclaim import reclaim_and_retry
from meshd.features.endpoints.request import AttachedEndpoint, Netns, check
from meshd.features.endpoints.views import EndpointView
from meshd.features.networks import networks
from meshd.model import EndpointId, Network
from meshd.runtimes.cni import chain, pod, ports, records, routes
from meshd.runtimes.cni import config as parse
from meshd.runtimes.cni.config import AddRequest, CniErrorCode, CniRefusal, Config
from meshd.runtimes.cni.context import CniContext
from meshd.runtimes.cni.owners import (
    RuntimeEndpointKey,
    find_endpoint,
    netns_path,
    owner_of,
    saved_labels_of,
    sibling_endpoints,
)
from meshd.runtimes.cni.records import CniCall
from meshd.runtimes.cni.requester import identify_container
from meshd.runtimes.cni.result import ContainerNetworkConfig, Interface, previous_result, result
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.devices import inside

_log = structlog.get_logger("meshd.cni")


async def handle_add(ctx: CniContext, call: CniCall, config: Config) -> bytes:
    """Attach the container, and return the result with the steps that configure its interface."""
    cluster = ctx.cluster
    owner = owner_of(call, config)
    netns = Netns(call.cookie, path=netns_path(call), pid=call.pid)
    args = parse.parse_cni_args(call.environment)
    asked = parse.parse_add(config, args, owner.ifname, netns, owner.container)
    previous_result(config)
    if asked.netavark is not None:
        asked = await _with_saved_labels(cluster.settings, owner, asked)
    seen = inside.parse_state(call.link, call.addresses, call.routes)
    await inherited.refresh_from_parent(cluster, [*cluster.attachments.by_runtime_owner(str(owner))])
    there = find_endpoint(cluster, owner)
    if there is not None and not await _is_in_namespace(cluster, there, seen, call.cookie):
        # The existing endpoint is unusable: the container has a new namespace, or an earlier ADD was
        # interrupted before it moved the interface into the container.
        await detach(ctx.endpoint_ctx, there)
        there = None
    if there is None and seen.ifindex:
        async with cluster.locks.interface_lock((call.cookie, owner.ifname)):  # wait for a detach in progress
            if call.pid:
                await delete_leftover_interface(cluster, call.pid, owner.ifname)
        if call.turn == 1:
            return records.recheck_response()
        what = f"CNI_IFNAME: the container has an interface {owner.ifname} already"
        raise CniRefusal(CniErrorCode.CONFLICT, what, "choose another name")
    network = networks.facts(networks.resolve(cluster, asked.request.network))
    _check_network(network, asked)
    wanted = await check(asked.request)
    warnings = [*asked.warnings]
    requested = wanted.published
    siblings = sibling_endpoints(cluster, owner, call.cookie)
    if requested and (why := publish.unsupported_error(network)) is not None:
        # Warn instead of failing. podman asks each of a container's networks to publish the ports, so another
        # network may publish them.
        warnings.append(f"ports are not published on this network: {why.what}")
        requested = ()
    wanted = wanted._replace(
        published=ports.unpublished_ports(cluster, siblings, requested),
        owner=str(owner),
        caller=call.pid,
        own_sockets=call.sockets,
        requester=identify_container(
            cluster, ctx.endpoint_ctx.former_addresses, asked, args, owner.container
        ),
    )
    try:
        async with pod.admitted(ctx.enforcer, network, wanted, args) as admitted:
            found = await reclaim_and_retry(ctx.endpoint_ctx, lambda: attach(ctx.endpoint_ctx, admitted))
    except publish.PortsInUse as taken:
        if call.looks:
            return records.ask_socket_owner(taken.inodes)
        raise
    if pods.is_primary(found.endpoint) and not is_kubernetes(network):
        warnings.append(f"network {network.name} was created without --kubernetes: Services can fail on it")
    for warning in warnings:
        _log.warning(warning, container=owner.container)
    try:
        former_ways = EndpointView(cluster, ctx.resolver).attached(found).plumb.ways if siblings else []
        await ports.take_over_ports(cluster, found.id, siblings, requested)
        if asked.netavark is None:
            await chain.exempt_for_bandwidth(cluster, config.name, found.attachment.host_if)
        steps, given = _configuration_steps(cluster, ctx.resolver, call, found, seen, asked, former_ways)
        return records.success_response(
            result(config, given), steps, created=found.created, warnings=warnings
        )
    except BaseException:
        if found.created:
            with trio.CancelScope(shield=True):
                await detach(ctx.endpoint_ctx, found.id)
        raise


async def _with_saved_labels(settings: Settings, owner: RuntimeEndpointKey, asked: AddRequest) -> AddRequest:
    """Save a podman container's labels, or restore those that podman has dropped. Raises CniRefusal."""
    kept = saved_labels_of(settings, owner)
    try:
        if asked.request.labels:
            await trio.to_thread.run_sync(kept.save, asked.request.labels)
            return asked
        found = await trio.to_thread.run_sync(kept.load_labels)
    except StateError as error:
        why = error.cause
        what = f"cannot keep the container's labels, on which its isolation may depend: {why}"
        raise CniRefusal(CniErrorCode.AGAIN, what, "repair the disk, or recreate the container") from None
    return msgspec.structs.replace(asked, request=msgspec.structs.replace(asked.request, labels=found))


def _check_network(network: Network, asked: AddRequest) -> None:
    """Raise CniRefusal if the network cannot provide a requested ingress limit or IPv6 address."""
    if asked.bandwidth.ingressrate and network.driver in LAN_DRIVERS:
        raise CniRefusal(
            CniErrorCode.UNSUPPORTED,
            f"runtimeConfig.bandwidth.ingressRate: {asked.bandwidth.ingressrate}: "
            "an endpoint directly on the LAN has no host-side interface to limit",
            "limit it at the switch, or use an overlay or bridge network",
        )
    if asked.needs_ipv6 and not any(":" in subnet.cidr for subnet in network.subnets):
        what = f"the task asks for an IPv6 address, but network {network.name} has no IPv6 subnet"
        raise CniRefusal(CniErrorCode.INVALID, what, "use a network that was created with --ipv6")


async def _is_in_namespace(
    cluster: Cluster, id_: EndpointId, seen: inside.ContainerState, cookie: int
) -> bool:
    """Return whether an endpoint's interface is in the namespace ``cookie``, or waits to be moved there."""
    endpoint = cluster.endpoints.get(id_)
    attachment = cluster.attachments[id_]
    if endpoint is None or (attachment.netns_cookie, attachment.boot_id) != (cookie, cluster.boot_id):
        return False
    if seen.ifindex:
        return seen.mac == endpoint.mac
    return bool(await cluster.reconciler.in_kernel_thread(cluster.kernel.links_exist, [attachment.peer_if]))


def _default_metric(found: AttachedEndpoint, asked: AddRequest) -> tuple[int | None, bool]:
    """Return the metric of an endpoint's default routes, and whether the container should prefer them."""
    podman = asked.netavark
    ifname = found.attachment.ifname
    if podman is not None and podman.metric is not None:
        # at least 1, because the kernel turns an IPv6 metric of 0 into 1024
        return max(podman.metric, 1), False
    # If this network cannot publish the requested ports, make its default route secondary. Replies must leave
    # through the network that publishes them.
    ports_elsewhere = asked.request.published and publish.unsupported_error(networks.facts(found.network))
    if ifname != routes.PRIMARY or ports_elsewhere:
        return routes.secondary_metric(ifname), False
    return None if podman is None else routes.PODMAN_PRIMARY_METRIC, True


def _configuration_steps(
    cluster: Cluster,
    resolver: Resolver,
    call: CniCall,
    found: AttachedEndpoint,
    seen: inside.ContainerState,
    asked: AddRequest,
    former: Sequence[Way],
) -> tuple[list[inside.Step], ContainerNetworkConfig]:
    """Return the steps that the CNI executable runs to configure the interface, and the outcome.

    ``former`` holds the routing tables and rules that the container needed before this endpoint took over any
    published ports from the container's other endpoints.
    """
    plumb = EndpointView(cluster, resolver).attached(found).plumb
    host_if = found.attachment.host_if
    addresses = [ipaddress.ip_interface(text) for text in plumb.addresses]
    metric, is_way_out = _default_metric(found, asked)
    ranked = routes.with_metric(
        [inside.parse_route(each.dst, each.via) for each in plumb.routes], metric, seen
    )
    static = [
        inside.parse_route(each.destination, each.gateway, metric if each.metric is None else each.metric)
        for each in (asked.netavark.routes if asked.netavark else ())
    ]
    ranked += static
    # With source routing, replies use a separate routing table for this interface. So copy podman's static
    # routes into that table.
    own_ways = [way for way in plumb.ways if way.ifname == plumb.ifname]
    copies = [route._replace(table=way.table) for way in own_ways[:1] for route in static]
    created_there = found.created and call.pid and host_if != plumb.link
    configured = [*addresses, *([ipaddress.ip_interface(plumb.link_local)] if plumb.link_local else [])]
    steps = inside.plumb(
        plumb.link, plumb.ifname, plumb.mtu, [(a.ip.packed, a.network.prefixlen) for a in configured],
        [*ranked, *copies],
        moved=bool(seen.ifindex or created_there),
    )  # fmt: skip
    steps += routes.delete_stale_rules(former, plumb.ways)
    # Always set up source routing if this interface does not have the preferred default route. Even if it is
    # the only interface now, another with a better default route may be added later.
    ways = inside.source_routing_steps(plumb.ifname, plumb.ways, ranked, seen, always=not is_way_out)
    # podman 4's bridge plugin adds a default route that beats ours at any metric, so force source routing.
    if not ways and asked.is_podman_4:
        ways = inside.source_routing_steps(
            plumb.ifname, routes.without_overriding_rules(own_ways), ranked, seen, always=True
        )
    steps += ways
    limits = asked.bandwidth
    into = (limits.ingressrate, limits.ingressburst)
    out = (limits.egressrate, limits.egressburst)
    steps += inside.rate_limit_steps(host_if, plumb.ifname, into, out)
    dns = asked.dns
    if plumb.name_server and not dns.nameservers:
        dns = msgspec.structs.replace(dns, nameservers=(plumb.name_server,))
    gateways = {ipaddress.ip_address(route.via).version: route.via for route in plumb.routes if route.via}
    host_end = [] if host_if == plumb.link else [Interface(host_if, mtu=plumb.mtu)]
    interfaces = [*host_end, Interface(plumb.ifname, plumb.mac, plumb.mtu, call.environment["CNI_NETNS"])]
    ips = [(str(address), gateways.get(address.version, "")) for address in addresses]
    return steps, ContainerNetworkConfig(interfaces, ips, ranked, dns)
