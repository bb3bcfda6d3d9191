"""Follows the probes along a path, finds the leg on which they disappear, and looks for the cause there.

No I/O. Between two hosts, a probe passes these stages (netfilter hooks, see kernel/firewall/packetwatch.py):

    container, port_in, port_out | sent, leaves | arrives, taken | port_in, port_out, container
          sender's bridge          VXLAN packet, on both hosts         receiver's bridge

For each leg of the path, one method yields the possible causes, the most specific first. If a method finds no
cause, it yields a diagnosis step with the state "unknown" that says where the probes were last seen.
outside.py and translated.py add the legs to addresses that are not endpoints.
"""

from collections.abc import Iterable, Iterator
from ipaddress import ip_address, ip_network

from msgspec.structs import replace

from meshd import shell
from meshd.diagnose import causes, ownrules
from meshd.diagnose.causes import NOT_INPUT, NOT_OUTPUT, Place, Traffic
from meshd.diagnose.facts import Device, End, Path, Route, Seen, Step, Survey, Underlay

LOST = "last seen"
"""The name of the diagnosis step that says where the probes disappeared when the cause is unknown."""

DNS_PORT = 53
CLOSED_MIN = 6  # fewer lost datagrams than this do not show that a port is closed
UNDERLAY = "its interface to the other hosts"
TRACE_AGAIN = "try again; if the trace is missing again, check the path MTU and that host's meshd log"
SOURCE_NAT = ("snat", "masquerade")


def first(steps: Iterable[Step]) -> Iterator[Step]:
    """Yield diagnosis steps up to and including the first one that is not ok."""
    for step in steps:
        yield step
        if step.state != "ok":
            return


def follow(path: Path, sender: End, receiver: End, direction: str) -> Iterator[Step]:
    """Follow the packets from one endpoint to another, and yield diagnosis steps up to the first fault.

    ``direction`` is "out" for the probes, or "back" for the replies.
    """
    return first(Journey(path, sender, receiver, direction).between_endpoints())


def follow_loop(path: Path) -> Iterator[Step]:
    """Report the rule that stops a container's probes to its own address. They never leave the container."""
    source, inside = path.source, path.inside.get(path.source.id, Survey())
    place, traffic = Place.of(source), Traffic.between(source.ip, path.target.ip)
    what = f"its own packets to {path.target.ip}"
    yield from causes.link_down(place, inside.devices.get("loopback"), "the loopback interface")
    for seen in (inside.seen[flow] for flow in ("out", "in") if flow in inside.seen):
        yield from causes.dropped(place, seen, what, traffic)
        yield from causes.changed(place, seen, what, traffic)
        if seen.stages and "taken" not in seen.stages:
            yield from causes.legacy(place, inside, what, traffic, "FORWARD")
    if not path.port:
        yield from causes.ignores_pings(place, inside, path.target.ip)


def follow_gossip(path: Path, sender: End, receiver: End, direction: str) -> Iterator[Step]:
    """Follow the gossip datagrams from one host to the other, up to the first fault."""
    traffic = Traffic.udp(path.gossip_port)
    journey = Journey(path, sender, receiver, direction)
    return first(journey.between_hosts(f"gossip_{direction}", traffic, traffic.label, "control"))


def follow_tcp(path: Path, sender: End, receiver: End) -> Iterator[Step]:
    """Name the firewall rules that drop one daemon's TCP connections to the other, or the replies."""
    near, far = Place(sender.host_name), Place(receiver.host_name)
    here, there = (path.underlays.get(end.host, Underlay()).address for end in (sender, receiver))
    what, came = f"TCP connections from {near} to {far}", path.seen(receiver, "control_asked")
    yield from causes.dropped(near, path.seen(sender, "control_out"), what, Traffic.of("to", there))
    yield from causes.banned(far, came, what, "from")
    yield from causes.dropped(far, came, what, Traffic.of("from", here))
    if came.stages and "taken" not in came.stages:
        yield from causes.legacy(far, path.survey(receiver), what, Traffic.of("from", here), *NOT_INPUT)
    yield from causes.dropped(near, path.seen(sender, "control_in"), what, Traffic.of("from", there))


