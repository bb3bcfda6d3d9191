"""Queries between hosts: their answers, their errors, and the queue that lets a command ask any number of hosts."""

from functools import partial
from types import NoneType, SimpleNamespace

import pytest
import trio

from meshd import messages, startup
from meshd.errors import NotFound, Unavailable
from meshd.messages import QUERY_MAX_BYTES, Reply
from meshd.model import Address
from meshd.system.agent import queries, streams
from meshd.system.agent.hooks import Hooks
from meshd.system.agent.locks import QUERY_STREAMS
from meshd.system.agent.query import Query
from tests.support.world import World

TEXT = Query("text", int, str)
MANY = [number.to_bytes(16) for number in range(500)]
THERE = Address("192.0.2.2", 7947)


async def text(size):
    if size < 0:
        raise NotFound("x" * -size)
    return "x" * (size - 2)  # the quotes make up the size


def host_with(function=text, send=None):
    """Return a host that answers TEXT by ``function``, and whose streams are ``send``."""
    (host,) = World().hosts
    host.hooks.add(Hooks(queries=[TEXT.make_handler(function)]))
    if send is not None:
        host.node.address_of, host.peers.streams = lambda _: THERE, SimpleNamespace(query=send)
    return host


@pytest.mark.parametrize(
    ("query", "sent", "error"),
    [
        (TEXT, -3, "host1: xxx$"),
        (TEXT, -999, "host1: x{500}$"),
        (TEXT, "three", "does not understand the query: Expected `int`"),
        (Query("else", NoneType, str), None, "does not support the query 'else': upgrade meshd there"),
        (Query("text", int, int), 3, "a reply that this host cannot decode"),
    ],
)
async def test_a_failed_query_gives_its_reason(query, sent, error):
    host = host_with()
    with pytest.raises(Unavailable, match=error):
        await queries.ask(host, host.me, query, sent)


async def test_a_host_without_an_address_is_not_asked():
    with pytest.raises(Unavailable, match=r"address of host .* is not known"):
        await queries.ask(host_with(), MANY[0], TEXT, 3)


@pytest.mark.parametrize(("size", "parts"), [(2, 1), (QUERY_MAX_BYTES, 1), (QUERY_MAX_BYTES + 1, 2)])
async def test_another_host_is_asked_at_its_address_and_sends_no_empty_part(size, parts):
    async def send(to, address, sent):
        assert (to, address, sent) == (MANY[0], THERE, messages.Query("text", b"%d" % size))
        replies = await queries.answer(host.peers, sent.name, sent.body)
        assert [reply.more for reply in replies] == [True] * (parts - 1) + [False]
        return replies

    host = host_with(send=send)
    assert await queries.ask(host, MANY[0], TEXT, size) == "x" * (size - 2)


@pytest.mark.parametrize("slowdown", [1, 9])
async def test_a_query_gets_more_time_if_the_cluster_becomes_overloaded(autojump_clock, slowdown):
    one, two = World(2).hosts

    async def slow(_):
        one.node.swim.overload.slowdown = two.node.swim.overload.slowdown = slowdown
        await trio.sleep(2 * TEXT.timeout_s)
        return "done"

    two.hooks.add(Hooks(queries=[TEXT.make_handler(slow)]))
    answers, _ = await queries.query_live_hosts(one, [two.me], TEXT, 3)
    assert answers == ({two.me: "done"} if slowdown > 1 else {})


async def test_the_asking_host_waits_a_second_longer_than_the_answering_one(autojump_clock):
    async def slow(*_):
        await trio.sleep(99)

    host = host_with(slow, send=slow)
    assert await queries.answer(host.peers, "text", b"1") == [Reply(b"", "the query timed out after 10 s")]
    with pytest.raises(queries.NoReplyError, match=f"does not answer at {THERE} over TCP"):
        await queries.ask(host, MANY[0], TEXT, 1)
    assert trio.current_time() == 10 + 11


async def test_each_host_has_its_whole_timeout_however_long_the_queue_is(autojump_clock):
    open_now, most, results = [], [], []

    async def send(to, *_):
        if to == MANY[7]:
            raise ConnectionRefusedError
        open_now.append(to)
        most.append(len(open_now))
        await trio.sleep(TEXT.timeout_s)
        open_now.remove(to)
        return [Reply(b'"fine"')]

    async def command():
        results.append(await queries.query_hosts(host, MANY[:100], TEXT, 1))

    host = host_with(send=send)
    async with trio.open_nursery() as nursery:
        for _ in range(6):
            nursery.start_soon(command)
    assert [(len(answers), [*errors]) for answers, errors in results] == [(99, [MANY[7]])] * 6
    assert max(most) == QUERY_STREAMS


async def test_a_command_that_asks_many_slow_hosts_does_not_delay_another(nursery, autojump_clock):
    async def send(to, *_):
        await trio.sleep(0 if to == MANY[0] else 99)
        return [Reply(b'"fine"')]

    host = host_with(send=send)
    nursery.start_soon(queries.query_hosts, host, MANY[1:], TEXT, 1)
    await trio.sleep(1)
    assert (await queries.ask(host, MANY[0], TEXT, 1), trio.current_time()) == ("fine", 1)


async def test_the_hosts_that_are_asked_first_get_as_long_to_recover_as_the_last(autojump_clock):
    async def send(to, *_):
        if to == MANY[7]:
            raise ConnectionRefusedError
        await trio.sleep_until(1.5 * TEXT.timeout_s)  # all hosts are busy until then
        return [Reply(b'"fine"')]

    host = host_with(send=send)
    host.alive = lambda: MANY[:100]
    answers, errors = await queries.query_live_hosts(host, MANY[:100], TEXT, 1)
    assert (len(answers), [*errors]) == (99, [MANY[7]])


async def test_a_host_that_is_down_is_reported_without_being_asked():
    world = World(3)
    one, two, three = world.hosts
    for host in world.hosts:
        host.hooks.add(Hooks(queries=[TEXT.make_handler(text)]))
    world.down.add(three.me)
    found = await queries.query_live_hosts(one, [two.me, three.me], TEXT, 3)
    assert found == ({two.me: "x"}, {three.me: "host host3 is down"})


@pytest.mark.slow
async def test_more_queries_than_a_daemon_has_streams_are_all_answered_over_tcp(nursery, monkeypatch):
    monkeypatch.setattr(streams, "STREAM_CONNECT_S", 60.0)  # both hosts share one busy process
    count, waiting, all_open = streams.STREAMS_OUTBOUND + 36, [], trio.Event()
    patient = Query("text", int, str, timeout_s=60.0)

    async def together(size):
        waiting.append(size)
        if len(waiting) == count:
            all_open.set()
        await all_open.wait()
        return await text(size)

    hosts, addresses = World(2).hosts, {}
    for host in hosts:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        addresses[host.me], host.node.address_of = Address(*listener.socket.getsockname()), addresses.get
        host.hooks.add(Hooks(queries=[patient.make_handler(together)]))
        channel, answer = partial(startup._new_stream_channel, host.node), partial(queries.answer, host.peers)
        host.peers.streams = streams.PeerStreamManager(
            host.gossip, channel, listener, answer, lambda _, to: ("127.0.0.1", to)
        )
        nursery.start_soon(host.peers.streams.serve)
    async with trio.open_nursery() as asking:
        for _ in range(count):
            asking.start_soon(queries.ask, hosts[0], hosts[1].me, patient, 3)
    assert len(waiting) == count
