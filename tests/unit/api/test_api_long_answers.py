"""What long answers cost in memory while clients are slow to read them."""

import tracemalloc
from contextlib import AsyncExitStack, asynccontextmanager

import trio.testing

from meshd.system.http import server
from meshd.system.http.exchange import Response
from tests.support.http_site import serving

LONG = 2 << 20
SHARED = bytes(range(251)) * (LONG // 251)


async def handle(request):
    return Response(body={"/shared": SHARED, "/short": b"{}"}.get(request.path) or bytes(LONG))


@asynccontextmanager
async def slow_readers(site):
    """Yield a function by which a client asks, reads the status, and then reads no more."""
    async with AsyncExitStack() as stack:

        async def ask(request):
            client = await stack.enter_async_context(await site.connect())
            await client.send_all(f"{request} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            return int((await client.receive_some(12)).split()[1])

        yield ask
    await trio.testing.wait_all_tasks_blocked()


async def test_a_long_answer_arrives_whole(tmp_path):
    async with serving(tmp_path, handle) as site:
        answer = await site.say(b"GET /shared HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
    assert answer.partition(b"\r\n\r\n")[2] == SHARED


async def test_an_answer_that_readers_share_is_not_copied_for_any(tmp_path):
    async with serving(tmp_path, handle) as site, slow_readers(site) as ask:
        tracemalloc.start()
        try:
            assert [await ask("GET /shared") for _ in range(4)] == [200] * 4
            _, most = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert most < LONG


async def test_slow_readers_keep_a_few_long_answers_in_memory_and_hold_up_no_other_kind(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(server, "SENDING_BYTES", LONG)
    async with serving(tmp_path, handle) as site:
        async with slow_readers(site) as ask:
            assert [await ask(each) for each in ("GET /shared", "GET /shared", "GET /own")] == [200] * 3
            assert await ask("GET /own") == 503
            assert [await ask(each) for each in ("GET /shared", "GET /short", "POST /own")] == [200] * 3
        async with slow_readers(site) as ask:
            assert [await ask("GET /own") for _ in range(3)] == [200, 200, 503]
