"""Follows probes to an address that is not an endpoint's, and the replies. No I/O; see journey.py."""

import itertools
from collections.abc import Iterator

from meshd import shell
from meshd.diagnose import causes, ownrules
from meshd.diagnose.causes import Place, Traffic
from meshd.diagnose.facts import Device, End, Path, Route, Seen, Step, Survey, Underlay
from meshd.diagnose.journey import UNDERLAY, Journey, first, last_seen, not_forwarding


def follow_outside(path: Path) -> Iterator[Step]:
    """Follow probes to a non-endpoint address and the replies, and yield steps up to the first fault."""
    there, back = (
        _Outside(path, path.source, path.target, "out"),
        _Outside(path, path.target, path.source, "back"),
    )
    return first(itertools.chain(there.to_outside(), back.from_outside()))


class _Outside(Journey):
    """Follows packets that the container's host routes to or from the outside."""

    def to_outside(self) -> Iterator[Step]:
        """Follow the probes through the host, which routes them."""
        near, seen, what, survey = self.near, self.left, self.what, self.here
        yield from self._out_of_container()
        route = survey.routes.get("out")
        forwarded = route is None or route.kind != "local"
        if forwarded and self.path.routed:  # the host does not route the packets of a macvlan or ipvlan
            yield from not_forwarding(near, survey, survey.devices.get("bridge"), self.sender, what)
            if route is not None and route.kind == "none":
                yield from causes.link_down(near, survey.devices.get("underlay"), UNDERLAY)
            yield from causes.no_route(near, route)
        if seen.change == "notrack" and ownrules.OWN_TABLE.search(seen.dropped):
            # Blame the notrack rule: meshd drops untracked packets because it cannot masquerade them.
            yield from causes.changed(near, seen, what, self.traffic, "notrack")
        yield from causes.dropped(near, seen, what, self.traffic)
        own = self.path.underlays.get(self.sender.host, Underlay()).address
        if not self.path.routed and self.receiver.ip == own and self.path.reply is not None:
            detail = (
                f"the kernel passes no packets between a macvlan or ipvlan and its parent interface on {near}"
            )
            yield last_seen(
                near, detail, "create the network with --host-access, and use the host's address on it"
            )
        if not seen.stages or not (self.path.routed or seen.stages - {"port_in", "port_out"}):
            return
        if not seen.stages & {"leaves", "taken"}:
            yield from self._not_routed(self.sender, seen)
        if not self.path.seen(self.sender, "back_bare").stages and self.path.reply is not None:
            yield from self._unanswered(route)
        yield Step("outside", "ok", f"{what} {'leave' if forwarded else 'reach'} {near}", near.host)

    def _not_routed(self, end: End, seen: Seen) -> Iterator[Step]:
        """Explain why a host does not pass on packets that it has received."""
        host, survey, what = Place(end.host_name), self.path.survey(end), self.what
        yield from causes.changed(host, seen, what, self.traffic)
        yield from causes.reverse_path(host, survey, seen, what)
        inside = self.path.inside.get(self.sender.id, Survey())
        if inside.settings.get("net.ipv4.ip_default_ttl") == 1 and ":" not in end.ip:
            detail = f"{self.sender.name} sends packets with a TTL of 1, which expire at its gateway"
            yield Place.of(self.sender).fault("setting", detail, "sysctl", "-w", "net.ipv4.ip_default_ttl=64")
        if ":" in end.ip and inside.devices.get("interface", Device("")).hop_limit == 1:
            detail = f"{self.sender.name} sends packets with a hop limit of 1, which expire at its gateway"
            setting = f"net/ipv6/conf/{inside.devices['interface'].name}/hop_limit=64"
            yield Place.of(self.sender).fault("setting", detail, "sysctl", "-w", setting)
        yield from causes.legacy(host, survey, what, self.traffic, "OUTPUT")
        yield from causes.conntrack(host, survey)
        yield from causes.ipsec(host, survey, what, "")
        yield from causes.traffic_control(host, [survey.devices.get("bridge")], what)
        yield last_seen(host, f"{host} receives {what} and does not forward them")

    def _unanswered(self, route: Route | None) -> Iterator[Step]:
        """Explain why no answer comes back to the host, although the probes passed its firewall."""
        near, what, target, uplink = self.near, self.what, self.receiver.ip, self.here.devices.get("uplink")
        yield from causes.changed(near, self.left, what, self.traffic, "notrack")
        if route is None:
            return
        if route.kind == "local":
            if not self.path.port:
                yield from causes.ignores_pings(near, self.here, target)
            return
        yield from causes.captured_locally(near, route, uplink, self.here.devices.get("underlay"))
        yield from causes.no_carrier(near, uplink, route)
        yield from causes.traffic_control(near, [uplink], what)
        yield from causes.misrouted(near, route)
        if route.neighbour == "failed":
            detail = f"{target} does not answer {Traffic.resolution(target).label} on {near}'s {route.device}"
            detail += (
                ": no machine has the address, that machine is off, or the LAN does not pass the request"
            )
            remedy = "check the address, and start or connect that machine"
            yield Step("neighbour", "wrong", detail, near.host, remedy)
        if self.path.reply is not None and self.path.reply.answer == "refused":
            return
        yield from causes.stale_source_nat(near, self.here, self.left, what, self.path.subnet)
        way = causes.way(route)
        if route.neighbour == "permanent":
            way += (
                f" to {route.neighbour_mac}, the MAC in a permanent neighbour (ARP) entry that may be wrong"
            )
        if "leaves" in self.left.headers:
            way += f" from the address {self.left.headers['leaves'][0]}"
        if self.left.changed:
            way += f" ({self.left.changed})"
        detail = f"{what} leave {near} {way}, and no answer comes back"
        yield last_seen(
            near, detail, f"look beyond {near}, starting there with: {shell.command('ping', '-c', 3, target)}"
        )

    def from_outside(self) -> Iterator[Step]:
        """Follow the replies from outside the cluster through the host to the container."""
        host, survey, seen, what = self.far, self.there, self.came, self.what
        route, out = survey.routes.get("back"), survey.routes.get("out")
        if out is not None and out.kind != "local":
            yield from not_forwarding(host, survey, survey.devices.get("uplink"), self.receiver, what)
        yield from self._to_container(self.receiver, route)
        yield from causes.dropped(host, seen, what, self.traffic)
        if "arrives" in seen.stages and "leaves" not in seen.stages and self.path.routed:
            yield from self._not_routed(self.receiver, seen)
        if route is not None:
            yield from causes.wrong_neighbour(host, route, self.receiver.name, self.receiver.mac)
        if "leaves" in seen.stages and "port_out" not in seen.stages:
            yield from causes.traffic_control(host, [survey.devices.get("bridge")], what)
            everywhere = self.path.inside.get(self.receiver.id, Survey()).settings.get(
                "net.ipv4.conf.all.arp_ignore", 0
            )
            interface = survey.devices.get(f"interface {self.receiver.id}")
            yield from causes.ignores_arp(Place.of(self.receiver), interface, everywhere)
        yield from self._into_container()
