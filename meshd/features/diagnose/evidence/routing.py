"""Asks the kernel how it routes a packet: by which route, routing rule and neighbour entry.

All calls block. ``ip`` is a pyroute2.IPRoute. Route requests are packed by hand, for two reasons. pyroute2
cannot put a port in a route look-up. It also cannot make the kernel filter a route dump, and a router's full
routing table is too large to read unfiltered.
"""

import errno
import socket
from collections.abc import Iterable
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_network
from typing import Any, NamedTuple

import msgspec

from meshd.core.plan.reserved_numbers import UNREACHABLE_METRICS
from meshd.errors import KernelError
from meshd.features.diagnose.facts import Route
from meshd.system.kernel.interfaces import name_of
from meshd.system.kernel.netlink import frames
from meshd.system.kernel.netlink.netlink import Netlink
from meshd.system.kernel.rtnetlink import hostroutes
from meshd.system.kernel.rtnetlink.hostroutes import RTA_DPORT, RTA_DST, RTA_IP_PROTO, RTA_SRC, RTM_GETROUTE
from meshd.system.kernel.rtnetlink.rules import FIB_RULE_INVERT, FR_ACT_TO_TBL

RTA_IIF, RTA_MARK = 3, 16
MAIN, LOCAL = 254, 255
RTN_LOCAL = 2
REJECTS = {6: "blackhole", 7: "unreachable", 8: "prohibit"}  # RTN_* and FR_ACT_* use the same numbers
REJECT_BY_ERRNO = {errno.EINVAL: 6, errno.EHOSTUNREACH: 7, errno.EACCES: 8}
NUD_INCOMPLETE, NUD_FAILED, NUD_PERMANENT = 0x01, 0x20, 0x80


class RouteLookupKey(NamedTuple):
    """The properties of a packet that routing rules can select."""

    destination: str
    source: str = ""
    arrives_on: str = ""  # the input interface of a forwarded packet; "" for a local one
    protocol: int = 0  # the IP protocol number; 0 stands for ICMP or ICMPv6
    port: int = 0  # destination port
    mark: int = 0


def look_up_route(
    ip: Any,
    link: Netlink,
    packet: RouteLookupKey,
    addresses: Iterable[tuple[int, IPv4Interface | IPv6Interface]],
) -> Route:
    """Return how the packet is routed. ``addresses`` has the namespace's addresses with their ifindex."""
    destination = ip_address(packet.destination)
    ping = socket.IPPROTO_ICMP if destination.version == 4 else socket.IPPROTO_ICMPV6
    packet = packet._replace(protocol=packet.protocol or ping)
    try:
        found = _describe_matching_route(ip, link, packet)
    except KernelError as error:
        found = _find_rejecting_route(ip, link, packet, error.errno) or Route(
            packet.destination, "none" if error.errno == errno.ENETUNREACH else "refused"
        )
    connected = [
        (each.network.prefixlen, index, each) for index, each in addresses if destination in each.network
    ]
    if not connected:
        return found
    _, index, address = max(connected, key=lambda each: each[0])
    return msgspec.structs.replace(found, subnet=str(address.network), subnet_device=name_of(index))


def _describe_matching_route(ip: Any, link: Netlink, packet: RouteLookupKey) -> Route:
    """Describe the route of a packet. Raises KernelError if the kernel rejects the packet."""
    flags = hostroutes.RTM_F_FIB_MATCH | (0 if ":" in packet.destination else hostroutes.RTM_F_LOOKUP_TABLE)
    resolved = _query_kernel_route(link, packet, 0)
    entry = _query_kernel_route(link, packet, flags)
    table = entry.get("RTA_TABLE")
    index = resolved.get("RTA_OIF") or 0
    gateway = resolved.get("RTA_GATEWAY")
    rules = () if table in (MAIN, LOCAL) else _matching_rules(ip, packet)
    rule = next((_priority(each) for each in rules if each.get("FRA_TABLE") == table), None)
    kind = "local" if resolved["type"] == RTN_LOCAL else "unicast"
    state, mac = _neighbour_state_and_mac(ip, gateway or packet.destination, index)
    return Route(
        packet.destination, kind, name_of(index), gateway or "", _destination_cidr(entry), table, rule,
        neighbour=state, neighbour_mac=mac, mtu=entry.get(("RTA_METRICS", "RTAX_MTU")) or 0,
    )  # fmt: skip


