"""Routes that set the MTU of the tunnel to single peers, whatever path MTU the kernel has learned.

Each route is a copy of the host's own route to a peer, with a locked MTU. Only VXLAN and WireGuard packets
use it, and gossip, which tests whether the path carries fragments. The VXLAN device answers a larger packet
with an ICMP error, as a router would. If that is not possible, the kernel fragments the outer IPv4 packet,
because a locked MTU clears the don't-fragment bit.

WireGuard fragments its packets over both IP versions. If the path drops fragments, a route to the peer's
tunnel address limits the packets that enter WireGuard, so that the VXLAN device returns errors there too.
"""

import errno
import socket
import struct
from collections.abc import Container, Iterable, Mapping

import msgspec

from meshd.errors import KernelError
from meshd.kernel import failures, interfaces
from meshd.kernel.netlink import frames, netlink
from meshd.kernel.rows import hostroutes, rules
from meshd.kernel.rows.hostroutes import (
    LIMIT_PROTOCOL,
    RTA_DST,
    RTA_GATEWAY,
    RTA_METRICS,
    RTA_OIF,
    RTA_TABLE,
    RTAX_MTU,
    RTMSG,
)
from meshd.plan.claims import (
    FIRST_TUNNEL_TABLE,
    LIMIT_METRIC,
    NAME_TABLE,
    RECEIVED_TABLE,
    ROUTE_PROTOCOL,
    RULE_PRIORITY,
)
from meshd.plan.objects import Route
from meshd.plan.tunnel import LOCAL_TABLE

RTA_SRC, RTA_VIA, RTA_ENCAP, RTA_IP_PROTO, RTA_DPORT = 2, 18, 22, 27, 29
RTM_F_FIB_MATCH, RTNH_F_ONLINK = 0x2000, 4

_PORTS = struct.Struct("=HH")  # struct fib_rule_port_range
# The rules match every real source port. A route lookup without a source port therefore skips them, and finds
# the host's own route.
_ANY_PORT = _PORTS.pack(1, 65534)
_FAMILIES = (socket.AF_INET, socket.AF_INET6)
_IGNORED = (errno.EEXIST, errno.ENOENT, errno.ESRCH)

Attributes = Mapping[int, bytes]
# A routing rule: the address family, and the packed ranges of source and destination ports.
Rule = tuple[int, bytes, bytes]


