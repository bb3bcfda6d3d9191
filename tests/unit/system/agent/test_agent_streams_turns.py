"""What each end of a stream says in turn, and does with a peer that says something else. In memory, virtual time."""

import os
from collections import Counter
from contextlib import nullcontext, suppress
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from meshd.core.node.sync import SyncSession
from meshd.core.state.store import Store
from meshd.core.swim.members import State
from meshd.core.wire.codec import encode_message, join_messages
from meshd.core.wire.errors import WireError
from meshd.core.wire.stream import EncryptedStream
from meshd.messages import Done, News, Query, Reply, StreamPing, StreamPong, SyncOpen, Want
from meshd.model import Address, DnsRecord, Item, Kind, Version
from meshd.system.agent import streams
from meshd.system.agent.retries import RETRY_S
from meshd.system.agent.streams import FAILURES, EncryptedMessageStream, PeerStreamManager
from tests.support.streams import RING, A, B
from tests.unit.steps import raising

AT, QUERY = Address("127.0.0.1", 9), Query("name", b"body")
ITEM = Item(Kind.RECORD, b"1" * 16, Version(0, 0, A), DnsRecord("n", bytes(4)))
SECOND = Item(Kind.RECORD, b"2" * 16, ITEM.version, ITEM.body)
STORE = Store(b"secret")
STORE.merge(ITEM)
OPEN = SyncOpen(STORE.digests.count, STORE.digest)


class Host(nullcontext):
    """Stands for node, gossip and listener of host A; the test plays host B. ``told``: what the node was told."""

    me, store, patience, now = A, STORE, 1, staticmethod(trio.current_time)
    socket = SimpleNamespace(getsockname=lambda: AT, getpeername=lambda: AT)

    def __init__(self, nursery):
        super().__init__()
        self.node, self.counters, self.told, self.nursery = self, Counter(), [], nursery
        self.peer_says, self.peer_heard = [], []
        peer = SimpleNamespace(state=State.ALIVE, incarnation=1, facts=SimpleNamespace(name="b"))
        self.swim = SimpleNamespace(members={B: peer})
        self._connect, accepted = trio.open_memory_channel(10)
        self.accept = accepted.receive
        self.streams = PeerStreamManager(
            self, self._channel, self, self._answer, lambda _, address: (AT[0], address)
        )

    def _channel(self, peer):
        return (
            EncryptedStream.initiator(A, A, RING, os.urandom, peer)
            if peer
            else EncryptedStream.responder(A, A, RING, os.urandom)
        )

    async def _answer(self, name, body):
        return [Reply(name.encode(), more=True), Reply(body)]

    def sync_session(self, peer, now):
        return SyncSession(STORE, peer, print)

    def pump(self):
        self.told.append("pump")

    def sync_ended(self, *said, **_):
        self.told.append(said)

    stream_pong = take_fetched = sync_ended

    def connect(self):
        near, far = trio.testing.memory_stream_pair()
        near.socket = self.socket
        self._connect.send_nowait(near)
        return far

    async def asked(self, *messages):
        """Open a stream to this host, and return what it says."""
        return await talk(
            EncryptedMessageStream(self.connect(), EncryptedStream.initiator(B, B, RING, os.urandom, A)),
            messages,
        )

    async def dial(self, *_, **__):
        async def peer():
            self.peer_heard = await talk(
                EncryptedMessageStream(far, EncryptedStream.responder(B, B, RING, os.urandom)), self.peer_says
            )

        near, far = trio.testing.memory_stream_pair()
        self.nursery.start_soon(peer)
        return near


async def talk(conversation, messages):
    """Say messages, or "end"; return what is heard, and last how the stream ended."""
    heard = []
    with suppress(*FAILURES):
        await conversation.complete_handshake()
        for message in messages:
            await (conversation.finish() if message == "end" else conversation.send([message]))
        async for message in conversation:
            heard += [message]
        return [*heard, "end"]
    return [*heard, "cut"]


