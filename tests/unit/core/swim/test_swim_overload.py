"""How signs of overload add up and fade."""

import pytest

from meshd.core.swim.overload import STEP_S, OverloadDetector


@pytest.mark.parametrize(("peers", "most"), [(3, 1), (4, 2), (15, 4), (1000, 9)])
def test_overload_slowdown_is_capped_by_cluster_size(peers, most):
    overload = OverloadDetector(range(peers))
    for second in range(100):
        overload.delayed(second)
    assert overload.slowdown == most


def test_one_stall_raises_the_slowdown_once_and_then_decays():
    overload = OverloadDetector(range(100))
    for _ in range(5):
        overload.delayed(0)
    assert overload.slowdown == 2
    overload.tick(STEP_S)
    assert overload.slowdown == 1


@pytest.mark.parametrize(("refuted_at", "slowdown"), [(1, 5), (60, 1)])
def test_refuted_suspicion_signals_overload_only_soon_after_a_local_delay(refuted_at, slowdown):
    overload = OverloadDetector(range(100))
    overload.delayed(0)
    overload.tick(refuted_at)
    overload.record_false_suspicion(refuted_at)
    assert overload.slowdown == slowdown


@pytest.mark.parametrize(("acks", "slowdown"), [("AB", 2), ("AA", 1), ("AcB", 1)])
def test_consecutive_late_acks_from_two_peers_signal_overload(acks, slowdown):
    overload = OverloadDetector(range(100))
    for peer in acks:
        overload.acked(peer.encode(), late_s=1.0 if peer.isupper() else 0.0, now=0)
    assert overload.slowdown == slowdown
