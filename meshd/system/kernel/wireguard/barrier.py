"""The routing barrier: routes that send the tunnel's packets to the WireGuard device, or else drop them.

The routes are in the ``local`` table, which the kernel consults before any rule for a VPN, a second uplink or
a firewall mark. A second rule at priority 0 would also come early enough. But the kernel would then give
priority 0 to every later rule that has no explicit priority, which reverses the order that wg-quick needs.

While the WireGuard device is down or missing, a second route leads into the *sink*: a veth pair on which no
neighbour answers. Two simpler designs fail:

* An ``unreachable`` route has no device, so systemd-networkd deletes it.
* An empty bridge loses its carrier, and ``ignore_routes_with_linkdown`` would then skip the route.

Hosts with VRFs often move the rule for the local table behind other rules. So we add a rule that looks up the
local table early, for the tunnel's prefix only. The main table has two more routes: one to the WireGuard
device, and an ``unreachable`` fallback.

plan/tunnel.py declares these entries. They are no RouteSet, because they must be written between the creation
of the tunnel's devices and that of the VXLAN devices, and even if the former fails (agent/tunnels.py).
"""

import dataclasses
import errno
import socket
from collections.abc import Collection, Sequence

from meshd.core.plan.reserved_numbers import RULE_PRIORITY
from meshd.core.plan.routing import MAIN_TABLE, RoutingRule
from meshd.core.plan.tunnel import (
    LOCAL_ROUTE,
    LOCAL_TABLE,
    MAIN_ROUTE,
    RULE,
    SINK,
    SITE,
    UNREACHABLE,
    Tunnel,
    barrier_routes_and_rule,
    barrier_routing_rule,
    unreachable_route,
)
from meshd.errors import KernelError
from meshd.system.kernel import failures
from meshd.system.kernel.devices import linkdump, linkwrite
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import hostroutes
from meshd.system.kernel.rtnetlink.hostroutes import RTA_DPORT, RTA_IP_PROTO, RTA_OIF, RTA_TABLE, RTMSG
from meshd.system.kernel.rtnetlink.routing import Refused, Routing

# The MTU of the veth pair that discards tunnel packets while WireGuard is down. If it were smaller than the
# packets, the VXLAN device would tell containers to lower their path MTU.
SINK_MTU = 65535


def send_netlink_checked(link: netlink.Netlink, requests: Sequence[bytes], ignore: int = 0) -> None:
    """Send netlink requests, and raise KernelError for the first failure whose errno is not ``ignore``."""
    failures.raise_first_error("its device or routes", link.transact(requests), {ignore})


