"""The causes for which packets can be lost on a leg (legs.py). No I/O.

Every check runs on every leg, unless it names the parts of the way that it concerns. To add a cause, write a
function with ``@check``, and record a case (tests/README.md). Of a leg's equally certain faults, the one
whose check comes first in this file wins.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from ipaddress import ip_address

from msgspec.structs import replace

from meshd import shell
from meshd.features.diagnose.checks import causes, firewalls, ownrules
from meshd.features.diagnose.checks.legs import (
    BRIDGE,
    FORWARD,
    RECEIVE,
    SEND,
    SOURCE_NAT,
    LegEvidence,
    PathSegmentKind,
    TrafficToAccept,
)
from meshd.features.diagnose.facts import Device, End, HostUnderlayInfo, PathEvidence, Route, Seen, Step
from meshd.features.diagnose.faults import (
    Cause,
    Certainty,
    Fault,
    FaultLocation,
    Finding,
    LastSeenLocation,
    most_likely_fault,
)
from meshd.features.monitor.local import conntrack_full_remedy

CLOSED_MIN = 6  # fewer lost datagrams than this do not show that a port is closed
TRACE_AGAIN = "try again; if the trace is missing again, check the path MTU and that host's meshd log"
RP_FILTER_DROPS = "TcpExtIPReversePathFilter"
# nft shows an ipset as `match-set` or as `xt match "set"`, depending on how it was built.
IPSET = r'match-set|xt match "?set'

LegFindings = Iterator[Fault | LastSeenLocation]
Check = Callable[[LegEvidence], LegFindings]
_CHECKS: list[tuple[Check, tuple[PathSegmentKind, ...], bool]] = []


def check(*parts: PathSegmentKind, if_stalled: bool = False) -> Callable[[Check], Check]:
    """Register a check for some parts of the way (by default all), or only for legs that are ``stalled``."""

    def register(function: Check) -> Check:
        _CHECKS.append((function, parts, if_stalled))
        return function

    return register


def check_legs(legs: Iterable[LegEvidence]) -> Iterator[Finding]:
    """Check the legs up to the first that loses the packets, and yield that leg's best finding last."""
    for leg in legs:
        findings: list[Fault | LastSeenLocation] = []
        for function, parts, if_stalled in _CHECKS:
            if parts and leg.part not in parts:
                continue
            if leg.stalled or not if_stalled:
                findings += function(leg)
        if findings:
            best = most_likely_fault(findings) or findings[0]
            is_inferred = isinstance(best, LastSeenLocation) or best.certainty is Certainty.SILENCE
            if is_inferred and leg.way.path.overflowed(host := leg.place.host):
                detail = f"{host} could not trace all packets, so it is not known how far the probes got"
                yield Step("overflow", "warn", detail, host, "try again when the path is less busy")
            else:
                yield best
            return
        if leg.passed is not None:
            yield leg.passed


def remote_trace_advice(path: PathEvidence, end: End) -> str:
    """Return advice to repeat the trace on ``end``'s host, where meshctl can inspect ``end``'s container."""
    if end.is_guest:
        return "log in to the virtual machine"
    # Name endpoints by id, because replicas share a name. To trace IPv6, the target must be given by address.
    by_address = ":" in path.target.ip or not path.target.id
    target = path.target.ip if by_address else path.target.id[:12]
    command = shell.meshctl("trace", path.source.id[:12], target, *path.options)
    return f"as root on {end.host_name}: {command}"


def guest_advice(end: End) -> str:
    """Return the first thing to check if a virtual machine does not answer."""
    return f"check that {end.name} is running and has the address {end.ip}"


def inside_container_fault(path: PathEvidence, end: End, detail: str) -> Fault:
    """Report that the fault is somewhere inside ``end``'s container, and tell the user how to look for it."""
    remedy = f"look at the firewall, routes and neighbour entries in {end.name}"
    if end.is_guest:
        remedy = f"{guest_advice(end)}; {remedy}"
    elif end.id not in path.inside:
        remedy += f"; this command inspects them, {remote_trace_advice(path, end)}"
    return Fault(Cause.CONTAINER, detail, end.host_name, remedy)


# --- settings that stop the packets before any firewall sees them -------------------------------------------


@check()
def _check_ip_forwarding(leg: LegEvidence) -> LegFindings:
    if not leg.ingress:
        return
    ipv6 = ":" in leg.way.path.source.ip
    device = leg.survey.device(leg.ingress)
    detail = f"{leg.place} does not forward {leg.what}: IP forwarding is off"
    if leg.survey.enable_forwarding:
        setting = "net.ipv6.conf.all.forwarding" if ipv6 else "net.ipv4.ip_forward"
        yield leg.place.fault_with_shell_remedy(
            Cause.FORWARDING, f"{detail} ({setting} is 0)", leg.survey.enable_forwarding
        )
    elif not device.forwarding and not ipv6:
        setting = f"net/ipv4/conf/{device.name}/forwarding"
        yield leg.place.fault(Cause.FORWARDING, f"{detail} ({setting} is 0)", "sysctl", "-w", f"{setting}=1")


