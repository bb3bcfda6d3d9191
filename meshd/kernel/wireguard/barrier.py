"""The routing barrier: routes that send the tunnel's packets to the WireGuard device, or else drop them.

The routes are in the ``local`` table, which the kernel consults before any rule for a VPN, a second uplink or
a firewall mark. A second rule at priority 0 would also come early enough. But the kernel would then give
priority 0 to every later rule that has no explicit priority, which reverses the order that wg-quick needs.

While the WireGuard device is down or missing, a second route leads into the *sink*: a veth pair on which no
neighbour answers. Two simpler designs fail:

* An ``unreachable`` route has no device, so systemd-networkd deletes it. It would also block the tunnel after
  a rollback to an earlier version, whereas that version deletes the sink as a stale device.
* An empty bridge loses its carrier, and ``ignore_routes_with_linkdown`` would then skip the route.

Hosts with VRFs often move the rule for the local table behind other rules. So we add a rule that looks up the
local table early, for the tunnel's prefix only. We also keep the two routes that earlier versions use in the
main table: one to the WireGuard device, and an ``unreachable`` fallback.
"""

import errno
import socket
from collections.abc import Collection, Iterator, Sequence

from meshd.errors import KernelError
from meshd.kernel import failures
from meshd.kernel.devices import linkdump, linkwrite
from meshd.kernel.netlink import frames, netlink
from meshd.kernel.rows import hostroutes, rules
from meshd.kernel.rows.hostroutes import RT_TABLE_MAIN, RTA_DST, RTA_OIF, RTA_TABLE, RTMSG, RTN_UNICAST
from meshd.plan.claims import FALLBACK_METRIC, FLUSH_RULE_PRIORITY, ROUTE_PROTOCOL, RULE_PRIORITY
from meshd.plan.objects import Route
from meshd.plan.tunnel import (
    LOCAL_ROUTE,
    LOCAL_TABLE,
    MAIN_ROUTE,
    PREFIX_BITS,
    RULE,
    SINK,
    SITE,
    UNREACHABLE,
    Tunnel,
)

RTA_SRC, RTA_IP_PROTO, RTA_DPORT = 2, 27, 29
RTN_UNREACHABLE = 7

# The MTU of the veth pair that discards tunnel packets while WireGuard is down. If it were smaller than the
# packets, the VXLAN device would tell containers to lower their path MTU.
SINK_MTU = 65535

_PUT = frames.CREATE | frames.REPLACE


def send(link: netlink.Netlink, requests: Sequence[bytes], ignore: int = 0) -> None:
    """Send netlink requests, and raise KernelError for the first failure whose errno is not ``ignore``."""
    failures.check("its device or routes", link.transact(requests), {ignore})


