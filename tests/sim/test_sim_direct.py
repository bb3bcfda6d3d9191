"""Direct paths between homes: which routers allow one, and that it is never worse than the relay."""

import itertools

import pytest

from meshd.core.node import RouteChanged, direct, punch
from meshd.model import Address
from tests.sim.punching import Bare, Cone, Nat, Random, build
from tests.sim.world import size

OPENS_S = 25  # the measurement of a new host's line, a round of attempts, and one attempt
ELSEWHERE = Address("198.51.100.66", 4000)


def reasons(one, other):
    return {a.node.direct.reason(b.id, lambda _: True) for a, b in ((one, other), (other, one))}


def opened(seed, *routers, **options):
    world, server, (one, *_), (other, *_) = build(seed, *routers, **options)
    world.run_until(lambda: world.is_direct(one, other), OPENS_S)
    return world, server, one, other


def outage_s(world, one, other, seconds, packet_size=100):
    """Let time pass, and return for how much of it the hosts' containers could not talk."""
    lost = 0
    for _ in range(int(10 * seconds)):
        world.run(0.1)
        lost += not world.carries(one, other, packet_size)
    return lost / 10


def attempt_times(world, host):
    times = [at for at, source, _ in world.punches if source is host]
    return times[:1] + [at for before, at in itertools.pairwise(times) if at - before > punch.ATTEMPT_S]


@pytest.mark.parametrize(
    "routers",
    [(Nat, Nat), (Bare, Bare), ((Bare, Bare), Nat), ((Nat, Bare), (Bare, Nat)), (Random, Cone)],
    ids=["firewalls", "bare", "double", "both-double", "random-and-cone"],
)
def test_hosts_behind_these_routers_go_direct_without_loss(seed, routers):
    world, _, (one,), (other,) = build(seed, *routers)
    assert outage_s(world, one, other, OPENS_S, 1500) == 0
    assert world.is_direct(one, other)
    began = world.now
    world.run(size(70, soak=4000))
    assert not world.happened(RouteChanged, since=began)
    assert not world.accused()


def test_bare_routers_stay_relayed_without_the_low_ttls(seed, monkeypatch):
    """The control for the simulated routers: the first packet that arrives spoils the port."""
    monkeypatch.setattr(punch, "OPENING_TTLS", (64,) * 5)
    world, _, (one,), (other,) = build(seed, Bare, Bare)
    world.run(OPENS_S)
    assert reasons(one, other) == {direct.BLOCKED}


def test_two_hosts_of_one_home_each_get_a_path(seed):
    world, _, home, (far,) = build(seed, homes=(2, 1))
    world.run_until(lambda: all(world.is_direct(host, far) and world.carries(host, far) for host in home), 60)
    assert world.reach(*home).kind == "lan"


def test_failed_attempts_lose_nothing_and_back_off(seed):
    world, _, (one,), (other,) = build(seed, Random, Nat)
    assert outage_s(world, one, other, 60) == 0
    world.run(size(300, soak=20000))
    assert world.is_relayed(one, other)
    assert reasons(one, other) == {direct.BLOCKED}
    pauses = [b - a for a, b in itertools.pairwise(attempt_times(world, one))]
    assert len(pauses) >= 3
    for n, pause in enumerate(pauses):
        assert 0 < pause - min(direct.PAUSE_S * 2**n, direct.PAUSE_MAX_S) < OPENS_S


def test_hosts_without_a_shared_encrypted_network_do_not_try(seed):
    world, _, (one,), (other,) = build(seed, share=False)
    world.run(OPENS_S)
    assert not world.punches
    assert one.node.direct.reason(other.id, lambda _: False) == direct.UNWANTED


def test_path_that_loses_full_size_packets_is_never_used(seed):
    world, _, (one,), (other,) = build(seed)
    world.mtu_between_homes = 1400
    assert outage_s(world, one, other, OPENS_S + 5, 1500) == 0
    assert reasons(one, other) == {direct.NARROW}


def test_narrow_line_of_one_home_limits_the_direct_path_at_both_ends(seed):
    world, _, (one,), (other,) = build(seed, share=False)
    world.line_mtu[world.home_of[one]] = 1492
    one.node.measure_paths(world.now)
    world._drain(one)
    world.run(15)
    world.sharing |= {one, other}
    assert outage_s(world, one, other, OPENS_S, 1500) == 0
    assert [one.node.paths[other.id].mtu, other.node.paths[one.id].mtu] == [1492, 1492]


def test_path_that_works_in_one_direction_is_never_used(seed):
    world, _, (one,), (other,) = build(seed)
    world.block(one, other)
    assert outage_s(world, one, other, OPENS_S + 5) == 0
    assert reasons(one, other) == {direct.BLOCKED}


