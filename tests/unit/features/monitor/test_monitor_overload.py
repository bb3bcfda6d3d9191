"""Path tests add no load to hosts that are already short of CPU time."""

import pytest
import trio

from meshd.features.monitor import frames
from meshd.messages import PathAnswer, PathAsk
from tests.support.attaching import ask, made
from tests.support.world import World, attach


@pytest.fixture
async def pair(monkeypatch):
    """Two hosts that share a network. ``sent`` lists the first one's messages, which nobody answers."""
    monkeypatch.setattr(frames, "send_vxlan_frame", lambda *_: None)
    one, two = World(2).hosts
    await made(one)
    for host in (one, two):
        await attach(host, ask(name=host.name))
    one.sent = []
    one.peers.send = lambda _, messages: one.sent.extend(messages)
    return one, two


@pytest.mark.parametrize(("slowdown", "questions"), [(1, range(40, 61)), (9, range(1, 7))])
async def test_unanswered_tests_are_repeated_less_often(pair, autojump_clock, slowdown, questions):
    one, _ = pair
    one.node.swim.overload.slowdown = slowdown
    with trio.move_on_after(60):
        await one.features.monitor.prober.run()
    assert len(one.sent) in questions


@pytest.mark.parametrize(("lookup_s", "answers"), [(1, 1), (frames.REMEMBERED_S, 0)])
async def test_repeated_questions_share_a_lookup_and_a_stale_one_proves_nothing(
    pair, autojump_clock, lookup_s, answers
):
    (one, two), lookups = pair, []
    prober, question = one.features.monitor.prober, PathAsk(b"nonce", *one.networks_in_use(), last=True)

    async def learned(*_):
        lookups.append(trio.current_time())
        await trio.sleep(lookup_s)
        return {}

    one.reconciler.learned = learned
    await prober.answer(two.me, question)  # makes the host watch for probes
    async with trio.open_nursery() as nursery:
        for _ in range(8):
            nursery.start_soon(prober.answer, two.me, question)
    assert len(lookups) == 2  # the second is for a probe that comes after its question
    assert one.sent == [PathAnswer(b"nonce", arrived=False)] * answers
    assert len(prober.outages()) == answers