@check(if_stalled=True)
def _link_down(leg: LegEvidence) -> LegFindings:
    role = "the loopback interface" if leg.place.inside else "its interface to the other hosts"
    yield from causes.link_down_faults(leg.place, leg.survey.devices.get(leg.link), role)
    yield from causes.no_carrier_faults(leg.place, leg.survey.devices.get(leg.link))


@check(if_stalled=True)
def _no_route(leg: LegEvidence) -> LegFindings:
    device = leg.survey.device("interface")
    yield from causes.no_route_faults(leg.place, leg.route, leg.way.gateway, device.name)


@check(PathSegmentKind.ROUTER_IN, if_stalled=True)
def _route_bypasses_bridge(leg: LegEvidence) -> LegFindings:
    path = leg.way.path
    bridge = leg.survey.devices.get("bridge")
    yield from causes.route_bypasses_bridge(leg.place, leg.route, bridge, path.subnet, path.network)


# --- firewalls ----------------------------------------------------------------------------------------------


@check(PathSegmentKind.HOST_IN)
def _nat_between_hosts(leg: LegEvidence) -> LegFindings:
    """Report NAT that makes tunnel packets arrive from an address which is not the sending host's."""
    sent = leg.remote.headers.get("leaves")
    received = leg.seen.headers.get("arrives")
    port = leg.traffic.label
    if ownrules.is_meshd_rule(leg.seen.dropped_by) and sent and received and sent[0] != received[0]:
        detail = (
            f"{port} from {leg.way.near} arrives at {leg.place} from {received[0]} instead of {sent[0]}, "
            f"so {leg.place} drops it: NAT between the hosts changes the source address"
        )
        yield Fault(Cause.NAT, detail, "", ownrules.NAT_REMEDY)


@check(PathSegmentKind.HOST_OUT, PathSegmentKind.HOST_IN, PathSegmentKind.CONTROL)
def _peer_blocked_by_firewall(leg: LegEvidence) -> LegFindings:
    """Report a firewall rule that drops all packets from or to the other host, whatever their port."""
    seen = leg.seen
    sends = leg.span is SEND
    header = seen.headers.get(leg.span.entries[0])
    if header is None or ownrules.is_meshd_rule(seen.dropped_by):
        return
    address = header[1] if sends else header[0]
    traffic = TrafficToAccept.of("to" if sends else "from", address)
    hint = f"lift the ban on {address} (fail2ban, an ipset), or accept that address before the rule"
    selects_address = re.search(f"{'daddr' if sends else 'saddr'}|{IPSET}", seen.dropped)
    if selects_address and not re.search(r"[sd]ports? |!", seen.dropped):
        yield from firewalls.dropping_rule_faults(leg.place, seen, leg.what, traffic, hint)
    elif leg.lost and not seen.dropped:
        bans = [rule for rule in leg.survey.legacy if rule.by_address]
        yield from firewalls.iptables_legacy_faults(leg, bans, traffic, hint)


def _is_rewritten_by_rule(leg: LegEvidence) -> bool:
    if leg.way.path.proxied and leg.seen.change == "dnat" and not leg.place.inside:
        return False
    return (leg.stalled or leg.strict) and bool(leg.seen.changed) and leg.seen.change not in leg.harmless


@check()
def _dropping_rule(leg: LegEvidence) -> LegFindings:
    if leg.span is FORWARD and _is_rewritten_by_rule(leg) and ownrules.is_meshd_rule(leg.seen.dropped_by):
        return  # meshd only drops what the other rule has made of the packets
    way = leg.way
    own = leg.part is PathSegmentKind.CONTAINER_OUT
    packets = f"its own packets to {way.receiver.name}" if own else leg.what
    # An overlapping route sends bridged packets to another interface, whose firewall rules may rightly drop
    # them, as Docker's do since version 28. The remedy is then the route's.
    misled = leg.part in (PathSegmentKind.BRIDGE, PathSegmentKind.TUNNEL_EXIT) and "routed" in leg.seen.stages
    overlap = way.path.route_overlap_on_host(leg.place.host) if misled else None
    for fault in firewalls.dropping_rule_faults(leg.place, leg.seen, packets, leg.traffic):
        if overlap is None:
            yield fault
        else:
            detail = f"{fault.detail}; the likely cause is that {overlap.detail}"
            yield replace(Fault.reported(overlap), detail=detail)


