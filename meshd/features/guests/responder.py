"""Answers guests' DHCP requests, and reports the guests that ignore their MTU. rules.py delivers both."""

import socket
from collections.abc import Iterator
from contextlib import closing, suppress
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

import structlog
import trio

from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan import names
from meshd.core.plan.desired import network_mtu
from meshd.core.plan.reserved_numbers import DHCP_REPLY_PRIORITY
from meshd.errors import KernelError
from meshd.features.dns.server import Resolver
from meshd.features.dns.zone import DOMAIN
from meshd.features.endpoints import interface
from meshd.features.guests import dhcp, rules
from meshd.features.guests.keeper import GuestKeeper
from meshd.model import Endpoint, EndpointId, Network
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, PeriodicJob
from meshd.system.kernel.devices import taps
from meshd.system.kernel.firewall import nflog

log = structlog.get_logger("meshd.guests")

WRONG_MTU = AlarmKind("guest-mtu", check="guests")
NO_DHCP = AlarmKind("guest-dhcp", check="guests")
REMEMBERED_S = 600.0  # how long a guest's alarm outlasts its last cause
RESOLVERS_MAX = 3  # glibc uses no more


class Responder:
    """Handles the packets that the firewall reports from this host's guests."""

    def __init__(self, cluster: Cluster, keeper: GuestKeeper, resolver: Resolver) -> None:
        self._cluster = cluster
        self._keeper = keeper
        self._resolver = resolver
        self._reported: dict[tuple[AlarmKind, EndpointId], float] = {}

    def hooks(self) -> Iterator[Hooks]:
        """Listen, and clear the alarms whose cause has ended."""
        yield Hooks(tasks=[self._listen], jobs=[PeriodicJob(self._clear_old_alarms)])

    async def _listen(self) -> None:
        try:
            packets = nflog.PacketLog(self._keeper.log_group, rules.USUAL_MTU)
        except KernelError as error:
            summary = f"guests get no answer to DHCP: {error.what}"
            self._cluster.alarms.report(NO_DHCP(summary, "give them their addresses statically"))
            return
        with closing(packets):
            while True:
                await trio.lowlevel.wait_readable(packets.fileno())
                for logged in nflog.parse(packets.take()):
                    self._handle(logged)
                    await trio.lowlevel.checkpoint()

    def _handle(self, logged: nflog.LoggedPacket) -> None:
        cluster = self._cluster
        port = ""
        with suppress(OSError):
            port = socket.if_indextoname(logged.in_ifindex)
        id_ = self._keeper.guest_with_device(port) or b""
        endpoint = cluster.endpoints.get(id_)
        if endpoint is None or (network := cluster.networks.get(endpoint.network)) is None:
            return
        mtu = network_mtu(cluster.view(), network)
        if logged.prefix == rules.OVERSIZED:
            summary = f"guest {endpoint.name} sends packets that are too large for network {network.name}"
            self._report(id_, WRONG_MTU(summary, f"set the MTU of its interface to {mtu}", subject=id_.hex()))
        elif (request := dhcp.parse(logged.packet)) and (lease := self._lease(endpoint, network, mtu)):
            self._answer(id_, dhcp.reply(request, lease), lease)

    def _answer(self, id_: EndpointId, reply: bytes | None, lease: dhcp.Lease) -> None:
        if reply is None:
            return
        tap = self._keeper.taps[id_]
        try:
            taps.send_broadcast(tap, reply, str(lease.server), dhcp.CLIENT_PORT, DHCP_REPLY_PRIORITY)
        except PermissionError:
            summary = (
                f"this host's firewall drops the DHCP replies to guest {self._cluster.endpoints[id_].name}"
            )
            hint = "allow outgoing UDP from port 67 to port 68"
            self._report(id_, NO_DHCP(summary, hint, subject=id_.hex()))
        except OSError as error:
            log.warning("a DHCP reply was not sent", tap=tap.name, error=error.strerror, seldom=True)
        else:
            self._cluster.alarms.clear(NO_DHCP, id_.hex())

    def _lease(self, endpoint: Endpoint, network: Network, mtu: int) -> dhcp.Lease | None:
        """Return a guest's configuration, or None if it has no IPv4 address."""
        subnets = {IPv4Network(each.cidr): each.gateway for each in network.subnets if ":" not in each.cidr}
        ips = [IPv4Address(ip) for ip in endpoint.ips if len(ip) == 4]
        subnet = next((each for each in subnets for ip in ips if ip in each), None)
        if subnet is None:
            return None
        gateway = IPv4Address(subnets[subnet])
        is_routed = bool(interface.default_routes(network, endpoint))
        # meshd's name server is first, because it is the same on every host. The host's resolvers answer
        # while the daemon is down.
        resolvers = [names.NAME_SERVERS[0], *(self._resolver.active_host_resolvers if is_routed else ())]
        on_link = (each.dst for each in interface.on_link_routes(network, endpoint) if ":" not in each.dst)
        return dhcp.Lease(
            IPv4Interface((ips[0], subnet.prefixlen)),
            server=gateway,
            gateway=gateway if is_routed else None,
            on_link=sorted(map(IPv4Network, on_link), reverse=True),  # the name server first
            resolvers=[IPv4Address(each) for each in resolvers if ":" not in each][:RESOLVERS_MAX],
            domain=DOMAIN,
            mtu=mtu,
        )

    def _report(self, id_: EndpointId, alarm: Alarm) -> None:
        self._reported[alarm.kind, id_] = self._cluster.clock.now()
        self._cluster.alarms.report(alarm)

    def _clear_old_alarms(self) -> None:
        for (kind, id_), at in [*self._reported.items()]:
            if id_ not in self._keeper.taps or self._cluster.clock.now() - at > REMEMBERED_S:
                self._cluster.alarms.clear(kind, id_.hex())
                del self._reported[kind, id_]
