"""Failure detection among hosts that are short of CPU time."""

import pytest

from meshd.core.swim.events import MemberFailed, MemberSuspect
from tests.sim.overload import SharedCores
from tests.sim.world import preloaded

HOSTS, CORES = 30, 0.2
BURSTS, BURST_EVERY_S = 8, 10
QUIET_S = 5  # before the first burst


def claims(world, kind):
    return len({(event.id, event.incarnation) for *_, event in world.happened(kind)})


def slowdowns(world):
    return {host.node.slowdown for host in world.running()}


def overloaded(seed, bursts):
    """Return a cluster whose hosts have all had to do the work of several commands."""
    world = preloaded(seed, HOSTS, SharedCores)
    world.run(QUIET_S)
    world.cores = CORES
    for _ in range(bursts):
        for host in world.hosts:
            world.at(world.random.random(), lambda host=host: world.work(host, world.random.uniform(0, 0.05)))
        world.run(BURST_EVERY_S)
    return world


def detection_s(world, within_s):
    world.crash(world.hosts[-1])
    return world.run_until(lambda: world.all_see(world.hosts[-1], "failed"), within_s)


def test_false_suspicions_under_cpu_overload_subside_and_detection_speed_recovers(seed):
    world = overloaded(seed, BURSTS)
    assert claims(world, MemberSuspect) <= 9  # about 18 without the slowdown
    # Until the slowdown has built up, a burst can stall a host for longer than a suspicion lasts.
    assert claims(world, MemberFailed) <= 1
    assert not world.happened(MemberFailed, since=QUIET_S + 2 * BURST_EVERY_S)
    world.run_until(lambda: slowdowns(world) == {1} and world.all_alive(), 120, step_s=1)
    world.cores = None
    world.run(10)
    detection_s(world, within_s=7)


def test_overloaded_cluster_still_detects_a_failed_host(seed):
    world = overloaded(seed, 2)
    assert max(slowdowns(world)) > 1
    detection_s(world, within_s=60)


@pytest.mark.parametrize("fault", ["loss", "partition", "one slow host"])
def test_faults_other_than_cluster_overload_do_not_slow_failure_detection(seed, fault):
    world = preloaded(seed, 12, loss=0.2 if fault == "loss" else 0)
    for second in range(40):
        if fault == "partition":
            world.split(world.hosts[:6], world.hosts[6:]) if second % 10 < 3 else world.heal()
        elif fault == "one slow host" and not second % 3:
            world.sleep(world.hosts[0], 2.5)
        world.run(1)
        assert {host.node.slowdown for host in world.hosts[1:]} == {1}
