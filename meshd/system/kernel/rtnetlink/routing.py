"""Reads and writes the routing rules and routes of plan/routing.py."""

import dataclasses
import errno
import socket
import struct
from collections.abc import Collection, Iterable, Iterator, Mapping

from meshd.core.plan.changes.routing import Device
from meshd.core.plan.reserved_numbers import FLUSH_RULE_PRIORITY, ROUTE_PROTOCOL
from meshd.core.plan.routing import (
    KERNEL_PROTOCOL,
    LOCAL_TABLE,
    MAIN_TABLE,
    Entry,
    NextHop,
    Prefix,
    RoutingRule,
    TableRoute,
)
from meshd.errors import KernelError
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import hostroutes, rules
from meshd.system.kernel.rtnetlink.hostroutes import (
    HOP,
    RTA_GATEWAY,
    RTA_MULTIPATH,
    RTA_OIF,
    RTMSG,
    RTN_UNICAST,
    RTN_UNREACHABLE,
)

FRA_FWMARK, FRA_FWMASK = 10, 16
RTA_VIA, RTNH_F_ONLINK, RT_SCOPE_NOWHERE = 18, 4, 255

# FRA_FLOW, FRA_TUN_ID, FRA_SUPPRESS_IFGROUP, FRA_OIFNAME, FRA_L3MDEV, FRA_UID_RANGE, FRA_DSCP, FRA_FLOWLABEL
_OTHER_SELECTORS = frozenset({11, 12, 13, 17, 19, 20, 25, 26})
_UNSET = b"\xff" * 4  # the value of FRA_SUPPRESS_PREFIXLEN in a rule that suppresses nothing
_PORTS = struct.Struct("=HH")  # struct fib_rule_port_range
_VIA_FAMILY = struct.Struct("=H")  # the start of struct rtvia
_FAMILIES: dict[int, int] = {0: socket.AF_UNSPEC, 4: socket.AF_INET, 6: socket.AF_INET6}
_VERSIONS: dict[int, int] = {socket.AF_INET: 4, socket.AF_INET6: 6}
_NO_TABLE = (errno.ENOENT, errno.EAFNOSUPPORT, errno.EOPNOTSUPP)

Devices = dict[str, Device]
Refused = dict[Entry, KernelError]


class Routing:
    """The host's routing rules and tables. All methods block, and those that read raise KernelError."""

    def __init__(self, link: netlink.Netlink) -> None:
        self._link = link

    def rules(self, version: int = 0) -> list[RoutingRule]:
        """Read the rules of one IP version, or of both."""
        found = rules.read(self._link, _FAMILIES[version])
        return [_parse_rule(head, attrs) for head, attrs in found if head[0] in _VERSIONS]

    def tables_in_use(self) -> set[int]:
        """Return the tables that have a route with meshd's protocol. The kernel visits every route."""
        return {
            _parse_table_id(*each) for version in (4, 6) for each in self._dump(version, 0, ROUTE_PROTOCOL)
        }

    def devices(self, names: Iterable[str]) -> Devices:
        """Read those of the named devices that exist."""
        found = filter(None, (linkdump.read_device(self._link, name) for name in names))
        return {seen.name: Device(seen.ifindex, seen.alias, seen.up) for seen in found}

    def routes(
        self, tables: Iterable[int], devices: Devices, versions: Collection[int] = (4, 6)
    ) -> list[TableRoute]:
        """Read the routes of some tables, and add their devices to ``devices``.

        The main and the local table may be huge. So the kernel is asked for only meshd's routes of the first,
        and only the unicast routes of the second.
        """
        names, found = {device.ifindex: name for name, device in devices.items()}, []

        def name_of(index: int) -> str:
            if index not in names and (seen := linkdump.read_device(self._link, "", index)):
                names[index], devices[seen.name] = seen.name, Device(index, seen.alias, seen.up)
            return names.get(index, f"if{index}")

        for table in tables:
            only = ROUTE_PROTOCOL if table == MAIN_TABLE else 0, RTN_UNICAST if table == LOCAL_TABLE else 0
            for head, attrs in (each for version in versions for each in self._dump(version, table, *only)):
                hops = _parse_next_hops(attrs) if head[7] == RTN_UNICAST else ()
                found.append(_parse_route(head, attrs, tuple(NextHop(name_of(at), via) for at, via in hops)))
        return found

    def unreachable_routes(self) -> list[TableRoute]:
        """Read the main table's unreachable routes that have the kernel's protocol."""
        dumps = (self._dump(version, MAIN_TABLE, KERNEL_PROTOCOL, RTN_UNREACHABLE) for version in (4, 6))
        return [_parse_route(head, attrs, ()) for dump in dumps for head, attrs in dump]

    def add(self, entries: Iterable[Entry], devices: Mapping[str, Device]) -> Refused:
        """Add entries, in order. A route replaces the one with the same key."""
        return self._send({each: _pack_rule_or_route(each, devices, add=True) for each in entries})

    def delete(self, entries: Iterable[Entry], devices: Mapping[str, Device]) -> Refused:
        """Delete entries, unless they are already gone."""
        left = (each for each in entries if isinstance(each, RoutingRule) or each.devices <= devices.keys())
        refused = self._send({each: _pack_rule_or_route(each, devices, add=False) for each in left})
        gone = (errno.ENOENT, errno.ESRCH, errno.ENODEV)
        return {each: error for each, error in refused.items() if error.errno not in gone}

    def invalidate_caches(self, rule: RoutingRule) -> Refused:
        """Make the tunnels and sockets of ``rule``'s IP version look up their routes again.

        A VXLAN device keeps its cached IPv6 route if a better one appears in another table. Any change of the
        rules invalidates that cache, even one that is undone at once. So this adds and deletes a copy of
        ``rule``, which diverts no packet if ``rule`` is in use.
        """
        brief = dataclasses.replace(rule, priority=FLUSH_RULE_PRIORITY)
        answers = self._link.transact([_pack_rule(brief, add=True), _pack_rule(brief, add=False)])
        return {brief: answers[0] or answers[1]} if answers[1] else {}

    def _send(self, requests: Mapping[Entry, bytes]) -> Refused:
        answers = self._link.transact([*requests.values()])
        return {entry: error for entry, error in zip(requests, answers, strict=True) if error}

    def _dump(self, version: int, table: int, protocol: int, kind: int = 0) -> Iterator[frames.Parsed]:
        request = hostroutes.dump_request(_FAMILIES[version], table, protocol, kind)
        chunks = netlink.dump_or_empty(self._link, request, _NO_TABLE)
        for head, attrs in frames.parse(chunks, hostroutes.RTM_NEWROUTE, RTMSG):
            # A kernel without IPv6 answers with the routes of all other families.
            if head[0] == _FAMILIES[version] and table in (0, _parse_table_id(head, attrs)):
                yield head, attrs