@check()
def _check_rewriting_rule(leg: LegEvidence) -> LegFindings:
    if _is_rewritten_by_rule(leg):
        yield firewalls.rewriting_rule_fault(leg, leg.before_nat or leg.traffic)


@check()
def _untraced_nat(leg: LegEvidence) -> LegFindings:
    """Report packets whose addresses changed, although no nftables rule was seen to change them."""
    # Where the host forwards packets or sends answers, meshd's own NAT rules may have applied.
    if (
        leg.span not in (SEND, RECEIVE)
        or leg.part in (PathSegmentKind.ROUTER_IN, PathSegmentKind.TUNNEL_EXIT)
        or leg.seen.changed
    ):
        return
    if not (leg.stalled or (leg.strict and leg.tunnel)):
        return
    for start, end in (("sent", "leaves"), ("arrives", "taken"), ("arrives", "routed")):
        before = leg.seen.headers.get(start)
        after = leg.seen.headers.get(end)
        if before and after and before[1:] != after[1:]:
            _, address, port = after
            change = f"their destination becomes {address}"
            if port:
                change += f" port {port}"
            yield firewalls.untraced_nat_fault(leg, change)


@check(
    PathSegmentKind.CONTAINER_OUT, PathSegmentKind.HOST_OUT, PathSegmentKind.CONTROL, PathSegmentKind.RELAY
)
def _check_source_nat(leg: LegEvidence) -> LegFindings:
    before = leg.seen.headers.get("sent")
    after = leg.seen.headers.get("leaves")
    failed = "taken" not in leg.remote.stages if leg.part is PathSegmentKind.HOST_OUT else leg.stalled
    if not (failed and before and after and before[0] != after[0]):
        return
    if leg.seen.change in SOURCE_NAT:
        yield firewalls.rewriting_rule_fault(leg, TrafficToAccept.of("to", before[1]))
    elif not leg.seen.changed:
        yield firewalls.untraced_nat_fault(leg, f"their source becomes {after[0]}")


# --- drop counters, which also count unrelated traffic ------------------------------------------------------


@check()
def _wrong_route_back(leg: LegEvidence) -> LegFindings:
    """Report a route that makes the kernel reject the packets' source. A looser rp_filter would not help."""
    route = leg.survey.routes.get(leg.back_via)
    if not leg.lost or route is None or "routed" in leg.seen.stages:
        return
    if RP_FILTER_DROPS in leg.survey.counters:
        yield from causes.bad_route_faults(leg.place, route, leg.survey)
    if route.kind == "local" and leg.place.inside:  # the receiver has the sender's address too
        yield from causes.misrouting_faults(leg.place, route, to_endpoint=bool(leg.way.sender.id))


@check()
def _rp_filter_drop(leg: LegEvidence) -> LegFindings:
    if leg.lost and RP_FILTER_DROPS in leg.survey.counters and (device := leg.seen.devices.get("arrives")):
        packets = leg.what
        if leg.part is PathSegmentKind.HOST_IN:
            packets = f"{leg.traffic.label} packets from {leg.way.near}"
        yield causes.rp_filter_fault(leg.place, device, packets)


@check(PathSegmentKind.ROUTER_OUT)
def _ttl_expired(leg: LegEvidence) -> LegFindings:
    sender = leg.way.sender
    inside = leg.way.path.container(sender)
    ttl: int | None
    if ":" in sender.ip:
        interface = inside.device("interface")
        field = "hop limit"
        setting = f"net/ipv6/conf/{interface.name}/hop_limit"
        ttl = interface.hop_limit
    else:
        field = "TTL"
        setting = "net.ipv4.ip_default_ttl"
        ttl = inside.settings.get(setting)
    if leg.lost and ttl == 1:
        detail = f"{sender.name} sends packets with a {field} of 1, which expire at its gateway"
        yield FaultLocation.of(sender).fault(Cause.SETTING, detail, "sysctl", "-w", f"{setting}=64")


def _lost_in_ip_layer(leg: LegEvidence) -> bool:
    """Without br_netfilter, bridged packets meet neither iptables nor conntrack."""
    return leg.lost and (leg.span is not BRIDGE or "arrives" in leg.seen.stages)


@check()
def _iptables_legacy_drop(leg: LegEvidence) -> LegFindings:
    if _lost_in_ip_layer(leg):
        yield from firewalls.iptables_legacy_faults(
            leg, leg.survey.legacy, leg.traffic, f"accept {leg.traffic.label} there"
        )


@check()
def _conntrack_full(leg: LegEvidence) -> LegFindings:
    count = leg.survey.settings.get("net.netfilter.nf_conntrack_count", 0)
    limit = leg.survey.settings.get("net.netfilter.nf_conntrack_max", 0)
    if _lost_in_ip_layer(leg) and (setting := conntrack_full_remedy(count, limit)):
        detail = f"{leg.place}'s conntrack table is full ({count} of {limit} entries), "
        detail += "so new connections are dropped"
        yield FaultLocation(leg.place.host).fault(Cause.CONNTRACK, detail, "sysctl", "-w", setting)


