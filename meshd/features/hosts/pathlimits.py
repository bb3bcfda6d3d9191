"""Applies the limits of narrow paths (narrowpaths.py) to the endpoints and entry MACs behind them."""

import socket
import struct
from collections.abc import Iterable, Mapping
from contextlib import suppress

from meshd.config import MTU_MIN_V6
from meshd.core.plan import clamp, names
from meshd.core.plan.elements import Elements
from meshd.core.plan.objects import Route
from meshd.core.plan.reserved_numbers import NAME_TABLE, RECEIVED_TABLE
from meshd.core.plan.service_devices import ServiceIndex, forwarding_source_mac
from meshd.core.plan.tunnel import LOCAL_TABLE
from meshd.core.state.pathcheck import PathMtuLimit
from meshd.errors import KernelError
from meshd.features.monitor import frames
from meshd.model import Address, EndpointId, HostId, NetworkId
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel import interfaces
from meshd.system.kernel.firewall.nflog import LoggedPacket

Limits = Mapping[tuple[HostId, NetworkId], PathMtuLimit]
Target = tuple[str, bytes]  # a VXLAN device, and a MAC behind it

QUOTED_BYTES = 72  # enough for the longest IPv4 header, or for the IPv6 header, and the ports


class PathMtuEnforcer:
    """Keeps the clamping rules' set elements, and sends the ICMP errors that the kernel does not."""

    def __init__(self, cluster: Cluster, served: ServiceIndex) -> None:
        self._cluster = cluster
        self._served = served
        self.ruleset = clamp.create_clamp_ruleset(cluster.settings.vxlan.port)
        self.limits: Limits = {}
        self._targets: dict[Target, tuple[HostId, NetworkId]] = {}
        self._clamped: dict[EndpointId, Target] = {}  # the endpoints that have nftables set elements
        self._service_paths: dict[bytes, tuple[HostId, NetworkId]] = {}  # see ``_limit_service_calls``

    def replace(self, limits: Limits) -> None:
        """Set the limit of each network on each narrow path."""
        if limits != self.limits or not self.ruleset.active:
            self.limits = limits
            self._targets = {}
            behind = {id_ for host, network in limits for id_ in self._cluster.endpoints.at(network, host)}
            for id_ in behind | self._clamped.keys():
                self.update(id_)
        self._clamp_entry_macs()
        self._limit_service_calls()

    def _limit_service_calls(self) -> None:
        """Fit the IPv4 fragments for an encrypted network's published services to its narrowest path.

        Such a network's route is in the table ``local``, so RECEIVED_TABLE (see ``routes``) has no effect.
        """
        narrowest = {
            network: (host, network)
            for (host, network), limit in sorted(self.limits.items(), key=lambda each: -each[1].room)
            if limit.encrypted and not limit.fragments and self._cluster.endpoints.at(network, host)
        }
        self._service_paths = {
            ip: narrowest[service.network]
            for service in self._served.services.values()
            if service.published and service.network in narrowest
            for ip in service.ips
            if len(ip) == 4
        }
        elements: Elements = {}
        for ip, path in self._service_paths.items():
            elements |= clamp.service_limit_elements(self.ruleset, ip, self.limits[path].room)
        self.ruleset.put("services", elements)

    def _clamp_entry_macs(self) -> None:
        """Limit the connections that other hosts forward to published services."""
        # A host forwards published ports of all networks from one MAC, so the smallest MSS counts.
        entries: Elements = {}
        reply_room = self._smallest_reply_mtu()
        for host in self._cluster.hosts.keys() - {self._cluster.me} if reply_room else ():
            entries |= clamp.mss_elements(self.ruleset, forwarding_source_mac(host), reply_room)
        for (host, network), limit in sorted(self.limits.items(), key=lambda each: -each[1].room):
            device = names.vxlan(network)
            mac = forwarding_source_mac(host)
            self._targets[device, mac] = host, network
            entries |= clamp.size_limit_elements(self.ruleset, mac, device, limit)
            if 0 < reply_room < limit.room:
                entries |= clamp.mss_elements(self.ruleset, mac, reply_room)
        self.ruleset.put(None, entries)

    def _smallest_reply_mtu(self) -> int:
        """Return the smallest MTU that ``routes`` gives to the replies of a published service, or 0.

        It applies to the clients of all hosts, also those on a wide path. TCP cannot rely on the ICMP error
        there: if conntrack has changed the client's port, the error names a port that the backend never saw.
        """
        limits = (limit for (_, network), limit in self.limits.items() if self._served.networks.get(network))
        return min((limit.room for limit in limits if limit.refuses_oversized_packets), default=0)

    def update(self, id_: EndpointId) -> None:
        """Follow a change of an endpoint."""
        if (former := self._clamped.pop(id_, None)) is not None:
            self._targets.pop(former, None)
        endpoint = self._cluster.endpoints.get(id_)
        if endpoint is not None and (limit := self.limits.get((endpoint.host, endpoint.network))):
            device, mac = self._clamped[id_] = names.vxlan(endpoint.network), endpoint.mac
            self._targets[device, mac] = endpoint.host, endpoint.network
            self.ruleset.put(id_, clamp.size_limit_elements(self.ruleset, mac, device, limit))
        elif former is not None:
            self.ruleset.put(id_, {})

    def routes(self) -> dict[Route, int]:
        """Return the MTUs of the routes by which the host forwards packets into narrow paths.

        br_netfilter reassembles a container's datagram, and the host then forgets how small the fragments
        were. It splits the datagram by its route's MTU instead, whatever the sender has learned.
        """
        cluster = self._cluster
        found = dict[Route, int]()
        for (host, id_), limit in self.limits.items():
            if not limit.refuses_oversized_packets or id_ not in self._served.networks:
                continue
            network = cluster.networks[id_]
            hosted = not cluster.attachments.host_access().isdisjoint(cluster.endpoints.at(id_, cluster.me))
            device = names.host(id_) if hosted else names.bridge(id_)
            is_closed = network.internal or not all(subnet.gateway for subnet in network.subnets)
            table = NAME_TABLE if is_closed and not hosted else LOCAL_TABLE
            # If br_netfilter translates an IPv4 datagram and bridges it, such a route would silently drop
            # larger fragments. So IPv4 has none on the bridge, and its fragments are not routed (clamp.py).
            behind = [ip for each in cluster.endpoints.at(id_, host) for ip in cluster.endpoints[each].ips]
            ips = [ip for ip in behind if hosted or len(ip) == 16]
            # A path MTU that the host learns for its own packets would drop those fragments too. The kernel
            # keeps it with the route, so received packets get routes of their own, with the network's MTU.
            for ip in () if is_closed else {*behind}.difference(ips):
                found[Route(device, ip, b"", table=RECEIVED_TABLE)] = network.mtu
            # Replies to another host's clients take the route to the service's address
            # (services/balancing/rules.py).
            services = (each for each in self._served.services.values() if each.network == id_)
            ips += [ip for each in services if each.published for ip in each.ips]
            for ip in ips:
                route = Route(device, ip, b"", table=table)
                mtu = limit.room if len(ip) == 4 else max(limit.room, MTU_MIN_V6)
                found[route] = min(mtu, found.get(route, mtu))
        return found

    def refuse(self, oversized: Iterable[LoggedPacket]) -> None:
        """Tell the senders of these packets the path's MTU. If that fails, their next packet retries."""
        cluster = self._cluster
        with suppress(KernelError, OSError):
            devices = interfaces.names_by_ifindex()
            for each in oversized:
                behind = self._narrow_path_of(each, devices)
                if behind and (network := cluster.networks.get(behind[1])) and cluster.me in cluster.hosts:
                    limit = self.limits[behind]
                    over_ipv4 = len(cluster.hosts[cluster.me].vtep) == 4
                    here = "127.0.0.1" if over_ipv4 and not limit.encrypted else "::1"
                    error = icmp_too_big_frame(each.link_header, each.packet, limit.room)
                    frames.send_vxlan_frame(
                        here, Address(here, cluster.settings.vxlan.port), network.vni, error
                    )

    def _narrow_path_of(
        self, logged: LoggedPacket, devices: Mapping[int, str]
    ) -> tuple[HostId, NetworkId] | None:
        """Return the key in ``limits`` of the path for which a packet is too large."""
        if logged.out_ifindex:
            return self._targets.get((devices.get(logged.out_ifindex, ""), logged.link_header[:6]))
        if (path := self._service_paths.get(logged.packet[16:20])) is None:
            return None
        # The firewall has not checked this frame yet, so it may be forged or come from another network.
        endpoints = self._cluster.endpoints
        senders = ((names.veth(id_), endpoints[id_].mac) for id_ in endpoints.at(path[1], self._cluster.me))
        return path if (devices.get(logged.in_ifindex, ""), logged.link_header[6:12]) in senders else None


