"""Builds the netlink messages that configure an endpoint's device inside its container.

The daemon never enters the namespace. A short-lived root process, the CNI executable or `meshctl attach`,
sends the messages one by one (cli/meshcni/plugin.py). Under Docker, the helper unit changes routes.
"""

import errno
import ipaddress
import socket
import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.objects import Addr
from meshd.core.plan.source_routing import Rule, Way
from meshd.errors import BadRequest, KernelError
from meshd.system.kernel.devices import linkdump, linkwrite, shaping
from meshd.system.kernel.devices.linkdump import IFF_UP, IFLA_ADDRESS, RTM_NEWLINK
from meshd.system.kernel.netlink import frames
from meshd.system.kernel.netlink.netlink import Netlink
from meshd.system.kernel.rtnetlink import addresses, hostroutes, rules
from meshd.system.kernel.rtnetlink.rules import RTM_DELRULE, RTM_NEWRULE

IFLA_NET_NS_FD = 28
# The metric that the kernel gives to a route that is added without one, by address family.
KERNEL_METRICS = {socket.AF_INET: 0, socket.AF_INET6: 1024}

# The header of an encoded Step: the offsets at which to insert the ifindex and the namespace's descriptor,
# and the length of the error text.
_STEP = struct.Struct(">HHH")
_INDEX_OF_LINK = frames.HEADER_BYTES + 4  # offset of the ifindex in ifinfomsg and ifaddrmsg


class Step(NamedTuple):
    """One netlink message that the caller (the CNI executable or `meshctl attach`) must send."""

    inside: bool  # send the message in the container's namespace, not in the host's
    what: str  # the error text to report if sending this message fails
    # The netlink request. If it is empty, the sender sets a sysctl on the interface instead, and ``optional``
    # selects which sysctl. With ``optional`` false, the sysctl enables IPv6, which container runtimes
    # disable. With ``optional`` true, it makes the kernel announce the interface's addresses to the LAN.
    message: bytes
    # The offset in ``message`` at which the sender writes the ifindex that an earlier lookup returned, or 0
    # if the message needs no ifindex.
    index_at: int = 0
    # The offset in ``message`` at which the sender writes the file descriptor of the container's namespace,
    # or 0 if the message needs none.
    namespace_at: int = 0
    optional: bool = False  # if true, the sender ignores a failure of this step

    def record(self) -> tuple[bytes, bytes]:
        """Encode the step as (kind, data) for the process that runs it (cli/meshcni/plugin.py, plumb)."""
        required, optional = (b"i", b"t") if self.message else (b"d", b"g")
        kind = b"h" if not self.inside else optional if self.optional else required
        words = self.what.encode()
        return kind, _STEP.pack(self.index_at, self.namespace_at, len(words)) + words + self.message


class Route(NamedTuple):
    """A route of an endpoint."""

    dst: ipaddress.IPv4Network | ipaddress.IPv6Network
    via: bytes | None  # the packed gateway, or None for a directly connected destination
    metric: int | None = None  # None for the kernel's default
    table: int = 0  # the routing table's number, or 0 for the main table


class ExistingDefaultRoute(NamedTuple):
    """A default route found in the container."""

    family: int
    ifindex: int
    via: bytes
    metric: int


class ContainerState(NamedTuple):
    """The interfaces and routes that the CNI executable or `meshctl attach` found in a container."""

    ifindex: int  # the ifindex of the interface being attached, or 0 if it does not exist
    mac: bytes
    up: bool
    # The addresses of the interface being attached, as (packed address, prefix length).
    addresses: frozenset[tuple[bytes, int]]
    defaults: tuple[ExistingDefaultRoute, ...]  # all default routes in the container's main routing table
    interfaces: Mapping[bytes, int]  # maps each packed address in the container to its interface's ifindex


def parse_route(destination: str, gateway: str | None, metric: int | None = None) -> Route:
    """Read a route whose destination is a prefix or "default". Raises BadRequest."""
    try:
        via = ipaddress.ip_address(gateway) if gateway else None
        everything = "::/0" if via is not None and via.version == 6 else "0.0.0.0/0"
        prefix = ipaddress.ip_network(everything if destination == "default" else destination, strict=False)
    except ValueError as error:
        raise BadRequest(f"route: {error}") from None
    return Route(prefix, via.packed if via else None, metric)