@check()
def _check_ipsec_drops(leg: LegEvidence) -> LegFindings:
    # A policy drops sent packets before the first hook, and received ones after the last.
    prefix = {SEND: "XfrmOut", RECEIVE: "XfrmIn"}.get(leg.span, "Xfrm")
    if _lost_in_ip_layer(leg) or (leg.stalled and leg.span in (SEND, RECEIVE)):
        for name in leg.survey.counters:
            if not name.startswith(prefix):
                continue
            detail = f"an IPsec (xfrm) policy of {leg.place} drops {leg.packets}: the counter {name} rises"
            hint = "correct or delete the policy; `ip xfrm policy` lists them"
            yield leg.place.fault(Cause.IPSEC, detail, hint=hint)


@check(if_stalled=True)
def _check_tc_drops(leg: LegEvidence) -> LegFindings:
    return causes.tc_drop_faults(leg.place, [leg.survey.device(leg.queue)], leg.packets)


@check(if_stalled=True)
def _dropped_arp(leg: LegEvidence) -> LegFindings:
    if leg.route is None or leg.route.neighbour == "failed":
        way = leg.way
        sender = leg.way.sender
        between_hosts = leg.part in (
            PathSegmentKind.HOST_OUT,
            PathSegmentKind.UNDERLAY,
            PathSegmentKind.CONTROL,
        )
        resolution = TrafficToAccept.neighbour_resolution(
            way.path.address_of_host(sender) if between_hosts else sender.ip
        )
        packets = resolution.label
        if leg.part is PathSegmentKind.VETH:
            packets += f" of {sender.name}"
        yield from firewalls.dropping_rule_faults(leg.place, leg.arp, packets, resolution)


# --- containers ---------------------------------------------------------------------------------------------


@check(PathSegmentKind.CONTAINER_OUT, if_stalled=True)
def _check_container_route(leg: LegEvidence) -> LegFindings:
    way = leg.way
    path = leg.way.path
    place = leg.place
    route = leg.route
    device = leg.survey.devices.get("interface")
    yield from causes.arp_disabled_faults(place, device if path.routed else None)
    if route is None or route.kind not in ("unicast", "local"):
        return
    via_gateway = bool(route.gateway) and route.gateway == way.gateway
    if device is not None and way.on_link:
        yield from causes.subnet_overlap_faults(place, route, device, path.subnet, path.network)
    # A container reaches its network's other subnets directly, by a route or after the gateway's redirect.
    own_link = device is None or route.device == device.name
    direct = way.crosses_subnets and own_link and route.gateway in ("", route.destination)
    if path.translated:  # another interface, such as a VPN's, may rightly lead to a resolver
        yield from causes.misrouting_faults(place, None if via_gateway else route)
    elif route.subnet or route.kind == "local":
        yield from causes.misrouting_faults(place, route, to_endpoint=bool(way.receiver.id))
    elif device is not None and path.gateway and (route.neighbour == "failed" or path.routed):
        is_expected_route = direct or (via_gateway and own_link)
        if not is_expected_route:
            yield _wrong_gateway(leg, route, device)
    # On a LAN, a learned entry may differ from the endpoint's MAC, because an ipvlan uses its parent's MAC.
    if own_link and (path.routed or route.neighbour == "permanent"):
        name = "the gateway" if route.gateway and not direct else way.receiver.name
        mac = way.receiver.mac if direct else way.next_hop_mac
        yield from causes.neighbour_mac_faults(place, route, name, mac)


def _wrong_gateway(leg: LegEvidence, route: Route, device: Device) -> Fault | LastSeenLocation:
    """Report a route to the outside that does not use the network's gateway."""
    place = leg.place
    path = leg.way.path
    default = route.prefix.endswith("/0")
    fault = causes.wrong_route_fault(place, route, f"not via {path.network}'s gateway {leg.way.gateway}")
    if route.device != device.name and route.neighbour != "failed" and default:
        return LastSeenLocation(
            fault.detail, place.host, "trace from the container's endpoint on that interface"
        )
    # The runtime may have added this route for another network, so override it for one address only.
    foreign = route.device != device.name and not route.rule and not default
    if fault.command and not foreign:
        return fault
    destination = route.destination if foreign else "default"
    entry = (destination, "via", leg.way.gateway, "dev", device.name)
    return place.fault(Cause.ROUTE, fault.detail, "ip", "route", "replace", *entry)


