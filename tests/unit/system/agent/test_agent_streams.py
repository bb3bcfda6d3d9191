"""What a peer that says little, or nothing, costs the one it connected to. Virtual time."""

import os
from collections import Counter

import pytest
import trio
import trio.lowlevel
import trio.testing

from meshd.config import SYNC_TIMEOUT_S
from meshd.core.state.store import Store
from meshd.core.wire.errors import WireError
from meshd.core.wire.stream import EncryptedStream
from meshd.messages import StreamPing
from meshd.model import Address, DnsRecord, Item, Kind, Version
from meshd.system.agent.streams import STREAM_CONNECT_S, EncryptedMessageStream
from tests.support.streams import RING, A, B, streams_at


def both_ends():
    near, far = trio.testing.memory_stream_pair()
    asked = EncryptedMessageStream(near, EncryptedStream.responder(A, A, RING, os.urandom))
    return asked, EncryptedMessageStream(far, EncryptedStream.initiator(B, B, RING, os.urandom, A)), far


async def nobody(name, body):
    raise AssertionError("no query was to come")


async def trickle(stream):
    while True:
        await stream.send_all(b"\x01")
        await trio.sleep(STREAM_CONNECT_S / 3)


async def test_who_connects_and_shows_nothing_is_dropped_however_often_a_byte_comes(autojump_clock):
    asked, _, far = both_ends()
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trickle, far)
        with pytest.raises(trio.TooSlowError):
            await asked.complete_handshake()
        nursery.cancel_scope.cancel()
    assert trio.current_time() - began == pytest.approx(STREAM_CONNECT_S)


async def test_a_message_that_comes_byte_by_byte_is_no_progress(autojump_clock):
    asked, asker, far = both_ends()

    async def greet():
        await asker.complete_handshake()
        await asker.send([StreamPing(1)])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(greet)
        await asked.complete_handshake()
        assert await anext(asked) == StreamPing(1)
        began = trio.current_time()

        async def a_record_in_pieces():
            asker._channel.send(b"\x90")
            for byte in asker._channel.outgoing()[:-1]:
                await far.send_all(bytes([byte]))
                await trio.sleep(SYNC_TIMEOUT_S / 4)

        nursery.start_soon(a_record_in_pieces)
        with pytest.raises(trio.TooSlowError):
            await anext(asked)
        assert trio.current_time() - began == pytest.approx(SYNC_TIMEOUT_S)
        nursery.cancel_scope.cancel()


class Gossip:
    """Stands for the parts around one end of a stream."""

    def __init__(self, host):
        self.node = type("Node", (), {"me": host, "counters": Counter(), "patience": 1})()


async def test_who_asks_by_stream_hears_at_which_address_it_is_seen(nursery):
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    address = Address("127.0.0.1", listeners[0].socket.getsockname()[1])
    answering = streams_at(
        Gossip(A), lambda _: EncryptedStream.responder(A, A, RING, os.urandom), listeners[0], nobody
    )
    here = (await trio.open_tcp_listeners(0, host="127.0.0.7"))[0]
    gossip, told = Gossip(B), []
    gossip.now, gossip.pump = lambda: 1.0, lambda: None
    gossip.node.stream_pong = lambda *said: told.append(said)
    asking = streams_at(
        gossip, lambda peer: EncryptedStream.initiator(B, B, RING, os.urandom, peer), here, nobody
    )
    nursery.start_soon(answering.serve)
    await asking.probe(A, address, 5)
    assert told == [(A, 5, 1.0, bytes((127, 0, 0, 7)))], "from the address that this host gives"
    await here.aclose()
    nursery.cancel_scope.cancel()


async def test_a_stream_that_has_ended_makes_room_for_the_next(nursery, monkeypatch):
    monkeypatch.setattr("meshd.system.agent.streams.STREAMS_INBOUND", 2)
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    address = Address("127.0.0.1", listeners[0].socket.getsockname()[1])
    answering = streams_at(
        Gossip(A), lambda _: EncryptedStream.responder(A, A, RING, os.urandom), listeners[0], nobody
    )
    gossip, told = Gossip(B), []
    gossip.now, gossip.pump = lambda: 1.0, lambda: None
    gossip.node.stream_pong = lambda _peer, nonce, *_: told.append(nonce)
    asking = streams_at(
        gossip, lambda peer: EncryptedStream.initiator(B, B, RING, os.urandom, peer), listeners[0], nobody
    )
    nursery.start_soon(answering.serve)
    with trio.move_on_after(60):
        for nonce in range(5):
            while nonce not in told:  # the one before may be about to end
                await asking.probe(A, address, nonce)
    assert told == [0, 1, 2, 3, 4]
    nursery.cancel_scope.cancel()