def cut_off(path: Path, end: End, other: End) -> Iterator[Step]:
    """Use the evidence from ``end``'s host to explain why that host cannot reach ``other``'s host."""
    journey, host = Journey(path, end, other, "out"), Place(end.host_name)
    address = path.underlays.get(other.host, Underlay()).address
    what = f"connections between {end.host_name} and {other.host_name}"
    traffic = Traffic.of("from", address)
    yield from causes.dropped(host, path.seen(end, "control_in"), what, traffic)
    traffic = Traffic.of("to", address)
    sent = path.seen(end, "control_out")
    yield from causes.dropped(host, sent, what, traffic)
    yield from causes.source_nat(host, sent, what)
    yield from causes.changed(host, sent, what, traffic)
    yield from causes.rewritten(host, sent, what)
    if "sent" in sent.stages and "leaves" not in sent.stages:
        yield from causes.legacy(host, path.survey(end), what, traffic, *NOT_OUTPUT)
    answers = path.seen(end, "control_in")
    if answers.stages and "taken" not in answers.stages:
        yield from causes.reverse_path(host, path.survey(end), answers, what)
        yield from causes.legacy(host, path.survey(end), what, Traffic.of("from", address), *NOT_INPUT)
    yield from journey.underlay_faults("control", what)


def port_options(path: Path) -> tuple[object, ...]:
    """Return the options of `meshctl trace` that select the path's port."""
    return ("--port", path.port, *["--udp"] * path.udp) if path.port else ()


def trace_there(path: Path, end: End) -> str:
    """Return advice to repeat the trace on ``end``'s host, where meshctl can inspect ``end``'s container."""
    # Name endpoints by id, because replicas share a name. To trace IPv6, the target must be given by address.
    to = path.target.ip if ":" in path.target.ip else path.target.id[:12] or path.target.ip
    port = port_options(path)
    return f"as root on {end.host_name}: {shell.meshctl('trace', path.source.id[:12], to, *port)}"


def look_inside(path: Path, end: End, detail: str) -> Step:
    """Report that the fault is somewhere inside ``end``'s container, and tell the user how to look for it."""
    remedy = f"look at the firewall, routes and neighbour entries in {end.name}"
    if end.id not in path.inside:
        remedy += f"; this command inspects them, {trace_there(path, end)}"
    return Step("container", "wrong", detail, end.host_name, remedy)


