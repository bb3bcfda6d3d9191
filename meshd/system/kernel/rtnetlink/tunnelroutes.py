"""Asks the kernel for the routes and path MTUs to peers, from which plan/narrowroutes.py gets its routes."""

import socket
from collections.abc import Iterable, Mapping

from meshd.core.plan.reserved_numbers import FIRST_TUNNEL_TABLE, LIMIT_METRIC
from meshd.core.plan.routing import LOCAL_TABLE, NextHop, Prefix, RoutingRule, TableRoute
from meshd.errors import KernelError
from meshd.system.kernel import failures
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import hostroutes
from meshd.system.kernel.rtnetlink.hostroutes import (
    RTA_DST,
    RTA_METRICS,
    RTA_OIF,
    RTAX_MTU,
    RTM_F_FIB_MATCH,
    RTMSG,
)
from meshd.system.kernel.rtnetlink.routing import Routing, parse_gateway

RTA_SRC, RTA_ENCAP, RTA_IP_PROTO, RTA_DPORT = 2, 22, 27, 29

Attributes = Mapping[int, bytes]


class TunnelRoutes:
    """The routes of one cluster's tunnels. Addresses are packed. All methods raise KernelError."""

    def __init__(self, link: netlink.Netlink, vxlan_port: int) -> None:
        self._link, self._routing = link, Routing(link)
        self._port = vxlan_port
        self._table = FIRST_TUNNEL_TABLE + vxlan_port

    def held(self) -> dict[bytes, int]:
        """Return the MTU of each peer that has a tunnel route."""
        return {route.to.ip: route.mtu for route in self._routing.routes([self._table], {}) if route.mtu}

    def limited(self) -> dict[bytes, int]:
        """Return the MTUs of the IPv6 limits in the local table, such as those of peers' tunnel addresses."""
        routes = self._routing.routes([LOCAL_TABLE], {}, [6])
        return {route.to.ip: route.mtu for route in routes if route.metric == LIMIT_METRIC}

    def learned(self, source: bytes, peers: Iterable[bytes]) -> dict[bytes, int]:
        """Return the path MTUs that the kernel has learned from ICMP errors. Other peers are omitted."""
        limited = {
            peer: mtu
            for peer, route in self._look_up_peer_routes(source, peers).items()
            if (mtu := _mtu(route))
        }
        entries = self._look_up_peer_routes(source, limited, RTM_F_FIB_MATCH)
        return {peer: limited[peer] for peer, entry in entries.items() if _mtu(entry) != limited[peer]}

    def copies(self, source: bytes, mtus: Mapping[bytes, int]) -> list[TableRoute]:
        """Return tunnel routes that follow the host's own routes to these peers, and have these MTUs.

        A smaller MTU on the host's own route is kept. A peer gets no route if the host has none to it.
        """
        entries, found = self._look_up_peer_routes(source, mtus, RTM_F_FIB_MATCH), []
        ways = {
            peer: way
            for peer, way in self._look_up_peer_routes(source, entries).items()
            if RTA_ENCAP not in way
        }
        used = {way[RTA_OIF] for way in ways.values()}
        devices = {index: linkdump.read_device(self._link, "", frames.parse_uint(index)) for index in used}
        for peer, way in ways.items():
            if device := devices[way[RTA_OIF]]:
                to, hops = Prefix.host(peer), (NextHop(device.name, parse_gateway(way)),)
                mtu = min(mtus[peer], _mtu(entries[peer]) or mtus[peer])
                found.append(TableRoute(self._table, to, hops, source=source, mtu=mtu, link_scope=False))
        return found

    def invalidate_socket_routes(self) -> None:
        """Make IPv4 sockets look up their routes again."""
        unused = RoutingRule(4, self._table, iif="lo", source_ports=(1, 1), ports=(1, 1))
        failures.raise_first_error(
            "invalidating cached routes", self._routing.invalidate_caches(unused).values()
        )

    def _look_up_peer_routes(
        self, source: bytes, peers: Iterable[bytes], flags: int = 0
    ) -> dict[bytes, Attributes]:
        """Ask for the host's own route for VXLAN packets to each peer. Unreachable peers are omitted."""
        bits, asked = 8 * len(source), [*peers]
        flow = hostroutes.pack_rtmsg(frames.address_family(source), bits, source_bits=bits, flags=flags)
        flow += frames.pack_attribute(RTA_SRC, source) + frames.pack_attribute(
            RTA_IP_PROTO, bytes([socket.IPPROTO_UDP])
        )
        flow += frames.pack_attribute(RTA_DPORT, self._port.to_bytes(2, "big"))
        answers = self._link.get(
            [
                frames.pack_request(hostroutes.RTM_GETROUTE, 0, flow + frames.pack_attribute(RTA_DST, ip))
                for ip in asked
            ]
        )
        return {
            peer: frames.parse_attributes(answer, frames.HEADER_BYTES + RTMSG.size)
            for peer, answer in zip(asked, answers, strict=True)
            if not isinstance(answer, KernelError)
            and RTMSG.unpack_from(answer, frames.HEADER_BYTES)[7] == hostroutes.RTN_UNICAST
        }


def _mtu(route: Attributes) -> int:
    return frames.parse_uint(frames.nested_attributes(route, RTA_METRICS).get(RTAX_MTU))