async def test_streams_under_way_are_cut_on_demand_at_both_ends(nursery):
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    address = Address("127.0.0.1", listeners[0].socket.getsockname()[1])
    answering = streams_at(
        Gossip(A), lambda _: EncryptedStream.responder(A, A, RING, os.urandom), listeners[0], nobody
    )
    asking = streams_at(
        Gossip(B), lambda peer: EncryptedStream.initiator(B, B, RING, os.urandom, peer), listeners[0], nobody
    )
    nursery.start_soon(answering.serve)

    async def until_cut(dropped):
        async with asking._open(A, address) as conversation:
            dropped.drop()
            await anext(conversation)

    for dropped in (asking, answering):
        with pytest.raises(WireError, match="ended without an end"):
            await until_cut(dropped)
    assert not asking._open_scopes
    asking.drop()
    async with asking._open(A, address) as conversation:
        assert conversation.peer == A, "only what was under way"
    nursery.cancel_scope.cancel()


async def test_items_too_large_for_a_datagram_are_fetched_by_stream(nursery):
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    address = Address("127.0.0.1", listeners[0].socket.getsockname()[1])
    answering, asking = Gossip(A), Gossip(B)
    answering.node.store = Store(b"secret")
    wanted, other = (
        Item(Kind.RECORD, id_ * 16, Version(0, 0, A), DnsRecord("n", bytes(4))) for id_ in (b"1", b"2")
    )
    for item in (wanted, other):
        answering.node.store.merge(item)
    taken = []
    asking.node.take_fetched = lambda item, peer, now: taken.append((item, peer, now))
    asking.now, asking.pump = lambda: 1.0, lambda: None
    there = streams_at(
        answering, lambda _: EncryptedStream.responder(A, A, RING, os.urandom), listeners[0], nobody
    )
    nursery.start_soon(there.serve)
    here = streams_at(
        asking, lambda peer: EncryptedStream.initiator(B, B, RING, os.urandom, peer), listeners[0], nobody
    )
    await here.fetch(A, address, [wanted.key])
    assert taken == [(wanted, A, 1.0)]
    nursery.cancel_scope.cancel()


async def test_after_a_host_has_moved_it_answers_at_its_new_address(nursery):
    before, after = [(await trio.open_tcp_listeners(0, host=f"127.0.0.{n}"))[0] for n in (1, 2)]
    gossip, told = Gossip(B), []
    gossip.now, gossip.pump = lambda: 1.0, lambda: None
    gossip.node.stream_pong = lambda _peer, nonce, *_: told.append(nonce)
    answering = streams_at(
        Gossip(A), lambda _: EncryptedStream.responder(A, A, RING, os.urandom), before, nobody
    )
    asking = streams_at(
        gossip, lambda peer: EncryptedStream.initiator(B, B, RING, os.urandom, peer), after, nobody
    )
    places = [Address(*each.socket.getsockname()) for each in (before, after)]
    nursery.start_soon(answering.serve)
    await asking.probe(A, places[0], 1)
    answering.rebind(after)
    await trio.testing.wait_all_tasks_blocked()
    await asking.probe(A, places[1], 2)
    await asking.probe(A, places[0], 3)
    assert told == [1, 2], "nobody listens at the former one"
    nursery.cancel_scope.cancel()


async def test_failed_connections_are_counted_until_one_succeeds(nursery):
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    answering = streams_at(
        Gossip(A), lambda _: EncryptedStream.responder(A, A, RING, os.urandom), listener, nobody
    )
    asking = streams_at(
        Gossip(B), lambda peer: EncryptedStream.initiator(B, B, RING, os.urandom, peer), listener, nobody
    )
    nursery.start_soon(answering.serve)
    with trio.socket.socket() as closed:
        await closed.bind(("127.0.0.1", 0))
        for _ in range(2):
            await asking.check(A, Address(*closed.getsockname()))
    assert asking.failures == {A: 2}
    await asking.check(A, Address(*listener.socket.getsockname()))
    assert not asking.failures
    assert not answering._node.counters
    nursery.cancel_scope.cancel()