class Barrier:
    """Manages the routes that keep tunnel packets from leaving unencrypted.

    All methods block and raise KernelError.
    """

    def __init__(self, link: netlink.Netlink) -> None:
        self._netlink = link

    def present(self, want: Tunnel, device: int) -> set[str]:
        """Return the names (plan/tunnel.py) of the tunnel's routes and routing rules that currently exist.

        ``device`` is the ifindex of the WireGuard device, or 0 if the device is missing.
        """
        sink = linkdump.get(self._netlink, want.sink)
        parts = {
            (RT_TABLE_MAIN, RTN_UNREACHABLE, 0): UNREACHABLE,
            (RT_TABLE_MAIN, RTN_UNICAST, device): MAIN_ROUTE,
            (LOCAL_TABLE, RTN_UNICAST, device): LOCAL_ROUTE,
        }
        if sink is not None and _is_sink(sink) and sink.flags & linkdump.IFF_LOWER_UP:
            parts[LOCAL_TABLE, RTN_UNICAST, sink.ifindex] = SINK
        found = {parts[route] for route in self._routes(want.prefix) if route in parts}
        ours, priority = self._rules(want.prefix)
        return found | {RULE} if ours == {priority} else found

    def put(self, want: Tunnel, parts: Collection[str], device: int = 0) -> None:
        """Add those of the tunnel's routes and routing rules that ``parts`` names.

        The route to the WireGuard device is added before the fallback route that discards packets, so that no
        packet is discarded in between.
        """
        if UNREACHABLE in parts:
            send(self._netlink, [_fallback(hostroutes.RTM_NEWROUTE, _PUT, want.prefix)])
        for part, table in ((MAIN_ROUTE, 0), (LOCAL_ROUTE, LOCAL_TABLE)):
            if part in parts:
                route = Route(want.name, want.prefix, want.address, PREFIX_BITS, table)
                send(self._netlink, hostroutes.put([route], {want.name: device}))
        if RULE in parts:
            ours, priority = self._rules(want.prefix)
            added = [_rule(rules.RTM_NEWRULE, want.prefix, each) for each in {priority} - ours]
            deleted = [_rule(rules.RTM_DELRULE, want.prefix, each) for each in ours - {priority}]
            send(self._netlink, [*added, *deleted])
        if SINK in parts:
            self._put_sink(want)
        if LOCAL_ROUTE in parts or SINK in parts:
            # A VXLAN device may have cached another table's route while ours was missing. A new route does
            # not invalidate that cache, but any change of the rules does, even one that is undone at once.
            kinds = (rules.RTM_NEWRULE, rules.RTM_DELRULE)
            send(self._netlink, [_rule(kind, want.prefix, FLUSH_RULE_PRIORITY) for kind in kinds])

    def remove(self, sink: str, prefix: bytes) -> None:
        """Delete the tunnel's routing rule, ``unreachable`` route and packet-discarding veth pair."""
        self._delete_sink(sink)
        try:
            priorities, _ = self._rules(prefix)
        except KernelError as error:
            if error.errno == errno.EAFNOSUPPORT:  # booted with ipv6.disable=1: nothing was ever added
                return
            raise
        send(
            self._netlink,
            [_rule(rules.RTM_DELRULE, prefix, each) for each in priorities],
            ignore=errno.ENOENT,
        )
        send(self._netlink, [_fallback(hostroutes.RTM_DELROUTE, 0, prefix)], ignore=errno.ESRCH)

    def detour(self, want: Tunnel) -> str:
        """Ask the kernel how it routes VXLAN packets to each peer.

        Return "" if every packet goes to the WireGuard device or to the veth pair that discards it. Otherwise
        describe the first wrong route.
        """
        ours = (linkdump.get(self._netlink, name) for name in (want.name, want.sink))
        safe = {device.ifindex for device in ours if device is not None}
        for answer in self._netlink.get([_lookup(want, peer.address) for peer in want.peers.values()]):
            if isinstance(answer, KernelError):
                return f"a routing rule or route rejects the tunnel's packets ({answer.words})"
            route = frames.attributes(answer, frames.HEADER_BYTES + RTMSG.size)
            index, table = (frames.number(route.get(field)) for field in (RTA_OIF, RTA_TABLE))
            if index not in safe:
                device = linkdump.get(self._netlink, "", index)
                name = device.name if device is not None else f"interface {index}"
                return f"routing table {table} sends the tunnel's packets to {name}"
        return ""

    def _put_sink(self, want: Tunnel) -> None:
        """Recreate the sink (the veth pair that discards packets), and add its route."""
        for name in (want.sink, want.sink_peer):
            self._delete_sink(name)
            if linkdump.get(self._netlink, name) is not None:
                raise failures.name_taken(name)
        peer = linkdump.IFINFOMSG.pack(0, 0, 0, 0, 0) + linkwrite.name_attribute(want.sink_peer)
        requests = [linkwrite.new_device(want.sink, "veth", frames.attribute(linkwrite.VETH_INFO_PEER, peer))]
        settings = (
            linkwrite.alias_attribute(want.device.alias)
            + linkwrite.mtu_attribute(SINK_MTU)
            + linkwrite.NO_LINK_LOCAL
        )
        for end in map(linkwrite.name_attribute, (want.sink, want.sink_peer)):
            requests += [linkwrite.change(end + settings), linkwrite.change(end, up=True)]
        send(self._netlink, requests)  # all in one send, which the kernel completes even if we are killed
        index = self._netlink.index_of(want.sink)
        if index is None:
            raise failures.no_device(want.sink)
        send(self._netlink, [_fallback(hostroutes.RTM_NEWROUTE, _PUT, want.prefix, index)])

    def _delete_sink(self, name: str) -> None:
        seen = linkdump.get(self._netlink, name)
        if seen is not None and _is_sink(seen):
            send(self._netlink, [linkwrite.delete(index=seen.ifindex)], ignore=errno.ENODEV)

    def _routes(self, prefix: bytes) -> Iterator[tuple[int, int, int]]:
        """Yield (table, route type, ifindex or 0) for each of our routes to ``prefix``."""
        for table in (RT_TABLE_MAIN, LOCAL_TABLE):
            head = hostroutes.header(socket.AF_INET6, table=table, protocol=ROUTE_PROTOCOL)
            chunks = self._netlink.dump(frames.request(hostroutes.RTM_GETROUTE, 0, head))
            for fields, route in frames.parse(chunks, hostroutes.RTM_NEWROUTE, RTMSG):
                _, bits, _, _, in_table, protocol, _, kind, _ = fields
                if (bits, protocol, route.get(RTA_DST)) == (PREFIX_BITS, ROUTE_PROTOCOL, prefix):
                    yield in_table, kind, frames.number(route.get(RTA_OIF)) if kind == RTN_UNICAST else 0

    def _rules(self, prefix: bytes) -> tuple[set[int], int]:
        """Return the current priorities of our rule ``to PREFIX lookup local``, and its desired priority.

        If no other routing rule has priority 0, the desired priority is 0. That does not affect rules that
        are later added without a priority, because the kernel derives their priority from the second rule in
        its list.
        """
        ours, wanted = set[int](), 0
        for (_, bits, _, _, table, *_), rule in rules.read(self._netlink, socket.AF_INET6):
            priority, destination = frames.number(rule.get(rules.FRA_PRIORITY)), rule.get(rules.FRA_DST, b"")
            if (destination, bits, table) == (prefix, PREFIX_BITS, LOCAL_TABLE):
                ours.add(priority)
            elif priority == 0 and not (destination.startswith(SITE) and table == LOCAL_TABLE):
                wanted = RULE_PRIORITY
        return ours, wanted