def parse_container_state(link: bytes, addrs: bytes, routes: bytes) -> ContainerState:
    """Parse the raw netlink answers that were collected inside a container.

    ``link`` answers the lookup of the interface being attached, and is empty if that interface is missing.
    ``addrs`` and ``routes`` are dumps.
    """
    index = 0
    mac = b""
    up = False
    for head, found in frames.parse([link], RTM_NEWLINK, linkdump.IFINFOMSG):
        index = head[2]
        mac = found.get(IFLA_ADDRESS, b"")
        up = bool(head[3] & IFF_UP)
    everywhere = addresses.parse([addrs])
    here = frozenset((a.ip, a.prefix) for a in everywhere if a.ifindex == index)
    defaults = tuple(
        ExistingDefaultRoute(
            frames.address_family(route.ip), next(iter(route.devices), 0), route.via, route.metric
        )
        for route in hostroutes.parse([routes])
        if not route.prefix
    )
    return ContainerState(index, mac, up, here, defaults, {a.ip: a.ifindex for a in everywhere})


def move_and_configure_steps(
    made: str,
    ifname: str,
    mtu: int,
    addrs: Sequence[tuple[bytes, int]],
    routes: Sequence[Route],
    *,
    moved: bool,
) -> list[Step]:
    """Return the netlink steps that move a new interface into its container and configure it.

    ``made`` is the interface's name on the host, and ``ifname`` its name in the container. If ``moved`` is
    true, the interface is already in the container. ``mtu`` is in bytes, and ``addrs`` holds (packed address,
    prefix length) pairs. Each step can safely be repeated.
    """
    steps: list[Step] = []
    if not moved:
        what = f"{made} cannot be moved into the namespace as {ifname}"
        steps += [Step(False, what, linkdump.pack_get_request(made)), _move_link_step(what, ifname, mtu)]
    steps.append(Step(True, f"{ifname} cannot be found in the namespace", linkdump.pack_get_request(ifname)))
    # Make a macvlan or ipvlan device announce its addresses. Otherwise, machines on the LAN keep sending to
    # the MAC of the addresses' previous owner.
    if made.startswith(names.CONTAINER_DEVICE):
        steps.append(Step(True, "", b"", optional=True))
    if any(len(ip) == 16 for ip, _ in addrs):
        steps.append(Step(True, f"IPv6 cannot be turned on for {ifname}", b""))
    else:
        steps.append(
            Step(True, "", _newlink_request(0, linkwrite.NO_LINK_LOCAL), _INDEX_OF_LINK, optional=True)
        )
    steps += [_add_address_step(ifname, ip, prefix) for ip, prefix in addrs]
    steps.append(Step(True, f"{ifname} cannot be brought up", _newlink_request(IFF_UP, b""), _INDEX_OF_LINK))
    steps.append(
        Step(True, "lo cannot be brought up", _newlink_request(IFF_UP, linkwrite.name_attribute("lo")))
    )
    return steps + [_add_route_step(ifname, route) for route in routes]


def set_mtu_step(ifname: str, mtu: int) -> Step:
    """Return the step that sets the MTU of an interface that is already in the container."""
    message = _newlink_request(0, linkwrite.name_attribute(ifname) + linkwrite.mtu_attribute(mtu))
    return Step(True, f"{ifname} cannot have an MTU of {mtu}", message)


def rate_limit_steps(
    host_if: str, ifname: str, ingress: tuple[int, int], egress: tuple[int, int]
) -> list[Step]:
    """Return the steps that rate-limit a container's ingress (on the host end) and egress (inside).

    Each limit is (bit/s, burst in bits). A rate of 0 means no limit.
    """
    steps: list[Step] = []
    if egress[0]:
        steps.append(
            Step(
                True,
                f"{ifname} cannot be rate-limited",
                shaping.rate_limit_request(*egress),
                shaping.INDEX_AT,
            )
        )
    if ingress[0]:
        steps += [
            Step(False, f"{host_if} cannot be found", linkdump.pack_get_request(host_if)),
            Step(
                False,
                f"{host_if} cannot be rate-limited",
                shaping.rate_limit_request(*ingress),
                shaping.INDEX_AT,
            ),
        ]
    return steps


