"""Index ranges against a plain list."""

import itertools

from hypothesis import given
from hypothesis import strategies as st

from meshd.core.state.addresses.spans import (
    SPACE_END,
    SpanMap,
    aligned_blocks,
    count_in_range,
    floor_power_of_two,
    gaps,
    largest_aligned_block,
)

N = 40
RANGES = st.tuples(st.integers(0, N), st.integers(0, N)).map(sorted)


@given(st.lists(st.tuples(RANGES, st.sampled_from([b"a", b"b", b"c"]))), RANGES)
def test_span_map_behaves_like_a_plain_list(changes, window):
    spans, plain = SpanMap(b"-"), [b"-"] * (N + 1)

    def rule(letter):
        return lambda value: value if value == b"c" else letter

    for (start, end), letter in changes:
        if start < end:
            spans.change(start, end, rule(letter))
            plain[start:end] = [rule(letter)(value) for value in plain[start:end]]
    assert [spans.at(index) for index in range(N + 1)] == plain
    runs = list(spans.within(0, SPACE_END))
    assert runs[0][0] == 0
    assert runs[-1][1] == SPACE_END
    assert all(left[1] == right[0] and left[2] != right[2] for left, right in itertools.pairwise(runs))
    seen = {index: value for start, end, value in spans.within(*window) for index in range(start, end)}
    assert seen == {index: plain[index] for index in range(*window)}


@given(RANGES, st.sets(st.integers(0, N)))
def test_gaps_cover_every_index_except_the_blocked_indices(window, barriers):
    found = list(gaps(*window, sorted(barriers)))
    assert all(start < end for start, end in found)
    assert [index for start, end in found for index in range(start, end)] == [
        index for index in range(*window) if index not in barriers
    ]
    assert len(found) == sum(
        i - 1 not in range(*window) or i - 1 in barriers for i in set(range(*window)) - barriers
    )


@given(RANGES, st.integers(0, 64))
def test_aligned_block_search_prefers_the_largest_then_the_highest_block(window, most):
    start, end = window
    options = [
        (size, at)
        for size in (1, 2, 4, 8, 16, 32)
        for at in range(0, N, size)
        if size <= most and start <= at and at + size <= end
    ]
    assert largest_aligned_block(start, end, most) == (max(options)[::-1] if options else None)


@given(RANGES)
def test_range_splits_into_maximal_aligned_power_of_two_blocks(window):
    blocks = list(aligned_blocks(*window))
    assert [index for at, size in blocks for index in range(at, at + size)] == list(range(*window))
    assert all(size & (size - 1) == 0 and at % size == 0 for at, size in blocks)
    assert all(
        not (left[1] == right[1] and left[0] % (2 * left[1]) == 0)
        for left, right in itertools.pairwise(blocks)
    )


@given(st.integers(0, 1 << 70))
def test_number_is_rounded_down_to_a_power_of_two(number):
    power = floor_power_of_two(number)
    assert power <= number < 2 * power or number == power == 0
    assert power & (power - 1) == 0


@given(st.lists(st.integers(0, N)).map(sorted), RANGES)
def test_count_returns_how_many_numbers_lie_in_a_range(numbers, window):
    assert count_in_range(numbers, *window) == sum(number in range(*window) for number in numbers)
