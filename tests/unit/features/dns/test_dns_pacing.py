"""Pacing pauses only a queue that overflows, and never for long."""

import select
import socket

import pytest
import trio

from meshd.features.dns.pacing import PAUSE_S, QueryFloodThrottle


@pytest.fixture
async def queue(nursery):
    """Yield a pacer, a socket that holds a query, and a function that tells whether the socket is read."""
    sock, sender = socket.socketpair(type=socket.SOCK_DGRAM)
    with sock, sender, select.epoll() as epoll:
        sender.send(b"query")
        epoll.register(sock, select.EPOLLIN)
        pacer = QueryFloodThrottle(epoll)
        nursery.start_soon(pacer.run)
        pacer.relayed(sock, 2, drops=7)
        yield pacer, sock, lambda: bool(epoll.poll(0))


async def test_many_open_queries_cause_no_pause_while_the_queue_does_not_overflow(queue):
    pacer, sock, is_read = queue
    pacer.relayed(sock, 1000, drops=7)
    assert is_read()


async def test_an_overflowing_queue_waits_for_its_replies(queue):
    pacer, sock, is_read = queue
    pacer.relayed(sock, 2, drops=8)
    pacer.replied(sock)
    assert not is_read()
    pacer.replied(sock)
    assert is_read()


async def test_a_pause_ends_without_replies_and_pacing_ends_with_an_empty_queue(queue, autojump_clock):
    pacer, sock, is_read = queue
    for _ in range(2):
        pacer.relayed(sock, 2, drops=8)
        assert not is_read()
        await trio.sleep(1.1 * PAUSE_S)
        assert is_read()
    pacer.forget(sock)
    pacer.relayed(sock, 2, drops=8)
    assert is_read()
