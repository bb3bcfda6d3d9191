"""Follows probes to a service or a DNS resolver, which the host DNATs. No I/O; see journey.py."""

from collections.abc import Iterator
from ipaddress import ip_address

from meshd.diagnose import causes
from meshd.diagnose.causes import NOT_INPUT, NOT_OUTPUT, Place, Traffic
from meshd.diagnose.facts import Path, Seen, Step, Survey
from meshd.diagnose.journey import DNS_PORT, Journey, first, not_forwarding


def follow_translated(path: Path) -> Iterator[Step]:
    """Follow probes to a service or meshd's name server, which the host DNATs, up to the first fault."""
    return first(_Translated(path, path.source, path.target, "out").to_translated())


class _Translated(Journey):
    """Follows packets whose destination the container's host translates."""

    def to_translated(self) -> Iterator[Step]:
        """Look for faults in the source container and on its host, for probes that the host DNATs."""
        path, host, what, traffic, seen = self.path, self.near, self.what, self.traffic, self.left
        place, inside = Place.of(self.sender), path.inside.get(self.sender.id, Survey())
        out, device = inside.seen.get("out", Seen()), inside.devices.get("interface")
        own = traffic._replace(names=not path.udp)  # for the container's own firewall
        answers = f"the answers from {self.receiver.name} to {self.sender.name}"
        yield from causes.no_route(
            place, inside.routes.get("out"), path.gateway, device.name if device else ""
        )
        yield from causes.dropped(place, out, f"its own packets to {self.receiver.name}", own)
        if not seen.stages:
            yield from causes.changed(place, out, what, traffic)
            yield from causes.rewritten(place, out, what)
            yield from causes.legacy(place, inside, what, own, *NOT_OUTPUT)
            # A route via the network's gateway is right, even if the gateway does not answer.
            if (route := inside.routes.get("out")) and (not route.gateway or route.gateway != path.gateway):
                yield from causes.misrouted(place, route)
            yield from causes.traffic_control(place, [device], what)
        yield from causes.changed(host, seen, what, traffic, "notrack")
        yield from causes.dropped(host, seen, what, traffic)
        if "arrives" in seen.stages and not seen.stages & {"leaves", "taken"}:
            if not path.udp:  # UDP probes here are DNS queries, which the host answers and never forwards
                yield from not_forwarding(host, self.here, self.here.devices.get("bridge"), self.sender, what)
            yield from causes.legacy(host, self.here, what, traffic, "OUTPUT")
            yield from causes.conntrack(host, self.here)
        back, came = path.seen(self.sender, "back_bare"), inside.seen.get("in", Seen())
        yield from causes.dropped(host, back, answers, traffic)
        yield from causes.dropped(place, came, answers, own)
        if back.stages and "leaves" not in back.stages:
            yield from causes.legacy(host, self.here, answers, traffic, "INPUT")
        if came.stages and "taken" not in came.stages:
            yield from causes.legacy(place, inside, answers, own, *NOT_INPUT)
        if seen.stages and not came.stages:
            yield from self._to_container(self.sender, self.here.routes.get(f"to {self.sender.id}"))
        if "taken" in seen.stages:
            yield from self._relayed()

    def _relayed(self) -> Iterator[Step]:
        """Follow the DNS queries that the host relays to its own resolvers."""
        host, survey, what = self.near, self.here, "the queries that meshd relays"
        left, came = (self.path.seen(self.sender, flow) for flow in ("relay_out", "relay_back"))
        # If the container addressed the upstream resolver directly, the resolver's answers were traced as
        # replies to the container's probes (the group "back_bare").
        if not came.stages and "arrives" in (back := self.path.seen(self.sender, "back_bare")).stages:
            came = back
        queries, answers = Traffic.udp(DNS_PORT), Traffic("DNS answers", "udp sport 53", "-p udp --sport 53")
        route = survey.routes.get("relay")
        if not came.stages:
            yield from causes.no_route(host, route)
        if "sent" not in left.stages:
            return
        yield from causes.dropped(host, left, what, queries)
        yield from causes.dropped(host, came, f"the answers to {what}", answers)
        if "leaves" not in left.stages:
            yield from causes.legacy(host, survey, what, queries, *NOT_OUTPUT)
        elif came.stages and "taken" not in came.stages:
            yield from causes.legacy(host, survey, f"the answers to {what}", answers, *NOT_INPUT)
        elif not came.stages and "leaves" in left.headers:
            yield from causes.changed(host, left, what, queries)
            yield from causes.source_nat(host, left, what)
            server = left.headers["leaves"][1]
            detail = f"{host} relays the queries to the resolver {server}, and no answer comes back: "
            detail += "that resolver is down, or gets no answer from its own upstream servers"
            if not ip_address(server).is_loopback:
                yield from causes.misrouted(host, route if route and route.kind != "local" else None)
                detail += f", or the network beyond {host} blocks UDP 53"
            # Editing the host's resolv.conf would not help, because a running container keeps its resolvers.
            remedy = f"repair {server}, or list others as [dns] upstream on {host} and restart meshd"
            yield Step("resolver", "wrong", detail, host.host, remedy)