def _newlink_request(flags: int, more: bytes) -> bytes:
    """Pack an RTM_NEWLINK request with the attributes ``more``.

    Unless those attributes name the device, the sending process must insert the ifindex.
    """
    return frames.pack_request(RTM_NEWLINK, frames.ACK, linkdump.IFINFOMSG.pack(0, 0, 0, flags, flags) + more)


def _move_link_step(what: str, ifname: str, mtu: int) -> Step:
    """Move and rename a link and set its MTU in one message, so that a crash cannot leave it half done."""
    message = _newlink_request(
        0,
        linkwrite.name_attribute(ifname) + linkwrite.mtu_attribute(mtu) + frames.pack_u32(IFLA_NET_NS_FD, 0),
    )
    return Step(False, what, message, _INDEX_OF_LINK, len(message) - 4)


def _add_address_step(ifname: str, ip: bytes, prefix: int) -> Step:
    """Add an address. IPv6 skips duplicate address detection (RFC 4862), which would delay its use."""
    how = frames.ACK | frames.CREATE | frames.REPLACE
    flags = addresses.NODAD if len(ip) == 16 else b""
    message = addresses.pack_request(addresses.RTM_NEWADDR, how, Addr(ifname, ip, prefix), 0, flags)
    return Step(True, f"{ifname} cannot have the address {ipaddress.ip_address(ip)}", message, _INDEX_OF_LINK)


def source_routing_steps(
    ifname: str, ways: Sequence[Way], routes: Sequence[Route], there: ContainerState, *, always: bool = False
) -> list[Step]:
    """Return the steps that set up source routing for the endpoint's addresses (plan/source_routing.py).

    No steps are needed if the container sends everything through this interface. If ``always`` is true, the
    steps are returned even then. ``routes`` are the routes that the new interface is about to get.
    """
    steps: list[Step] = []
    for version in (4, 6):
        some = [way for way in ways if way.version == version]
        if len(some) > 1 or always or not _has_preferred_default_route(version, routes, there):
            for way in some:
                steps += _source_route_steps(way, ifname, there)
    return steps


def add_source_routing(link: Netlink, ways: Sequence[Way]) -> None:
    """Add source routing for those addresses of a running container whose interface lacks the default route.

    ``link`` is a socket in the container. Nothing is deleted, so a repeated call disturbs no traffic. The
    rules for DNS queries are left out. Raises KernelError.
    """
    dumps = addresses.dump_request(), hostroutes.dump_request(socket.AF_UNSPEC, hostroutes.RT_TABLE_MAIN)
    there = parse_container_state(b"", *(b"".join(link.dump(each)) for each in dumps))
    for way in ways:
        source = ipaddress.ip_address(way.rules[0].source)
        if source.packed not in there.interfaces:
            raise KernelError(f"no interface has the address {source}")
        if _has_preferred_default_route(
            way.version, (), there._replace(ifindex=there.interfaces[source.packed])
        ):
            continue
        steps = _source_route_steps(replace(way, query_rules=[]), "", there)
        for error in link.transact([step.message for step in steps if not step.optional]):
            if error is not None and error.errno != errno.EEXIST:
                raise error


def change_on_link_routes(link: Netlink, ip: str, add: Sequence[str], delete: Sequence[str]) -> None:
    """Add and delete on-link routes on the interface of a running container that has the address ``ip``.

    ``link`` is a socket in the container. A repeated call does no harm. Raises KernelError.
    """
    there = parse_container_state(b"", b"".join(link.dump(addresses.dump_request())), b"")
    if not (index := there.interfaces.get(ipaddress.ip_address(ip).packed)):
        raise KernelError(f"no interface has the address {ip}")
    messages = [_add_route_step("", parse_route(each, None), index).message for each in add]
    for prefix in map(ipaddress.ip_network, delete):
        first = prefix.network_address.packed
        body = hostroutes.unicast_header(first, prefix.prefixlen, 0, on_link=prefix.version == 4)
        body += frames.pack_attribute(hostroutes.RTA_DST, first) + frames.pack_u32(hostroutes.RTA_OIF, index)
        messages.append(frames.pack_request(hostroutes.RTM_DELROUTE, frames.ACK, body))
    for error in link.transact(messages):
        if error is not None and error.errno not in (errno.EEXIST, errno.ESRCH):
            raise error


