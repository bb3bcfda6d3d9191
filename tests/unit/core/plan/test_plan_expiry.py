"""When rows of a failed host go."""

import pytest

from meshd.core.plan.expiry import host_failure_times, long_failed_hosts
from tests.plan_world import B, C

HOUR = 3600.0


def test_failure_time_is_first_seen_time_and_resets_on_recovery():
    since = host_failure_times({}, [B], 10.0)
    since = host_failure_times(since, [B, C], 20.0)
    assert since == {B: 10.0, C: 20.0}
    assert host_failure_times(host_failure_times(since, [C], 30.0), [B, C], 40.0) == {B: 40.0, C: 20.0}


@pytest.mark.parametrize(
    "now, age_s, others_alive, expected",
    [
        (72 * HOUR - 1, 72 * HOUR, True, set()),
        (72 * HOUR, 72 * HOUR, True, {B}),
        (100 * HOUR, 72 * HOUR, True, {B, C}),
        (1e9, 0.0, True, set()),  # never
        (1e9, 72 * HOUR, False, set()),  # this host is the one cut off
    ],
)
def test_failed_host_expires_after_the_age_limit_unless_this_host_is_isolated(
    now, age_s, others_alive, expected
):
    assert long_failed_hosts({B: 0.0, C: 20 * HOUR}, now, age_s, others_alive=others_alive) == expected
