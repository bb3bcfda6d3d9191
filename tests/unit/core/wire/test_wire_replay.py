from hypothesis import given
from hypothesis import strategies as st

from meshd.core.wire.rate import TokenBucket
from meshd.core.wire.replay import REPLAY_WINDOW, ReplayWindow


def accepts(window: ReplayWindow, counter: int) -> bool:
    fresh = window.is_fresh(counter)
    if fresh:
        window.mark(counter)
    return fresh


@given(
    st.lists(
        st.integers(0, 3 * REPLAY_WINDOW)
        | st.integers(0, 2**48)
        | st.sampled_from([0, 1, REPLAY_WINDOW - 1, REPLAY_WINDOW, REPLAY_WINDOW + 1]),
        max_size=200,
    )
)
def test_replay_window_matches_a_reference_set_of_seen_counters(counters):
    window = ReplayWindow()
    seen: set[int] = set()
    for counter in counters:
        expected = counter not in seen and counter > max(seen, default=-1) - REPLAY_WINDOW
        assert accepts(window, counter) is expected
        if expected:
            seen.add(counter)


@given(st.permutations(range(REPLAY_WINDOW // 8)))
def test_reordered_counters_within_the_replay_window_are_accepted_once(counters):
    window = ReplayWindow()
    assert all(accepts(window, counter) for counter in counters)
    assert not any(accepts(window, counter) for counter in counters)


def test_replay_window_covers_exactly_1024_counters():
    window = ReplayWindow()
    window.mark(1024)
    assert window.is_fresh(1)
    assert not window.is_fresh(0)


def test_checking_a_counter_does_not_move_the_replay_window():
    window = ReplayWindow()
    assert window.is_fresh(10**12)
    assert window.is_fresh(0)
    assert accepts(window, 0)


def test_replay_window_stays_bounded_after_a_large_counter_jump():
    window = ReplayWindow()
    for counter in (0, REPLAY_WINDOW - 1, REPLAY_WINDOW + 1, 2**47, 2**48):
        window.mark(counter)
        assert window._seen.bit_length() <= REPLAY_WINDOW


def test_token_bucket_enforces_its_rate_with_a_one_second_burst():
    bucket = TokenBucket(20.0)
    assert sum(bucket.take(100.0) for _ in range(100)) == 20
    assert sum(bucket.take(100.5) for _ in range(100)) == 10
    assert sum(bucket.take(1000.0) for _ in range(100)) == 20
    assert not bucket.take(1000.01)
    assert sum(bucket.take(1001.0 + n / 100) for n in range(1000)) <= 20 + 200