class Journey:
    """Follows the packets of one direction, from ``sender`` to ``receiver``."""

    def __init__(self, path: Path, sender: End, receiver: End, direction: str) -> None:
        self.path, self.sender, self.receiver, self.direction = path, sender, receiver, direction
        self.what = f"packets from {sender.name} to {receiver.name}"
        addresses = sender.ip, receiver.ip, *(address for address, _ in path.translated)
        self.traffic = Traffic.between(*addresses) if sender.host else Traffic.of("from", sender.ip)
        self.near, self.far = Place(sender.host_name), Place(receiver.host_name)
        self.here, self.there = path.survey(sender), path.survey(receiver)
        self.left, self.came = (path.seen(end, f"{direction}_bare") for end in (sender, receiver))

    def between_endpoints(self) -> Iterator[Step]:
        """Yield the diagnosis steps for the whole way from the sending container to the receiving one."""
        path = self.path
        yield from self._out_of_container()
        yield from self._dropped_on_host(self.sender, self.left)
        sent = "port_in" in self.left.stages  # the container itself sent probes, not only the daemon
        if sent:
            yield from self._through_bridge(self.sender, self.left)
        if path.tunnelled:
            yield from self._through_tunnel()
            yield from self._dropped_on_host(self.receiver, self.came)
            if path.watched(self.sender) and path.told(self.receiver) and not path.watched(self.receiver):
                yield last_seen(self.near, f"{self.far} delivered no packet trace", TRACE_AGAIN)
            if sent and f"port {self.receiver.id}" in self.there.devices:
                if "port_in" not in self.came.stages:
                    yield from self._out_of_tunnel()
                yield from self._through_bridge(self.receiver, self.came)
        elif not path.routed and path.reply is not None and self.direction == "out":
            yield from self._onto_lan()
        yield from self._into_container()

    def _dropped_on_host(self, end: End, seen: Seen) -> Iterator[Step]:
        """Name the firewall rule that dropped the probes on ``end``'s host.

        An overlapping route sends them to another interface, whose firewall rules may rightly drop them, as
        Docker's do since version 28. The remedy is then the route's.
        """
        overlaps = self.path.of(end).overlaps if "routed" in seen.stages else ()
        for drop in causes.dropped(Place(end.host_name), seen, self.what, self.traffic):
            if overlaps:
                yield replace(
                    overlaps[0], detail=f"{drop.detail}; the likely cause is that {overlaps[0].detail}"
                )
            else:
                yield drop

    def _onto_lan(self) -> Iterator[Step]:
        """Report where macvlan or ipvlan probes were last seen. They bypass the host's IP firewall hooks."""
        path, sender, receiver = self.path, self.sender, self.receiver
        inside = path.inside.get(sender.id)
        # The receiving host can still drop the probes at its NIC's ingress hook.
        yield from causes.dropped(self.far, self.came, self.what, self.traffic)
        if inside is None or receiver.id in path.inside or inside.seen.get("in", Seen()).stages:
            return
        route = inside.routes.get("out")
        unresolved = route is not None and route.neighbour == "failed"
        if not unresolved and "leaves" not in inside.seen.get("out", Seen()).stages:
            return
        detail = f"{self.what} leave {sender.name} for the LAN, and no answer comes back"
        if unresolved:
            detail = f"{sender.name} gets no answer to {Traffic.resolution(sender.ip).label} on the LAN"
        remedy = (
            "check that the switch or hypervisor accepts further MACs on both hosts' ports, and the VLAN; "
            f"to inspect {receiver.name}, {trace_there(path, receiver)}"
        )
        yield last_seen(self.near, detail, remedy)

    # --- containers -----------------------------------------------------------------------------------------
    def _out_of_container(self) -> Iterator[Step]:
        sender, place = self.sender, Place.of(self.sender)
        port = self.here.devices.get(f"port {sender.id}")
        inside = self.path.inside.get(sender.id)
        if inside is not None:
            yield from self._inside_sender(inside)
        if port is None or not self._expected:
            return
        next_hop = self._next_hop_mac()
        if "port_in" in self.left.stages:
            if self.receiver.id and self.left.to_mac not in ("", next_hop) and self._on_link:
                detail = (
                    f"{place} sends its packets for {self.receiver.ip} to the MAC {self.left.to_mac}, "
                    f"not to {self.receiver.name}'s {next_hop}: "
                    "it has a wrong neighbour (ARP) entry or a wrong route"
                )
                yield look_inside(self.path, sender, detail)
            return
        arp = self.path.seen(sender, f"{self.direction}_arp")
        resolution = Traffic.resolution(sender.ip)
        yield from causes.dropped(self.near, arp, f"{resolution.label} of {place}", resolution)
        yield from causes.traffic_control(self.near, [port], f"{place}'s packets")
        route = inside.routes.get("out") if inside is not None else None
        if (route is not None and route.neighbour == "failed") or arp.unresolved:
            yield from self._unresolved(route, arp)
        yield from self._silent_container(port)

    @property
    def _expected(self) -> bool:
        """Whether the sender should have sent anything: probes if it is the source, or else replies."""
        if self.direction == "out":
            return self.path.reply is not None
        return not self.path.udp and "port_out" in self.path.seen(self.sender, "out_bare").stages

    @property
    def _on_link(self) -> bool:
        return bool(self.path.subnet) and ip_address(self.path.target.ip) in ip_network(self.path.subnet)

    def _next_hop_mac(self) -> str:
        if (self._on_link and self.receiver.id) or not self.path.routed:
            return self.receiver.mac
        return self.here.devices.get("bridge", Device("")).mac

    def _inside_sender(self, inside: Survey) -> Iterator[Step]:
        path, place, what = self.path, Place.of(self.sender), self.what
        route, device = inside.routes.get("out"), inside.devices.get("interface")
        out, resolution = inside.seen.get("out", Seen()), Traffic.resolution(self.sender.ip)
        yield from causes.no_route(place, route, path.gateway, device.name if device else "")
        traffic = self.traffic._replace(names=self.direction == "out")
        yield from causes.dropped(place, out, f"its own packets to {self.receiver.name}", traffic)
        if "sent" in out.stages and "leaves" not in out.stages:
            yield from causes.legacy(place, inside, what, traffic, *NOT_OUTPUT)
            yield from causes.conntrack(place, inside)
        if "port_in" in self.left.stages and self.left.to_mac == self._next_hop_mac():
            return
        yield from causes.changed(place, out, what, self.traffic, *SOURCE_NAT)
        yield from causes.rewritten(place, out, what, source=True)
        yield from causes.ipsec(place, inside, what, "Out")
        yield from causes.arp_off(place, device if path.routed else None)
        yield from causes.traffic_control(place, [device], what)
        if route is None:
            return
        if route.neighbour == "failed":
            yield from causes.dropped(place, inside.seen.get("arp", Seen()), resolution.label, resolution)
        usual = route.gateway == path.gateway and device is not None and route.device == device.name
        if device is not None and self._on_link:
            yield from causes.overlapping_subnet(place, route, device, path.subnet, path.network)
        if route.subnet or route.kind == "local":
            yield from causes.misrouted(place, route, to_endpoint=bool(self.receiver.id))
        elif (
            not usual and device is not None and path.gateway and (route.neighbour == "failed" or path.routed)
        ):
            yield self._wrong_gateway(route, device)
        name = "the gateway" if route.gateway else self.receiver.name
        # On a LAN, a learned neighbour entry may rightly differ from the endpoint's MAC, because an ipvlan
        # uses its parent interface's MAC.
        if path.routed or route.neighbour == "permanent":
            yield from causes.wrong_neighbour(place, route, name, self._next_hop_mac())

    def _wrong_gateway(self, route: Route, device: Device) -> Step:
        """Report a route to the outside that does not use the network's gateway."""
        place, gateway = Place.of(self.sender), self.path.gateway
        why = f"not via {self.path.network}'s gateway {gateway}"
        found = causes.wrong_route(place, route, why)
        if route.device != device.name and route.neighbour != "failed" and route.prefix.endswith("/0"):
            return last_seen(place, found.detail, "trace from the container's endpoint on that interface")
        if route.device != device.name and not route.rule and not route.prefix.endswith("/0"):
            # The runtime may have added this route for another network, so override it for one address only.
            way = route.destination, "via", gateway, "dev", device.name
            return place.fault("route", found.detail, "ip", "route", "replace", *way)
        if found.command:
            return found
        return place.fault(
            "route", found.detail, "ip", "route", "replace", "default", "via", gateway, "dev", device.name
        )

    def _unresolved(self, route: Route | None, arp: Seen) -> Iterator[Step]:
        """Explain why the sender gets no answer when it asks for its next hop's MAC."""
        path, place = self.path, Place.of(self.sender)
        hop = self.receiver.ip if self._on_link else path.gateway
        asked = [(route.gateway or route.destination)] if route is not None else arp.unresolved
        if hop not in asked:
            detail = (
                f"{place} sends nothing to {self.receiver.ip}, and asks in vain for the MAC of {asked[0]}: "
                "either it has a wrong route via that address, "
                "or that is other traffic and its firewall drops these packets"
            )
            yield look_inside(self.path, self.sender, detail)
        elif hop == path.gateway:
            everywhere = self.here.settings.get("net.ipv4.conf.all.arp_ignore", 0)
            yield from causes.ignores_arp(self.near, self.here.devices.get("bridge"), everywhere)
            yield from causes.traffic_control(
                self.near, [self.here.devices.get("bridge")], "the gateway's packets"
            )
        elif self.sender.host == self.receiver.host:
            yield from self._unresolved_neighbour()
        remedy = look_inside(path, self.sender, "").remedy if self.sender.id not in path.inside else ""
        yield last_seen(place, f"{place} gets no answer to {Traffic.resolution(hop).label} for {hop}", remedy)

    def _unresolved_neighbour(self) -> Iterator[Step]:
        """Explain why a container on the sender's own bridge does not answer ARP."""
        receiver, devices = self.receiver, self.here.devices
        place, inside = Place.of(receiver), self.path.inside.get(receiver.id, Survey())
        resolution = Traffic.resolution(receiver.ip)
        everywhere = inside.settings.get("net.ipv4.conf.all.arp_ignore", 0)
        yield from causes.ignores_arp(place, devices.get(f"interface {receiver.id}"), everywhere)
        yield from causes.dropped(place, inside.seen.get("arp", Seen()), resolution.label, resolution)
        yield from causes.traffic_control(self.near, [devices.get(f"port {receiver.id}")], self.what)
        yield from causes.traffic_control(place, [inside.devices.get("interface")], self.what)
        yield from causes.no_route(place, inside.routes.get("out"))

    def _silent_container(self, port: Device) -> Iterator[Step]:
        """Report a container that sends no packets, with the likeliest cause that its host can see."""
        path, sender, name = self.path, self.sender, self.sender.name
        device = self.here.devices.get(f"interface {sender.id}", Device(""))
        if port.xdp or device.xdp or port.filters:
            yield last_seen(self.near, f"{self.what} or their answers disappear at {port.name}")
        if self.direction == "out":
            yield last_seen(self.near, f"{self.what} do not leave {name}")
        if device.root_qdisc not in ("", "noqueue") and sender.id not in path.inside:
            suspect = f"its {device.name} has the tc qdisc {device.root_qdisc}, which may drop packets"
        elif path.reply is not None and path.reply.full is False:
            suspect = f"it answers small pings, so a firewall or tc filter in {name} may drop large packets"
        elif path.reply is not None and path.reply.answer == "refused":
            suspect = f"the connection is refused, so probably a rule in {name} rejects port {path.port}"
        elif path.reply is not None and path.reply.other and path.port:
            suspect = (
                f"it answers pings, so probably a firewall in {name} drops TCP port {path.port}, "
                "a NAT rule there diverts it, or the service's backlog is full"
            )
        elif path.reply is not None and path.reply.other:
            suspect = (
                "it answers TCP, so probably it ignores pings (icmp_echo_ignore_all), "
                f"or a firewall in {name} drops ICMP"
            )
        elif path.of(sender).answer in ("answered", "refused"):
            suspect = (
                "it answers its own host, "
                f"so probably a firewall rule or a route in {name} singles out {self.receiver.ip}"
            )
        else:
            suspect = (
                f"a firewall, tc filter or IPsec policy in {name} may drop them or their answers, "
                f"or {name} may have no route back"
            )
        detail = f"packets from {self.receiver.name} reach {name}, but {name} sends no answer: {suspect}"
        yield look_inside(self.path, sender, detail)

    def _into_container(self) -> Iterator[Step]:
        path, receiver, what = self.path, self.receiver, self.what
        place, inside = Place.of(receiver), path.inside.get(receiver.id)
        answered = "port_in" in path.seen(receiver, "back_bare").stages and self.direction == "out"
        port = self.there.devices.get(f"port {receiver.id}")
        if "port_out" in self.came.stages and not answered:
            yield from causes.traffic_control(self.far, [port], what)
        if inside is None:
            return
        seen = inside.seen.get("in", Seen())
        traffic = self.traffic._replace(names=self.direction == "back")
        yield from causes.dropped(place, seen, what, traffic)
        # If the source container is on another host, this host probed the target in its place. The replies to
        # those probes are visible only inside the target container.
        answered |= path.reply is None and "leaves" in inside.seen.get("out", Seen()).stages
        # If the container replied, it received the probes. But if the reply was a refusal, keep looking: a
        # firewall or NAT rule in the container may have sent it.
        if answered and (path.reply or path.of(receiver)).answer != "refused":
            return
        yield from causes.changed(place, seen, what, traffic)
        yield from causes.rewritten(place, seen, what)
        if "arrives" in seen.stages and "taken" not in seen.stages:
            if "TcpExtIPReversePathFilter" in inside.counters:
                yield from causes.no_route(place, inside.routes.get("out"))
                yield from causes.misrouted(place, inside.routes.get("out"))
            elif (back := inside.routes.get("out")) is not None and back.kind == "local":
                # The receiver has the sender's address too, and the kernel drops packets from a local
                # address.
                yield from causes.misrouted(place, back, to_endpoint=bool(self.sender.id))
            yield from causes.reverse_path(place, inside, seen, what)
            yield from causes.legacy(place, inside, what, traffic, *NOT_INPUT)
        if "port_out" in self.came.stages and "arrives" not in seen.stages:
            yield from causes.traffic_control(place, [inside.devices.get("interface")], what)
        yield from causes.ipsec(place, inside, what, "In")
        if self.direction == "back":
            return
        if not path.port:
            yield from causes.ignores_pings(place, inside, receiver.ip)
        if path.port and "TcpExtListenOverflows" in inside.counters:
            detail = f"the service on port {path.port} of {place} accepts no connections: its backlog is full"
            yield place.fault("port", detail, hint="restart the service")

    # --- bridges --------------------------------------------------------------------------------------------
    def _through_bridge(self, end: End, seen: Seen) -> Iterator[Step]:
        """Explain probes that entered the bridge on ``end``'s host and did not leave it."""
        place, survey = Place(end.host_name), self.path.survey(end)
        if "port_in" not in seen.stages or not self._on_link:
            return
        if "port_out" in seen.stages:
            return
        yield from causes.changed(place, seen, self.what, self.traffic, *SOURCE_NAT)
        if "arrives" in seen.stages:  # br_netfilter shows bridged packets to the IP firewall
            yield from causes.legacy(place, survey, self.what, self.traffic, "INPUT", "OUTPUT")
            yield from causes.conntrack(place, survey)
            if "routed" not in seen.stages:  # a service backend's traffic is routed, so it needs forwarding
                yield from not_forwarding(place, survey, survey.devices.get("bridge"), end, self.what)
        yield last_seen(place, f"{self.what} enter the bridge on {place} and do not leave it")

    # --- between hosts --------------------------------------------------------------------------------------
    def _through_tunnel(self) -> Iterator[Step]:
        path, flow = self.path, self.direction
        vxlan = Traffic.udp(path.vxlan_port)
        seen = path.seen(self.sender, flow)
        yield from causes.dropped(self.near, seen, self.what, vxlan)
        if "leaves" not in seen.stages:
            yield from causes.link_down(self.near, self.here.devices.get("underlay"), UNDERLAY)
        if not seen.stages and "vxlan" in self.here.devices:
            yield from causes.traffic_control(self.near, [self.here.devices.get("vxlan")], self.what)
            yield from causes.no_route(
                self.near, None if path.wireguard_port else self.here.routes.get("tunnel")
            )
            yield from causes.ipsec(self.near, self.here, vxlan.label, "Out")
        if path.wireguard_port:
            sealed = Traffic.udp(path.wireguard_port)
            yield from self.between_hosts(f"sealed_{flow}", sealed, sealed.label, "tunnel")
        yield from self.between_hosts(flow, vxlan, self.what, "" if path.wireguard_port else "tunnel")

    def between_hosts(self, flow: str, traffic: Traffic, what: str, route: str) -> Iterator[Step]:
        """Follow UDP packets from the sender's host to the receiver's host.

        ``flow`` names the group of traced packets. ``route`` is the key of their route in Survey.routes, or
        "" if their route was not looked up.
        """
        path, near, far, port = self.path, self.near, self.far, traffic.label
        left, came = path.seen(self.sender, flow), path.seen(self.receiver, flow)
        yield from causes.banned(near, left, what, "to", self.here.legacy)
        yield from causes.dropped(near, left, what, traffic)
        if not came.stages or "port_in" in self.left.stages - self.came.stages:
            yield from causes.changed(near, left, what, traffic)
            yield from causes.rewritten(near, left, what)
        if "sent" in left.stages and "leaves" not in left.stages:
            yield from causes.legacy(near, self.here, port, traffic, *NOT_OUTPUT)
            yield from causes.conntrack(near, self.here)
            yield from causes.ipsec(near, self.here, port, "Out")
            yield from causes.no_route(near, self.here.routes.get(route))
            yield last_seen(
                near, f"{port} disappears in the output path of {near}, where no nftables rule drops it"
            )
        if "taken" not in came.stages:
            yield from causes.source_nat(near, left, what)
        if ownrules.OWN_TABLE.search(came.dropped):
            yield from self._strange_source(left, came, traffic)
        yield from causes.banned(far, came, what, "from", self.there.legacy)
        yield from causes.dropped(far, came, what, traffic)
        yield from causes.changed(far, came, what, traffic)
        if "port_in" not in self.came.stages and not flow.startswith("gossip"):
            yield from causes.rewritten(far, came, what)
        if "taken" in came.stages:
            yield Step(port, "ok", f"{port} from {near} to {far} passes", far.host)
        elif came.stages:
            yield from causes.reverse_path(far, self.there, came, f"{port} packets from {near}")
            yield from causes.legacy(far, self.there, port, traffic, *NOT_INPUT)
            yield from causes.conntrack(far, self.there)
            yield last_seen(
                far,
                f"{port} arrives at {far} and disappears in its input path, where no nftables rule drops it",
            )
        elif not left.stages:
            yield from causes.link_down(near, self.here.devices.get("underlay"), UNDERLAY)
            yield from causes.no_route(near, self.here.routes.get(route))
        elif route:
            if path.watched(self.receiver) or not path.told(self.receiver):
                yield from self.underlay_faults(route, port)
            if path.watched(self.receiver):
                yield from self._lost_between(traffic, left.counts.get("leaves", 0))
        elif path.watched(self.receiver):
            yield from causes.traffic_control(near, [self.here.devices.get("tunnel")], what)
            detail = f"{what} enter the WireGuard tunnel on {near} and do not come out of it on {far}"
            yield last_seen(near, detail, "on both hosts, check the tunnel's peers and handshakes: wg show")

    def _strange_source(self, left: Seen, came: Seen, traffic: Traffic) -> Iterator[Step]:
        """Report NAT that makes tunnel packets arrive from an address which is not the sending host's."""
        near, far, port = self.near, self.far, traffic.label
        if "leaves" not in left.headers or "arrives" not in came.headers:
            return
        own, source = left.headers["leaves"][0], came.headers["arrives"][0]
        if source == own:
            return
        detail = (
            f"{port} from {near} arrives at {far} from {source} instead of {own}, so {far} drops it: "
            "NAT between the hosts changes the source address"
        )
        yield Step("nat", "wrong", detail, "", f"exempt {port} between the hosts from NAT")

    def underlay_faults(self, traffic: str, what: str) -> Iterator[Step]:
        """Look on the sending host for the reason why its packets do not reach the other host."""
        path, near = self.path, self.near
        route, control = self.here.routes.get(traffic), self.here.routes.get("control")
        device = self.here.devices.get("underlay")
        yield from causes.link_down(near, device, UNDERLAY)
        yield from causes.no_carrier(near, device)
        yield from causes.no_route(near, route)
        if route is None or control is None:
            return
        # The route is not at fault if the daemons' own TCP connection works over it.
        connected = path.told(self.receiver) and not path.relayed
        if connected and (route.device, route.gateway) == (control.device, control.gateway):
            yield from causes.traffic_control(near, [device], what)
            return
        # Blame the route only if there is further evidence against it. A route via a gateway on the usual
        # interface may be intentional, and the other host may simply be switched off.
        elsewhere = route.kind == "local" or (device is not None and route.device != device.name)
        if route.neighbour == "failed" or elsewhere or path.told(self.receiver):
            yield from causes.misrouted(near, route)
        if connected:
            yield causes.wrong_route(
                near, route, f"while other packets take {control.device}, and they do not arrive"
            )
        yield from causes.traffic_control(near, [device], what)
        if route.neighbour == "failed":
            resolution = Traffic.resolution(route.destination)
            yield from causes.dropped(near, path.seen(self.sender, "host_arp"), resolution.label, resolution)
        if not route.gateway:
            yield from causes.arp_off(near, device if device and device.name == route.device else None)
            yield from self._wrong_machine(route)

    def _wrong_machine(self, route: Route) -> Iterator[Step]:
        """Report that the neighbour entry for the other host's address has another machine's MAC."""
        near, far, seen_mac = self.near, self.far, route.neighbour_mac
        surveyed = self.there.devices.get("underlay")
        mac = surveyed.mac if surveyed else self.path.underlays.get(self.receiver.host, Underlay()).mac
        if not mac or seen_mac in ("", mac):
            return
        detail = f"{near} sends packets for {route.destination} to the MAC {seen_mac}, but {far} has {mac}"
        if route.neighbour == "permanent":
            detail += (
                ": a permanent neighbour (ARP) entry is wrong, or leads to another machine with that address"
            )
            yield near.fault(
                "neighbour", detail, "ip", "neigh", "del", route.destination, "dev", route.device
            )
            return
        remedy = f"give the machine with the MAC {seen_mac} another address"
        if surveyed or "taken" in self.path.seen(self.sender, f"gossip_{_OTHER[self.direction]}").stages:
            detail += (
                ": probably another machine uses the same address; a stale entry or proxy ARP looks alike"
            )
            yield Step("neighbour", "wrong", detail, near.host, remedy)
        else:  # the MACs can also differ because of a bond, a bridge or proxy ARP
            detail += f": another machine may use the same address, or else no daemon answers on {far}"
            yield Step(
                "neighbour",
                "wrong",
                detail,
                near.host,
                f"check with `ip link` on {far}; if it lacks that MAC, {remedy}",
            )

    def _lost_between(self, traffic: Traffic, sent: int) -> Iterator[Step]:
        """Explain ``sent`` packets (0 if not counted) that left one host and did not reach the other."""
        near, far, port = self.near, self.far, traffic.label
        device, route = self.there.devices.get("underlay"), self.here.routes.get("tunnel")
        yield from causes.traffic_control(far, [device], port)
        if route is not None and route.neighbour == "failed":
            resolution = Traffic.resolution(route.destination)
            everywhere = self.there.settings.get("net.ipv4.conf.all.arp_ignore", 0)
            yield from causes.ignores_arp(far, device, everywhere)
            yield from causes.dropped(
                far, self.path.seen(self.receiver, "host_arp"), resolution.label, resolution
            )
        detail = f"{port} from {near} to {far} is lost on the way"
        vxlan = port == Traffic.udp(self.path.vxlan_port).label
        any_source = " (VXLAN uses any source port, so match only the destination port)" * vxlan
        remedy = (
            f"open {port} in the firewalls between the two hosts, in both directions{any_source}; "
            "a firewall is probably the cause, but NAT or a router's wrong route looks the same"
        )
        if self.path.lossy:
            yield last_seen(near, detail)
            return
        if 0 < sent < CLOSED_MIN:
            detail += f" (only {sent} sent, so either the port is closed or the network loses packets)"
        if suspects := causes.suspects([(near, self.here.devices.get("underlay")), (far, device)]):
            detail += f", or dropped or diverted by {' or '.join(suspects)}"
            remedy = f"check {' and '.join(suspects)}; otherwise {remedy}"
        if self.path.relayed:
            detail += ", and the daemons reach each other only through a third host"
            remedy = f"repair the network between {near} and {far}"
        yield Step(port, "wrong", detail, "", remedy)

    def _out_of_tunnel(self) -> Iterator[Step]:
        """Explain why the container's probes do not come out of the receiver's VXLAN device."""
        far, what = self.far, self.what
        yield from causes.changed(self.near, self.left, what, self.traffic, *SOURCE_NAT)
        yield from causes.traffic_control(self.near, [self.here.devices.get("vxlan")], what)
        yield from causes.traffic_control(far, [self.there.devices.get("vxlan")], what)
        yield from causes.ipsec(far, self.there, what, "In")
        path, flow = self.path, f"{self.direction}_container"
        left, came = path.seen(self.sender, flow), path.seen(self.receiver, flow)
        if (
            "leaves" in left.stages
            and not came.stages
            and "arrives" in path.seen(self.receiver, self.direction).stages
        ):
            large = path.reply is not None and path.reply.full is False
            detail = (
                f"{what} leave {self.near} in the tunnel and do not arrive at {far}, "
                "although small UDP probes do: something between the hosts drops tunnel packets "
                f"by their {'size' if large else 'content'}"
            )
            uplinks = [
                (self.near, self.here.devices.get("underlay")),
                (far, self.there.devices.get("underlay")),
            ]
            if not causes.suspects(uplinks):
                yield Step(
                    "tunnel", "wrong", detail, "", "check the MTU and the firewalls between the two hosts"
                )
        yield last_seen(far, f"{what} enter the tunnel on {self.near} and do not come out of it on {far}")

    def _to_container(self, end: End, route: Route | None) -> Iterator[Step]:
        path = self.path
        bridge = path.survey(end).devices.get("bridge")
        return causes.past_bridge(Place(end.host_name), route, bridge, path.subnet, path.network)


_OTHER = {"out": "back", "back": "out"}


def not_forwarding(host: Place, survey: Survey, device: Device | None, end: End, what: str) -> Iterator[Step]:
    """Report that IP forwarding is off on the host, or for the device on which the packets arrive."""
    if survey.enable_forwarding:
        setting = "net.ipv6.conf.all.forwarding" if ":" in end.ip else "net.ipv4.ip_forward"
        detail = f"{host} does not forward {what}: {setting} is 0"
        yield host.fault_line("forwarding", detail, survey.enable_forwarding)
    elif device is not None and not device.forwarding and ":" not in end.ip:
        setting = f"net/ipv4/conf/{device.name}/forwarding"
        detail = f"{host} does not forward {what}: {setting} is 0"
        yield host.fault("forwarding", detail, "sysctl", "-w", f"{setting}=1")


def last_seen(place: Place, detail: str, remedy: str = "") -> Step:
    """Return the diagnosis step for probes that disappeared in ``place`` for an unknown reason."""
    return Step(LOST, "unknown", detail, place.host, remedy)
