"""Simulated homes whose hosts try direct paths: kinds of router, the hops between them, and WireGuard's flows.

WireGuard's roaming is not modelled. Each kernel sends where its daemon has last told it to.
"""

import math
from functools import partial

from meshd.core.plan import tunnel
from meshd.model import Address
from tests.sim import nat
from tests.sim.nat import MAPPING_S, MARK, Internet

WIREGUARD = 17947
ROUND_S = 5.0  # how often a daemon begins the attempts that are due
TUNNEL_BYTES = 80  # the headers of IPv4, UDP and WireGuard, and the inner IPv6 header's excess


class Nat:
    """One router. It keeps a flow's source port unless that is taken, and drops unasked packets."""

    def __init__(self, public):
        self.public = public
        self._flows = {}  # (public port, remote address) -> (inner address, when it last had a packet)

    def _live(self, now):
        self._flows = {key: flow for key, flow in self._flows.items() if now - flow[1] < MAPPING_S}
        return self._flows

    def _wanted_port(self, inner, flows):
        return next((port for (port, _), flow in flows.items() if flow[0] == inner), inner.port)

    def outward(self, inner, to, now):
        flows = self._live(now)
        port = next(
            (port for (port, remote), flow in flows.items() if (flow[0], remote) == (inner, to)), None
        )
        if port is None:
            port = self._wanted_port(inner, flows)
            while (port, to) in flows:
                port += 1
        flows[port, to] = inner, now
        return Address(self.public, port)

    def inward(self, source, port, now):
        inner, _ = self._live(now).get((port, source), (None, 0))
        if inner is not None:
            self._flows[port, source] = inner, now
        return inner

    def forget(self):
        self._flows.clear()


class Bare(Nat):
    """It has no firewall of its own, so an unasked packet becomes a flow to the router, and takes the port."""

    def inward(self, source, port, now):
        inner = super().inward(source, port, now)
        self._flows[port, source] = inner, now
        return inner


class Random(Nat):
    """It picks another port for each destination."""

    def _wanted_port(self, inner, flows):
        return 1 + max((port for port, _ in flows), default=40000)


class Cone(Nat):
    """It lets anyone reach a port that is in use."""

    def inward(self, source, port, now):
        flows = self._live(now)
        anyone = next((flow[0] for (each, _), flow in flows.items() if each == port), None)
        return super().inward(source, port, now) or anyone


class Home(nat.Router):
    """A home behind one or more routers in a row, the innermost first."""

    def __init__(self, public, kinds):
        super().__init__(public)
        self.nats = [kind(f"100.64.0.{n}") for n, kind in enumerate(kinds, 1)]
        self.nats[-1].public = public

    def outward(self, host, to, now, port=7947, ttl=64):
        """Return the source address of a packet that leaves the home, or None if it expires inside."""
        source = Address(host.address.host, port)
        for router in self.nats[: ttl - 1]:
            source = router.outward(source, to, now)
        return source if ttl > len(self.nats) else None

    def inward(self, source, to, now):
        if to.host != self.public:
            return None
        for router in reversed(self.nats):
            to = to and router.inward(source, to.port, now)
        return to and self.hosts.get(Address(to.host, 7947))

    def redial(self, public):
        self.public = self.nats[-1].public = public
        self.nats[-1].forget()


