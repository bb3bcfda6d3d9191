"""Groups of hosts that notice a partition, and return from it with their verdicts about the others."""

import pytest
from world import preloaded, size

from meshd.core.swim.events import MemberFailed, MemberSuspect
from meshd.core.swim.health import HEALTH_MAX
from meshd.core.swim.suspicion import SUSPICION_MIN_S
from meshd.model import Rank


def settled(seed, count, **faults):
    world = preloaded(seed, count, **faults)
    world.run(3)
    return world


def heal(world):
    world.heal()
    world.run_until(lambda: world.all_alive() and world.converged(), 60, 0.5)


def failures_within(world, *sides):
    """Return the (observer, failed host) pairs of hosts that could reach each other all the time."""
    number = {host.id: host.n for host in world.hosts}
    side_of = {host.n: index for index, side in enumerate(sides) for host in side}
    pairs = {(n, number[event.id]) for _, n, event in world.happened(MemberFailed)}
    return {(observer, failed) for observer, failed in pairs if side_of[observer] == side_of[failed]}


def sees_only_itself(group):
    ids = {host.id for host in group}
    return all(set(host.node.swim.alive_and_suspect_ids()) == ids for host in group)


@pytest.mark.parametrize(
    ("few", "count"), [(1, 10), (2, 10), (3, 30), pytest.param(3, 100, marks=pytest.mark.long)]
)
def test_small_side_finds_all_lost_hosts_quickly_and_returns_without_false_failures(seed, few, count):
    world = settled(seed, count)
    group, rest = world.hosts[:few], world.hosts[few:]
    world.split(group, rest)
    world.run_until(lambda: sees_only_itself(group), 12, 0.5)
    heal(world)
    assert not failures_within(world, group, rest), f"seed {seed}"


def test_short_outage_of_one_host_does_not_make_it_accuse_all_others(seed):
    world = settled(seed, 12)
    world.split(world.hosts[1:])
    world.run(5)
    world.heal()
    world.run(10)
    assert len(world.accused()) <= 3, f"seed {seed}"  # the host itself, and the targets of two probes


def test_host_that_receives_nothing_gets_no_other_host_declared_failed(seed):
    world = settled(seed, 10)
    deaf, *rest = world.hosts
    for host in rest:
        world.block(host, deaf)
    world.run(15)
    assert sees_only_itself([deaf])
    heal(world)
    assert not failures_within(world, [deaf], rest), f"seed {seed}"


@pytest.mark.parametrize("share", [0.1, 0.5])
@pytest.mark.parametrize("count", [20, pytest.param(100, marks=pytest.mark.long)])
def test_healed_partition_causes_no_false_failures(seed, count, share):
    world = settled(seed, count)
    group, rest = world.hosts[: int(share * count)], world.hosts[int(share * count) :]
    world.split(group, rest)
    world.run(60)
    assert any(world.states(host)[group[0].n] == "failed" for host in rest)
    heal(world)
    assert not failures_within(world, group, rest), f"seed {seed}"


def test_flapping_lossy_uplink_causes_no_false_failures(seed):
    world = settled(seed, size(10, soak=30), loss=0.02)
    group, rest = world.hosts[:3], world.hosts[3:]
    for _ in range(size(3, soak=10)):
        world.split(group, rest)
        world.run(world.random.uniform(3, 30))
        world.heal()
        world.run(world.random.uniform(0, 3))
    heal(world)
    assert not failures_within(world, group, rest), f"seed {seed}"


def test_a_suspicion_that_outlasts_its_partition_is_refuted(seed):
    world = settled(seed, 20)
    loner = world.hosts[0]
    world.split(world.hosts[1:])
    loner.node.swim.health.adjust(HEALTH_MAX)  # a suspicion now lasts 40 seconds
    world.run(12)
    assert any(member.suspicion for member in loner.node.swim.members.values())
    world.heal()
    world.run(3)
    assert not any(member.suspicion for member in loner.node.swim.members.values()), f"seed {seed}"


def test_failure_claim_about_an_unreachable_peer_is_refuted_through_other_hosts(seed):
    world = settled(seed, 6)
    listener, accused, source = world.hosts[:3]
    world.block(listener, accused)
    verdict = listener.node.swim.members[accused.id].item(Rank.FAILED)
    listener.node.take_fetched(verdict, source.id, world.now)
    world._drain(listener)
    world.run(10)
    assert world.happened(MemberSuspect)
    assert not world.happened(MemberFailed), f"seed {seed}"
    assert world.converged()


def test_real_failures_during_a_partition_are_accepted_after_it_heals(seed):
    world = settled(seed, 8)
    group, rest = world.hosts[:4], world.hosts[4:]
    world.split(group, rest)
    world.run(30)
    for host in (group[0], rest[0]):
        world.crash(host)
    heal(world)
    assert world.all_see(group[0], "failed")
    assert world.all_see(rest[0], "failed")


def test_all_hosts_mark_a_crashed_host_failed_almost_simultaneously(seed):
    world = settled(seed, size(12, soak=100))
    world.crash(world.hosts[1])
    world.run_until(lambda: world.all_see(world.hosts[1], "failed"), 12)
    times = [at for at, _, _ in world.happened(MemberFailed)]
    assert max(times) - min(times) < 20 * world.latency_s, f"seed {seed}"


def test_starting_host_accepts_a_missed_peer_failure_without_suspicion(seed):
    world = settled(seed, 6)
    late, dead = world.hosts[1:3]
    world.crash(late)
    world.crash(dead)
    world.run(20)
    booted = world.now
    world.boot(late)
    world.run_until(lambda: world.all_see(dead, "failed"), SUSPICION_MIN_S)
    assert not world.happened(MemberSuspect, since=booted), f"seed {seed}"