@check(PathSegmentKind.VETH)
def _wrong_mac(leg: LegEvidence) -> LegFindings:
    way = leg.way
    if (
        not leg.stalled
        and way.receiver.id
        and way.on_link
        and way.at_sender.to_mac not in ("", way.next_hop_mac)
    ):
        detail = (
            f"{way.sender.name} sends its packets for {way.receiver.ip} to the MAC {way.at_sender.to_mac}, "
            f"not to {way.receiver.name}'s {way.next_hop_mac}: "
            "it has a wrong neighbour (ARP) entry or a wrong route"
        )
        yield inside_container_fault(way.path, way.sender, detail)


@check(PathSegmentKind.VETH, if_stalled=True)
def _explain_nothing_sent(leg: LegEvidence) -> LegFindings:
    """Explain why a container sends no packets, with the likeliest cause that its host can see."""
    way = leg.way
    path = leg.way.path
    sender = leg.way.sender
    route = path.container(sender).routes.get("out")
    port = leg.survey.device(leg.queue)
    device = leg.survey.device(f"interface {sender.id}")
    # The bridge answers for an endpoint on another host, and those answers pass no hook that is traced.
    asked = [ip for ip in leg.arp.unresolved if not (path.tunnelled and ip == way.receiver.ip)]
    if (route is not None and route.neighbour == "failed") or asked:
        unresolved = [route.gateway or route.destination] if route else asked
        yield from _unanswered_neighbour_lookup(leg, unresolved)
    elif port.xdp or device.xdp or port.filters:
        yield LastSeenLocation(f"{way.what} or their answers disappear at {port.name}", leg.place.host)
    elif way.direction == "out":
        yield LastSeenLocation(f"{way.what} do not leave {sender.name}", leg.place.host)
    else:
        detail = f"packets from {way.receiver.name} reach {sender.name}, but {sender.name} sends no answer"
        yield inside_container_fault(path, sender, f"{detail}: {_why_target_silent(path, device)}")


def _unanswered_neighbour_lookup(leg: LegEvidence, addresses: list[str]) -> LegFindings:
    """Explain why a container gets no answer when it asks for the MACs of ``addresses``."""
    way = leg.way
    path = leg.way.path
    sender = leg.way.sender
    receiver = leg.way.receiver
    hop = receiver.ip if way.on_link else way.gateway
    devices = leg.survey.devices
    resolution = TrafficToAccept.neighbour_resolution(hop)
    if hop not in addresses:
        detail = (
            f"{sender.name} sends nothing to {receiver.ip}, and asks in vain for the MAC of {addresses[0]}: "
            "either it has a wrong route via that address, "
            "or that is other traffic and its firewall drops these packets"
        )
        yield inside_container_fault(path, sender, detail)
    elif hop == way.gateway:
        yield from causes.arp_ignore_faults(leg.place, devices.get("bridge"), leg.survey)
        yield from causes.tc_drop_faults(leg.place, [devices.get("bridge")], "the gateway's packets")
    elif sender.host == receiver.host:
        place = FaultLocation.of(receiver)
        inside = path.container(receiver)
        yield from causes.arp_ignore_faults(place, devices.get(f"interface {receiver.id}"), inside)
        yield from firewalls.dropping_rule_faults(
            place, inside.seen.get("arp", Seen()), resolution.label, resolution
        )
        yield from causes.tc_drop_faults(leg.place, [devices.get(f"port {receiver.id}")], way.what)
        yield from causes.tc_drop_faults(place, [inside.devices.get("interface")], way.what)
        yield from causes.no_route_faults(place, inside.routes.get("out"))
    remedy = inside_container_fault(path, sender, "").remedy if sender.id not in path.inside else ""
    yield LastSeenLocation(
        f"{sender.name} gets no answer to {resolution.label} for {hop}", leg.place.host, remedy
    )


def _why_target_silent(path: PathEvidence, device: Device) -> str:
    """Guess why the target, whose interface is ``device``, does not answer the probes that reach it."""
    name = path.target.name
    reply = path.reply
    if device.root_qdisc not in ("", "noqueue") and path.target.id not in path.inside:
        return f"its {device.name} has the tc qdisc {device.root_qdisc}, which may drop packets"
    if reply is not None and reply.full is False:
        return f"it answers small pings, so a firewall or tc filter in {name} may drop large packets"
    if reply is not None and reply.answer == "refused":
        return f"the connection is refused, so probably a rule in {name} rejects port {path.port}"
    if reply is not None and reply.other and path.port:
        return (
            f"it answers pings, so probably a firewall in {name} drops TCP port {path.port}, "
            "a NAT rule there diverts it, or the service's backlog is full"
        )
    if reply is not None and reply.other:
        return (
            "it answers TCP, so probably it ignores pings (icmp_echo_ignore_all), "
            f"or a firewall in {name} drops ICMP"
        )
    if path.of(path.target).answer in ("answered", "refused"):
        return (
            "it answers its own host, "
            f"so probably a firewall rule or a route in {name} singles out {path.source.ip}"
        )
    return (
        f"a firewall, tc filter or IPsec policy in {name} may drop them or their answers, "
        f"or {name} may have no route back"
    )


