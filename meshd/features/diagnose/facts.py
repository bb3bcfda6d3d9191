"""The evidence about a network path, and the verdict that is drawn from it.

Hosts exchange these types as JSON. Every field that was added after the first release has a default, so a
host of an earlier version simply contributes less evidence.
"""

from collections.abc import Iterator, Mapping
from ipaddress import ip_address, ip_network
from typing import Annotated, Literal

import msgspec

from meshd.config import VXLAN_OVERHEAD_V6
from meshd.core.plan import names

# The outcome of a diagnosis step. "out" marks a service backend that gets no new connections, and "warn" a
# problem that does not stop the traced packets.
State = Literal["ok", "wrong", "unknown", "out", "warn"]
HexId = Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{32})?$")]

Answer = Literal["", "answered", "refused", "silent", "unreachable"]
"""A probe's result.

"refused" means that nothing listens on the port, "silent" that the probe timed out, and "unreachable" that
the sender has no route. "" means that there is no result.
"""

TUNNEL_PROBES = 32  # how many probes a daemon sends; enough to reveal partial loss
LOSS_MIN = 2  # a single lost probe may be chance
LOSS_PERCENT = 5  # packet loss from this share is a fault; less is a warning


def is_heavy_loss(lost: int, sent: int) -> bool:
    """Return whether so many probes of a series were lost that the path counts as broken."""
    return lost >= LOSS_MIN and 100 * lost >= LOSS_PERCENT * sent


class Step(msgspec.Struct, frozen=True):
    """One step of the diagnosis.

    ``host`` is the host that was examined, or empty. ``remedy`` says how to fix a failed step. If a command
    fixes it, ``command`` has that command alone. It is to be run as root on ``host``, and in the network
    namespace of the endpoint ``inside`` if that is set.
    """

    step: str
    state: State
    detail: str
    host: str = ""
    remedy: str = ""
    command: str = ""
    inside: str = ""


class Verdict(msgspec.Struct, frozen=True):
    """The result of a trace or ping.

    ``verdict`` is a one-sentence summary. ``rtt_ms`` and ``path_mtu`` are set only for a ping.
    ``accelerating_hosts`` names the hosts whose acceleration the trace has not ruled out as a cause of
    failure. meshctl then tests the accelerated path itself.
    """

    ok: bool
    verdict: str
    remedy: str
    steps: list[Step]
    rtt_ms: float | None = None
    path_mtu: int | None = None
    accelerating_hosts: list[str] = []


class End(msgspec.Struct, frozen=True):
    """One end of a path.

    ``id`` and ``host`` are hex ids, empty if no endpoint has the address. ``host_name`` and ``host_state``
    are as in `meshctl members`; the state can also be "forgotten". ``is_host`` is true for a host's own
    endpoint, and ``is_guest`` for a virtual machine's.
    """

    name: str
    ip: str
    id: HexId = ""
    mac: str = ""
    host: HexId = ""
    host_name: str = ""
    host_state: str = "alive"
    is_host: bool = False
    is_guest: bool = False


class Interface(msgspec.Struct, frozen=True):
    """The observed state of an endpoint's interface."""

    there: bool  # the device exists
    name: str = ""
    up: bool = False
    ips: tuple[str, ...] = ()


class Rule(msgspec.Struct, frozen=True):
    """A firewall rule, or a chain's default policy if ``handle`` is 0.

    For iptables-legacy, ``family`` is the name of the program and ``handle`` is the rule's number.
    """

    family: str
    table: str
    chain: str
    handle: int = 0
    by_address: bool = False  # iptables-legacy only: the rule selects addresses or an ipset, but no protocol
    iptables: bool | None = None  # whether the table is iptables-nft's; None if that is unknown


class Seen(msgspec.Struct, frozen=True):
    """What happened to a group of probes in one namespace. packetwatch.FlowTrace describes the fields."""

    stages: frozenset[str] = frozenset()
    dropped: str = ""
    dropped_by: Rule | None = None
    changed: str = ""
    changed_by: Rule | None = None
    change: str = ""
    counts: dict[str, int] = {}
    devices: dict[str, str] = {}
    marks: dict[str, int] = {}
    to_mac: str = ""
    unresolved: tuple[str, ...] = ()
    headers: dict[str, tuple[str, str, int]] = {}
    overflowed: bool = False  # the kernel lost trace events, so packets may have passed unseen


