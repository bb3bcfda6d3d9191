"""The programs are held back exactly while a change is overdue."""

from contextlib import contextmanager

import pytest
import trio

from meshd.features.acceleration.backstop import GRACE_S, Backstop


@pytest.fixture
def holds():
    return []


@pytest.fixture
def backstop(nursery, holds):
    @contextmanager
    def hold():
        began = trio.current_time()
        yield
        holds.append((began / GRACE_S, trio.current_time() / GRACE_S))

    return Backstop(nursery, hold)


@pytest.mark.parametrize(("duration", "expected"), [(0.9, []), (3, [(1, 3)])])
async def test_only_a_slow_examination_holds_the_programs(
    autojump_clock, backstop, holds, duration, expected
):
    backstop.note_change()
    with backstop.dealing_with_changes():
        await trio.sleep(duration * GRACE_S)
    await trio.sleep(10)
    assert holds == [pytest.approx(each) for each in expected]


async def test_a_change_during_an_examination_waits_for_the_next(autojump_clock, backstop, holds):
    with backstop.dealing_with_changes():
        backstop.note_change()
    await trio.sleep(2 * GRACE_S)
    with backstop.dealing_with_changes():
        pass
    await trio.sleep(10)
    assert holds == [pytest.approx((1, 2))]
