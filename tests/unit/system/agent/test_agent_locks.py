"""What attaches keep each other from."""

from contextlib import suppress

import pytest
import trio
import trio.testing

from meshd.errors import Conflict, InUse
from meshd.system.agent.locks import Locks

BLUE, RED = b"b" * 16, b"r" * 16


def test_space_of_a_network_is_fetched_ahead_by_one_at_a_time():
    locks = Locks()
    with locks.prefetch_guard(BLUE) as first:
        with locks.prefetch_guard(BLUE) as second, locks.prefetch_guard(RED) as other:
            assert (first, second, other) == (True, False, True)
        with locks.prefetch_guard(BLUE) as third:
            assert not third, "the first one still does"
    with locks.prefetch_guard(BLUE) as again:
        assert again


@pytest.mark.parametrize(
    ("name", "one", "other", "at_rest"),
    [
        ("interface_lock", [1], [2], True),
        ("runtime_call_lock", ["a"], ["b"], True),
        ("endpoint_lock", [BLUE], [RED], False),
        ("block_request_lock", [BLUE], [RED], False),
        ("host_access_lock", [BLUE], [RED], False),
        ("split_lock", [BLUE, 1], [BLUE, 2], True),
        ("split_lock", [BLUE, 1], [RED, 1], True),
    ],
)
async def test_callers_about_one_thing_take_turns_and_others_do_not_wait(
    name, one, other, at_rest, autojump_clock
):
    locks, entered = Locks(), []

    async def hold(about, begin, patience=99):
        await trio.sleep(begin)
        with trio.move_on_after(patience):
            async with getattr(locks, name)(*about):
                entered.append((begin, trio.current_time()))
                assert locks.is_idle == at_rest
                await trio.sleep(10)

    async with trio.open_nursery() as nursery:
        for caller in ((one, 0), (one, 1, 1), (one, 3), (other, 4), (one, 15)):
            nursery.start_soon(hold, *caller)
    assert (entered, locks.is_idle) == ([(0, 0), (4, 4), (3, 10), (15, 20)], True)


async def test_free_locks_are_taken_without_a_turn_of_the_loop_and_each_kind_is_its_own():
    locks = Locks()
    with trio.testing.assert_no_checkpoints():
        async with (
            locks.runtime_call_lock(BLUE),
            locks.interface_lock(BLUE),
            locks.endpoint_lock(BLUE),
            locks.block_request_lock(BLUE),
            locks.host_access_lock(BLUE),
        ):
            pass


async def test_a_waiter_may_give_up_just_as_the_lock_is_released():
    locks = Locks()

    async def wait():
        async with locks.block_request_lock(BLUE):
            pass

    async with trio.open_nursery() as nursery, locks.block_request_lock(BLUE):
        nursery.start_soon(wait)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert locks.is_idle


def test_a_network_is_either_attached_to_or_removed():
    locks = Locks()
    with (
        locks.closing(BLUE, "blue"),
        pytest.raises(Conflict, match="blue is being removed"),
        locks.attaching(BLUE, "blue", b"1"),
    ):
        pass
    with locks.attaching(BLUE, "blue", b"1"), locks.closing(RED, "red"), locks.closing(RED, "red"):
        with suppress(OSError), locks.attaching(BLUE, "blue", b"2"):
            raise OSError
        with pytest.raises(InUse) as caught, locks.closing(BLUE, "blue"):
            pass
        assert (caught.value.holders, locks.is_idle) == ((b"1",), False)
    assert locks.is_idle


async def test_an_endpoint_that_is_being_made_can_be_waited_for(nursery, autojump_clock):
    locks = Locks()

    async def attach():
        with locks.attaching(RED, "red", b"3"), locks.attaching(BLUE, "blue", b"1"):
            await trio.sleep(5)

    nursery.start_soon(attach)
    await trio.sleep(1)
    with trio.fail_after(10):
        assert (await locks.attached([b"2"]), trio.current_time()) == (False, 1)
        assert (await locks.attached([b"2", b"1"]), trio.current_time()) == (True, 5)
