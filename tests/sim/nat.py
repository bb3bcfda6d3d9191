"""A simulated cluster with NAT routers, and with the part of each kernel that relays inside the tunnel."""

import itertools
import math

import msgspec

from meshd.config import RESTART_MAX_S
from meshd.core.plan import names, tunnel
from meshd.core.plan.topology import NatTopology
from meshd.model import Address
from tests.sim.world import CLUSTER, World

TARGET_S = 30  # traffic must resume this soon after a fault
MAPPING_S = 30.0  # how long a router remembers an idle UDP flow
MARK = names.cluster_alias_mark(CLUSTER)


class Router:
    """A home router. It forwards no port, and gives each flow another source port."""

    def __init__(self, public):
        self.public = public
        self.online = True  # whether its uplink works
        self.hosts = {}  # by private address
        self._ports = {}  # (host, destination) -> public port
        self._flows = {}  # (public port, destination) -> (host, when it last sent)

    def outward(self, host, to, now):
        """Return the source address of a datagram that leaves the home."""
        port = self._ports.setdefault((host, to), 40000 + len(self._ports))
        self._flows[port, to] = host, now
        return Address(self.public, port)

    def inward(self, source, to, now):
        """Return the host that gets a datagram from outside, if any."""
        host, sent = self._flows.get((to.port, source), (None, -math.inf))
        return host if to.host == self.public and now - sent < MAPPING_S else None

    def redial(self, public):
        self.public = public
        self._flows.clear()


