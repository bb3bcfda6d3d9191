"""What operators ask of other hosts' daemons: answered here as there, in as many parts as it takes."""

from types import SimpleNamespace

import pytest
import trio

from meshd.errors import NotFound, Unavailable
from meshd.hosts import queries
from meshd.messages import QUERY_MAX_BYTES, Query, Reply
from meshd.model import Address
from tests.support.world import World


async def long(body):
    return [body.decode()] * QUERY_MAX_BYTES


async def missing(body):
    raise NotFound("no such thing")


async def test_an_answer_of_any_length_comes_whole_and_a_refusal_with_its_reason(monkeypatch):
    (host,) = World().hosts
    host.hooks.queries |= {"long": long, "missing": missing}
    host.node.address_of = lambda of: None
    parts = await queries.answer(host, "long", b"1")
    assert len(parts) > 1
    assert [part.more for part in parts] == [True] * (len(parts) - 1) + [False]
    assert await queries.ask(host, host.me, "long", 1, list[str]) == ["1"] * QUERY_MAX_BYTES
    with pytest.raises(Unavailable, match="host1: no such thing"):
        await queries.ask(host, host.me, "missing", 1, list[str])
    with pytest.raises(Unavailable, match="does not support the query 'else': upgrade meshd there"):
        await queries.ask(host, host.me, "else", 1, list[str])
    with pytest.raises(Unavailable, match="a reply that this host cannot decode"):
        await queries.ask(host, host.me, "long", 1, list[int])
    with pytest.raises(Unavailable, match=r"address of host .* is not known"):
        await queries.ask(host, b"x" * 16, "long", 1, list[str])


THERE = Address("192.0.2.2", 7947)


def asking(query):
    """A host whose streams answer by ``query``, and the id of another."""
    host, other = World(2).hosts
    host.node.address_of, host.streams = {other.me: THERE}.get, SimpleNamespace(query=query)
    return host, other.me


@pytest.mark.parametrize(("size", "parts"), [(2, 1), (QUERY_MAX_BYTES, 1), (QUERY_MAX_BYTES + 1, 2)])
async def test_another_host_is_asked_at_its_address_and_sends_no_empty_part(monkeypatch, size, parts):
    async def text(body):
        return "x" * (int(body) - 2)

    async def query(to, address, question):
        replies = await queries.answer(host, "text", b"%d" % size)
        assert (to, address, question) == (other, THERE, Query("text", b"%d" % size))
        assert [reply.more for reply in replies] == [True] * (parts - 1) + [False]
        return replies

    host, other = asking(query)
    host.hooks.queries["text"] = text
    assert await queries.ask(host, other, "text", size, str) == "x" * (size - 2)


async def test_who_asks_waits_a_second_longer_than_who_answers(monkeypatch, autojump_clock):
    async def slow(*_):
        await trio.sleep(99)

    host, other = asking(slow)
    host.hooks.queries["slow"] = slow
    assert await queries.answer(host, "slow", b"") == [Reply(b"", "the query timed out after 10 s")]
    with pytest.raises(Unavailable, match=f"host host2 does not answer at {THERE} over TCP"):
        await queries.ask(host, other, "slow", None, str)
    assert trio.current_time() == 10 + 11


async def test_a_refused_connection_is_no_answer():
    async def refused(*_):
        raise ConnectionRefusedError

    with pytest.raises(Unavailable, match="does not answer"):
        await queries.ask(*asking(refused), "paths", None, str)


async def test_a_long_reason_is_cut_to_what_a_reply_carries(monkeypatch):
    async def wordy(*_):
        raise NotFound("x" * 999)

    (host,) = World().hosts
    host.hooks.queries["wordy"] = wordy
    assert await queries.answer(host, "wordy", b"") == [Reply(b"", "x" * 500)]