class TunnelRoutes:
    """One cluster's routing table for its tunnels. Addresses are packed. All methods raise KernelError."""

    def __init__(self, link: netlink.Netlink, vxlan_port: int) -> None:
        self._link = link
        self._port = vxlan_port
        self._table = FIRST_TUNNEL_TABLE + vxlan_port

    def held(self) -> dict[bytes, int]:
        """Return the MTU of each peer that has a route in the table."""
        return {route.ip: route.mtu for route in self._read()}

    def learned(self, source: bytes, peers: Iterable[bytes]) -> dict[bytes, int]:
        """Return the path MTUs that the kernel has learned from ICMP errors. Other peers are omitted."""
        limited = {peer: mtu for peer, route in self._look_up(source, peers).items() if (mtu := _mtu(route))}
        entries = self._look_up(source, limited, RTM_F_FIB_MATCH)
        return {peer: limited[peer] for peer, entry in entries.items() if _mtu(entry) != limited[peer]}

    def ensure(
        self,
        source: bytes,
        mtus: Mapping[bytes, int],
        source_ports: Iterable[int] = (),
        refresh: bool = False,
    ) -> None:
        """Give the tunnels to these peers these MTUs, and delete all other routes.

        VXLAN packets use the routes, and so do datagrams from ``source_ports``. A smaller MTU on the host's
        own route is kept. A peer gets no route if the host has none to it. ``refresh`` also makes IPv4
        sockets look up their routes again.
        """
        held = {route.ip: route for route in self._read()}
        entries = self._look_up(source, mtus, RTM_F_FIB_MATCH)
        ways = {peer: way for peer, way in self._look_up(source, entries).items() if RTA_ENCAP not in way}
        requests = [self._request(hostroutes.RTM_DELROUTE, 0, peer) for peer in held.keys() - ways.keys()]
        for peer, way in ways.items():
            mtu = min(mtus[peer], _mtu(entries[peer]) or mtus[peer])
            wanted = ((frames.number(way[RTA_OIF]),), way.get(RTA_GATEWAY, b""), source, mtu)
            was = held.get(peer)
            if was is None or (was.devices, was.via, was.source, was.mtu) != wanted or RTA_VIA in way:
                requests.append(self._put(peer, source, way, mtu))
        wanted_rules: set[Rule] = set()
        if ways:
            wanted_rules.add((frames.family(source), _ANY_PORT, _PORTS.pack(self._port, self._port)))
            wanted_rules |= {(frames.family(source), _PORTS.pack(n, n), _ANY_PORT) for n in source_ports if n}
        found = self._rules()
        # A tunnel's cached IPv6 route survives a new route in another table, but not a change of the rules.
        kept = set() if ways.keys() - held.keys() else found & wanted_rules
        requests += [self._rule(rules.RTM_DELRULE, rule) for rule in found - kept]
        requests += [self._rule(rules.RTM_NEWRULE, rule) for rule in wanted_rules - kept]
        if refresh:  # any change of the rules does that, even one that is undone at once
            brief = (socket.AF_INET, _PORTS.pack(1, 1), _PORTS.pack(1, 1))
            requests += [self._rule(kind, brief) for kind in (rules.RTM_NEWRULE, rules.RTM_DELRULE)]
        failures.check("route that sets a tunnel's MTU", self._link.transact(requests), _IGNORED)

    def limited(self) -> dict[Route, int]:
        """Return the routes that ``limit`` has added, of any cluster, with their MTUs."""
        devices = interfaces.names()
        return {
            Route(devices.get(route.devices[0], ""), route.ip, b"", table=table): route.mtu
            for family in _FAMILIES
            for table in (LOCAL_TABLE, NAME_TABLE, RECEIVED_TABLE)
            for route in hostroutes.read(self._link, family, table, LIMIT_PROTOCOL)
            if route.metric == LIMIT_METRIC and route.devices
        }

    def limit(self, mtus: Mapping[Route, int], ours: Container[str]) -> None:
        """Add these routes to single addresses, and delete other such routes of the devices in ``ours``.

        They take precedence over meshd's ordinary routes. A route whose device is missing or down is skipped.
        """
        held, requests = self.limited(), []
        index = {name: number for number, name in interfaces.names().items()}
        for route in held.keys() | mtus.keys():
            full = msgspec.structs.replace(route, metric=LIMIT_METRIC, locked=route in mtus)
            if route.dev not in index or route.dev not in ours or held.get(route) == mtus.get(route):
                continue
            if route in mtus:
                requests += hostroutes.put([full], index, mtus[route])
            else:
                requests += hostroutes.delete([full], index)
        needed = any(route.table == RECEIVED_TABLE for route in held if route.dev not in ours)
        needed |= any(route.table == RECEIVED_TABLE for route in mtus)
        requests.append(_received_rule(rules.RTM_NEWRULE if needed else rules.RTM_DELRULE))
        ignored = (*_IGNORED, errno.ENODEV, errno.ENETDOWN)
        failures.check("route that sets an MTU for a narrow path", self._link.transact(requests), ignored)

    def _read(self) -> list[hostroutes.RouteInfo]:
        return [route for family in _FAMILIES for route in hostroutes.read(self._link, family, self._table)]

    def _look_up(self, source: bytes, peers: Iterable[bytes], flags: int = 0) -> dict[bytes, Attributes]:
        """Ask for the host's own route for VXLAN packets to each peer. Unreachable peers are omitted."""
        bits, asked = 8 * len(source), [*peers]
        flow = hostroutes.header(frames.family(source), bits, source_bits=bits, flags=flags)
        flow += frames.attribute(RTA_SRC, source) + frames.attribute(
            RTA_IP_PROTO, bytes([socket.IPPROTO_UDP])
        )
        flow += frames.attribute(RTA_DPORT, self._port.to_bytes(2, "big"))
        answers = self._link.get(
            [frames.request(hostroutes.RTM_GETROUTE, 0, flow + frames.attribute(RTA_DST, ip)) for ip in asked]
        )
        return {
            peer: frames.attributes(answer, frames.HEADER_BYTES + RTMSG.size)
            for peer, answer in zip(asked, answers, strict=True)
            if not isinstance(answer, KernelError)
            and RTMSG.unpack_from(answer, frames.HEADER_BYTES)[7] == hostroutes.RTN_UNICAST
        }

    def _put(self, peer: bytes, source: bytes, way: Attributes, mtu: int) -> bytes:
        hop = b"".join(
            frames.attribute(kind, way[kind]) for kind in (RTA_OIF, RTA_GATEWAY, RTA_VIA) if kind in way
        )
        more = hop + frames.attribute(hostroutes.RTA_PREFSRC, source) + hostroutes.locked_mtu(mtu)
        on_link = RTNH_F_ONLINK if RTA_GATEWAY in way else 0
        return self._request(hostroutes.RTM_NEWROUTE, frames.CREATE | frames.REPLACE, peer, more, on_link)

    def _request(self, kind: int, flags: int, peer: bytes, more: bytes = b"", hop_flags: int = 0) -> bytes:
        body = hostroutes.header(
            frames.family(peer),
            8 * len(peer),
            protocol=ROUTE_PROTOCOL,
            kind=hostroutes.RTN_UNICAST,
            flags=hop_flags,
        )
        body += frames.attribute(RTA_DST, peer) + frames.u32(RTA_TABLE, self._table)
        return frames.request(kind, flags, body + more)

    def _rules(self) -> set[Rule]:
        return {
            (family, rule.get(rules.FRA_SPORT_RANGE, b""), rule.get(rules.FRA_DPORT_RANGE, b""))
            for (family, *_), rule in rules.read(self._link)
            if frames.number(rule.get(rules.FRA_TABLE)) == self._table
        }

    def _rule(self, kind: int, rule: Rule) -> bytes:
        family, source_ports, ports = rule
        # Without "iif lo", the kernel would extract the ports of every packet that it receives.
        match = frames.string(rules.FRA_IIFNAME, "lo") + rules.AS_KERNEL
        match += frames.attribute(rules.FRA_IP_PROTO, bytes([socket.IPPROTO_UDP]))
        for attribute, value in ((rules.FRA_SPORT_RANGE, source_ports), (rules.FRA_DPORT_RANGE, ports)):
            match += frames.attribute(attribute, value) if value else b""
        return rules.request(kind, family, RULE_PRIORITY, self._table, match)


def _received_rule(kind: int) -> bytes:
    """Pack a request about the rule ``not iif lo lookup RECEIVED_TABLE``, which all clusters share."""
    match = frames.string(rules.FRA_IIFNAME, "lo") + rules.AS_KERNEL
    return rules.request(
        kind, socket.AF_INET, RULE_PRIORITY, RECEIVED_TABLE, match, flags=rules.FIB_RULE_INVERT
    )


def _mtu(route: Attributes) -> int:
    return frames.number(frames.within(route, RTA_METRICS).get(RTAX_MTU))