def _has_preferred_default_route(version: int, routes: Sequence[Route], there: ContainerState) -> bool:
    """Return whether the container's preferred default route uses the interface being attached."""
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    defaults = [
        (each.metric, each.ifindex == there.ifindex) for each in there.defaults if each.family == family
    ]
    defaults += [
        (KERNEL_METRICS[family] if route.metric is None else route.metric, True)
        for route in routes
        if route.dst.version == version and not route.dst.prefixlen
    ]
    return bool(defaults) and min(defaults)[1]


def _source_route_steps(way: Way, ifname: str, there: ContainerState) -> Iterator[Step]:
    """Yield the steps that fill one interface's source-routing table and replace its routing rules."""
    index = 0
    if way.ifname != ifname:
        address = ipaddress.ip_address(way.rules[0].source).packed
        index = there.interfaces.get(address, 0)
        if not index:  # the interface is gone, or has lost its address
            return
    via = ipaddress.ip_address(way.gateway).packed if way.gateway else None
    default = ipaddress.ip_network("0.0.0.0/0" if way.version == 4 else "::/0")
    for prefix in way.prefixes:
        yield _add_route_step(way.ifname, Route(ipaddress.ip_network(prefix), None, table=way.table), index)
    yield _add_route_step(way.ifname, Route(default, via, table=way.table), index)
    wanted = [*way.rules, *way.query_rules]
    for rule in wanted:
        if rule.table == way.table:
            old = Rule(rule.priority, rule.table)
            yield Step(True, "", pack_routing_rule(RTM_DELRULE, way.version, old), optional=True)
    for rule in wanted:
        what = f"{way.ifname} cannot have its own routing table"
        yield Step(True, what, pack_routing_rule(RTM_NEWRULE, way.version, rule))


def pack_routing_rule(kind: int, version: int, rule: Rule) -> bytes:
    """Pack a request that adds (RTM_NEWRULE) or deletes (RTM_DELRULE) a policy routing rule."""
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    source = ipaddress.ip_address(rule.source).packed if rule.source else b""
    resolver = ipaddress.ip_address(rule.resolver).packed if rule.resolver else b""
    match = frames.pack_attribute(rules.FRA_SRC, source) if source else b""
    if resolver:
        match += frames.pack_attribute(rules.FRA_DST, resolver)
        match += frames.pack_attribute(rules.FRA_DPORT_RANGE, struct.pack("=HH", 53, 53))
    if rule.protocol:
        match += frames.pack_attribute(rules.FRA_IP_PROTO, bytes((rule.protocol,)))
    if rule.ports is not None:
        match += frames.pack_attribute(rules.FRA_SPORT_RANGE, struct.pack("=HH", *rule.ports))
    if rule.specific:
        match += frames.pack_u32(rules.FRA_SUPPRESS_PREFIXLEN, 0)
    flags = rules.FIB_RULE_FIND_SADDR if resolver else 0
    fields = {"bits": 8 * len(resolver), "source_bits": 8 * len(source), "flags": flags}
    return rules.request(kind, family, rule.priority, rule.table, match, **fields)


def _add_route_step(ifname: str, route: Route, index: int = 0) -> Step:
    """Return the step that adds a route. If ``index`` is 0, the sending process inserts the ifindex."""
    ip = route.dst.network_address.packed
    on_link = route.via is None and route.dst.version == 4
    body = hostroutes.unicast_header(ip, route.dst.prefixlen, hostroutes.RTPROT_STATIC, on_link=on_link)
    body += frames.pack_u32(hostroutes.RTA_OIF, index)
    index_at = 0 if index else frames.HEADER_BYTES + len(body) - 4
    if route.dst.prefixlen:
        body += frames.pack_attribute(hostroutes.RTA_DST, ip)
    if route.via is not None:
        body += frames.pack_attribute(hostroutes.RTA_GATEWAY, route.via)
    if route.metric is not None:
        body += frames.pack_u32(hostroutes.RTA_PRIORITY, route.metric)
    if route.table:
        body += frames.pack_u32(hostroutes.RTA_TABLE, route.table)
    message = frames.pack_request(hostroutes.RTM_NEWROUTE, frames.ACK | frames.CREATE | frames.EXCL, body)
    return Step(True, f"{ifname} cannot have the route {route.dst}", message, index_at)