@check(PathSegmentKind.CONTAINER_IN, PathSegmentKind.BEYOND, if_stalled=True)
def _target_ignores_probes(leg: LegEvidence) -> LegFindings:
    """Report why the namespace that has the target's address does not answer."""
    path = leg.way.path
    place = leg.place
    local = leg.part is PathSegmentKind.CONTAINER_IN or (leg.route is not None and leg.route.kind == "local")
    if not local or leg.way.direction == "back":
        return
    name = "net.ipv6.icmp.echo_ignore_all" if ":" in path.target.ip else "net.ipv4.icmp_echo_ignore_all"
    if not path.port and leg.survey.settings.get(name):
        yield place.fault(Cause.SETTING, f"{place} ignores pings: {name} is 1", "sysctl", "-w", f"{name}=0")
    if path.port and place.inside and "TcpExtListenOverflows" in leg.survey.counters:
        detail = f"the service on port {path.port} of {place} accepts no connections: its backlog is full"
        yield place.fault(Cause.PORT, detail, hint="restart the service")


@check(PathSegmentKind.LAN)
def _lost_on_lan(leg: LegEvidence) -> LegFindings:
    """Report where macvlan or ipvlan probes were last seen. They bypass the host's IP firewall hooks."""
    way = leg.way
    path = leg.way.path
    sender = leg.way.sender
    inside = path.inside.get(sender.id)
    if inside is None or way.receiver.id in path.inside or inside.seen.get("in", Seen()).stages:
        return
    remedy = (
        "check that the switch or hypervisor accepts further MACs on both hosts' ports, and the VLAN; "
        f"to inspect {way.receiver.name}, {remote_trace_advice(path, way.receiver)}"
    )
    route = inside.routes.get("out")
    unresolved = route is not None and route.neighbour == "failed"
    detail = f"{way.what} leave {sender.name} for the LAN, and no answer comes back"
    if unresolved:
        detail = (
            f"{sender.name} gets no answer to "
            f"{TrafficToAccept.neighbour_resolution(sender.ip).label} on the LAN"
        )
    if unresolved or "leaves" in inside.seen.get("out", Seen()).stages:
        yield LastSeenLocation(detail, way.near.host, remedy)


# --- between hosts ------------------------------------------------------------------------------------------


@check(PathSegmentKind.HOST_OUT, PathSegmentKind.CONTROL, if_stalled=True)
def _route_to_host(leg: LegEvidence) -> LegFindings:
    """Report a route or neighbour entry that keeps a host's packets from the other host."""
    way = leg.way
    path = leg.way.path
    place = leg.place
    route = leg.route
    nic = leg.survey.devices.get(leg.link)
    control = leg.survey.routes.get("control")
    if (
        route is None
        or control is None
        or (leg.part is PathSegmentKind.HOST_OUT and "leaves" not in leg.seen.stages)
    ):
        return
    # The route is not at fault if the daemons' own TCP connection works over it.
    connected = path.answered(way.receiver) and not path.relayed
    if connected and (route.device, route.gateway) == (control.device, control.gateway):
        return
    # Blame the route only if there is further evidence against it. A route via a gateway on the usual
    # interface may be intentional, and the other host may simply be switched off.
    elsewhere = route.kind == "local" or (nic is not None and route.device != nic.name)
    if route.neighbour == "failed" or elsewhere or path.answered(way.receiver):
        yield from causes.misrouting_faults(place, route)
    if connected and route.prefix:
        reason = f"while other packets take {control.device}, and they do not arrive"
        yield causes.wrong_route_fault(place, route, reason)
    if not route.gateway:
        yield from causes.arp_disabled_faults(place, nic if nic and nic.name == route.device else None)
        yield from _wrong_peer_mac(leg, route)


