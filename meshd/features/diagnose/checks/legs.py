"""Divides the packets' way into legs: one for each namespace or link on which they can get lost. No I/O.

Between two hosts, a probe passes these stages (netfilter hooks, see kernel/firewall/packetwatch.py):

    sent, leaves | port_in, port_out | sent, leaves | arrives, taken | port_in, port_out | arrives, taken
     container      sender's bridge    VXLAN packet, on both hosts    receiver's bridge      container

This module only sorts the evidence by leg. checks.py looks for the causes.
"""

import enum
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from meshd.features.diagnose.checks import ownrules
from meshd.features.diagnose.facts import End, PathEvidence, Route, Seen, Survey
from meshd.features.diagnose.faults import FaultLocation, PassedCheck

DNS_PORT = 53
UNSEEN = Seen()
# The nft statements that change packets, but are common and rarely stop them.
SOURCE_NAT = frozenset({"snat", "masquerade"})
NOTRACK = frozenset({"notrack"})


class TrafficToAccept(NamedTuple):
    """Packets that a firewall must accept."""

    label: str
    nft: str = ""  # an nft expression that matches the packets; "" if no command can be suggested
    iptables: str = ""  # the same match, as iptables arguments
    iptables_also: str = ""  # a second iptables rule, for packets that one cannot describe
    with_dns: bool = False  # a chain whose policy drops these packets must also accept the container's DNS

    @classmethod
    def dns(cls) -> "TrafficToAccept":
        """Describe DNS queries and their answers, even if NAT changes the port, as Docker's resolver does."""
        nft = "meta l4proto udp ct original proto-dst 53"
        return cls("DNS queries and answers", nft, "-p udp -m conntrack --ctorigdstport 53")

    @classmethod
    def udp(cls, port: int) -> "TrafficToAccept":
        """Describe the packets to a UDP port."""
        return cls(f"UDP {port}", f"udp dport {port}", f"-p udp --dport {port}")

    @classmethod
    def between(cls, one: str, *others: str) -> "TrafficToAccept":
        """Describe the packets between some addresses, in all directions."""
        ip = "ip6" if ":" in one else "ip"
        ips = ",".join(dict.fromkeys((one, *others)))
        return cls("these packets", f"{ip} saddr {{ {ips} }} {ip} daddr {{ {ips} }}", f"-s {ips} -d {ips}")

    @classmethod
    def call(cls, source: str, target: str, protocol: str, port: int) -> "TrafficToAccept":
        """Describe the packets from one address to one port of another."""
        ip = "ip6" if ":" in source else "ip"
        nft = f"{ip} saddr {source} {ip} daddr {target} {protocol} dport {port}"
        return cls("these packets", nft, f"-s {source} -d {target} -p {protocol} --dport {port}")

    @classmethod
    def of(cls, direction: Literal["from", "to"], ip: str) -> "TrafficToAccept":
        """Describe all packets from or to an address."""
        field, option = ("saddr", "-s") if direction == "from" else ("daddr", "-d")
        return cls("these packets", f"{'ip6' if ':' in ip else 'ip'} {field} {ip}", f"{option} {ip}")

    @classmethod
    def neighbour_resolution(cls, address: str) -> "TrafficToAccept":
        """Describe ARP or, for an IPv6 address, neighbour discovery."""
        if ":" in address:
            nft = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert }"
            icmp = "-p ipv6-icmp --icmpv6-type neighbour"
            return cls("neighbour discovery", nft, f"{icmp}-solicitation", f"{icmp}-advertisement")
        return cls("ARP", "arp operation { request, reply }")


class NetfilterHookSpan(NamedTuple):
    """The netfilter hooks that a leg covers."""

    entries: tuple[str, ...] = ()  # the stages at which packets enter the leg
    exits: tuple[str, ...] = ()  # the stages that they reach if the leg passes them on
    bypassed: tuple[str, ...] = ()  # the iptables chains that they do not meet