def _find_rejecting_route(ip: Any, link: Netlink, packet: RouteLookupKey, error: int) -> Route | None:
    """Find the routing rule or route that rejects a packet, for which the kernel gave only an errno."""
    kind = REJECT_BY_ERRNO.get(error)
    routes = []
    if kind is not None:
        request = frames.pack_request(RTM_GETROUTE, 0, hostroutes.pack_rtmsg(_family(packet), kind=kind))
        routes = [
            _decode_route_message(chunk[start:end])
            for chunk in link.dump(request, settled=False)
            for message, _, start, end in frames.split_messages(chunk)
            if message == hostroutes.RTM_NEWROUTE
        ]
    covering = [
        each for each in routes if ip_address(packet.destination) in ip_network(_destination_cidr(each))
    ]
    for rule in _matching_rules(ip, packet):
        if rule["action"] in REJECTS:
            return Route(packet.destination, REJECTS[rule["action"]], rule=_priority(rule))
        table = rule.get("FRA_TABLE")
        found = [each for each in covering if each.get("RTA_TABLE") == table and each["type"] == kind]
        if rule["action"] == FR_ACT_TO_TBL and found:
            best = max(found, key=lambda each: each["dst_len"])
            via = None if table == MAIN else _priority(rule)
            return Route(
                packet.destination, REJECTS[best["type"]], "", "", _destination_cidr(best), table, via,
                guards_encrypted=(best.get("RTA_PRIORITY") or 0) in UNREACHABLE_METRICS,
            )  # fmt: skip
    return None


def _query_kernel_route(link: Netlink, packet: RouteLookupKey, flags: int) -> Any:
    destination = ip_address(packet.destination)
    bits = destination.max_prefixlen
    body = hostroutes.pack_rtmsg(_family(packet), bits, source_bits=bits if packet.source else 0, flags=flags)
    body += frames.pack_attribute(RTA_DST, destination.packed) + frames.pack_u32(RTA_MARK, packet.mark)
    body += frames.pack_attribute(RTA_IP_PROTO, bytes([packet.protocol]))
    if packet.source:
        body += frames.pack_attribute(RTA_SRC, ip_address(packet.source).packed)
    if packet.arrives_on:
        body += frames.pack_u32(RTA_IIF, socket.if_nametoindex(packet.arrives_on))
    if packet.port:
        body += frames.pack_attribute(RTA_DPORT, packet.port.to_bytes(2))
    (answer,) = link.get([frames.pack_request(RTM_GETROUTE, 0, body)])
    if isinstance(answer, KernelError):
        raise answer
    return _decode_route_message(answer)


def _decode_route_message(message: bytes) -> Any:
    from pyroute2.netlink.rtnl.rtmsg import rtmsg  # noqa: PLC0415

    route = rtmsg(message)
    route.decode()
    return route


def _matching_rules(ip: Any, packet: RouteLookupKey) -> list[Any]:
    """Return the routing rules that select a packet, in order."""
    rules = ip.get_rules(family=_family(packet))
    return [
        rule for rule in rules if _rule_matches_packet(rule, packet) != bool(rule["flags"] & FIB_RULE_INVERT)
    ]


def _rule_matches_packet(rule: Any, packet: RouteLookupKey) -> bool:
    for attribute, length, address in (
        ("FRA_DST", rule["dst_len"], packet.destination),
        ("FRA_SRC", rule["src_len"], packet.source),
    ):
        if length and not (
            address and ip_address(address) in ip_network((rule.get(attribute), length), False)
        ):
            return False
    first, _, last = (rule.get("FRA_DPORT_RANGE") or "0:65535").partition(":")
    return (
        rule.get("FRA_IIFNAME") in (None, packet.arrives_on or "lo")
        and rule.get("FRA_IP_PROTO") in (None, packet.protocol)
        and not rule.get("FRA_OIFNAME")
        and not rule.get("FRA_L3MDEV")
        and not ((rule.get("FRA_FWMARK") or 0) ^ packet.mark) & (rule.get("FRA_FWMASK") or 0)
        and int(first) <= packet.port <= int(last or first)
    )


def _neighbour_state_and_mac(ip: Any, address: str, index: int) -> tuple[str, str]:
    """Return a neighbour entry's state ("learned", "permanent", "failed", or "" if absent) and its MAC."""
    from pyroute2 import NetlinkError  # noqa: PLC0415

    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        (entry,) = ip.neigh("get", dst=address, ifindex=index, family=family)
    except NetlinkError:
        return "", ""
    if entry["state"] & (NUD_INCOMPLETE | NUD_FAILED):
        return "failed", ""
    return "permanent" if entry["state"] & NUD_PERMANENT else "learned", entry.get("NDA_LLADDR") or ""


def _family(packet: RouteLookupKey) -> int:
    return socket.AF_INET6 if ":" in packet.destination else socket.AF_INET


def _destination_cidr(route: Any) -> str:
    everything = "::" if route["family"] == socket.AF_INET6 else "0.0.0.0"
    return f"{route.get('RTA_DST') or everything}/{route['dst_len']}"


def _priority(rule: Any) -> int:
    return int(rule.get("FRA_PRIORITY") or 0)
