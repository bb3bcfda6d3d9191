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
from meshd.features.dns.zone import DOMAIN
from meshd.features.endpoints import inherited, publish
from meshd.features.endpoints.amend import update_attachment
from meshd.features.endpoints.attach import attach, delete_leftover_interface
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.reclaim import reclaim_and_retry
from meshd.features.endpoints.request import AttachedEndpoint, Netns, check
from meshd.features.endpoints.views import EndpointDescriber
from meshd.features.networks import networks
from meshd.model import EndpointId, Network
from meshd.model.endpoints import SEARCH_DOMAINS_MAX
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
from meshd.runtimes.cni.result import ContainerNetworkConfig, Interface, encode_add_result, previous_result
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.devices import inside

_log = structlog.get_logger("meshd.cni")


async def handle_add(ctx: CniContext, call: CniCall, config: Config) -> bytes:
    """Attach the container, and return the result with the steps that configure its interface."""
    cluster = ctx.cluster
    owner = owner_of(call, config)
    netns = Netns(call.cookie, path=netns_path(call), pid=call.pid)
    args = parse.parse_cni_args(call.environment)
    add_request = parse.parse_add(config, args, owner.ifname, netns, owner.container)
    previous_result(config)
    if add_request.netavark is not None:
        add_request = await _with_saved_labels(cluster.settings, owner, add_request)
    container = inside.parse_container_state(call.link, call.addresses, call.routes)
    await inherited.refresh_from_parent(cluster, [*cluster.attachments.by_runtime_owner(str(owner))])
    existing_id = find_endpoint(cluster, owner)
    if existing_id is not None and not await _is_in_namespace(cluster, existing_id, container, call.cookie):
        # The existing endpoint is unusable: the container has a new namespace, or an earlier ADD was
        # interrupted before it moved the interface into the container.
        await detach(ctx.endpoint_ctx, existing_id)
        existing_id = None
    if existing_id is None and container.ifindex:
        async with cluster.locks.interface_lock((call.cookie, owner.ifname)):  # wait for a detach in progress
            if call.pid:
                await delete_leftover_interface(cluster, call.pid, owner.ifname)
        if call.turn == 1:
            return records.recheck_response()
        message = f"CNI_IFNAME: the container has an interface {owner.ifname} already"
        raise CniRefusal(CniErrorCode.CONFLICT, message, "choose another name")
    record = networks.find_by_name_or_id(cluster, add_request.request.network)
    network = networks.settings_from_record(record)
    _check_network_supports(network, add_request)
    checked = await check(add_request.request)
    warnings = [*add_request.warnings]
    requested_ports = checked.published
    siblings = sibling_endpoints(cluster, owner, call.cookie)
    if requested_ports and (unsupported := publish.unsupported_network_error(network)) is not None:
        # Warn instead of failing. podman asks each of a container's networks to publish the ports, so another
        # network may publish them.
        warnings.append(f"ports are not published on this network: {unsupported.what}")
        requested_ports = ()
    checked = checked._replace(
        published=ports.unpublished_ports(cluster, siblings, requested_ports),
        owner=str(owner),
        caller=call.pid,
        own_sockets=call.sockets,
        requester=identify_container(
            cluster, ctx.endpoint_ctx.former_addresses, add_request, args, owner.container
        ),
    )
    try:
        async with pod.enforce_pod_policy(ctx.enforcer, record.id, network, checked, args) as admitted:
            attached = await reclaim_and_retry(ctx.endpoint_ctx, lambda: attach(ctx.endpoint_ctx, admitted))
    except publish.PortsInUse as taken:
        if call.looks:
            return records.ask_socket_owner(taken.inodes)
        raise
    if pods.is_primary_interface(attached.endpoint) and not is_kubernetes(network):
        warnings.append(f"network {network.name} was created without --kubernetes: Services can fail on it")
    for warning in warnings:
        _log.warning(warning, container=owner.container)
    try:
        former_ways = (
            EndpointDescriber(cluster, ctx.resolver).attached(attached).plumb.ways if siblings else []
        )
        await ports.take_over_ports(cluster, attached.id, siblings, requested_ports)
        if add_request.netavark is None:
            await chain.exempt_for_bandwidth(cluster, config.name, attached.attachment.host_if)
        steps, network_config = _configuration_steps(
            cluster, ctx.resolver, call, attached, container, add_request, former_ways
        )
        return records.success_response(
            encode_add_result(config, network_config),
            steps,
            created=attached.created,
            warnings=warnings,
            wants_search_list=add_request.is_podman
            or bool(network_config.dns.search and not pods.is_pod(attached.endpoint)),
        )
    except BaseException:
        if attached.created:
            with trio.CancelScope(shield=True):
                await detach(ctx.endpoint_ctx, attached.id)
        raise