@pytest.fixture
async def host(nursery, monkeypatch):
    for limit in ("STREAMS_INBOUND", "STREAMS_OUTBOUND", "REPLIES_MAX"):
        monkeypatch.setattr(streams, limit, 2)
    host = Host(nursery)
    monkeypatch.setattr(trio, "open_tcp_stream", host.dial)
    nursery.start_soon(host.streams.serve)
    return host


@pytest.mark.parametrize(
    ("said", "heard", "counted"),
    [
        ([StreamPing(5)], [StreamPong(5, AT.packed), "end"], ""),
        ([QUERY], [Reply(b"name", more=True), Reply(b"body"), "end"], ""),
        ([Want((ITEM.key,)), Done()], [News((ITEM,)), "end"], ""),
        ([OPEN, Done(), Done()], [OPEN, Done(), Done(), "end"], ""),
        ([OPEN, "end"], [OPEN, "cut"], "stream: cut-short"),
        ([Reply(b"")], ["cut"], "stream: out-of-turn"),
    ],
)
async def test_a_stream_serves_what_its_first_message_names_and_then_ends(
    host, said, heard, counted, autojump_clock
):
    assert (await host.asked(*said), trio.current_time()) == (heard, 0)
    await trio.sleep(60)
    assert host.counters == ({counted: 1} if counted else {})


async def test_a_stream_beyond_the_limit_is_closed_at_once_and_silent_ones_after_three_seconds(
    host, autojump_clock
):
    silent = [host.connect(), host.connect()]
    await trio.sleep(1)
    for _ in range(2):
        assert (await host.asked(Done()), trio.current_time()) == (["cut"], 1)
    assert ([await each.receive_some() for each in silent], trio.current_time()) == ([b"", b""], 3)
    await trio.sleep(1)
    assert host.counters == {"streams refused": 2, "stream: TooSlowError": 2}


async def test_a_query_returns_all_parts_of_its_answer_and_closes_its_stream(host, autojump_clock):
    host.peer_says = [Reply(b"1", more=True), Reply(b"2")]
    for _ in range(3):
        assert await host.streams.query(B, AT, QUERY) == host.peer_says
    await trio.sleep(1)
    assert host.peer_heard == [QUERY, "cut"]


@pytest.mark.parametrize(
    "answer",
    [[Reply(b"", more=True), "end"], [Done(), Reply(b"")], [*[Reply(b"", more=True)] * 2, Reply(b"")]],
)
async def test_an_answer_that_is_incomplete_odd_or_too_long_is_none(host, answer, autojump_clock):
    host.peer_says = answer
    with pytest.raises(WireError):
        await host.streams.query(B, AT, QUERY)


async def test_a_query_connects_again_if_the_peer_had_no_free_stream(host, monkeypatch, autojump_clock):
    async def dial(*_, **__):
        if trio.current_time() > 1:
            return await host.dial()
        near, far = trio.testing.memory_stream_pair()
        await far.aclose()
        return near

    monkeypatch.setattr(trio, "open_tcp_stream", dial)
    host.peer_says = [Reply(b"1")]
    assert await host.streams.query(B, AT, QUERY) == host.peer_says


async def refuse(*_, **__):
    raise ConnectionRefusedError


@pytest.mark.parametrize("fault", ["refused", "SYN lost", "closed before the reply"])
async def test_an_interrupted_query_is_repeated_in_each_outage(host, fault, monkeypatch, autojump_clock):
    async def read_and_close(stream):
        async with stream:
            peer = EncryptedMessageStream(stream, EncryptedStream.responder(B, B, RING, os.urandom))
            await peer.complete_handshake()
            await anext(peer)

    async def dial(*_, **__):
        if trio.current_time() % 100 > 5:
            return await host.dial()
        if fault == "refused":
            await refuse()
        if fault == "SYN lost":
            await trio.sleep_forever()
        near, far = trio.testing.memory_stream_pair()
        host.nursery.start_soon(read_and_close, far)
        return near

    monkeypatch.setattr(trio, "open_tcp_stream", dial)
    host.peer_says = [Reply(b"1")]
    for start in (0, 100):
        await trio.sleep_until(start)
        assert await host.streams.query(B, AT, QUERY) == host.peer_says