class PlaintextLeakBarrier:
    """Manages the routes that keep tunnel packets from leaving unencrypted.

    All methods block and raise KernelError.
    """

    def __init__(self, link: netlink.Netlink) -> None:
        self._netlink = link
        self._routing = Routing(link)

    def present(self, want: Tunnel) -> set[str]:
        """Return the names (plan/tunnel.py) of the tunnel's routes and routing rules that are intact."""
        routes = self._routing.routes((MAIN_TABLE, LOCAL_TABLE), {}, [6])
        found = {part for part, entry in barrier_routes_and_rule(want).items() if entry in routes}
        sink = linkdump.read_device(self._netlink, want.sink)
        if sink is None or not (
            _is_discard_veth(sink) and sink.mtu == SINK_MTU and sink.flags & linkdump.IFF_LOWER_UP
        ):
            found.discard(SINK)
        ours, wanted = self._actual_and_desired_rules(want.prefix)
        return found | {RULE} if ours == {wanted} else found

    def put(self, want: Tunnel, parts: Collection[str]) -> None:
        """Add those of the tunnel's routes and routing rules that ``parts`` names.

        The route to the WireGuard device is added before the fallback route that discards packets, so that no
        packet is discarded in between.
        """
        if UNREACHABLE in parts:
            self._put_route(want, UNREACHABLE)
        for part in (MAIN_ROUTE, LOCAL_ROUTE):
            if part in parts:
                self._put_route(want, part, want.name)
        if RULE in parts:
            ours, wanted = self._actual_and_desired_rules(want.prefix)
            _raise_if_refused(self._routing.add({wanted} - ours, {}))
            _raise_if_refused(self._routing.delete(ours - {wanted}, {}))
        if SINK in parts:
            self._recreate_discard_veth(want)
        if LOCAL_ROUTE in parts or SINK in parts:
            # A VXLAN device may have cached another table's route while ours was missing.
            _raise_if_refused(self._routing.invalidate_caches(barrier_routing_rule(want.prefix)))

    def remove(self, sink: str, prefix: bytes) -> None:
        """Delete the tunnel's routing rule, ``unreachable`` route and packet-discarding veth pair."""
        self._delete_discard_veth(sink)
        try:
            ours, _ = self._actual_and_desired_rules(prefix)
        except KernelError as error:
            if error.errno == errno.EAFNOSUPPORT:  # booted with ipv6.disable=1: nothing was ever added
                return
            raise
        _raise_if_refused(self._routing.delete([*ours, unreachable_route(prefix)], {}))

    def detour(self, want: Tunnel) -> str:
        """Ask the kernel how it routes VXLAN packets to each peer.

        Return "" if every packet goes to the WireGuard device or to the veth pair that discards it. Otherwise
        describe the first wrong route.
        """
        ours = (linkdump.read_device(self._netlink, name) for name in (want.name, want.sink))
        safe = {device.ifindex for device in ours if device is not None}
        for answer in self._netlink.get(
            [_peer_route_lookup(want, peer.address) for peer in want.peers.values()]
        ):
            if isinstance(answer, KernelError):
                return f"a routing rule or route rejects the tunnel's packets ({answer.words})"
            route = frames.parse_attributes(answer, frames.HEADER_BYTES + RTMSG.size)
            index, table = (frames.parse_uint(route.get(field)) for field in (RTA_OIF, RTA_TABLE))
            if index not in safe:
                device = linkdump.read_device(self._netlink, "", index)
                name = device.name if device is not None else f"interface {index}"
                return f"routing table {table} sends the tunnel's packets to {name}"
        return ""

    def _recreate_discard_veth(self, want: Tunnel) -> None:
        """Recreate the sink (the veth pair that discards packets), and add its route."""
        for name in (want.sink, want.sink_peer):
            self._delete_discard_veth(name)
            if linkdump.read_device(self._netlink, name) is not None:
                raise failures.name_taken_error(name)
        peer = linkdump.IFINFOMSG.pack(0, 0, 0, 0, 0) + linkwrite.name_attribute(want.sink_peer)
        requests = [
            linkwrite.pack_new_device(
                want.sink, "veth", frames.pack_attribute(linkwrite.VETH_INFO_PEER, peer)
            )
        ]
        settings = (
            linkwrite.alias_attribute(want.device.alias)
            + linkwrite.mtu_attribute(SINK_MTU)
            + linkwrite.NO_LINK_LOCAL
        )
        for end in map(linkwrite.name_attribute, (want.sink, want.sink_peer)):
            requests += [
                linkwrite.pack_change_request(end + settings),
                linkwrite.pack_change_request(end, up=True),
            ]
        send_netlink_checked(
            self._netlink, requests
        )  # all in one send, which the kernel completes even if we are killed
        self._put_route(want, SINK, want.sink)

    def _put_route(self, want: Tunnel, part: str, device: str = "") -> None:
        devices = self._routing.devices([device] if device else [])
        if device and device not in devices:
            raise failures.no_device_error(device)
        _raise_if_refused(self._routing.add([barrier_routes_and_rule(want)[part]], devices))

    def _delete_discard_veth(self, name: str) -> None:
        seen = linkdump.read_device(self._netlink, name)
        if seen is not None and _is_discard_veth(seen):
            send_netlink_checked(
                self._netlink, [linkwrite.pack_delete_request(index=seen.ifindex)], ignore=errno.ENODEV
            )

    def _actual_and_desired_rules(self, prefix: bytes) -> tuple[set[RoutingRule], RoutingRule]:
        """Return the kernel's copies of our rule ``to PREFIX lookup local``, and the desired one.

        If no other routing rule has priority 0, the desired priority is 0. That does not affect rules that
        are later added without a priority, because the kernel derives their priority from the second rule in
        its list.
        """
        usual = barrier_routing_rule(prefix)
        ours = set()
        priority = 0
        for rule in self._routing.rules(6):
            if dataclasses.replace(rule, priority=RULE_PRIORITY) == usual:
                ours.add(rule)
            elif rule.priority == 0 and not (
                rule.to and rule.to.ip.startswith(SITE) and rule.table == LOCAL_TABLE
            ):
                priority = RULE_PRIORITY
        return ours, dataclasses.replace(usual, priority=priority)


def _raise_if_refused(refused: Refused) -> None:
    failures.raise_first_error("its device or routes", refused.values())


def _is_discard_veth(seen: linkdump.LinkInfo) -> bool:
    return seen.kind == "veth" and linkdump.has_meshd_alias(seen)


def _peer_route_lookup(want: Tunnel, peer: bytes) -> bytes:
    """Pack the route lookup that a VXLAN device makes for a packet to a peer."""
    udp = frames.pack_attribute(RTA_IP_PROTO, bytes((socket.IPPROTO_UDP,)))
    udp += frames.pack_attribute(RTA_DPORT, want.vxlan_port.to_bytes(2, "big"))
    return hostroutes.pack_route_lookup(peer, want.address, more=udp)