async def handle_search_report(ctx: CniContext, call: CniCall, config: Config) -> bytes:
    """Store the DNS search list that the executable has read in the container."""
    words = call.environment.get("CNI_SEARCH", "").split()
    domains = tuple(each.strip(".")[:255] for each in words[:SEARCH_DOMAINS_MAX] if each.strip("."))
    if (id_ := find_endpoint(ctx.cluster, owner_of(call, config))) is not None:
        await update_attachment(
            ctx.cluster, id_, search_domains=domains, cluster_search=domains[:1] == (DOMAIN,)
        )
    return records.success_response()


async def _with_saved_labels(
    settings: Settings, owner: RuntimeEndpointKey, add_request: AddRequest
) -> AddRequest:
    """Save a podman container's labels, or restore those that podman has dropped. Raises CniRefusal."""
    store = saved_labels_of(settings, owner)
    try:
        if add_request.request.labels:
            await trio.to_thread.run_sync(store.save, add_request.request.labels)
            return add_request
        labels = await trio.to_thread.run_sync(store.load_labels)
    except StateError as error:
        message = f"cannot keep the container's labels, on which its isolation may depend: {error.what}"
        raise CniRefusal(CniErrorCode.AGAIN, message, "repair the disk, or recreate the container") from None
    return msgspec.structs.replace(
        add_request, request=msgspec.structs.replace(add_request.request, labels=labels)
    )


def _check_network_supports(network: Network, add_request: AddRequest) -> None:
    """Raise CniRefusal if the network cannot provide a requested ingress limit or IPv6 address."""
    if add_request.bandwidth.ingressrate and network.driver in LAN_DRIVERS:
        raise CniRefusal(
            CniErrorCode.UNSUPPORTED,
            f"runtimeConfig.bandwidth.ingressRate: {add_request.bandwidth.ingressrate}: "
            "an endpoint directly on the LAN has no host-side interface to limit",
            "limit it at the switch, or use an overlay or bridge network",
        )
    if add_request.needs_ipv6 and not any(":" in subnet.cidr for subnet in network.subnets):
        message = f"the task asks for an IPv6 address, but network {network.name} has no IPv6 subnet"
        raise CniRefusal(CniErrorCode.INVALID, message, "use a network that was created with --ipv6")


async def _is_in_namespace(
    cluster: Cluster, id_: EndpointId, container: inside.ContainerState, cookie: int
) -> bool:
    """Return whether an endpoint's interface is in the namespace ``cookie``, or waits to be moved there."""
    endpoint = cluster.endpoints.get(id_)
    attachment = cluster.attachments[id_]
    if endpoint is None or (attachment.netns_cookie, attachment.boot_id) != (cookie, cluster.boot_id):
        return False
    if container.ifindex:
        return container.mac == endpoint.mac
    return bool(await cluster.reconciler.in_kernel_thread(cluster.kernel.links_exist, [attachment.peer_if]))


def _default_route_metric(attached: AttachedEndpoint, add_request: AddRequest) -> tuple[int | None, bool]:
    """Return the metric of an endpoint's default routes, and whether the container should prefer them."""
    podman = add_request.netavark
    ifname = attached.attachment.ifname
    if podman is not None and podman.metric is not None:
        # at least 1, because the kernel turns an IPv6 metric of 0 into 1024
        return max(podman.metric, 1), False
    # If this network cannot publish the requested ports, make its default route secondary. Replies must leave
    # through the network that publishes them.
    ports_elsewhere = add_request.request.published and publish.unsupported_network_error(
        networks.settings_from_record(attached.network)
    )
    if ifname != routes.PRIMARY or ports_elsewhere:
        return routes.secondary_metric(ifname), False
    if podman is None:
        return None, True
    return routes.PODMAN_PRIMARY_METRIC, True