class Qdisc(msgspec.Struct, frozen=True):
    """A tc queueing discipline that dropped packets while the probes were sent."""

    kind: str
    parent: str  # as `tc qdisc del` takes it: "root", "clsact" or "ingress"
    drops: int


class Device(msgspec.Struct, frozen=True):
    """A network interface on the path."""

    name: str
    up: bool = True
    carrier: bool = True
    mtu: int = 0
    mac: str = ""
    arp: bool = True  # false after `ip link set arp off`
    xdp: bool = False  # an XDP program is attached
    port_state: str = ""  # for a bridge port, its STP state: "forwarding", "disabled" and so on
    addresses: tuple[str, ...] = ()  # the interface's IP addresses, with their prefix lengths
    root_qdisc: str = ""
    filters: bool = False  # whether there is a clsact or ingress qdisc, whose filters can divert packets
    dropping: tuple[Qdisc, ...] = ()
    forwarding: bool = True  # net.ipv4.conf.NAME.forwarding
    arp_ignore: int = 0  # net.ipv4.conf.NAME.arp_ignore
    hop_limit: int = 0  # net.ipv6.conf.NAME.hop_limit
    ipv6: bool = True  # the opposite of net.ipv6.conf.NAME.disable_ipv6
    rp_filter: int = 0  # net.ipv4.conf.NAME.rp_filter
    kind: str = ""  # the link type of a virtual interface, such as "tun" or "bond"; "" for a NIC


class Route(msgspec.Struct, frozen=True):
    """How the kernel routes a packet: the route, the routing rule and the next hop's neighbour entry."""

    destination: str
    # "unicast" or "local"; "blackhole", "unreachable" or "prohibit"; "none" if there is no route; or
    # "refused" if the kernel refuses the packet for another reason.
    kind: str
    device: str = ""
    gateway: str = ""
    prefix: str = ""  # the matching route's prefix; "" if a routing rule rejects the packet
    table: int = 254
    # The priority of the routing rule that rejects the packet, or that selects a routing table other than
    # main.
    rule: int | None = None
    subnet: str = ""  # the directly connected subnet that contains the destination, if any
    subnet_device: str = ""
    # The state of the next hop's neighbour entry: "learned", "permanent", "failed", or "" if there is no
    # entry.
    neighbour: str = ""
    neighbour_mac: str = ""
    mtu: int = 0  # the route's own MTU, if it sets one
    guards_encrypted: bool = False  # it is meshd's unreachable route for an encrypted network's subnet


class Survey(msgspec.Struct, frozen=True):
    """What one network namespace, a host's or a container's, does with the path's packets."""

    # The devices on the path, by role. A host's roles are "underlay" (NIC to other hosts), "tunnel"
    # (WireGuard), "vxlan", "bridge" and "uplink" (NIC to an outside target). A local endpoint adds "port ID"
    # and "interface ID", the host's and the container's end of its veth. A container has "interface" and
    # "loopback".
    devices: dict[str, Device] = {}
    # The route of each kind of traffic. On a host: "tunnel" (VXLAN or WireGuard) and "control" (the daemons'
    # TCP) to the other host; "out" and "back" for forwarded probes and replies; "to ID" from the host to a
    # local endpoint; "relay" for relayed DNS queries. In a container: "out", to the other end of the path.
    routes: dict[str, Route] = {}
    counters: dict[str, int] = {}  # the kernel's error counters that rose during the probes, by nstat's names
    # iptables-legacy rules that dropped packets during the probes, those with the most drops first.
    legacy: tuple[Rule, ...] = ()
    settings: dict[str, int] = {}  # sysctls, by name
    enable_forwarding: str = ""  # the command that turns IP forwarding on, if it is off
    # In the target container only: the addresses on which a socket listens at the probed port.
    listeners: tuple[str, ...] | None = None
    # Containers only: what happened to the packets sent ("out"), the packets received ("in"), and ARP
    # ("arp"). For a resolver on loopback, also to the queries that it sent on ("forwarded", "answers").
    seen: dict[str, Seen] = {}
    addresses: tuple[str, ...] = ()  # the IP addresses of all interfaces
    # In the source container only: its ip_local_port_range, if no port in it is free for the probes.
    exhausted_ports: tuple[int, int] | None = None
    # In the target container only: the length of the probed port's accept queue, if it never got shorter.
    unaccepted: int = 0
    frozen: str = ""  # in the target container only: the cgroup of the probed port's server, if it is frozen
    # Containers only: the (address, port) of every socket that listens for the probes' protocol.
    listening: tuple[tuple[str, int], ...] | None = None

    def device(self, role: str) -> Device:
        """Return the device with a role, or a nameless device without faults if there is none."""
        return self.devices.get(role, Device(""))

    def listening_ports(self, ip: str) -> list[int]:
        """Return the ports on which the container listens at its address ``ip``."""
        everywhere = ip, "*", "::" if ":" in ip else "0.0.0.0"
        return sorted({port for address, port in self.listening or () if address in everywhere})