class Internet(World):
    """Servers with public addresses, and homes that all use 192.168.1.0/24."""

    def __init__(self, seed, **faults):
        super().__init__(seed, **faults)
        self.routers = []
        self.home_of = {}
        self.kernels = {}  # each host's topology, which stays in force while its daemon is down
        self.without_wireguard = set()
        self.no_relay = set()  # the hosts with `relay = false`
        self.distance_s = lambda one, other: 0.0  # the extra round-trip time between two hosts
        self.tap = lambda source, destination, datagram, seen: None  # sees each datagram that is delivered

    def home(self):
        self.routers.append(Router(f"203.0.113.{len(self.routers) + 1}"))
        return self.routers[-1]

    def add_at(self, router, seeds=(0,)):
        """Add a host to a home."""
        host = self.add(seeds=seeds)
        del self._by_address[host.address]
        host.address = Address(f"192.168.1.{len(router.hosts) + 2}", 7947)
        router.hosts[host.address], self.home_of[host] = host, router
        return host

    def facts(self, host):
        facts = msgspec.structs.replace(super().facts(host), no_relay=host in self.no_relay)
        return facts if host.released else msgspec.structs.replace(facts, features=(*facts.features, "nat"))

    def boot(self, host, seeds=(0,), facts=None):
        super().boot(host, seeds, facts)
        host.node.set_tunnel(host not in self.without_wireguard, self.now)
        self._drain(host)

    def cut(self, one, other):
        self.block(one, other)
        self.block(other, one)

    def repair(self, one, other):
        self._blocked -= {(one.id, other.id), (other.id, one.id)}

    def offer_relay(self, host, *, offered):
        (self.no_relay.discard if offered else self.no_relay.add)(host)
        host.node.offer_relay(offered, self.now)
        self._drain(host)

    def announce_restart(self, host):
        host.node.restarting(self.now, RESTART_MAX_S)
        self._drain(host)

    def power_off(self, host):
        self.crash(host)
        del self.kernels[host]

    def reach(self, host, peer):
        return host.node.routes.reach(peer.id)

    def _drain(self, host):
        self.kernels[host] = host.node.routes.topology
        super()._drain(host)

    # --- the underlay ---------------------------------------------------------------------------------------
    def passes(self, source, destination):
        one, other = self.home_of.get(source), self.home_of.get(destination)
        online = one is other or all(home.online for home in (one, other) if home is not None)
        return online and super().passes(source, destination)

    def arrives(self, source, to, destination):
        """Return whether a datagram to this address would reach ``destination``. Opens no NAT mapping."""
        if to.packed.startswith(tunnel.SITE):
            return self._through_tunnel(source, to)[0] is destination
        home = self.home_of.get(destination)
        if home is None or home is self.home_of.get(source):
            return to == destination.address and self.passes(source, destination)
        return home.inward(source.address, to, self.now) is destination and self.passes(source, destination)

    def _deliver(self, source, to):
        """Return the host that gets a datagram, if any, and the source address that it sees."""
        home, seen = self.home_of.get(source), source.address
        if home is not None and to.host.startswith("192.168."):
            return home.hosts.get(to), seen
        if home is not None:
            seen = home.outward(source, to, self.now)
        inside = (router.inward(seen, to, self.now) for router in self.routers)
        return self._by_address.get(to) or next(filter(None, inside), None), seen

    def linked(self, one, other):
        """Whether the tunnel can connect two hosts directly."""
        homes = {self.home_of.get(one), self.home_of.get(other)} - {None}
        up = {one, other} <= self.kernels.keys() - self.without_wireguard
        return up and len(homes) < 2 and self.passes(one, other) and self.passes(other, one)

    def _through_tunnel(self, source, to):
        """Return the host that has a tunnel address, if ``source`` reaches it, and the source's address."""
        for host in self.hosts:
            if to.packed == tunnel.address(MARK, host.id) and self.linked(source, host):
                return host, None
            for relay in self.hosts:
                if to.packed == tunnel.address_via_relay(relay.id, host.id):
                    three = (self.kernels.get(each, NatTopology()) for each in (source, relay, host))
                    ready = all(relay.id in each.relays for each in three)
                    if ready and self.linked(source, relay) and self.linked(relay, host):
                        return host, Address.unpack(tunnel.address_via_relay(relay.id, source.id), 7947)
        return None, None

    def _send(self, source, datagram, to):
        self.carried["datagrams"] += 1
        self.carried["bytes"] += len(datagram) + 28
        tunnelled = to.packed.startswith(tunnel.SITE)
        destination, seen = (self._through_tunnel if tunnelled else self._deliver)(source, to)
        if destination is None or not (tunnelled or self.passes(source, destination)):
            return
        self.tap(source, destination, datagram, seen)
        relay = [
            host for host in self.hosts if to.packed == tunnel.address_via_relay(host.id, destination.id)
        ]
        way_s = sum(self.distance_s(*leg) for leg in itertools.pairwise([source, *relay, destination])) / 2
        if self.random.random() >= self.loss:
            self.at(self._delay() + way_s, lambda: self._arrive(destination, datagram, seen))

    # --- streams --------------------------------------------------------------------------------------------
    def _called(self, host, wanted):
        to = host.node.routes.stream_address(wanted.peer, wanted.address)
        if to.packed.startswith(tunnel.SITE):
            return self._through_tunnel(host, to)[0]
        home = self.home_of.get(host)
        other = self._by_address.get(to) or (home.hosts.get(to) if home is not None else None)
        return (
            other
            if other is not None and other.id == wanted.peer and super()._connects(host, other)
            else None
        )

    def _stream_probe(self, host, wanted):
        probe, node = super()._stream_probe, host.node
        (peer,) = (each for each in self.hosts if each.id == wanted.peer)
        self.at(3 * self.distance_s(host, peer), lambda: host.node is node and probe(host, wanted))

    def _connects(self, host, other):
        return True  # ``_called`` has decided that


def build(seed, servers=1, homes=(2, 1), kind=Internet, **faults):
    """Return the world, the servers and the hosts of each home. They join one after the other."""
    world = kind(seed, latency_s=0.02, **faults)
    found = [[world.add() for _ in range(servers)]]
    for count in homes:
        router = world.home()
        found.append([])
        for _ in range(count):
            world.run(2 + world.random.random())
            found[-1].append(world.add_at(router))
    world.run(2)
    settle(world)
    return world, *found


def all_reached(world):
    pairs = itertools.permutations(world.running(), 2)
    return all((reach := world.reach(*pair)).kind != "none" and not reach.lost for pair in pairs)


def settle(world):
    world.run_until(lambda: world.all_alive() and world.converged() and all_reached(world), TARGET_S)
