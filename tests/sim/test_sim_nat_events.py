"""Random layouts of servers and homes, under random sequences of everyday faults."""

import itertools
from random import Random

from meshd.core.node import RouteChanged
from meshd.core.node.relaychoice import LINGER_S
from tests.sim.nat import TARGET_S, build
from tests.sim.world import size


class Events:
    """Each event returns the hosts that it affects, or None if it cannot happen now."""

    def __init__(self, world):
        self.world, self.random = world, world.random
        self.cuts = []
        self.addresses = (f"198.51.100.{n}" for n in itertools.count(1))

    def shuffled(self):
        """Return the events in random order. Those that end a fault come twice, so that few faults add up."""
        faults = [self.redial, self.cut, self.power_off, self.outage, self.restart, self.relay_off, self.loss]
        events = faults + 2 * [self.repair, self.power_on, self.relay_on]
        return self.random.sample(events, len(events))

    def _pick(self, choices):
        return self.random.choice(choices) if choices else None

    def _victim(self):
        """Pick a running host. Half of the time, prefer a relay."""
        used = {relay for kernel in self.world.kernels.values() for relay in kernel.via.values()}
        relays = [host for host in self.world.running() if host.id in used]
        return self._pick(relays if relays and self.random.random() < 0.5 else self.world.running())

    def redial(self, router=None):
        router = router or self._pick(self.world.routers)
        router.redial(next(self.addresses))
        return [*router.hosts.values()]

    def outage(self):
        router = self._pick(self.world.routers)
        router.online = False
        self.world.run(self.random.uniform(10, size(90, soak=300)))
        router.online = True
        return self.redial(router) if self.random.random() < 0.5 else [*router.hosts.values()]

    def cut(self):
        pairs = itertools.combinations(self.world.hosts, 2)
        if pair := self._pick([pair for pair in pairs if self.world.linked(*pair)]):
            self.cuts.append(pair)
            self.world.cut(*pair)
        return pair

    def repair(self):
        if pair := self._pick(self.cuts):
            self.cuts.remove(pair)
            self.world.repair(*pair)
        return pair

    def power_off(self):
        if len(self.world.running()) == 1:
            return None
        self.world.power_off(host := self._victim())
        return [host]

    def power_on(self):
        if host := self._pick([host for host in self.world.hosts if host.node is None]):
            self.world.run(1)  # no machine boots while the datagrams of its previous run are in flight
            self.world.boot(host)
        return host and [host]

    def restart(self):
        host = self._victim()
        if self.random.random() < 0.5:
            self.world.announce_restart(host)
        self.world.crash(host)
        self.world.run(self.random.uniform(0.5, 10))
        self.world.boot(host)
        return [host]

    def relay_off(self):
        self.world.offer_relay(host := self._victim(), offered=False)
        return [host]

    def relay_on(self):
        if host := self._pick([host for host in self.world.running() if host in self.world.no_relay]):
            self.world.offer_relay(host, offered=True)
        return host and [host]

    def loss(self):
        self.world.loss = self.random.uniform(0.02, 0.1)
        self.world.run(20)
        self.world.loss = 0
        return self.world.running()


def best_kind(world, one, other):
    """Return the kind of the best path that the network offers, or None if it offers none."""
    if world.linked(one, other):
        home, other_home = world.home_of.get(one), world.home_of.get(other)
        return "nat" if home is not other_home else "lan" if home else "direct"
    relays = {*world.running()} - world.no_relay - {one, other}
    return "relay" if any(world.linked(one, via) and world.linked(via, other) for via in relays) else None


def wrong_paths(world, *, trusted=True):
    """Describe each path that could exist, but does not work or is not the best.

    With ``trusted``, the host must also count neither the path as lost nor the peer as failed. A check or
    suspicion that began during a fault may make it do so for a moment after the recovery.
    """
    wrong = []
    for one, other in itertools.permutations(world.running(), 2):
        reach, state = world.reach(one, other), one.node.swim.members[other.id].state
        doubted = trusted and (reach.lost or state == "failed")
        works = world.arrives(one, reach.address, other) and not doubted
        if (best := best_kind(world, one, other)) and not (works and reach.kind == best):
            wrong.append(f"host{one.n} to host{other.n} ({state}) could be {best}, but is {reach}")
    return wrong


def recover(world, history):
    """Wait until all paths are right. ``history`` is for the failure message."""
    deadline = world.now + TARGET_S
    while wrong := wrong_paths(world):
        assert world.now < deadline, "\n".join([*history, *wrong])
        world.run(0.5)


def test_all_host_pairs_find_their_best_path_after_random_faults(seed):
    # Every nine seeds cover all numbers of servers and homes. Seed 1 has two servers and three homes.
    servers, homes = 1 + seed % 3, Random(seed).choices([1, 2, 3], k=3 - seed // 3 % 3)
    world, *_ = build(seed, servers, homes)
    events, history = Events(world), [f"{servers} servers, and homes of {homes} hosts"]
    recover(world, history)
    for event in [event for _ in range(size(1, soak=2)) for event in events.shuffled()]:
        if hosts := event():
            history.append(f"{world.now:.0f} s: {event.__name__} {[host.n for host in hosts]}")
            recover(world, history)
            world.run(world.random.uniform(0, world.random.choice([0, 5, LINGER_S + 10])))
            assert not wrong_paths(world, trusted=False), history
    while events.repair() or events.power_on() or events.relay_on():
        pass
    recover(world, [*history, "all faults ended"])

    world.run(LINGER_S + 10)
    began, digest = world.now, world.hosts[0].store.digest
    world.run(15)
    assert not wrong_paths(world)
    assert world.all_alive()
    assert not world.accused(since=began)
    assert not world.happened(RouteChanged, since=began)
    assert {host.store.digest for host in world.hosts} == {digest}
    for host in world.hosts:
        home, facts = world.home_of.get(host), host.node.swim.members[host.id].facts
        assert {*facts.relays} == {*world.kernels[host].via.values()}
        assert host.node.routes.public_addresses() == ([home.public] if home else [])
