"""All hosts lose each other at once, as when their switch reboots. Each is as slow as a real daemon."""

import math

import pytest

from meshd.core.swim import sweep
from meshd.core.swim.events import MemberFailed
from tests.sim.overload import SharedCores
from tests.sim.world import preloaded

OUTAGE_S = 30
WHOLE_WITHIN_S = 30


def recovered(seed, count):
    """Return a cluster that has become whole again after an outage of its switch."""
    world = preloaded(seed, count, SharedCores)
    world.run(3)
    world.cores = math.inf
    world.split()
    world.run(OUTAGE_S)
    assert world.happened(MemberFailed), f"seed {seed}"
    world.heal()
    world.run_until(lambda: world.all_alive() and world.converged(), WHOLE_WITHIN_S, step_s=1)
    return world


@pytest.fixture
def small_cluster(seed, monkeypatch):
    """A recovered cluster in which a sweep covers a quarter of the hosts, as it does among 500."""
    monkeypatch.setattr(sweep, "MEMBERS_MAX", 5)
    return recovered(seed, 20)


def assert_stays_whole(world):
    world.log.clear()
    world.run(60)
    assert not world.happened(MemberFailed), f"seed {world.seed}"
    assert world.all_alive(), f"seed {world.seed}"
    assert not world.carried["overflows"], f"seed {world.seed}"


def test_cluster_stays_whole_after_its_switch_returns(small_cluster):
    assert_stays_whole(small_cluster)


def test_crash_soon_after_the_switch_returns_is_noticed_at_the_usual_speed(small_cluster):
    world = small_cluster
    world.run(5)
    world.crash(world.hosts[-1])
    world.run_until(lambda: world.all_see(world.hosts[-1], "failed"), 12, step_s=0.5)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_500_hosts_stay_whole_after_their_switch_returns(seed):
    assert_stays_whole(recovered(seed, 500))