SEND = NetfilterHookSpan(("sent",), ("leaves",), ("INPUT", "FORWARD", "PREROUTING"))
RECEIVE = NetfilterHookSpan(("arrives",), ("taken",), ("OUTPUT", "FORWARD", "POSTROUTING"))
FORWARD = NetfilterHookSpan(("port_in", "arrives", "routed"), ("leaves", "taken"), ("OUTPUT",))
BRIDGE = NetfilterHookSpan(("port_in",), ("port_out",), ("INPUT", "OUTPUT"))
LOOP = NetfilterHookSpan(("sent", "arrives"), ("taken",), ("FORWARD",))
NO_HOOKS = NetfilterHookSpan()


class PathSegmentKind(enum.Enum):
    """The part of the way that a leg is. Only checks that concern one part ask for it."""

    CONTAINER_OUT = enum.auto()
    VETH = enum.auto()  # from a container to its bridge port
    BRIDGE = enum.auto()
    LAN = enum.auto()  # between two macvlan or ipvlan endpoints
    HOST_OUT = enum.auto()  # UDP to another host
    UNDERLAY = enum.auto()  # between two hosts, if nothing arrives
    HOST_IN = enum.auto()  # UDP from another host
    TUNNEL_EXIT = enum.auto()  # the receiver's VXLAN device, if a container's packets do not come out of it
    CONTAINER_IN = enum.auto()
    ROUTER_OUT = enum.auto()  # the host routes a container's packets
    BEYOND = enum.auto()  # from the host to an outside address, if no answer comes back
    ROUTER_IN = enum.auto()  # the host routes answers to a container
    TO_CLIENT = enum.auto()  # answers of a published port that an outside client does not acknowledge
    CONTROL = enum.auto()  # TCP between two daemons
    RELAY = enum.auto()  # DNS queries that meshd relays to a resolver
    OTHER = enum.auto()


class LegEvidence(msgspec.Struct, frozen=True):
    """The evidence about some packets in one namespace."""

    way: "Way"
    part: PathSegmentKind
    place: FaultLocation
    survey: Survey
    span: NetfilterHookSpan
    seen: Seen
    what: str  # the packets, for messages
    traffic: TrafficToAccept
    # The packets were not seen further on. Only then are routes, links, qdiscs and NAT rules suspected.
    stalled: bool = False
    strict: bool = False  # a rule that rewrites the packets is a fault even if they get further
    harmless: frozenset[str] = SOURCE_NAT | NOTRACK  # the statements that are no fault on this leg
    before_nat: TrafficToAccept | None = (
        None  # the packets as a NAT rule sees them, if that differs from ``traffic``
    )
    # The next five fields are keys of ``survey.routes`` or ``survey.devices``, or "" if they do not apply.
    via: str = ""  # the route that the packets take from here
    back_via: str = ""  # the route to their source, which rp_filter checks
    link: str = ""  # the device through which they must leave
    queue: str = ""  # the device whose qdiscs they pass
    ingress: str = ""  # if the host must forward them: the device on which they arrive
    arp: Seen = UNSEEN  # the neighbour resolution that they wait for
    remote: Seen = UNSEEN  # the same packets on the other host
    tunnel: bool = False  # they are VXLAN or WireGuard packets
    passed: PassedCheck | None = None  # the finding if no check reports anything

    @property
    def route(self) -> Route | None:
        """The route that the packets take from here, if it was looked up."""
        return self.survey.routes.get(self.via)

    @property
    def packets(self) -> str:
        """The packets as the network layer sees them, for messages: between hosts, their UDP port."""
        if self.part in (PathSegmentKind.HOST_OUT, PathSegmentKind.UNDERLAY, PathSegmentKind.HOST_IN):
            return self.traffic.label
        return self.what

    @property
    def lost(self) -> bool:
        """Whether packets entered this leg and none left it. Only then are drop counters consulted."""
        stages = self.seen.stages
        return not stages.isdisjoint(self.span.entries) and stages.isdisjoint(self.span.exits)