def parse_gateway(attrs: Mapping[int, bytes]) -> bytes:
    """Return the packed gateway in the attributes of a route or a next hop, or b""."""
    return attrs.get(RTA_GATEWAY) or attrs.get(RTA_VIA, b"")[_VIA_FAMILY.size :]


def _parse_table_id(head: tuple[int, ...], attrs: Mapping[int, bytes]) -> int:
    return frames.parse_uint(attrs.get(hostroutes.RTA_TABLE)) or head[4]


def _parse_next_hops(attrs: Mapping[int, bytes]) -> Iterator[tuple[int, bytes]]:
    if RTA_OIF in attrs:
        yield frames.parse_uint(attrs[RTA_OIF]), parse_gateway(attrs)
    for _, _, index, rest in hostroutes.parse_multipath_hops(attrs.get(RTA_MULTIPATH, b"")):
        yield index, parse_gateway(frames.parse_attributes(rest))


def _parse_route(head: tuple[int, ...], attrs: Mapping[int, bytes], hops: tuple[NextHop, ...]) -> TableRoute:
    family, bits, source_bits, tos, _, protocol, _, kind, _ = head
    metrics = frames.nested_attributes(attrs, hostroutes.RTA_METRICS)
    mtu = frames.parse_uint(metrics.get(hostroutes.RTAX_MTU))
    locked = frames.parse_uint(metrics.get(hostroutes.RTAX_LOCK)) & 1 << hostroutes.RTAX_MTU
    return TableRoute(
        _parse_table_id(head, attrs),
        Prefix(attrs[hostroutes.RTA_DST], bits) if bits else Prefix.default(_VERSIONS[family]),
        hops,
        metric=frames.parse_uint(attrs.get(hostroutes.RTA_PRIORITY)),
        source=attrs.get(hostroutes.RTA_PREFSRC, b""),
        mtu=mtu if locked else 0,
        protocol=protocol,
        unusual=bool(source_bits or tos or (mtu and not locked) or not (hops or kind == RTN_UNREACHABLE)),
    )