@pytest.mark.parametrize("fault", ["cut", "one-way", "new-address"])
def test_broken_path_returns_to_the_relay_within_three_seconds_and_reopens(seed, fault):
    world, _, one, other = opened(seed, homes=(2, 1))
    world.run(3 * world.random.random())
    if fault == "new-address":
        world.home_of[one].redial("198.51.100.1")
    else:
        (world.cut if fault == "cut" else world.block)(one, other)
    assert 0 < outage_s(world, one, other, 10) <= 3
    assert reasons(one, other) == {direct.BROKEN}
    world.heal()
    world.run_until(lambda: world.is_direct(one, other), direct.PAUSE_S + OPENS_S)
    assert not world.accused()


def test_path_that_begins_to_lose_full_size_packets_is_given_up(seed):
    world, _, one, other = opened(seed)
    world.run(5)
    world.mtu_between_homes = 1400
    world.run_until(lambda: world.is_relayed(one, other), direct.FULL_SIZE_S + 5)


def test_path_that_passes_probes_but_not_wireguard_is_tried_ever_more_rarely(seed):
    world, _, (one,), (other,) = build(seed)
    world.blocks_wireguard = True
    assert outage_s(world, one, other, 300) <= 3 * 2
    assert len(attempt_times(world, one)) == 3
    assert world.is_relayed(one, other)


@pytest.mark.long
def test_flapping_path_stays_on_the_relay(seed):
    """The path works for a minute, and then fails for five seconds."""
    world, _, one, other = opened(seed)
    lost_s = 0
    for _ in range(60):
        world.mtu_between_homes = 1500
        world.run(60)
        world.mtu_between_homes = 0
        lost_s += outage_s(world, one, other, 5)
    assert lost_s <= 5 * 3
    assert world.is_relayed(one, other)


def stall(world, host, seconds):
    world.sleep(host, seconds)
    world.run(seconds)


def outage(world, host, seconds):
    world.home_of[host].online = False
    world.run(seconds)
    world.home_of[host].online = True


def full_buffer(world, host, seconds):
    """Add two seconds to every round trip on a host's line."""
    usual = world.distance_s
    world.distance_s = lambda *ends: usual(*ends) + 2 * (host in ends)
    world.run(seconds)
    world.distance_s = usual


@pytest.mark.parametrize("hiccup", [stall, outage, full_buffer])
def test_path_is_kept_through_hiccups_that_the_relay_shares(seed, hiccup):
    world, _, one, other = opened(seed)
    world.run(3)
    world.punches.clear()
    for _ in range(size(10, soak=200)):
        hiccup(world, world.random.choice((one, other)), world.random.uniform(1, 10))
        assert world.is_direct(one, other)
        assert outage_s(world, one, other, world.random.uniform(5, 8)) == 0
    assert world.is_direct(one, other)
    assert not world.punches


@pytest.mark.parametrize("hiccup", [stall, outage])
def test_path_reopens_without_a_pause_after_each_long_silence(seed, hiccup):
    world, _, one, other = opened(seed)
    for _ in range(size(4, soak=40)):
        hiccup(world, world.random.choice((one, other)), world.random.uniform(direct.SILENT_S + 1, 60))
        assert not world.is_direct(one, other)
        world.run_until(lambda: world.is_direct(one, other), OPENS_S)
        world.run(5)


@pytest.mark.parametrize("seconds", [3, 10, 20, 60])
def test_router_that_reboots_with_a_new_address_is_reached_through_the_relay(seed, seconds):
    world, _, one, other = opened(seed)
    outage(world, one, seconds + world.random.random())
    world.home_of[one].redial("198.51.100.1")
    assert outage_s(world, one, other, 10) <= 3


@pytest.mark.long
def test_pause_of_a_path_that_keeps_breaking_grows_to_an_hour(seed):
    world, _, one, other = opened(seed)
    for pause_s in (40, 160, 640, 2560, 3600, 3600):
        world.cut(one, other)
        world.run_until(lambda: world.is_relayed(one, other), 3)
        world.heal()
        waited_s = world.run_until(lambda: world.is_direct(one, other), pause_s + OPENS_S, step_s=1)
        assert waited_s > pause_s - 3


def test_direct_path_survives_some_loss(seed):
    world, _, one, other = opened(seed)
    world.loss = 0.02
    began = world.now
    world.run(size(100, soak=2000))
    assert world.is_direct(one, other)
    assert not [each for each in world.punches if each[0] > began + 1]