async def test_queries_wait_once_for_each_stop_of_a_daemon_and_never_for_a_failed_host(
    host, monkeypatch, autojump_clock
):
    async def seconds_for_three_queries():
        began = trio.current_time()
        for _ in range(3):
            with pytest.raises(ConnectionRefusedError):
                await host.streams.query(B, AT, QUERY)
        return round(trio.current_time() - began)

    monkeypatch.setattr(trio, "open_tcp_stream", refuse)
    for incarnation, state, waited in [
        (1, State.ALIVE, RETRY_S),
        (2, State.SUSPECT, RETRY_S),
        (3, State.FAILED, 0),
    ]:
        host.swim.members[B] = SimpleNamespace(state=state, incarnation=incarnation)
        assert await seconds_for_three_queries() == waited


async def test_the_attempts_during_a_restart_do_not_count_as_tcp_failures(host, monkeypatch, autojump_clock):
    monkeypatch.setattr(trio, "open_tcp_stream", refuse)
    with trio.move_on_after(5):
        await host.streams.query(B, AT, QUERY)
    assert host.streams.failures == {B: 0}


async def test_a_probe_takes_only_the_answer_to_itself_and_waits_for_three_seconds(host, autojump_clock):
    host.peer_says = [StreamPing(5), StreamPong(4, b"else"), StreamPong(5, b"seen")]
    for nonce in (5, 6):
        await host.streams.probe(B, AT, nonce)
    assert (host.told, trio.current_time()) == ([(B, 5, 0, b"seen"), "pump"], 3)


async def test_a_fetch_acts_on_each_page_and_ends_at_what_is_none(host, autojump_clock):
    host.peer_says = [News((ITEM, SECOND)), News((ITEM,)), Done(), News((ITEM,))]
    await host.streams.fetch(B, AT, [ITEM.key])
    assert host.told == [(ITEM, B, 0), (SECOND, B, 0), "pump", (ITEM, B, 0), "pump"]


async def test_a_sync_ends_its_stream_and_leaves_the_way_open_for_the_next_from_either_side(
    host, autojump_clock
):
    host.peer_says = [OPEN, Done(), Done()]
    for now in (0, 2):
        await host.streams.sync(B, AT)
        await trio.sleep(1)
        assert (host.told[-2:], host.peer_heard[-1]) == ([(B, True, now), "pump"], "end")
        assert await host.asked(*host.peer_says) == [*host.peer_says, "end"]
        await trio.sleep(1)


async def test_no_sync_is_opened_to_a_peer_whose_own_is_under_way(host, autojump_clock):
    host.nursery.start_soon(host.asked, OPEN)
    await trio.sleep(0.5)
    await host.asked(OPEN, Done(), Done())  # another one, which ends
    await trio.sleep(1)
    await host.streams.sync(B, AT)
    assert host.told[-2:] == [(B, False, 1.5), "pump"]


@pytest.mark.parametrize(("me", "heard", "left"), [(A, "end", 2), (b"z" * 16, OPEN, 0)])
async def test_of_two_syncs_that_of_the_lower_id_goes_on(host, me, heard, left, autojump_clock):
    host.me = me
    host.nursery.start_soon(host.streams.sync, B, AT)
    await trio.sleep(1)
    await host.asked(OPEN, "end")
    assert ((await host.asked(OPEN))[0], host.counters["syncs left to the other stream"]) == (heard, left)


async def test_only_so_many_streams_are_opened_at_once_each_within_three_seconds(
    host, monkeypatch, autojump_clock
):
    monkeypatch.setattr(trio, "open_tcp_stream", lambda *_, **__: trio.Event().wait())
    for _ in range(3):
        host.nursery.start_soon(host.streams.sync, B, AT)
    await trio.sleep(10)
    assert host.told[::2] == [(B, False, 0), (B, False, 3), (B, False, 3)]


