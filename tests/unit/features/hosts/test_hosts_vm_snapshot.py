"""Which steps of the clocks mean that a machine may have been put back."""

import time

import pytest

from meshd.features.hosts.vm_snapshot import ClockJumpDetector


@pytest.mark.parametrize(
    ("passed", "set_by", "step"),
    [
        (1.0, 0.0, 0.0),
        (1.0, 0.0005, 0.0),
        (3600.0, 0.0, 0.0),
        (1.0, 600.0, 600.0),
        (1.0, -1.0, -1.0),
        (1.0, 0.875, 0.0),
    ],
    ids=["nothing", "slewed", "asleep", "forward", "back", "a little"],
)
def test_only_a_clock_that_was_set_has_made_a_step_and_is_told_of_once(passed, set_by, step):
    now = {"wall": 1_800_000_000.0, "boot": 100.0}
    clocks = ClockJumpDetector(lambda: now["wall"], lambda: now["boot"])
    assert clocks.step() == 0.0
    now["wall"] += passed + set_by
    now["boot"] += passed
    assert clocks.step() == pytest.approx(step)
    assert clocks.step() == 0.0


def test_the_wall_clock_is_compared_with_the_one_that_goes_on_in_a_suspension(monkeypatch):
    now = {time.CLOCK_BOOTTIME: 100.0}
    monkeypatch.setattr(time, "clock_gettime", now.get)
    clocks = ClockJumpDetector(lambda: 5000 + now[time.CLOCK_BOOTTIME])
    now[time.CLOCK_BOOTTIME] += 3600
    assert clocks.step() == 0.0