def _is_sink(seen: linkdump.LinkInfo) -> bool:
    return seen.kind == "veth" and linkdump.is_marked(seen)


def _fallback(kind: int, flags: int, prefix: bytes, sink: int = 0) -> bytes:
    """Pack a request about a route that discards packets.

    The route leads to the ifindex ``sink``, a veth on which nobody answers. If ``sink`` is 0, it is an
    ``unreachable`` route.
    """
    table, route_type = (LOCAL_TABLE, RTN_UNICAST) if sink else (RT_TABLE_MAIN, RTN_UNREACHABLE)
    body = hostroutes.header(
        socket.AF_INET6, PREFIX_BITS, table=table, protocol=ROUTE_PROTOCOL, kind=route_type
    )
    body += frames.attribute(RTA_DST, prefix) + frames.u32(hostroutes.RTA_PRIORITY, FALLBACK_METRIC)
    return frames.request(kind, flags, body + (frames.u32(RTA_OIF, sink) if sink else b""))


def _rule(kind: int, prefix: bytes, priority: int) -> bytes:
    match = frames.attribute(rules.FRA_DST, prefix) + (rules.AS_KERNEL if kind == rules.RTM_NEWRULE else b"")
    return rules.request(kind, socket.AF_INET6, priority, LOCAL_TABLE, match, bits=PREFIX_BITS)


def _lookup(want: Tunnel, peer: bytes) -> bytes:
    """Pack the route lookup that a VXLAN device makes for a packet to a peer."""
    body = hostroutes.header(socket.AF_INET6, 128, source_bits=128)
    body += frames.attribute(RTA_DST, peer) + frames.attribute(RTA_SRC, want.address)
    body += frames.attribute(RTA_IP_PROTO, bytes((socket.IPPROTO_UDP,)))
    body += frames.attribute(RTA_DPORT, want.vxlan_port.to_bytes(2, "big"))
    return frames.request(hostroutes.RTM_GETROUTE, 0, body)