def legs_of(path: PathEvidence) -> Iterator[LegEvidence]:
    """Yield the legs of a container's probes, and then those of the answers."""
    out = Way(path, "out")
    back = Way(path, "back")
    if path.looped:
        yield from out.loopback_legs()
    elif path.target.host:
        yield from out.endpoint_to_endpoint_legs()
        yield from back.endpoint_to_endpoint_legs()
    else:
        yield from out.container_egress_legs()
        if out.bridged:
            yield out.bridge_leg(path.source)
            yield back.bridge_leg(path.source)
        else:
            yield from out.host_egress_legs()
            yield from back.host_ingress_legs()
        yield from back.container_ingress_legs()
        if "taken" in out.at_sender.stages and path.upstream:
            yield from out.dns_relay_legs()


class Way:
    """One direction of a path: "out" for the probes, or "back" for the answers."""

    def __init__(self, path: PathEvidence, direction: Literal["out", "back"]) -> None:
        self.path = path
        self.direction = direction
        sender = path.source if direction == "out" else path.target
        receiver = path.target if direction == "out" else path.source
        self.sender = sender
        self.receiver = receiver
        self.gateway = path.gateway_of(sender)
        self.near = FaultLocation(sender.host_name)
        self.far = FaultLocation(receiver.host_name)
        self.near_survey = path.survey(sender)
        self.far_survey = path.survey(receiver)
        # The container's packets on the two hosts, without encapsulation.
        self.at_sender = path.seen(sender, f"{direction}_bare")
        self.at_receiver = path.seen(receiver, f"{direction}_bare")
        self.lost_between_bridges = (
            "port_in" in self.at_sender.stages and "port_in" not in self.at_receiver.stages
        )
        self.what = f"packets from {sender.name} to {receiver.name}"
        self.traffic = TrafficToAccept.between(sender.ip, receiver.ip)
        if path.translated:
            self.traffic = TrafficToAccept.between(
                path.source.ip, path.target.ip, *(ip for ip, _ in path.translated)
            )
            if not sender.host:
                self.what = f"the answers from {sender.name} to {receiver.name}"
        elif not sender.host:
            self.traffic = TrafficToAccept.of("from", sender.ip)
        elif direction == "out" and receiver.is_host and path.port:  # do not advise opening the whole host
            self.traffic = TrafficToAccept.call(
                sender.ip, receiver.ip, "udp" if path.udp else "tcp", path.port
            )

    @property
    def on_link(self) -> bool:
        """Whether the target's address is in the source's subnet."""
        return bool(self.path.subnet) and ip_address(self.path.target.ip) in ip_network(self.path.subnet)

    @property
    def crosses_subnets(self) -> bool:
        """Whether the target's address is in another subnet of the source's network."""
        path = self.path
        if not path.subnet:
            return False
        others = set(path.subnets) - {path.subnet}
        return any(ip_address(path.target.ip) in ip_network(each) for each in others)

    @property
    def bridged(self) -> bool:
        """Whether a container has the target's address, so that the packets pass no gateway."""
        path = self.path
        virtual = path.routed and not path.translated and path.target.ip != path.gateway
        return self.on_link and bool(path.target.id or virtual)

    @property
    def next_hop_mac(self) -> str:
        """The MAC to which the sending container must address its frames, or "" if that is not known."""
        if self.bridged or self.path.translated or not self.path.routed:
            return self.receiver.mac
        return self.near_survey.device("bridge").mac

    def host_leg(
        self, end: End, part: PathSegmentKind, span: NetfilterHookSpan, seen: Seen = UNSEEN
    ) -> LegEvidence:
        """Return a leg on ``end``'s host."""
        survey = self.path.survey(end)
        return LegEvidence(
            self, part, FaultLocation(end.host_name), survey, span, seen, self.what, self.traffic
        )

    def container_leg(
        self, end: End, part: PathSegmentKind, span: NetfilterHookSpan, flow: str
    ) -> LegEvidence:
        """Return a leg in ``end``'s container. ``flow`` is a key of Survey.seen."""
        path = self.path
        survey = self.path.container(end)
        with_dns = end is path.source and not (path.looped or (path.translated and path.udp))
        traffic = self.traffic._replace(with_dns=with_dns)
        return LegEvidence(
            self, part, FaultLocation.of(end), survey, span, survey.seen.get(flow, UNSEEN), self.what, traffic
        )

    # --- containers -----------------------------------------------------------------------------------------
    def loopback_legs(self) -> Iterator[LegEvidence]:
        """Yield the legs of a container's packets to its own address, which never leave the container."""
        what = f"its own packets to {self.receiver.ip}"
        for part, flow in ((PathSegmentKind.OTHER, "out"), (PathSegmentKind.CONTAINER_IN, "in")):
            yield replace(
                self.container_leg(self.sender, part, LOOP, flow), what=what, stalled=True, link="loopback"
            )

    def container_egress_legs(self) -> Iterator[LegEvidence]:
        """Yield the legs from the sending program to the container's bridge port."""
        path = self.path
        sender = self.sender
        sent = self.at_sender
        port = f"port {self.sender.id}"
        leg = self.container_leg(sender, PathSegmentKind.CONTAINER_OUT, SEND, "out")
        arrived = "port_in" in sent.stages and self.next_hop_mac in ("", sent.to_mac)
        stalled = not sent.stages if path.translated else not arrived
        arp = leg.survey.seen.get("arp", UNSEEN)
        yield replace(leg, stalled=stalled, harmless=NOTRACK, via="out", queue="interface", arp=arp)

        if self.direction == "out":
            should_send = bool(path.reply)
        else:
            should_send = not path.udp and "port_out" in path.seen(sender, "out_bare").stages
        if should_send and port in self.near_survey.devices:
            leg = replace(
                self.host_leg(sender, PathSegmentKind.VETH, NO_HOOKS), what=f"{sender.name}'s packets"
            )
            arp = path.seen(sender, f"{self.direction}_arp")
            # The host's own probe makes the receiver ask for the gateway's MAC. That request can teach the
            # sender the receiver's MAC, so the host may see packets that were stuck during the survey.
            route = path.container(sender).routes.get("out")
            was_unresolved = route is not None and route.neighbour == "failed"
            yield replace(leg, stalled="port_in" not in sent.stages or was_unresolved, queue=port, arp=arp)

    def container_ingress_legs(self) -> Iterator[LegEvidence]:
        """Yield the legs from the receiver's bridge port to its socket."""
        path = self.path
        receiver = self.receiver
        handed_over = "port_out" in self.at_receiver.stages
        answered = self.direction == "out" and "port_in" in path.seen(receiver, "back_bare").stages
        leg = self.host_leg(receiver, PathSegmentKind.OTHER, NO_HOOKS)
        yield replace(leg, stalled=handed_over and not answered, queue=f"port {receiver.id}")

        leg = self.container_leg(receiver, PathSegmentKind.CONTAINER_IN, RECEIVE, "in")
        # If the source is on another host, this host probed the target in its place. The answers to those
        # probes are visible only inside the target.
        if path.reply is None and "leaves" in leg.survey.seen.get("out", UNSEEN).stages:
            answered = True
        # A refusal is no proof of delivery, because a firewall or NAT rule in the container may have sent it.
        refused = (path.reply or path.of(receiver)).answer == "refused"
        stalled = leg.lost if path.translated else (refused or not answered)
        queue = "interface" if handed_over and "arrives" not in leg.seen.stages else ""
        yield replace(
            leg, span=RECEIVE if stalled else NO_HOOKS, stalled=stalled, back_via="out", queue=queue
        )

    # --- bridges and tunnels --------------------------------------------------------------------------------
    def bridge_leg(self, end: End) -> LegEvidence:
        """Return the leg across the bridge on ``end``'s host."""
        path = self.path
        seen = path.seen(end, f"{self.direction}_bare")
        # The target's host probes in the source's place, so the source's host gets answers to packets that it
        # has never seen. A stateful filter is right to drop those.
        is_unsolicited = path.remote and path.passive and self.direction == "back" and end is path.source
        if is_unsolicited and ownrules.is_stateful_drop(seen):
            seen = UNSEEN
        leg = self.host_leg(end, PathSegmentKind.BRIDGE, BRIDGE if self.on_link else NO_HOOKS, seen)
        # br_netfilter shows bridged packets to the IP firewall, and a service backend's traffic is routed.
        unrouted = leg.lost and "arrives" in seen.stages and "routed" not in seen.stages
        return replace(leg, stalled=leg.lost, harmless=NOTRACK, ingress="bridge" if unrouted else "")

    def endpoint_to_endpoint_legs(self) -> Iterator[LegEvidence]:
        """Yield the legs from the sending container to the receiving one."""
        yield from self.container_egress_legs()
        yield self.bridge_leg(self.sender)
        if self.path.tunnelled:
            yield from self._tunnel_legs()
            yield self.bridge_leg(self.receiver)
        elif not self.path.routed and self.path.reply is not None and self.direction == "out":
            yield self.host_leg(self.receiver, PathSegmentKind.LAN, NO_HOOKS, self.at_receiver)
        yield from self.container_ingress_legs()

    def _tunnel_legs(self) -> Iterator[LegEvidence]:
        path = self.path
        flow = self.direction
        entry = replace(self.bridge_leg(self.sender), stalled=True, queue="vxlan")
        if "vxlan" in self.near_survey.devices and not path.seen(self.sender, flow).stages:
            yield entry
        via = "" if path.wireguard_port else "tunnel"
        sending, *receiving = self.underlay_legs(flow, path.vxlan_port, via, self.what)
        yield sending
        if path.wireguard_port and path.direct:
            yield from self.underlay_legs(f"sealed_{flow}", path.wireguard_port, "tunnel")
        yield from receiving
        if self.lost_between_bridges and f"port {self.receiver.id}" in self.far_survey.devices:
            leg = self.host_leg(self.receiver, PathSegmentKind.TUNNEL_EXIT, RECEIVE, self.at_receiver)
            yield entry
            yield replace(leg, stalled=True, queue="vxlan")

    def underlay_legs(self, flow: str, port: int, via: str, what: str = "") -> Iterator[LegEvidence]:
        """Yield the legs of the UDP packets ``flow`` from the sender's host to ``port`` on the receiver's.

        ``via`` is the key of their route in Survey.routes, or "" if they travel inside WireGuard.
        """
        path = self.path
        traffic = TrafficToAccept.udp(port)
        queue = "underlay" if via else "tunnel"
        sent = path.seen(self.sender, flow)
        received = path.seen(self.receiver, flow)
        watched = path.watched(self.receiver)
        missing = not (received.stages or received.dropped)
        leg = self.host_leg(self.sender, PathSegmentKind.HOST_OUT, SEND, sent)
        leg = replace(leg, what=what or traffic.label, traffic=traffic, tunnel=via != "control")
        stalled = missing and (watched or not path.answered(self.receiver) or "leaves" not in sent.stages)
        sending = replace(
            leg, stalled=stalled, strict=self.lost_between_bridges or missing, via=via, link="underlay"
        )
        arp = path.seen(self.sender, "host_arp")
        yield replace(sending, queue=queue if sent.stages else "", arp=arp, remote=received)

        leg = replace(leg, place=self.far, survey=self.far_survey, seen=received, remote=sent)
        if sent.stages and missing and watched:
            unresolved = sending.route is not None and sending.route.neighbour == "failed"
            arp = path.seen(self.receiver, "host_arp") if unresolved else UNSEEN
            yield replace(
                leg, part=PathSegmentKind.UNDERLAY, span=NO_HOOKS, stalled=True, queue=queue, arp=arp
            )
        description = f"{traffic.label} from {self.near} to {self.far}"
        taken = "taken" in received.stages
        passed = (
            PassedCheck(traffic.label, f"{description} passes", self.far.host, description) if taken else None
        )
        yield replace(leg, part=PathSegmentKind.HOST_IN, span=RECEIVE, strict=True, passed=passed)

    def daemon_tcp_legs(self, *, silent: bool = False) -> Iterator[LegEvidence]:
        """Yield the legs of the sending daemon's TCP connections. ``silent`` says that they get no answer."""
        path = self.path
        near = self.near
        far = self.far
        what = f"connections between {near} and {far}" if silent else f"TCP connections from {near} to {far}"
        for end, peer, span, flow in (
            (self.sender, self.receiver, RECEIVE, "control_in"),
            (self.sender, self.receiver, SEND, "control_out"),
            (self.receiver, self.sender, RECEIVE, "control_asked"),
        ):
            traffic = TrafficToAccept.of("to" if span is SEND else "from", path.address_of_host(peer))
            leg = self.host_leg(end, PathSegmentKind.CONTROL, span, path.seen(end, flow))
            leg = replace(leg, what=what, traffic=traffic, stalled=silent and span is SEND, via="control")
            yield replace(leg, link="underlay", queue="underlay", arp=path.seen(end, "host_arp"))

    # --- addresses that the host routes or translates -------------------------------------------------------
    def host_egress_legs(self) -> Iterator[LegEvidence]:
        """Yield the legs of a container's packets through its host, which routes them."""
        path = self.path
        seen = self.at_sender
        via = "" if self.path.translated else "out"
        route = self.near_survey.routes.get(via)
        kind = route.kind if route else ""
        # The host does not route the packets of a macvlan or ipvlan.
        is_routed = bool(seen.stages if path.routed else seen.stages - {"port_in", "port_out"})
        leg = self.host_leg(self.sender, PathSegmentKind.ROUTER_OUT, FORWARD if is_routed else NO_HOOKS, seen)
        leg = replace(leg, harmless=SOURCE_NAT, strict=bool(path.translated), via=via)
        forwards = path.routed and kind != "local"
        if path.translated:
            # Translated UDP probes are DNS queries, which the host answers and never forwards.
            forwards = leg.lost and not path.udp
        passed = f"{self.what} {'reach' if kind == 'local' else 'leave'} {self.near}"
        yield replace(
            leg,
            stalled=seen.stages.isdisjoint(FORWARD.exits),
            link="underlay" if kind == "none" else "",
            queue="bridge" if leg.lost else "",
            ingress="bridge" if forwards else "",
            passed=PassedCheck("outside", passed, self.near.host) if is_routed else None,
        )
        if is_routed and path.reply is not None and not path.seen(self.sender, "back_bare").stages:
            yield replace(leg, part=PathSegmentKind.BEYOND, span=NO_HOOKS, stalled=True, queue="uplink")

    def host_ingress_legs(self) -> Iterator[LegEvidence]:
        """Yield the leg of the answers through the host to the container's bridge."""
        path = self.path
        seen = self.at_receiver
        if not path.routed:
            span = NO_HOOKS
        elif "sent" in seen.stages:
            span = SEND
        else:
            span = FORWARD
        outbound_route = None if path.translated else self.far_survey.routes.get("out")
        via = f"to {self.receiver.id}" if path.translated else "back"
        leg = replace(self.host_leg(self.receiver, PathSegmentKind.ROUTER_IN, span, seen), via=via)
        queue = "bridge" if seen.stages else ""
        ingress = "uplink" if outbound_route and outbound_route.kind != "local" else ""
        yield replace(leg, stalled="port_out" not in seen.stages, queue=queue, ingress=ingress)

    def dns_relay_legs(self) -> Iterator[LegEvidence]:
        """Yield the legs of the DNS queries that the host relays to its own resolvers."""
        sent = self.path.seen(self.sender, "relay_out")
        received = self.path.seen(self.sender, "relay_back")
        # If the container addressed the upstream resolver, its answers were traced as answers to the probes.
        probe_answers = self.path.seen(self.sender, "back_bare")
        if not received.stages and "arrives" in probe_answers.stages:
            received = probe_answers
        leg = self.host_leg(self.sender, PathSegmentKind.RELAY, SEND, sent)
        what = "the queries that meshd relays"
        stalled = not (received.stages or received.dropped)
        yield replace(leg, what=what, traffic=TrafficToAccept.udp(DNS_PORT), stalled=stalled, via="relay")
        if "sent" in sent.stages:
            answers = TrafficToAccept("DNS answers", "udp sport 53", "-p udp --sport 53")
            yield replace(leg, span=RECEIVE, seen=received, what=f"the answers to {what}", traffic=answers)
