"""Long paths: the choice of a near relay, and failure detection that stays quiet."""

import pytest

from meshd.core.node import RouteChanged
from meshd.core.node.relaychoice import LINGER_S
from meshd.core.swim.events import MemberChanged
from tests.sim.nat import TARGET_S, build
from tests.sim.world import size


class Homes:
    """Two homes, the server that relays between them at first, and a spare server."""

    def __init__(self, seed):
        self.world, servers, (self.one,), (self.other,) = build(seed, servers=2, homes=(1, 1))
        self.first, self.spare = sorted(servers, key=lambda server: server.id)
        # A host that has just joined may choose either server, depending on which has seen its NAT first.
        self.world.offer_relay(self.spare, offered=False)
        self.world.run_until(lambda: self.use(self.first), TARGET_S)
        self.world.run(LINGER_S + 1)
        self.world.offer_relay(self.spare, offered=True)
        self.world.run(1)

    def use(self, relay):
        ways = (self.one, self.other), (self.other, self.one)
        return all(self.world.reach(*way).relay == relay.id for way in ways)

    def place(self, *, one=0, other=0, first=0, spare=0):
        """Put the hosts on a line, whose unit is a millisecond of round-trip time."""
        at = {self.one: one, self.other: other, self.first: first, self.spare: spare}
        self.world.distance_s = lambda a, b: abs(at[a] - at[b]) / 1000


def test_nat_hosts_switch_to_a_much_nearer_relay_and_return_after_its_outage(seed):
    homes = Homes(seed)
    world, began = homes.world, homes.world.now
    homes.place(first=150)
    world.run_until(lambda: homes.use(homes.spare), 60)
    world.run(LINGER_S + 1)
    assert homes.one.node.routes.topology.relays == {homes.spare.id}
    assert not world.accused(since=began)
    world.power_off(homes.spare)
    world.run_until(lambda: homes.use(homes.first), TARGET_S)
    world.boot(homes.spare)
    world.run_until(lambda: homes.use(homes.spare), 60)


@pytest.mark.parametrize(
    "places",
    [{"first": 10}, {"first": 100, "spare": 80}, {"other": 150, "first": 150}],
    ids=["both near", "both distant", "one beside each home"],
)
def test_relay_with_little_latency_gain_is_not_tried(seed, places):
    homes = Homes(seed)
    homes.place(**places)
    began = homes.world.now + 2
    homes.world.run(size(90, soak=1800))
    assert not homes.world.happened((RouteChanged, MemberChanged), since=began)


def test_nat_host_with_intermittent_uplink_congestion_keeps_its_relay(seed):
    homes = Homes(seed)
    for _ in range(size(3, soak=30)):
        for delay in (200, 0):
            homes.place(one=delay)
            homes.world.run(homes.world.random.uniform(25, 45))
            assert homes.use(homes.first)


def test_relay_switching_backs_off_when_relays_slow_down_under_use(seed):
    homes, moves = Homes(seed), 0
    used = "first"
    for _ in range(200):
        homes.place(**{used: 100})
        homes.world.run(5)
        if homes.use(getattr(homes, unused := "spare" if used == "first" else "first")):
            used, moves = unused, moves + 1
    assert 2 <= moves <= 5


def test_nearby_host_that_cannot_relay_is_retried_with_backoff_without_route_changes(seed):
    homes = Homes(seed)
    world, began = homes.world, homes.world.now + 2
    world.without_wireguard.add(homes.spare)
    homes.place(first=100)
    world.run(400)
    assert not world.happened(RouteChanged, since=began)
    seen = (event for _, by, event in world.happened(MemberChanged, since=began) if by == homes.first.n)
    assert sum(event.id == homes.one.id and homes.spare.id in event.facts.relays for event in seen) == 3


@pytest.mark.parametrize("distance_s", [0.3, 0.65])
def test_distant_nat_host_adds_no_traffic_and_its_failure_is_detected(seed, distance_s):
    world, _, (home,) = build(seed, servers=2, homes=(1,))

    def idle_bytes():
        world.run(30)
        before = world.carried["bytes"]
        world.run(60)
        return world.carried["bytes"] - before

    usual, began = idle_bytes(), world.now
    world.distance_s = lambda *ends: distance_s if home in ends else 0.0
    assert idle_bytes() < 1.05 * usual
    assert not world.accused(since=began)
    world.power_off(home)
    world.run_until(lambda: world.all_see(home, "failed"), TARGET_S)