def _wrong_peer_mac(leg: LegEvidence, route: Route) -> LegFindings:
    """Report that the neighbour entry for the other host's address has another machine's MAC."""
    way = leg.way
    near = leg.place
    far = leg.way.far
    used_mac = route.neighbour_mac
    surveyed = way.far_survey.devices.get("underlay")
    mac = surveyed.mac if surveyed else way.path.underlays.get(way.receiver.host, HostUnderlayInfo()).mac
    # Beyond NAT, the address and the MAC are the router's.
    if not mac or used_mac in ("", mac) or way.path.of(way.sender).translated:
        return
    detail = f"{near} sends packets for {route.destination} to the MAC {used_mac}, but {far} has {mac}: "
    remedy = f"give the machine with the MAC {used_mac} another address"
    gossip = way.path.seen(way.sender, "gossip_back" if way.direction == "out" else "gossip_out")
    if route.neighbour == "permanent":
        detail += "a permanent neighbour (ARP) entry is wrong, or leads to another machine with that address"
        yield causes.stale_neighbour_fault(near, route, detail)
    elif surveyed or "taken" in gossip.stages:
        detail += "probably another machine uses the same address; a stale entry or proxy ARP looks alike"
        yield Fault(Cause.NEIGHBOUR, detail, near.host, remedy)
    else:  # the MACs can also differ because of a bond, a bridge or proxy ARP
        detail += f"another machine may use the same address, or else no daemon answers on {far}"
        remedy = f"check with `ip link` on {far}; if it lacks that MAC, {remedy}"
        yield Fault(Cause.NEIGHBOUR, detail, near.host, remedy)


@check(PathSegmentKind.UNDERLAY)
def _lost_between_hosts(leg: LegEvidence) -> LegFindings:
    way = leg.way
    path = leg.way.path
    port = leg.traffic.label
    near = leg.way.near
    far = leg.place
    vxlan = leg.traffic == TrafficToAccept.udp(path.vxlan_port)
    if vxlan and path.wireguard_port:
        detail = f"{leg.what} enter the WireGuard tunnel on {near} and do not come out of it on {far}"
        remedy = "on both hosts, check the tunnel's peers and handshakes: wg show"
        if path.relay:
            detail += f", by way of the relay {path.relay}"
            remedy = f"on {path.relay}: meshctl status; if that finds nothing, {remedy}"
        yield LastSeenLocation(detail, near.host, remedy)
        return
    if (route := way.near_survey.routes.get("tunnel")) is not None and route.neighbour == "failed":
        yield from causes.arp_ignore_faults(far, leg.survey.devices.get("underlay"), leg.survey)
    detail = f"{port} from {near} to {far} is lost on the way"
    if path.lossy:
        yield LastSeenLocation(detail, near.host)
        return
    any_source = " (VXLAN uses any source port, so match only the destination port)" if vxlan else ""
    remedy = (
        f"open {port} in the firewalls between the two hosts, in both directions{any_source}; "
        "a firewall is probably the cause, but NAT or a router's wrong route looks the same"
    )
    sent = leg.remote.counts.get("leaves", 0)
    if 0 < sent < CLOSED_MIN:
        if path.connections_lost:
            return
        detail += f" (only {sent} sent, so either the port is closed or the network loses packets)"
    if suspects := _nic_packet_droppers(leg):
        detail += f", or dropped or diverted by {' or '.join(suspects)}"
        remedy = f"check {' and '.join(suspects)}; otherwise {remedy}"
    if path.relayed:
        detail += ", and the daemons reach each other only through a third host"
        remedy = f"repair the network between {near} and {far}"
    yield Fault(Cause.TUNNEL, detail, "", remedy, certainty=Certainty.SILENCE, label=port)


def _nic_packet_droppers(leg: LegEvidence) -> list[str]:
    ends = leg.way.sender, leg.way.receiver
    return causes.possible_packet_droppers(
        (end.host_name, leg.way.path.survey(end).device("underlay")) for end in ends
    )


@check(PathSegmentKind.HOST_IN)
def _missing_packet_trace(leg: LegEvidence) -> LegFindings:
    way = leg.way
    path = leg.way.path
    far = leg.way.receiver
    if leg.tunnel and path.watched(way.sender) and path.answered(far) and not path.watched(far):
        yield LastSeenLocation(f"{way.far} delivered no packet trace", way.near.host, TRACE_AGAIN)


@check(PathSegmentKind.TUNNEL_EXIT)
def _lost_in_tunnel(leg: LegEvidence) -> LegFindings:
    way = leg.way
    path = leg.way.path
    near = leg.way.near
    far = leg.place
    sent = path.seen(way.sender, f"{way.direction}_container")
    received = path.seen(way.receiver, f"{way.direction}_container")
    small_arrive = "arrives" in path.seen(way.receiver, way.direction).stages
    if "leaves" in sent.stages and not received.stages and small_arrive and not _nic_packet_droppers(leg):
        large = path.reply is not None and path.reply.full is False
        detail = (
            f"{leg.what} leave {near} in the tunnel and do not arrive at {far}, "
            "although small UDP probes do: something between the hosts drops tunnel packets "
            f"by their {'size' if large else 'content'}"
        )
        remedy = "check the MTU and the firewalls between the two hosts"
        yield Fault(Cause.TUNNEL, detail, "", remedy, certainty=Certainty.SILENCE)
    yield LastSeenLocation(
        f"{leg.what} enter the tunnel on {near} and do not come out of it on {far}", far.host
    )