def test_setting_ends_the_path_and_the_attempts_at_both_ends(seed):
    world, _, one, other = opened(seed)
    one.node.allow_direct_paths(False, world.now)
    world._drain(one)
    assert outage_s(world, one, other, 3) == 0
    world.punches.clear()
    world.run(60)
    assert not world.punches
    assert reasons(one, other) == {"direct paths are turned off on host1"}
    one.node.allow_direct_paths(True, world.now)
    world._drain(one)
    world.run_until(lambda: world.is_direct(one, other), OPENS_S)


def test_clean_stop_returns_to_the_relay_and_restarts_never_count_as_flapping(seed):
    world, _, one, other = opened(seed)
    for _ in range(3):
        world.stop(one)
        assert outage_s(world, one, other, 0.3) == 0
        assert world.is_relayed(one, other)
        world.boot(one)
        assert outage_s(world, one, other, OPENS_S) == 0
        assert world.is_direct(one, other)


def test_peer_of_a_crashed_daemon_returns_to_the_relay(seed):
    world, _, one, other = opened(seed)
    world.crash(one)
    world.run_until(lambda: one.id in world.kernels[other].via, direct.SILENT_S + 1)


def test_homes_stay_connected_without_their_server_even_after_an_outage(seed):
    world, server, one, other = opened(seed)
    world.power_off(server)
    assert outage_s(world, one, other, 60) == 0
    assert world.accused() == {server.n}
    world.mtu_between_homes = 0
    world.run(5)
    world.mtu_between_homes = 1500
    world.stop(one)
    assert outage_s(world, one, other, 10) == 0


def test_path_that_breaks_without_a_relay_is_reported_as_lost_until_it_recovers(seed):
    world, server, one, other = opened(seed)
    world.offer_relay(server, offered=False)
    for mtu, lost in ((0, True), (1500, False)):
        world.mtu_between_homes = mtu
        world.run(10)
        assert [world.reach(one, other).lost, world.reach(other, one).lost] == [lost, lost]


def test_neither_host_returns_to_a_relay_that_one_of_them_cannot_reach(seed):
    world, server, one, other = opened(seed)
    world.cut(other, server)
    world.run(20)
    world.mtu_between_homes = 0
    world.run(3)
    world.mtu_between_homes = 1500
    assert outage_s(world, one, other, 10) == 0


def test_new_session_does_not_count_as_a_broken_path(seed):
    world, _, one, other = opened(seed)
    one.node.renew("a snapshot was restored", world.now)
    world._drain(one)
    assert outage_s(world, one, other, 12) == 0
    assert world.is_direct(one, other)


def test_expelled_host_loses_its_path_and_gets_no_other(seed):
    world, server, one, other = opened(seed)
    world.expel(server, other.id)
    world.run(3)
    world.punches.clear()
    for _ in range(120):
        world.run(1)
        assert not world.kernels[one].punched
    assert not any(host is one for _, host, _ in world.punches)


def test_recorded_datagrams_open_no_path(seed):
    world, _, (one,), (other,) = build(seed)
    recorded = []
    world.tap = lambda source, to, *rest: (
        recorded.append((to, *rest)) if {source, to} == {one, other} else None
    )
    world.run_until(lambda: world.is_direct(one, other), OPENS_S)
    world.tap = lambda *_: None
    world.mtu_between_homes = 0
    world.run_until(lambda: one.node.direct.is_trying(other.id), 60)
    for _ in range(10):
        for host, datagram, source in recorded:
            world._arrive(host, datagram, source)
        assert world.is_relayed(one, other)
        world.run(0.5)


@pytest.mark.parametrize("same_address", [False, True])
def test_faster_copies_from_another_source_do_not_become_the_path(seed, same_address):
    world, _, (one,), (other,) = build(seed)
    forged = Address(world.home_of[other].public, 4000) if same_address else ELSEWHERE

    def copy(source, destination, datagram, seen):
        if (source, destination) == (other, one) and seen.host == world.home_of[other].public:
            world.at(0.001, lambda: world._arrive(one, datagram, forged))

    world.tap = copy
    assert outage_s(world, one, other, OPENS_S + 5) == 0
    assert one.node.counters["DirectProbe"] > 0
    assert world.is_relayed(one, other)


def test_direct_paths_add_no_idle_traffic_to_the_server(seed):
    def idle_bytes(share):
        world, server, *_ = build(seed, homes=(2, 1), share=share)
        world.run(60)
        sizes = []
        world.tap = lambda one, other, datagram, _: (
            sizes.append(len(datagram)) if server in (one, other) else 0
        )
        world.run(120)
        return sum(sizes)

    assert idle_bytes(share=True) == pytest.approx(idle_bytes(share=False), rel=0.02)
