"""Finds and restores the subnet routes of meshd's addresses.

The kernel adds such a route to the main table with the address, and deletes it with the address. But it does
not bring back a route that another program has deleted.
"""

import ipaddress
from collections.abc import Iterable, Mapping

from meshd.core.plan.objects import Addr, Route
from meshd.errors import KernelError
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import hostroutes
from meshd.system.kernel.rtnetlink.hostroutes import RTA_DST, RTA_OIF, RTPROT_KERNEL

_IPV6_METRIC = 256  # IP6_RT_PRIO_ADDRCONF


def find_missing_routes(
    link: netlink.Netlink, addrs: Iterable[Addr], index: Mapping[str, int]
) -> list[Route]:
    """Return the missing subnet routes of the addresses on the devices in ``index``. Raises KernelError.

    The main table may be huge. So it is dumped only if a route lookup finds another route first.
    """
    lookups = dict(
        _subnet_route_lookup(a, index[a.dev]) for a in addrs if a.dev in index and a.prefix < 8 * len(a.ip)
    )

    def absent(routes: Iterable[Route], found: Iterable[hostroutes.RouteInfo]) -> list[Route]:
        there = {(each.ip, each.prefix, each.devices) for each in found}
        return [each for each in routes if (each.ip, each.prefix, (index[each.dev],)) not in there]

    answers = (each for each in link.get([*lookups.values()]) if not isinstance(each, KernelError))
    left = absent(lookups, hostroutes.parse(answers))
    for family in {frames.address_family(route.ip) for route in left}:
        left = absent(left, hostroutes.read(link, family, protocol=RTPROT_KERNEL))
    return left


def restore(link: netlink.Netlink, routes: Iterable[Route]) -> list[Route]:
    """Add routes as the kernel does, behind any other route to the same subnet. Return those it accepts."""
    requests = {
        route: _add_route_request(route, index) for route in routes if (index := link.index_of(route.dev))
    }
    answers = link.transact([*requests.values()])
    return [route for route, error in zip(requests, answers, strict=True) if error is None]


def _subnet_route_lookup(addr: Addr, index: int) -> tuple[Route, bytes]:
    """Return an address's subnet route, and a request for the route to an ordinary address in that subnet."""
    subnet = ipaddress.ip_network((addr.ip, addr.prefix), strict=False)
    flags = hostroutes.RTM_F_FIB_MATCH | (hostroutes.RTM_F_LOOKUP_TABLE if subnet.version == 4 else 0)
    route = Route(addr.dev, subnet.network_address.packed, addr.ip, addr.prefix)
    return route, hostroutes.pack_route_lookup(
        subnet[-2].packed, more=frames.pack_u32(RTA_OIF, index), flags=flags
    )


def _add_route_request(route: Route, index: int) -> bytes:
    body = hostroutes.unicast_header(route.ip, route.prefix, RTPROT_KERNEL, on_link=True)
    body += frames.pack_attribute(RTA_DST, route.ip) + frames.pack_u32(RTA_OIF, index)
    if len(route.ip) == 4:
        body += frames.pack_attribute(hostroutes.RTA_PREFSRC, route.source)
    else:
        body += frames.pack_u32(hostroutes.RTA_PRIORITY, _IPV6_METRIC)
    return frames.pack_request(hostroutes.RTM_NEWROUTE, frames.CREATE | frames.APPEND, body)