# --- outside the cluster ------------------------------------------------------------------------------------


@check(PathSegmentKind.ROUTER_OUT)
def _check_macvlan_to_parent(leg: LegEvidence) -> LegFindings:
    path = leg.way.path
    if not path.routed and path.target.ip == path.address_of_host(path.source) and path.reply is not None:
        detail = "the kernel passes no packets between a macvlan or ipvlan and its parent interface"
        remedy = "create the network with --host-access, and use the host's address on it"
        yield LastSeenLocation(f"{detail} on {leg.place}", leg.place.host, remedy)


@check(PathSegmentKind.BEYOND, PathSegmentKind.TO_CLIENT)
def _bad_external_route(leg: LegEvidence) -> LegFindings:
    if leg.route is not None:
        yield from causes.bad_route_faults(leg.place, leg.route, leg.survey)


@check(PathSegmentKind.BEYOND)
def _no_external_reply(leg: LegEvidence) -> LegFindings:
    """Explain why no answer comes back to the host, although the probes passed its firewall."""
    path = leg.way.path
    place = leg.place
    route = leg.route
    target = leg.way.receiver.ip
    if route is None or route.kind == "local":
        return
    if route.neighbour == "failed":
        detail = (
            f"{target} does not answer {TrafficToAccept.neighbour_resolution(target).label} "
            f"on {place}'s {route.device}"
        )
        detail += ": no machine has the address, that machine is off, or the LAN does not pass the request"
        remedy = "check the address, and start or connect that machine"
        yield Fault(Cause.NEIGHBOUR, detail, place.host, remedy)
    if path.reply is not None and path.reply.answer == "refused":
        return
    yield from firewalls.stale_source_nat(leg)
    egress = causes.describe_route(route)
    if route.neighbour == "permanent":
        egress += f" to {route.neighbour_mac}, the MAC in a permanent neighbour (ARP) entry that may be wrong"
    if "leaves" in leg.seen.headers:
        egress += f" from the address {leg.seen.headers['leaves'][0]}"
    if leg.seen.changed:
        egress += f" ({leg.seen.changed})"
    remedy = f"look beyond {place}, starting there with: {shell.quote_command('ping', '-c', 3, target)}"
    if not path.onward:
        yield LastSeenLocation(
            f"{leg.what} leave {place} {egress}, and no answer comes back", place.host, remedy
        )


@check(PathSegmentKind.ROUTER_IN, if_stalled=True)
def _container_mac_unresolved(leg: LegEvidence) -> LegFindings:
    receiver = leg.way.receiver
    if leg.route is not None:
        yield from causes.neighbour_mac_faults(leg.place, leg.route, receiver.name, receiver.mac)
    if "leaves" in leg.seen.stages:
        device = leg.survey.device(f"interface {receiver.id}")
        yield from causes.arp_ignore_faults(
            FaultLocation.of(receiver), device, leg.way.path.container(receiver)
        )


@check(PathSegmentKind.RELAY, if_stalled=True)
def _silent_resolver(leg: LegEvidence) -> LegFindings:
    if "leaves" not in leg.seen.headers:
        return
    host = leg.place
    server = leg.seen.headers["leaves"][1]
    detail = f"{host} relays the queries to the resolver {server}, and no answer comes back: "
    detail += "that resolver is down, or gets no answer from its own upstream servers"
    if not ip_address(server).is_loopback:
        yield from causes.misrouting_faults(
            host, leg.route if leg.route and leg.route.kind != "local" else None
        )
        detail += f", or the network beyond {host} blocks UDP 53"
    # Editing the host's resolv.conf would not help, because a running container keeps its resolvers.
    remedy = f"repair {server}, or list others as [dns] upstream on {host} and restart meshd"
    yield Fault(Cause.RESOLVER, detail, host.host, remedy, certainty=Certainty.SILENCE)


@check()
def _last_seen_location(leg: LegEvidence) -> LegFindings:
    host = leg.place
    packets = leg.packets
    no_rule = "where no nftables rule drops it"
    not_forwarded = f"{host} receives {packets} and does not forward them"
    detail = {
        PathSegmentKind.BRIDGE: f"{packets} enter the bridge on {host} and do not leave it",
        PathSegmentKind.HOST_OUT: f"{packets} disappears in the output path of {host}, {no_rule}",
        PathSegmentKind.HOST_IN: f"{packets} arrives at {host} and disappears in its input path, {no_rule}",
        PathSegmentKind.ROUTER_OUT: not_forwarded,
        PathSegmentKind.ROUTER_IN: not_forwarded,
    }.get(leg.part)
    # meshd's rules for services and DNS drop some packets on purpose, so later legs may still have the cause.
    if leg.lost and detail and not leg.way.path.translated:
        yield LastSeenLocation(detail, host.host)
