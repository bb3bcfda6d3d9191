"""What is done now and then shares a wake-up with the probes."""

import math

import trio

from meshd.config import PROBE_PERIOD_S
from meshd.system.agent import wakeups


async def test_all_that_is_done_now_and_then_wakes_as_a_probe_begins(mock_clock):
    wakeups.set_next_probe_time(100 * PROBE_PERIOD_S + 0.25)
    mock_clock.jump(7.4)
    assert wakeups.aligned_deadline_after(1.0) == 8.25
    mock_clock.jump(0.4)  # nearer to the one after
    assert [wakeups.aligned_deadline_after(seconds) for seconds in (1.0, 5.0)] == [9.25, 13.25]
    wakeups.set_next_probe_time(math.inf)  # nobody is left to probe
    assert wakeups.aligned_deadline_after(1.0) == 9.25


async def test_a_wait_is_never_over_at_once(mock_clock):
    for _ in range(100):
        mock_clock.jump(0.137)
        assert wakeups.aligned_deadline_after(1.0) > trio.current_time()