class HostEvidence(msgspec.Struct, frozen=True):
    """One host's evidence about a path."""

    # The version of each of the path's two endpoint records on this host, by endpoint id.
    versions: dict[str, tuple[int, int]] = {}
    interfaces: dict[str, Interface] = {}  # the interfaces of the path's local endpoints, by id
    rows: tuple[str, ...] = ()  # missing kernel objects that the path needs
    carried: int = 0  # path MTU to the other host in bytes; 0 if not measured
    answer: Answer = ""  # the target's response to a probe from this host, if the target is local
    # What happened to the traced packets, by group. ``evidence.nft_matches_by_flow`` explains the groups'
    # names.
    seen: dict[str, Seen] = {}
    checksums: str = ""  # the checksum offload problem of this host's NICs, if any
    tunnel: tuple[str, str] | None = None  # why this host's end of the encrypted tunnel is down, and a hint
    survey: Survey | None = None
    overlaps: tuple[Step, ...] = ()  # this host's routes that overlap the network at an end's address
    obstacles: tuple[Step, ...] = ()  # known causes that keep the two hosts apart (known.py)
    # Those ``rows`` that are about another firewall's forward chain, each with the chain's family.
    closed_chains: dict[str, str] | None = None
    route: str = ""  # how this host reaches the other one, as a sentence; "" if the path is direct
    relay: str = ""  # the name of the host that relays this host's packets to the other one, if any
    # False if this host's gossip reaches the other one only inside the tunnel: it needs a relay, whether or
    # not one works, or the path is ``punched``.
    direct: bool = True
    translated: bool = False  # the other host is behind NAT, so this host sends to its router's address
    punched: bool = False  # both hosts are behind NAT, and have opened a direct path between their routers
    accelerates: bool | None = None  # acceleration is active; None if the host has not said


class NoAnswerReason(msgspec.Struct, frozen=True):
    """The reason why a host did not answer, and the remedy."""

    why: str
    remedy: str = ""
    host_runs: bool = False  # the host's kernel answers, so only its daemon is at fault
    timed_out: bool = False  # a connection to the daemon's port got no answer at all
    isolated: bool = False  # the other hosts do not answer either, so the asking host is probably at fault


