"""Describes how a container's interface must be configured: its addresses, routes and name server."""

from collections.abc import Collection, Iterable, Iterator
from ipaddress import ip_address, ip_network

import msgspec

from meshd.core.plan.firewall_elements import link_local_from_mac
from meshd.core.plan.names import NAME_SERVERS
from meshd.core.plan.source_routing import Way, has_default_route
from meshd.core.state.addresses.layout import cache_per_network
from meshd.core.state.attachments import GUEST_IFNAME
from meshd.core.state.networks.lan import LAN_DRIVERS, ROUTED_MODES, mode_of
from meshd.core.state.networks.retired import active_subnets, all_subnets
from meshd.model import Endpoint, Network, text_ip


class RouteShape(msgspec.Struct, frozen=True):
    """A route for the caller to add.

    ``dst`` is a prefix, or "default" for the default route of the family of ``via``. If ``via`` is null, the
    destination is on-link.
    """

    dst: str
    via: str | None


class PlumbShape(msgspec.Struct, frozen=True):
    """Instructions for configuring the interface inside the namespace.

    The caller moves ``link`` into the namespace, renames it to ``ifname`` and applies the other settings.
    ``existing`` is true if the endpoint was already attached; if ``link`` is then no longer in the host's
    namespace, there is nothing to do. ``warnings`` are messages for the user.

    ``ways`` holds a routing table and policy rules (source routing) for each address in the namespace. Apply
    them if the namespace can send through several interfaces. ``name_server`` is the DNS server to put first
    in resolv.conf. It is empty unless the container cannot reach the site's resolvers.
    """

    link: str
    ifname: str
    mac: str
    mtu: int
    addresses: list[str]
    routes: list[RouteShape]
    ipv6: bool
    existing: bool
    warnings: list[str] = []
    ways: list[Way] = []
    name_server: str = ""
    # The IPv6 link-local address. The caller adds it explicitly, to avoid waiting for duplicate address
    # detection.
    link_local: str = ""


FIRST_IFNAME = "eth0"  # both `meshctl attach` and CNI give this interface the default route

_prefix = cache_per_network(ip_network)


def is_primary(network: Network, endpoint: Endpoint) -> bool:
    """Return whether a container's default route leads to its host through this endpoint.

    Docker's containers never count, because Docker does not say which network it chooses.
    """
    is_first = endpoint.ifname in (FIRST_IFNAME, GUEST_IFNAME)
    return is_first and has_default_route(network) and network.driver not in LAN_DRIVERS


def on_link_subnets(network: Network, endpoint: Endpoint) -> tuple[str, ...]:
    """Return the network's other subnets to which a container gets an on-link route.

    If possible, it reaches a retired subnet by its default route, which stays right once that is vacated
    (networks/shortcut.py).
    """
    if is_primary(network, endpoint):
        return _not_connected([subnet.cidr for subnet in active_subnets(network)], endpoint)
    return other_subnets(network, endpoint)


def other_subnets(network: Network, endpoint: Endpoint) -> tuple[str, ...]:
    """Return the subnets in an endpoint's IP families in which it has no address."""
    return _not_connected([subnet.cidr for subnet in network.subnets], endpoint)


def _not_connected(texts: Iterable[str], endpoint: Endpoint) -> tuple[str, ...]:
    """Return the prefixes that are in an endpoint's IP families, but contain none of its addresses."""
    mine = [ip_address(ip) for ip in endpoint.ips]
    served = {ip.version for ip in mine}
    return tuple(
        str(prefix)
        for prefix in map(_prefix, texts)
        if prefix.version in served and not any(ip in prefix for ip in mine)
    )


def on_link_routes(network: Network, endpoint: Endpoint, recorded: Collection[str] = ()) -> list[RouteShape]:
    """Return a container's on-link routes: to its network's other subnets, and to meshd's name server.

    The name server needs a route only if the network provides no default route. ``recorded`` are the routes
    that the endpoint's attachment lists.
    """
    wanted = {*on_link_subnets(network, endpoint), *recorded}
    prefixes = tuple(each for each in other_subnets(network, endpoint) if each in wanted)
    if network.driver not in LAN_DRIVERS and not has_default_route(network):
        prefixes += _not_connected(NAME_SERVERS, endpoint)
    return [RouteShape(prefix, None) for prefix in prefixes]


def default_routes(network: Network, endpoint: Endpoint) -> list[RouteShape]:
    """Return the default routes through a network, or none if it has default-route=no."""
    return _default_routes_via(network, endpoint) if has_default_route(network) else []


def name_server(network: Network, endpoint: Endpoint) -> str:
    """Return meshd's name server for the container, or "" if the container can reach the site's resolvers.

    A container without IPv4 is assumed not to reach them, because they usually have only IPv4 addresses.
    """
    v4, v6 = NAME_SERVERS
    has_v4 = any(len(ip) == 4 for ip in endpoint.ips)
    if network.driver in LAN_DRIVERS or (has_v4 and has_default_route(network)):
        return ""
    return v4 if has_v4 else v6


def link_local_address(network: Network, endpoint: Endpoint) -> str:
    """Return the link-local address to configure, or "" for none.

    On macvlan and ipvlan networks the kernel chooses the address, because devices there may share a MAC.
    """
    if network.driver in LAN_DRIVERS or all(len(ip) == 4 for ip in endpoint.ips):
        return ""
    return f"{text_ip(link_local_from_mac(endpoint.mac))}/64"


def _default_routes_via(network: Network, endpoint: Endpoint) -> list[RouteShape]:
    """Return a container's default routes through a network, even if the network has default-route=no.

    An internal network has none. In ipvlan modes l3 and l3s, the routes have no gateway.
    """
    if network.internal:
        return []
    if network.driver in LAN_DRIVERS and mode_of(network) in ROUTED_MODES:
        families = {":" in subnet.cidr for subnet in network.subnets}
        return [RouteShape("::/0" if v6 else "0.0.0.0/0", None) for v6 in sorted(families)]
    mine = [ip_address(ip) for ip in endpoint.ips]
    return [
        RouteShape("default", subnet.gateway)
        for subnet in all_subnets(network)
        if any(ip in _prefix(subnet.cidr) for ip in mine)
    ]


def gateways_of(network: Network, endpoint: Endpoint) -> Iterator[tuple[int, str | None]]:
    """Yield (IP version, gateway) for each of an endpoint's default routes. The gateway may be None."""
    for route in _default_routes_via(network, endpoint):
        yield 6 if ":" in (route.via or route.dst) else 4, route.via