def icmp_too_big_frame(link_header: bytes, packet: bytes, mtu: int) -> bytes:
    """Build the frame with the ICMP error about a packet. It appears to come from the packet's destination.

    An IPv6 packet must be a first fragment. It is quoted without its fragment header, which policy rules do
    not expect there.
    """
    back = link_header[6:12] + link_header[:6] + link_header[12:14]
    if packet[0] >> 4 == 4:
        message = frames.with_checksum(struct.pack("!BB4xH", 3, 4, mtu) + packet[:QUOTED_BYTES], 2)
        header = struct.pack("!BxH4xBB2x", 0x45, 20 + len(message), 64, 1) + packet[16:20] + packet[12:16]
        return back + frames.with_checksum(header, 10) + message
    quoted = (packet[:6] + packet[40:41] + packet[7:40] + packet[48:])[:QUOTED_BYTES]
    message = struct.pack("!B3xI", 2, max(mtu, MTU_MIN_V6)) + quoted
    addresses = packet[24:40] + packet[8:24]
    pseudo = struct.pack("!HH", len(message), socket.IPPROTO_ICMPV6)
    header = struct.pack("!IHBB", 6 << 28, len(message), socket.IPPROTO_ICMPV6, 64) + addresses
    return back + header + frames.with_checksum(message, 2, addresses + pseudo)