async def test_the_log_says_why_a_sync_failed(host, monkeypatch):
    logged = []
    monkeypatch.setattr(streams, "log", SimpleNamespace(info=lambda _, error, **__: logged.append(error)))
    for error in (WireError("cut-short"), OSError(111, "refused"), trio.BrokenResourceError()):
        monkeypatch.setattr(trio, "open_tcp_stream", raising(error))
        await host.streams.sync(B, AT)
    assert logged == ["cut-short", "refused", "BrokenResourceError"]


async def test_a_peer_that_does_not_read_is_given_up_after_30_seconds(nursery, autojump_clock):
    near, far = trio.testing.lockstep_stream_pair()
    here = EncryptedMessageStream(near, EncryptedStream.responder(A, A, RING, os.urandom))
    with pytest.raises(WireError):
        _ = here.peer
    there = EncryptedMessageStream(far, EncryptedStream.initiator(B, B, RING, os.urandom, A))

    async def ask():
        await there.complete_handshake()
        await there.send([QUERY])

    nursery.start_soon(ask)
    await here.complete_handshake()
    with pytest.raises(trio.TooSlowError), trio.move_on_after(60):
        await here.send([Done()])
    assert trio.current_time() == 30


async def test_streams_of_both_directions_are_dropped_at_once(host, autojump_clock):
    host.nursery.start_soon(host.streams.sync, B, AT)
    host.connect()
    await trio.sleep(1)
    host.streams.drop()
    await trio.sleep(1)
    assert (host.told, host.counters) == ([(B, False, 1), "pump"], {"stream: cut-short": 1})


async def test_a_page_can_be_interrupted_after_64_items(host, autojump_clock):
    taken = []
    host.sync_session = lambda peer, _: SyncSession(
        STORE, peer, lambda items, _: (taken.extend(items), host.streams.drop())
    )
    await host.asked(OPEN, Done(), News((ITEM,) * 65))
    assert len(taken) == 64


async def test_a_sync_takes_all_of_a_long_page_and_sends_all_its_answers(host, autojump_clock):
    taken, page = [], (*[ITEM] * 128, SECOND)
    host.sync_session = lambda peer, _: SyncSession(STORE, peer, lambda items, _: taken.extend(items))
    heard = await host.asked(OPEN, Done(), News(page), Want((ITEM.key,)), Done())
    assert (taken, heard) == ([*page], [OPEN, Done(), News((ITEM,)), Done(), "end"])


async def test_a_fetch_is_answered_with_all_pages(host, autojump_clock):
    host.store, items = (
        Store(b"secret"),
        [Item(Kind.RECORD, n.to_bytes(16), ITEM.version, ITEM.body) for n in range(257)],
    )
    for item in items:
        host.store.merge(item)
    heard = await host.asked(Want(tuple(item.key for item in items)), Done())
    assert heard == [News(tuple(items[:256])), News((items[256],)), "end"]


@pytest.mark.parametrize("together", [True, False], ids=["one blob", "one read"])
async def test_all_messages_that_come_together_are_read(host, together, autojump_clock):
    channel, said = (
        EncryptedStream.initiator(B, B, RING, os.urandom, A),
        [*map(encode_message, (Want((ITEM.key,)), Done()))],
    )
    for blob in [said] if together else [said[:1], said[1:]]:
        channel.send(join_messages(blob))
    channel.finish()
    assert await talk(EncryptedMessageStream(host.connect(), channel), []) == [News((ITEM,)), "end"]


async def test_an_open_stream_outlasts_a_move(host, autojump_clock):
    stream = host.connect()
    await trio.sleep(1)
    host.streams.rebind(Host(host.nursery))
    await trio.sleep(1)
    assert await talk(
        EncryptedMessageStream(stream, EncryptedStream.initiator(B, B, RING, os.urandom, A)), [Done()]
    ) == ["end"]
