"""How far a host trusts itself."""

import pytest

from meshd.core.swim.health import HEALTH_MAX, Health, failed_probe_penalty
from meshd.core.swim.overload import OverloadDetector


def test_local_health_score_stays_within_its_bounds():
    health = Health(OverloadDetector(()))
    health.adjust(-1)
    assert (health.score, health.scale) == (0, 1)
    health.adjust(HEALTH_MAX + 5)
    assert (health.score, health.scale) == (8, 9)
    health.adjust(-1)
    assert health.score == HEALTH_MAX - 1


@pytest.mark.parametrize("helpers,nacks,points", [(0, 0, 1), (3, 3, 0), (3, 1, 2), (3, 0, 3), (1, 1, 0)])
def test_failed_probe_costs_one_health_point_per_missing_nack(helpers, nacks, points):
    assert failed_probe_penalty(helpers, nacks) == points