class Reply(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The result of probes sent from the source's own namespace.

    ``full`` says whether a packet as large as the interface's MTU was also answered. It is null if that test
    was inconclusive. ``lost`` of ``sent`` pings in a series went unanswered. If the probe was silent,
    ``other`` says whether the other kind of probe (a ping instead of TCP, or the reverse) was answered.
    For a service, ``sent`` and ``lost`` count connections. The probes use the endpoint's address; if the
    container's routes choose another source address, and that gets no answer, ``bad_source`` has it.
    ``ignored`` is true if a TCP connection was established, but the target neither sent data nor closed it.
    """

    answer: Literal["answered", "refused", "silent", "unreachable"]
    full: bool | None = None
    sent: Annotated[int, msgspec.Meta(ge=0)] = 0
    lost: Annotated[int, msgspec.Meta(ge=0)] = 0
    other: bool = False
    bad_source: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f.:]{0,45}$")] = ""
    ignored: bool = False

    @property
    def lossy(self) -> bool:
        """Whether some probes were answered and many were not."""
        return is_heavy_loss(self.lost, self.sent) and (self.lost < self.sent or self.answer == "answered")

    @property
    def well(self) -> bool:
        """Whether the probes succeeded."""
        return self.answer == "answered" and self.full is not False and not (self.lossy or self.bad_source)


class HostUnderlayInfo(msgspec.Struct, frozen=True):
    """What a host has published about its connection to the other hosts."""

    address: str = ""
    mac: str = ""  # the NIC's permanent MAC; in a bond or bridge, the NIC may use a different MAC
    vxlan_port: int = 0


class PathEvidence(msgspec.Struct, frozen=True):
    """The two ends of a path, and all evidence about it."""

    source: End
    target: End
    network: str  # the network's name
    mtu: int  # the MTU of the containers' interfaces
    overhead: int  # bytes that the tunnel adds; 0 without a tunnel
    port: int = 0  # TCP or UDP port, or 0 for a ping
    facts: Mapping[str, HostEvidence | NoAnswerReason] = {}  # by host id
    reply: Reply | None = None  # the result of the source container's probes; None if it sent none
    gossip_port: int = 7947
    vxlan_port: int = 4789
    wireguard_port: int = 0  # 0 unless the network is encrypted
    oversized: bool = False  # the network's MTU leaves no room for WireGuard, whose packets are fragmented
    subnet: str = ""  # the source's subnet
    subnets: tuple[str, ...] = ()  # all subnets of the source's network
    gateway: str = ""  # the gateway of the source's subnet; "" on an internal network
    gateways: tuple[str, ...] = ()  # the gateways of ``subnets``
    routed: bool = False  # the source's host is the gateway, as on overlay and bridge networks
    underlays: Mapping[str, HostUnderlayInfo] = {}  # by host id
    relayed: frozenset[str] = frozenset()  # the hosts that could be queried only through a third host
    # (lost, sent) TCP connection attempts between the hosts, if some were lost and others were not.
    connections_lost: tuple[int, int] | None = None
    inside: Mapping[str, Survey] = {}  # surveys of the containers that meshctl could enter, by endpoint id
    udp: bool = False
    # The (address, port) pairs to which the source's host DNATs the probes: a service's backends, or meshd's
    # name server.
    translated: tuple[tuple[str, int], ...] = ()
    proxied: bool = False  # that DNAT is kube-proxy's, so it is no fault
    upstream: tuple[str, ...] = ()  # for DNS probes, the resolvers to which the source's host relays them
    looped: bool = False  # both ends are in one network namespace, so the probes use its loopback interface
    # If the path is only one part of the user's trace: the command that repeats that trace.
    original: str = ""
    sockets: Survey = Survey()  # if the target is not in ``inside``: a survey with only its ``listening``
    onward: bool = False  # the target is a cluster host's address, and that host follows the probes further
    remote: bool = False  # the source is on another host than the one that runs the trace
    passive: bool = False  # the source sends no probes, so its traced packets are those of its applications

    def of(self, end: End) -> HostEvidence:
        """Return the evidence from the host of one end, or empty evidence if that host did not answer."""
        found = self.facts.get(end.host)
        return found if isinstance(found, HostEvidence) else HostEvidence()

    def survey(self, end: End) -> Survey:
        """Return the devices, routes and counters of one end's host. They are empty if it sent none."""
        return self.of(end).survey or Survey()

    def container(self, end: End) -> Survey:
        """Return the survey of an end's container. It is empty if meshctl did not inspect the container."""
        return self.inside.get(end.id, Survey())

    def seen(self, end: End, flow: str) -> Seen:
        """Return what happened to the group of traced packets named ``flow``, on the host of ``end``."""
        seen = self.of(end).seen.get(flow, Seen())
        if not flow.endswith("_bare"):
            return seen
        if self.passive and seen.stages & {"port_out", "leaves", "taken"}:
            # An application's packets show a fault only if they stop on this host. If they or their answers
            # are missing elsewhere, they may have arrived just outside the time that was traced.
            return Seen(dropped=seen.dropped, dropped_by=seen.dropped_by)
        # A service's backend reaches an attached host from the bridge itself, and not through its port.
        is_delivered = end.is_host and {"port_in", "taken"} <= seen.stages
        if flow == "back_bare" and seen.devices.get("leaves", "").startswith(names.HOST):
            # An attached host forwards a backend's answers through its own device. They then have the
            # service's address as their source, so the packet trace does not follow them further.
            is_delivered |= len({source for source, _, _ in seen.headers.values()}) > 1
        if is_delivered:
            return msgspec.structs.replace(seen, stages=seen.stages | {"port_out"})
        return seen

    def gateway_of(self, end: End) -> str:
        """Return the gateway of an end's own subnet, or else that of the source's."""
        for subnet, gateway in zip(self.subnets, self.gateways, strict=False):
            if self.gateway and end.ip and ip_address(end.ip) in ip_network(subnet):
                return gateway
        return self.gateway

    def address_of(self, end: End) -> str:
        """Return an end's address with its prefix length, or "" if it is not in the source's subnet."""
        within = self.subnet and end.ip and ip_address(end.ip) in ip_network(self.subnet)
        return f"{end.ip}/{self.subnet.partition('/')[2]}" if within else ""

    def address_of_host(self, end: End) -> str:
        """Return the tunnel address of an end's host, or "" if it is not known."""
        return self.underlays.get(end.host, HostUnderlayInfo()).address

    def route_overlap_on_host(self, host_name: str) -> Step | None:
        """Return the named host's report of a route that overlaps the network, if it has one."""
        overlaps = (*self.of(self.source).overlaps, *self.of(self.target).overlaps)
        return next((each for each in overlaps if each.host == host_name), None)

    def answered(self, end: End) -> bool:
        """Whether an end's host has answered."""
        return isinstance(self.facts.get(end.host), HostEvidence)

    def watched(self, end: End) -> bool:
        """Whether an end's host delivered its packet trace. Without one, its arrivals are unknown.

        A complete trace between two hosts is never empty, because it includes the daemons' own traffic.
        """
        return bool(self.of(end).seen)

    def overflowed(self, host_name: str) -> bool:
        """Whether a host's packet trace is incomplete, because there were too many packets."""
        ends = (end for end in (self.source, self.target) if end.host_name == host_name)
        return any(seen.overflowed for end in ends for seen in self.of(end).seen.values())

    def tunnel_losses(self) -> Iterator[tuple[End, End, int, int]]:
        """Yield (sender, receiver, lost, sent) for each direction that loses some tunnel probes, not all."""
        ends = (self.source, self.target)
        for flow, (sender, receiver) in (("out", ends), ("back", ends[::-1])) if self.tunnelled else ():
            # Any further probes are those of another trace, which the receiver may not have traced in full.
            sent = min(self.seen(sender, flow).counts.get("leaves", 0), TUNNEL_PROBES)
            lost = sent - self.seen(receiver, flow).counts.get("arrives", 0)
            if LOSS_MIN <= lost < sent:
                yield sender, receiver, lost, sent

    @property
    def lossy(self) -> bool:
        """Whether any series of small probes showed partial loss. Silence then proves no other fault."""
        pings = self.reply is not None and self.reply.lossy
        return pings or is_heavy_loss(*self.connections_lost or (0, 0)) or any(self.tunnel_losses())

    @property
    def service(self) -> str:
        """The probed port as text for messages, such as "port 80" or "UDP port 53"."""
        return f"{'UDP ' * self.udp}port {self.port}"

    @property
    def options(self) -> tuple[object, ...]:
        """The options of `meshctl trace` that select the probed port."""
        return ("--port", self.port, *["--udp"] * self.udp) if self.port else ()

    def devices(self) -> Iterator[tuple[str, Device]]:
        """Yield each surveyed device that the path uses, with the name of its host or container."""
        unused = () if self.tunnelled or not self.routed else ("underlay", "tunnel", "vxlan")
        for end in {end.host: end for end in (self.source, self.target)}.values():
            for role, device in self.survey(end).devices.items():
                if role not in unused and not role.startswith("interface "):
                    yield end.host_name, device
        for end in (self.source, self.target):
            inside = self.container(end).devices.get("interface")
            if interface := inside or self.survey(end).devices.get(f"interface {end.id}"):
                yield end.name, interface

    @property
    def relay(self) -> str:
        """The name of the host that relays the packets between the two hosts, or ""."""
        return self.of(self.source).relay or self.of(self.target).relay

    @property
    def direct(self) -> bool:
        """Whether the hosts gossip outside the tunnel. Only then are their packets traced there."""
        return self.of(self.source).direct and self.of(self.target).direct

    @property
    def crosses_nat_or_relay(self) -> bool:
        """Whether an encrypted network crosses NAT or a relay, where a smaller MTU is normal."""
        translated = self.of(self.source).translated or self.of(self.target).translated
        return bool(self.wireguard_port) and (translated or not self.direct)

    def ends_with_small_mtu(self) -> list[End]:
        """Between sites, return the ends whose WireGuard device is too small for the network's packets."""
        ends = (self.source, self.target) if self.crosses_nat_or_relay and not self.oversized else ()
        needed = self.mtu + VXLAN_OVERHEAD_V6
        return [end for end in ends if 0 < self.survey(end).device("tunnel").mtu < needed]

    @property
    def tunnelled(self) -> bool:
        """Whether the path runs through an overlay network's tunnel between two hosts."""
        return bool(self.overhead) and bool(self.target.host) and self.source.host != self.target.host
