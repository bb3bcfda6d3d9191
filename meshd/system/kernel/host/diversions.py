"""Asks the kernel whether a routing rule, such as a VPN's, keeps packets from meshd's networks."""

from collections.abc import Iterable
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from meshd.core.plan import names
from meshd.core.plan.changes.routing import HOST_TABLES, may_be_ours
from meshd.core.state.addresses.layout import Prefix
from meshd.errors import KernelError
from meshd.system.kernel.interfaces import name_of
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import addresses, hostroutes
from meshd.system.kernel.rtnetlink.routing import Routing

_DEFAULT_TABLE = 253


class Diversion(NamedTuple):
    """Where the packets for a network's subnet go instead."""

    device: str  # "" if the kernel discards them
    priority: int  # of the first routing rule that may be the cause


def find_diversions(link: netlink.Netlink, ips: Iterable[bytes]) -> dict[Prefix, Diversion]:
    """Look up the routes to these containers' addresses, and return the diverted subnets.

    Blocks, and raises KernelError.
    """
    strays = {}
    for ip in ips:
        table, device = _look_up(link, ip)
        if table not in HOST_TABLES and not names.looks_like_meshd_device(device):
            strays[ip_address(ip)] = table, device
    if not strays:
        return {}
    # The host needs no route to a network on which it has no address, such as an internal one.
    own = (each for each in addresses.read(link) if names.looks_like_meshd_device(name_of(each.ifindex)))
    subnets = {ip_network((each.ip, each.prefix), strict=False) for each in own}
    rules = [each for each in Routing(link).rules() if each.table not in (*HOST_TABLES, _DEFAULT_TABLE)]
    found: dict[Prefix, Diversion] = {}
    for address, (table, device) in strays.items():
        suspects = (each for each in rules if (each.table == table if table else not may_be_ours(each)))
        if priorities := [each.priority for each in suspects if each.version == address.version]:
            found |= {subnet: Diversion(device, min(priorities)) for subnet in subnets if address in subnet}
    return found


def _look_up(link: netlink.Netlink, ip: bytes) -> tuple[int, str]:
    """Return the table and the device of the route to an address, or 0 and "" if the kernel refuses it."""
    flags = hostroutes.RTM_F_LOOKUP_TABLE if len(ip) == 4 else 0
    (answer,) = link.get([hostroutes.pack_route_lookup(ip, flags=flags)])
    if isinstance(answer, KernelError):
        return 0, ""
    found = frames.parse_attributes(answer, frames.HEADER_BYTES + hostroutes.RTMSG.size)
    return frames.parse_uint(found.get(hostroutes.RTA_TABLE)), name_of(
        frames.parse_uint(found.get(hostroutes.RTA_OIF))
    )