class Homes(Internet):
    """``routers`` has each home's kinds of router, and ``hops`` routers lie between two homes."""

    def __init__(self, seed, routers, hops=5, **faults):
        super().__init__(seed, **faults)
        self._kinds = iter(routers)
        self.hops = hops
        self.mtu_between_homes = 1500  # 0 cuts the homes off from each other
        self.line_mtu = {}  # by home
        self.blocks_wireguard = False  # between the homes; the probes still pass
        self.sharing = set()  # the hosts on the encrypted network
        self.distance_s = lambda one, other: 0.02 * (not {one, other} <= self.home_of.keys())  # to the server
        self.punches = []  # (time, source, destination address)

    def home(self):
        self.routers.append(Home(f"203.0.113.{len(self.routers) + 1}", next(self._kinds)))
        return self.routers[-1]

    def boot(self, host, seeds=(0,), facts=None):
        super().boot(host, seeds, facts)
        host.node.set_underlay_mtu(1500, self.now)
        self.at(ROUND_S * self.random.random(), partial(self._round, host, host.node))

    def stop(self, host):
        """Stop a daemon as SIGTERM does."""
        self.announce_restart(host)
        host.node.return_to_relays(self.now)
        self._drain(host)
        self.crash(host)

    def is_direct(self, one, other):
        return other.id in self.kernels[one].punched and one.id in self.kernels[other].punched

    def is_relayed(self, one, other):
        return other.id in self.kernels[one].via and one.id in self.kernels[other].via

    def carries(self, one, other, size=100):
        """Return whether containers' packets, of this size between the hosts, pass in both directions."""
        return self._tunnel_delivers(one, other, size) and self._tunnel_delivers(other, one, size)

    def _host(self, id_):
        return next(host for host in self.hosts if host.id == id_)

    def _outside(self, host, relay):
        return self.home_of[host].outward(host, Address(relay.address.host, WIREGUARD), self.now, WIREGUARD)

    def _round(self, host, node):
        """Do what relays/direct.py does, and send WireGuard's keepalive to the server."""
        if host.node is not node:
            return
        if host in self.home_of:
            self._outside(host, self.hosts[0])
        for peer in node.direct.due_peers(
            lambda peer: {host, self._host(peer)} <= self.sharing, self.now, possible=True
        ):
            relay = self._host(node.routes.relay_of(peer))
            if relay.node is not None and self.linked(host, relay):
                ends = (self._outside(each, relay) for each in (host, self._host(peer)))
                node.begin_direct_attempt(peer, *((at.packed, at.port) for at in ends), self.now)
        self._drain(host)
        self.at(ROUND_S, partial(self._round, host, node))

    def _fits(self, size, *hosts):
        return all(size <= self.line_mtu.get(self.home_of.get(host), math.inf) for host in hosts)

    def _from_wireguard_port(self, source, to, size, ttl=64):
        """Return the host in another home that gets a packet, if any, and the source address that it sees."""
        home = self.home_of[source]
        seen = home.outward(source, to, self.now, WIREGUARD, ttl)
        if ttl <= len(home.nats) + self.hops or size > self.mtu_between_homes:
            return None, None
        host = next(filter(None, (each.inward(seen, to, self.now) for each in self.routers)), None)
        return (
            (host, seen)
            if host and self.passes(source, host) and self._fits(size, source, host)
            else (None, None)
        )

    def _tunnel_delivers(self, source, destination, size):
        kernel = self.kernels[source]
        if destination.id in kernel.punched:
            to = Address.unpack(kernel.seen_at[destination.id], kernel.punched[destination.id])
            size = (
                min(size, source.node.routes.punched[destination.id].mtu) if source.node else size
            )  # in fragments
            return not self.blocks_wireguard and self._from_wireguard_port(source, to, size)[0] is destination
        if destination.id in kernel.via:
            to = Address.unpack(tunnel.address_via_relay(kernel.via[destination.id], destination.id), 7947)
            return super()._through_tunnel(source, to)[0] is destination
        return self.linked(source, destination)

    def _through_tunnel(self, source, to, size=100):
        for host in self.kernels:
            if to.packed == tunnel.address(MARK, host.id):
                own = Address.unpack(tunnel.address(MARK, source.id), 7947)
                return (host, own) if self._tunnel_delivers(source, host, size) else (None, None)
        return super()._through_tunnel(source, to)

    def _send(self, source, datagram, to):
        size = len(datagram) + 28 + TUNNEL_BYTES
        if not to.packed.startswith(tunnel.SITE) or self._through_tunnel(source, to, size)[0]:
            super()._send(source, datagram, to)

    def _drain(self, host):
        super()._drain(host)
        for datagram, to in host.node.take_probes():
            if self._fits(len(datagram) + 28, host):
                self._send(host, datagram, to)
        for datagram, to, ttl in host.node.take_punches():
            self.punches.append((self.now, host, to))
            destination, seen = self._from_wireguard_port(host, to, len(datagram) + 28, ttl)
            if destination is not None and self.random.random() >= self.loss:
                self.tap(host, destination, datagram, seen)
                self.at(self._delay(), partial(self._arrive, destination, datagram, seen))


def build(seed, *routers, homes=(1, 1), share=True, **options):
    """Return the world, its server and each home's hosts, on the relay. They then join an encrypted network."""
    routers = [each if isinstance(each, tuple) else (each,) for each in routers or (Nat, Nat)]
    world, (server,), *hosts = nat.build(seed, 1, homes, Homes, routers=routers, **options)
    world.run(2)
    world.log.clear()
    if share:
        world.sharing.update(world.hosts)
    return world, server, *hosts
