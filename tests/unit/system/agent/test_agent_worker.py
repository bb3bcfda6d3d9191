"""One thread for the loop's blocking jobs: in order, one at a time, to their end, and gone with its worker."""

import gc
import threading
import weakref

import pytest
import trio

from meshd.system.agent.worker import Worker, _Job


async def test_jobs_run_one_at_a_time_in_one_thread_in_the_order_of_the_calls(nursery):
    worker, ran, first = Worker("meshd-test"), [], threading.Event()

    def job(number):
        first.wait(60)
        ran.append((number, threading.current_thread().name))
        return number

    returned = []

    async def caller(number):
        returned.append(await worker.run(job, number))

    for number in range(5):
        nursery.start_soon(caller, number)
        await trio.testing.wait_all_tasks_blocked()
    assert ran == []
    first.set()
    while len(returned) < 5:  # noqa: ASYNC110  # set by a thread
        await trio.sleep(0.001)
    assert ran == [(number, "meshd-test") for number in range(5)]
    assert sorted(returned) == [0, 1, 2, 3, 4]


async def test_what_a_job_raises_the_caller_gets_and_the_next_job_runs():
    worker = Worker("meshd-test")
    with pytest.raises(ZeroDivisionError):
        await worker.run(lambda: 1 // 0)
    assert await worker.run(lambda: 2) == 2
    assert await worker.run(lambda: None) is None


async def test_a_cancelled_caller_gets_the_outcome_of_what_was_handed_over_and_hands_nothing_over():
    worker, entered, leave = Worker("meshd-test"), threading.Event(), threading.Event()

    def job():
        entered.set()
        assert leave.wait(60)
        return "done"

    got = []
    with trio.CancelScope() as scope:

        async def cancel():
            while not entered.is_set():  # noqa: ASYNC110  # set by a thread
                await trio.sleep(0.001)
            scope.cancel()
            leave.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel)
            got.append(await worker.run(job))
            with pytest.raises(trio.Cancelled):
                await worker.run(got.append, "never")
    assert got == ["done"]


async def test_the_thread_ends_with_its_worker():
    worker = Worker("meshd-test-end")
    await worker.run(int)
    threads = [thread for thread in threading.enumerate() if thread.name == "meshd-test-end"]
    assert len(threads) == 1
    del worker
    gc.collect()
    threads[0].join(60)
    assert not threads[0].is_alive()


def test_a_job_that_outlives_the_loop_wakes_nobody():
    async def handed_over():
        return _Job(lambda: 3)

    job = trio.run(handed_over)
    job.do()
    assert job.outcome() == 3


async def test_one_thread_does_all_jobs_does_not_keep_the_process_and_keeps_nothing_of_a_job():
    worker, freed = Worker("meshd-test-one"), threading.Event()
    await worker.run(int)
    weakref.finalize(await worker.run(set), freed.set)
    assert freed.wait(60)
    assert [thread.daemon for thread in threading.enumerate() if thread.name == "meshd-test-one"] == [True]