def _parse_rule(head: tuple[int, ...], attrs: Mapping[int, bytes]) -> RoutingRule:
    def number(kind: int) -> int:
        return frames.parse_uint(attrs.get(kind))

    def ports(kind: int) -> tuple[int, ...]:
        return _PORTS.unpack(attrs[kind]) if kind in attrs else ()

    family, bits, source_bits, tos, table, _, _, action, flags = head
    suppresses = attrs.get(rules.FRA_SUPPRESS_PREFIXLEN, _UNSET) != _UNSET
    return RoutingRule(
        _VERSIONS[family],
        number(rules.FRA_TABLE) or table,
        number(rules.FRA_PRIORITY),
        source=Prefix(attrs[rules.FRA_SRC], source_bits) if source_bits else None,
        to=Prefix(attrs[rules.FRA_DST], bits) if bits else None,
        iif=frames.parse_string(attrs.get(rules.FRA_IIFNAME)),
        mark=number(FRA_FWMARK),
        mask=number(FRA_FWMASK),
        ip_protocol=number(rules.FRA_IP_PROTO),
        source_ports=ports(rules.FRA_SPORT_RANGE),
        ports=ports(rules.FRA_DPORT_RANGE),
        inverted=bool(flags & rules.FIB_RULE_INVERT),
        protocol=number(rules.FRA_PROTOCOL),
        unusual=bool(tos or suppresses or action != rules.FR_ACT_TO_TBL or _OTHER_SELECTORS & attrs.keys()),
    )


def _pack_rule_or_route(entry: Entry, devices: Mapping[str, Device], *, add: bool) -> bytes:
    if isinstance(entry, RoutingRule):
        return _pack_rule(entry, add=add)
    return _pack_route(entry, devices, add=add)


def _pack_rule(rule: RoutingRule, *, add: bool) -> bytes:
    source, to = rule.source or Prefix(b"", 0), rule.to or Prefix(b"", 0)
    values = {
        rules.FRA_SRC: source.ip,
        rules.FRA_DST: to.ip,
        rules.FRA_IP_PROTO: bytes([rule.ip_protocol]) if rule.ip_protocol else b"",
        rules.FRA_SPORT_RANGE: _PORTS.pack(*rule.source_ports) if rule.source_ports else b"",
        rules.FRA_DPORT_RANGE: _PORTS.pack(*rule.ports) if rule.ports else b"",
        rules.FRA_PROTOCOL: bytes([rule.protocol]),
    }
    match = b"".join(frames.pack_attribute(kind, value) for kind, value in values.items() if value)
    if rule.iif:
        match += frames.pack_string(rules.FRA_IIFNAME, rule.iif)
    if rule.mask:
        match += frames.pack_u32(FRA_FWMARK, rule.mark) + frames.pack_u32(FRA_FWMASK, rule.mask)
    kind = rules.RTM_NEWRULE if add else rules.RTM_DELRULE
    fields = {"bits": to.bits, "source_bits": source.bits, "flags": rules.FIB_RULE_INVERT * rule.inverted}
    return rules.request(kind, _FAMILIES[rule.version], rule.priority, rule.table, match, **fields)


def _pack_route(route: TableRoute, devices: Mapping[str, Device], *, add: bool) -> bytes:
    hops = [(devices[hop.dev].ifindex, *_pack_gateway(hop.via, route.to)) for hop in route.hops]
    body = frames.pack_attribute(hostroutes.RTA_DST, route.to.ip) + frames.pack_u32(
        hostroutes.RTA_TABLE, route.table
    )
    body += frames.pack_u32(hostroutes.RTA_PRIORITY, route.metric)
    flags = 0
    if len(hops) == 1:
        ((index, flags, via),) = hops
        body += frames.pack_u32(RTA_OIF, index) + via
    elif hops:
        packed = (HOP.pack(HOP.size + len(via), onlink, 0, index) + via for index, onlink, via in hops)
        body += frames.pack_attribute(RTA_MULTIPATH, b"".join(packed))
    if route.source:
        body += frames.pack_attribute(hostroutes.RTA_PREFSRC, route.source)
    if route.mtu:
        body += hostroutes.pack_locked_mtu(route.mtu)
    family, bits = frames.address_family(route.to.ip), route.to.bits
    if not add:
        head = hostroutes.pack_rtmsg(family, bits, protocol=route.protocol, scope=RT_SCOPE_NOWHERE)
        return frames.pack_request(hostroutes.RTM_DELROUTE, 0, head + body)
    on_link = route.link_scope and hops and not any(hop.via for hop in route.hops)
    scope = hostroutes.RT_SCOPE_LINK if on_link else hostroutes.RT_SCOPE_UNIVERSE
    kind = RTN_UNICAST if hops else RTN_UNREACHABLE
    head = hostroutes.pack_rtmsg(family, bits, protocol=route.protocol, scope=scope, kind=kind, flags=flags)
    return frames.pack_request(hostroutes.RTM_NEWROUTE, frames.CREATE | frames.REPLACE, head + body)


def _pack_gateway(via: bytes, to: Prefix) -> tuple[int, bytes]:
    """Return a next hop's flags, and the attribute with its gateway."""
    if not via:
        return 0, b""
    if len(via) == len(to.ip):
        return RTNH_F_ONLINK, frames.pack_attribute(RTA_GATEWAY, via)
    return 0, frames.pack_attribute(RTA_VIA, _VIA_FAMILY.pack(frames.address_family(via)) + via)
