from contextlib import aclosing

import trio
import trio.testing

from meshd.system.agent.events import EVENTS_KEPT, EventBus


def bus():
    return EventBus(lambda: 1234.5)


async def test_the_last_events_are_kept_in_order_with_time_and_kind():
    events = bus()
    for number in range(EVENTS_KEPT + 10):
        events.publish("tick", number=number)
    kept = events.recent()
    assert len(kept) == EVENTS_KEPT
    assert kept[0] == {"time": 1234.5, "kind": "tick", "number": 10}
    assert kept[-1]["number"] == EVENTS_KEPT + 9


async def test_a_subscriber_gets_the_history_and_then_waits_for_new_events(nursery):
    events, seen = bus(), []

    async def watch():
        async with aclosing(events.follow()) as followed:
            async for event in followed:
                seen.append(event["kind"])  # noqa: PERF401 - the stream never ends

    events.publish("a")
    nursery.start_soon(watch)
    for kind in "bc":
        await trio.testing.wait_all_tasks_blocked()
        events.publish(kind)
    await trio.testing.wait_all_tasks_blocked()
    assert seen == ["a", "b", "c"]


async def test_a_slow_subscriber_gets_resync_and_holds_up_nobody():
    events, last = bus(), 5 * EVENTS_KEPT
    events.publish("first")
    async with aclosing(events.follow()) as slow, aclosing(events.follow()) as quick:
        assert await anext(slow) == await anext(quick)
        for number in range(last + 1):
            events.publish("tick", number=number)
            assert (await anext(quick))["number"] == number
        assert (await anext(slow))["kind"] == "resync"
        rest = range(4 * EVENTS_KEPT - 1, last + 1)
        assert [(await anext(slow))["number"] for _ in rest] == [*rest]
    assert not events._queues


async def test_a_subscriber_has_room_for_the_history_and_as_many_events_again():
    for count, first in ((512, "tick"), (513, "resync")):
        events = bus()
        events.publish("first")
        async with aclosing(events.follow()) as followed:
            await anext(followed)
            for _ in range(count):
                events.publish("tick")
            assert await anext(followed) == {"time": 1234.5, "kind": first}
