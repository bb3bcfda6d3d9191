"""How many times an answer is worked out, and how old it may be."""

import pytest
import trio
import trio.lowlevel
import trio.testing

from meshd.system.agent.singleflight import SingleFlight, SingleFlightByKey


class Costly:
    def __init__(self):
        self.begun = 0
        self.go = trio.Event()
        self.fails = False
        self.shared = SingleFlight(self.work)

    async def work(self):
        self.begun += 1
        number = self.begun
        await self.go.wait()
        if self.fails:
            raise OSError
        return number


async def test_all_who_come_during_one_share_the_next():
    costly, answers = Costly(), {}

    async def ask(name):
        answers[name] = await costly.shared.get()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask, "first")
        await trio.testing.wait_all_tasks_blocked()
        for name in range(15):
            nursery.start_soon(ask, name)
        await trio.testing.wait_all_tasks_blocked()
        costly.go.set()
    assert answers.pop("first") == 1
    assert {*answers.values()} == {2}
    assert await costly.shared.get() == 3


async def ask_within(shared, scope):
    with scope:
        await shared.get()


async def test_who_gives_up_or_fails_takes_nobody_along():
    costly, answers = Costly(), []

    async def ask():
        answers.append(await costly.shared.get())

    async with trio.open_nursery() as nursery:
        given_up = trio.CancelScope()
        nursery.start_soon(ask_within, costly.shared, given_up)
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(ask)
        nursery.start_soon(ask)
        await trio.testing.wait_all_tasks_blocked()
        given_up.cancel()
        costly.go.set()
    assert answers == [2, 2]
    costly.fails = True
    for _ in range(2):
        with pytest.raises(OSError):
            await costly.shared.get()
    assert costly.begun == 4


async def test_each_question_has_its_own_answer_and_nothing_is_kept_of_it():
    begun, answers = [], []

    async def work(question):
        begun.append(question)
        await trio.lowlevel.checkpoint()
        return question.upper()

    shared = SingleFlightByKey(work)

    async def ask(question):
        answers.append(await shared.get(question))

    async with trio.open_nursery() as nursery:
        for question in "aaaabbbb":
            nursery.start_soon(ask, question)
    assert sorted(answers) == [*"AAAABBBB"]
    assert len(begun) <= 4
    assert not shared._flights
