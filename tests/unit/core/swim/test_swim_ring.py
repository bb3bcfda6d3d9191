"""Who probes whom."""

import random

from hypothesis import given
from hypothesis import strategies as st

from meshd.config import PROBE_PERIOD_S
from meshd.core.swim.ring import PeriodClock, ProbeRing, probe_target_offset


def rings(ids):
    made = []
    for me in ids:
        ring = ProbeRing(me)
        for host in random.Random(me).sample(ids, len(ids)):  # learnt in any order
            ring.add(host)
        made.append(ring)
    return made


@given(st.sets(st.binary(min_size=16, max_size=16), min_size=2, max_size=40), st.integers(-(2**40), 2**40))
def test_each_member_is_probed_by_exactly_one_peer_per_period(ids, period):
    ids = sorted(ids)
    targets = [ring.target(period) for ring in rings(ids)]
    assert sorted(targets) == ids
    assert all(target != me for me, target in zip(ids, targets, strict=True))


def test_host_probes_every_peer_over_many_periods():
    ids = [n.to_bytes(16) for n in range(20)]
    ring = rings(ids)[0]
    assert len({ring.target(period) for period in range(200)}) == 19


def test_probe_ring_offsets_cover_all_other_members():
    assert {probe_target_offset(period, 5) for period in range(-50, 50)} == {1, 2, 3, 4}


def test_probe_ring_without_peers_has_no_target():
    ring = ProbeRing(b"a" * 16)
    ring.add(b"a" * 16)
    assert ring.target(7) is None
    ring.add(b"b" * 16)
    assert ring.target(7) == b"b" * 16
    ring.remove(b"b" * 16)
    assert ring.target(7) is None


@given(st.floats(0, 1e9), st.floats(-2e9, 2e9), st.integers(1, 9))
def test_probe_periods_start_in_the_future_and_advance_in_order(now, wall_offset, scale):
    clock = PeriodClock(b"h" * 16, wall_offset)
    clock.start(now)
    assert now < clock.starts <= now + PROBE_PERIOD_S * 1.001
    for _ in range(20):
        number, at = clock.number, clock.starts
        clock.advance(scale, at)
        assert clock.number == number + scale
        assert abs(clock.starts - at - scale * PROBE_PERIOD_S) < 1e-3


def test_probe_periods_missed_during_a_pause_are_skipped():
    clock = PeriodClock(b"h" * 16, 0.0)
    clock.start(10.0)
    late, number = clock.starts + 7.5 * PROBE_PERIOD_S, clock.number
    clock.advance(1, late)
    assert late < clock.starts <= late + PROBE_PERIOD_S
    assert clock.number == number + 8


def test_synchronised_hosts_share_period_numbers_but_stagger_their_probes():
    first, second = PeriodClock(b"a" * 16, 1000.0), PeriodClock(b"b" * 16, 500.0)
    first.start(10.0)
    second.start(510.0)
    assert abs(first.number - second.number) <= 1
    assert first.starts != second.starts - 500.0, "but do not all wake at once"


def test_probe_order_and_periods_are_stable_across_releases():
    ring, clock = rings([n.to_bytes(16) for n in range(8)])[0], PeriodClock(bytes(16), 1000.25)
    assert [host[-1] for host in ring.ids()] == [2, 4, 3, 5, 1, 6, 0, 7]
    assert [ring.target(period)[-1] for period in range(6)] == [5, 5, 4, 3, 7, 1]
    clock.start(10.0)
    assert (clock.number, round(clock.starts, 3)) == (1010, 10.613)


def test_next_probe_period_is_correct_at_a_boundary_despite_rounding():
    for n in range(50):
        clock = PeriodClock(n.to_bytes(16), 0.1 * n)
        clock.start(0.0)
        number, at = clock.number, clock.starts
        clock.start(at)
        assert (clock.number, round(clock.starts - at, 3)) == (number + 1, 1.0)