def _configuration_steps(
    cluster: Cluster,
    resolver: Resolver,
    call: CniCall,
    attached: AttachedEndpoint,
    container: inside.ContainerState,
    add_request: AddRequest,
    former: Sequence[Way],
) -> tuple[list[inside.Step], ContainerNetworkConfig]:
    """Return the steps that the CNI executable runs to configure the interface, and the outcome.

    ``former`` holds the routing tables and rules that the container needed before this endpoint took over any
    published ports from the container's other endpoints.
    """
    plumb = EndpointDescriber(cluster, resolver).attached(attached).plumb
    host_if = attached.attachment.host_if
    addresses = [ipaddress.ip_interface(text) for text in plumb.addresses]
    metric, is_preferred = _default_route_metric(attached, add_request)
    main_routes = routes.assign_default_metrics(
        [inside.parse_route(each.dst, each.via) for each in plumb.routes], metric, container
    )
    static_routes = []
    if add_request.netavark:
        for each in add_request.netavark.routes:
            route_metric = metric if each.metric is None else each.metric
            static_routes.append(inside.parse_route(each.destination, each.gateway, route_metric))
    main_routes += static_routes
    # With source routing, replies use a separate routing table for this interface. So copy podman's static
    # routes into that table.
    own_ways = [way for way in plumb.ways if way.ifname == plumb.ifname]
    all_routes = list(main_routes)
    if own_ways:
        all_routes += [route._replace(table=own_ways[0].table) for route in static_routes]
    configured = list(addresses)
    if plumb.link_local:
        configured.append(ipaddress.ip_interface(plumb.link_local))
    packed = [(address.ip.packed, address.network.prefixlen) for address in configured]
    created_inside = attached.created and call.pid and host_if != plumb.link
    moved = bool(container.ifindex or created_inside)
    steps = inside.move_and_configure_steps(
        plumb.link, plumb.ifname, plumb.mtu, packed, all_routes, moved=moved
    )
    steps += routes.delete_stale_rules(former, plumb.ways)
    # Always set up source routing if this interface does not have the preferred default route. Even if it is
    # the only interface now, another with a better default route may be added later.
    source_routing = inside.source_routing_steps(
        plumb.ifname, plumb.ways, main_routes, container, always=not is_preferred
    )
    # podman 4's bridge plugin adds a default route that beats ours at any metric, so force source routing.
    if not source_routing and add_request.is_podman_4:
        source_routing = inside.source_routing_steps(
            plumb.ifname, routes.without_overriding_rules(own_ways), main_routes, container, always=True
        )
    steps += source_routing
    limits = add_request.bandwidth
    ingress = (limits.ingressrate, limits.ingressburst)
    egress = (limits.egressrate, limits.egressburst)
    steps += inside.rate_limit_steps(host_if, plumb.ifname, ingress, egress)
    dns = add_request.dns
    if plumb.name_server and not dns.nameservers:
        dns = msgspec.structs.replace(dns, nameservers=(plumb.name_server,))
    # Repeat the host's domains, because podman's older versions replace them with a network's.
    domains = resolver.directory.resolvers.own_search
    if domains and not dns.search and add_request.is_podman:
        dns = msgspec.structs.replace(dns, search=tuple(dict.fromkeys([DOMAIN, *domains])))
    gateways = {ipaddress.ip_address(route.via).version: route.via for route in plumb.routes if route.via}
    host_end = [] if host_if == plumb.link else [Interface(host_if, mtu=plumb.mtu)]
    interfaces = [*host_end, Interface(plumb.ifname, plumb.mac, plumb.mtu, call.environment["CNI_NETNS"])]
    ips = [(str(address), gateways.get(address.version, "")) for address in addresses]
    return steps, ContainerNetworkConfig(interfaces, ips, main_routes, dns)
