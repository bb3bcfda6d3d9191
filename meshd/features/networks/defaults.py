"""Compares a network's settings with this host's default routes and parent interface."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_interface, ip_network

from meshd import shell
from meshd.core.plan.host.parents import ParentInterface, ParentRequest, parent_problems
from meshd.core.plan.source_routing import has_default_route
from meshd.core.state.addresses.layout import Ip, parse_address
from meshd.core.state.families import has_ipv6
from meshd.core.state.networks.lan import LAN_DRIVERS, is_ipvlan_l3, parent_of, parse_vlan_name
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Unavailable
from meshd.features.networks import cleartext
from meshd.model import Network
from meshd.system.agent.cluster import Cluster


async def read_parent(cluster: Cluster, name: str | None) -> tuple[ParentInterface, list[Ip]]:
    """Read a parent interface, and the routers of this host's default routes through it."""
    in_kernel = cluster.reconciler.in_kernel_thread
    parent = ParentInterface("", missing=True)
    with suppress(Unavailable):  # a host without a default route has no default parent
        parent = await in_kernel(cluster.kernel.lan.parent, name)
    hops = await in_kernel(cluster.kernel.default_routes)
    return parent, [hop.router for hop in hops if hop.router and hop.device == parent.index]


async def parent_mtu_limit(cluster: Cluster, parent: ParentInterface) -> int | None:
    """Return the MTU that a parent has or, as a new VLAN, will inherit, if it is below the underlay's."""
    if parent.missing and (vlan := parse_vlan_name(parent.name)):
        parent = await cluster.reconciler.in_kernel_thread(cluster.kernel.lan.parent, vlan[0])
    facts = cluster.hosts.get(cluster.me)
    return parent.mtu if facts and 0 < parent.mtu < facts.underlay_mtu else None


def gateway_warnings(
    network: Network,
    parent: ParentInterface,
    routers: Sequence[Ip],
    *,
    defaults: Sequence[str] = (),
    is_new: bool = False,
) -> Iterator[str]:
    """Warn of a LAN network's gateways that this host contradicts, or among ``defaults`` cannot confirm."""
    if not has_default_route(network) or is_ipvlan_l3(network):
        return
    for subnet in network.subnets:
        gateway = ip_address(subnet.gateway)
        known = [router for router in routers if router in ip_network(subnet.cidr)]
        subject = f"the gateway {gateway} of network {network.name}"
        if is_new:  # it has no policy or services to lose yet
            remedy = "recreate the network with the router's address as --gateway"
        else:
            remedy = shell.recreate_advice(network.name, f"replace {gateway} with the router's address")
        if known and gateway not in known:
            yield f"{subject} is not this host's router {known[0]}: unless it is a router too, {remedy}"
        elif not network.host_access and gateway in (ip_interface(text).ip for text in parent.addresses):
            yield f"{subject} is this host's own address, which its containers cannot reach: {remedy}"
        elif not known and subnet.gateway in defaults:
            yield f"{subject} is a guess, as this host knows no router in {subnet.cidr}: if wrong, {remedy}"


async def creation_warnings(cluster: Cluster, network: Network, request: NetworkRequest) -> list[str]:
    """Warn of a new network's settings that may not work on this host, or that the user may not expect."""
    if network.driver not in LAN_DRIVERS:
        hops = await cluster.reconciler.in_kernel_thread(cluster.kernel.default_routes)
        ipv6_only = {hop.version for hop in hops} == {6}
        warnings = []
        if ipv6_only and not has_ipv6(network) and has_default_route(network):
            what = f"this host has no IPv4 default route, so its containers on {network.name} have no way out"
            warnings.append(f"{what}: if they need one, recreate the network with --ipv6")
        return [*warnings, *cleartext.creation_warnings(cluster, network, request)]
    parent, routers = await read_parent(cluster, parent_of(network))
    given = {str(parse_address(text)) for text in request.gateways}
    defaults = [subnet.gateway for subnet in network.subnets if subnet.gateway not in given]
    warnings = [*gateway_warnings(network, parent, routers, defaults=defaults, is_new=True)]
    if not parent.missing:  # it may be a VLAN that meshd creates, or exist only on other hosts
        for problem, hint in parent_problems(ParentRequest(network, parent, (), occupied=False)):
            warnings.append(f"this host cannot use {network.name}: parent {parent.name} {problem}; {hint}")
    return warnings
