"""The lag gauge."""

import pytest

from meshd.system.agent.lag import LAG_WINDOW_S, EventLoopLag


def test_the_worst_is_of_the_window_alone():
    lag = EventLoopLag()
    for now, late in [(0.0, 0.5), (10.0, 0.2), (20.0, 0.3), (30.0, 0.1)]:
        lag.note(now, late)
    assert lag.last_s == 0.1
    assert lag.max_recent_lag_s(LAG_WINDOW_S) == 0.5
    assert lag.max_recent_lag_s(LAG_WINDOW_S + 1) == 0.3
    assert lag.max_recent_lag_s(LAG_WINDOW_S + 21) == 0.1
    assert lag.max_recent_lag_s(1e9) == 0.0


@pytest.mark.parametrize(
    ("lags", "now", "worst"),
    [((0.5, 0.4, 0.3, 0.2), 62.5, 0.2), ((0.5, 0.4), 99, 0.0), ((0.3, 0.2, 0.1, 0.4), 4, 0.4)],
)
def test_several_measures_expire_or_are_outdone_at_once(lags, now, worst):
    lag = EventLoopLag()
    for second, late in enumerate(lags):
        lag.note(second, late)
    assert lag.max_recent_lag_s(now) == worst
