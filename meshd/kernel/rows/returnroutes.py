"""The routing rules and routes that reverse-path filters need to accept marked packets from a bridge.

Each bridge has the rule ``fwmark MARK lookup MARK``, and that table holds only ``default dev BRIDGE``.
services/returnpath.py and services/ports/hostaccess.py set the marks.
"""

import errno
import socket
from collections.abc import Mapping, Set

from meshd.kernel import failures, interfaces
from meshd.kernel.netlink import frames, netlink
from meshd.kernel.rows import hostroutes, rules
from meshd.plan.claims import ROUTE_PROTOCOL, RULE_PRIORITY

FRA_FWMARK, FRA_FWMASK = 10, 16

_ADDRESS_BYTES: dict[int, int] = {socket.AF_INET: 4, socket.AF_INET6: 16}
# EACCES means that IPv6 is disabled on the bridge.
_IGNORED = (errno.EEXIST, errno.ENOENT, errno.ESRCH, errno.EAFNOSUPPORT, errno.EOPNOTSUPP, errno.EACCES)
_NOT_YET = (errno.ENODEV, errno.ENETDOWN)  # the bridge is being recreated, so the next call adds the route


def ensure(link: netlink.Netlink, marks: Mapping[str, int], ours: Set[str], mask: int) -> None:
    """Add the rules and routes of the bridges in ``marks``, and delete outdated ones. Raises KernelError.

    ``ours`` names this cluster's bridges. A table that leads to any other bridge is kept, because it belongs
    to another cluster on this host. Only the rules with the mark mask ``mask`` are read and written.
    """
    wanted = {
        (family, mark): index
        for bridge, mark in marks.items()
        if (index := link.index_of(bridge))
        for family in _ADDRESS_BYTES
    }
    found, requests = _read(link, mask), []
    for place, index in wanted.items():
        if found.get(place) != index:
            requests.append(_route(hostroutes.RTM_NEWROUTE, frames.CREATE | frames.REPLACE, *place, index))
        if place not in found:
            requests.append(_rule(rules.RTM_NEWRULE, *place, mask))
    for place in found.keys() - wanted.keys():
        index = found[place]
        if not index or interfaces.names().get(index) in ours:
            requests += [
                _rule(rules.RTM_DELRULE, *place, mask),
                _route(hostroutes.RTM_DELROUTE, 0, *place, index),
            ]
    failures.check("routes for reverse-path filters", link.transact(requests), (*_IGNORED, *_NOT_YET))


def _read(link: netlink.Netlink, wanted_mask: int) -> dict[tuple[int, int], int]:
    """Map each rule's family and mark to the ifindex that its table leads to, or to 0 if that is empty."""
    found = {}
    for (family, *_), rule in list(rules.read(link)):
        mark, mask, table = (
            frames.number(rule.get(key)) for key in (FRA_FWMARK, FRA_FWMASK, rules.FRA_TABLE)
        )
        if mask == wanted_mask and table == mark:
            routes = hostroutes.read(link, family, table)
            found[family, mark] = next((index for route in routes for index in route.devices), 0)
    return found


def _rule(kind: int, family: int, mark: int, mask: int) -> bytes:
    match = frames.u32(FRA_FWMARK, mark) + frames.u32(FRA_FWMASK, mask) + rules.AS_KERNEL
    return rules.request(kind, family, RULE_PRIORITY, mark, match)


def _route(kind: int, flags: int, family: int, table: int, index: int) -> bytes:
    anywhere = bytes(_ADDRESS_BYTES[family])
    body = hostroutes.unicast(anywhere, 0, ROUTE_PROTOCOL, on_link=True)
    body += frames.u32(hostroutes.RTA_OIF, index) + frames.u32(hostroutes.RTA_TABLE, table)
    return frames.request(kind, flags, body)
