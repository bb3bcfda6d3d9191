"""How long a connection lasts, by a clock that jumps: clients that are slow, go on sending or hang up, and a server that stops."""

import errno
import os
import socket
from contextlib import AsyncExitStack

import pytest
import trio
import trio.testing

from meshd.system.agent.watchdog import Heartbeat
from meshd.system.http.credentials import PeerCredentials
from meshd.system.http.exchange import Response, write_audit_entry
from meshd.system.http.listen import listen
from meshd.system.http.server import Server
from tests.support.http_site import GET, HEAD, LAST, Chunks, Log, Site, parse, serving


@pytest.mark.parametrize(
    ("sent", "statuses", "after_s"),
    [
        (b"", [], 30),
        (GET % b"x", [200], 30),
        (LAST % b"x", [200], 0),
        (b"GET /x", [408], 2),
        (HEAD + b"Content-Length: 1\r\n\r\n", [408], 10),
        (GET % b"/x", [400], 0),
        (HEAD + b"Transfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n0\r\n\r\n", [400], 0),
        (LAST % b"x?a=", [200], 0),
        (GET % b"x?a=&a=1", [400], 0),
        (GET % (b"x?" + b"&".join(b"%d=" % n for n in range(17))), [400], 0),
    ],
)
async def test_each_wait_has_its_limit_and_a_refusal_closes(
    autojump_clock, tmp_path, sent, statuses, after_s
):
    async with serving(tmp_path) as site:
        answers = parse(await site.say(sent))
        assert ([status for status, _, _ in answers], trio.current_time()) == (statuses, after_s)
    refusals = [headers["connection"] for status, headers, _ in answers if status != 200]
    assert refusals == ["close"] * len(site.log.lines)


@pytest.mark.parametrize(
    ("sent", "words"),
    [(b"?\r\n\r\n", b"not a valid HTTP request"), (HEAD + b"a" * 20_000, b"request header too large")],
    ids=["odd", "long"],
)
async def test_a_head_that_cannot_be_read_is_refused_in_words(autojump_clock, tmp_path, sent, words):
    async with serving(tmp_path) as site:
        assert words in await site.say(sent)


@pytest.mark.parametrize(("more", "wait_s", "read"), [(1599, 0.9, True), (1600, 0.1, False), (1, 1.1, False)])
async def test_a_refused_client_may_send_a_little_more_for_a_moment(
    autojump_clock, tmp_path, more, wait_s, read
):
    async with (
        serving(
            tmp_path, body_max_bytes=100, connections=1, peer_of=lambda _: PeerCredentials(0, 0, 1)
        ) as site,
        await site.connect() as client,
    ):
        await client.send_all(HEAD + b"Content-Length: 9999\r\n\r\n")
        await client.receive_some()
        await client.send_all(b"x" * more)
        await trio.sleep(wait_s)
        assert parse(await site.say(LAST % b"x"))[0][0] == (503 if read else 200)


async def test_a_slow_reader_gets_all_of_a_long_answer_and_its_headers(autojump_clock, tmp_path):
    body, answer = bytes(range(251)) * 8000, b""

    async def handle(_):
        return Response(201, body, headers=(("Allow", "GET"),))

    async with serving(tmp_path, handle) as site, await site.connect() as client:
        await client.send_all(LAST % b"x")
        while some := await client.receive_some(len(body)):
            answer += some
            await trio.sleep(4)
    [(status, headers, got)] = parse(answer)
    assert (status, headers["allow"], got == body) == (201, "GET", True)


async def test_a_stream_that_ends_by_itself_ends_its_connection(autojump_clock, tmp_path):
    async def chunks():
        yield b"one"

    async def handle(_):
        return Response(stream=chunks(), content_type="text/plain")

    async with serving(tmp_path, handle) as site:
        head, _, body = (await site.say(GET % b"x")).partition(b"\r\n\r\n")
    assert (parse(head)[0][1]["content-type"], body) == ("text/plain", b"3\r\none\r\n0\r\n\r\n")
    assert (trio.current_time(), site.log.lines) == (0, [])


async def test_a_watcher_that_goes_on_sending_is_cut_off(autojump_clock, tmp_path):
    async with serving(tmp_path) as site, await site.connect() as client:
        for sent, ended in ((GET % b"endless", 0), (b"x" * 65536, 0), (b"x", 1)):
            await client.send_all(sent)
            await trio.sleep(0.1)
            assert site.ended == ended


@pytest.mark.parametrize("path", [b"endless", b"flood", b"sleep"])
async def test_a_client_that_hangs_up_without_reading_is_no_fault(autojump_clock, tmp_path, path):
    async with serving(tmp_path) as site:
        async with await site.connect() as client:
            await client.send_all(GET % path)
            await trio.testing.wait_all_tasks_blocked()
        await trio.sleep(0.9)
        assert (site.ended, site.log.lines) == (path != b"sleep", [])


async def test_a_fault_in_one_connection_is_logged_and_ends_no_other(autojump_clock, tmp_path):
    divisors = [1, 0]
    async with serving(tmp_path, admits=lambda _: 1 / divisors.pop()) as site:
        assert await site.say(LAST % b"x") == b""
        assert parse(await site.say(LAST % b"x"))[0][0] == 200
    [(event, fields)] = site.log.lines
    assert (event, fields["uid"], fields["pid"]) == ("api connection failed", os.geteuid(), os.getpid())
    assert fields["exc_info"].subgroup(ZeroDivisionError)


@pytest.mark.parametrize(("takes_s", "stopped_s"), [(1, 1), (60, 5)])
async def test_a_server_that_stops_waits_a_while_for_handlers_and_not_for_streams_or_idle_clients(
    autojump_clock, tmp_path, takes_s, stopped_s
):
    async def handle(_):
        await trio.sleep(takes_s)
        return Response(stream=trio.open_memory_channel(0)[1])

    async with AsyncExitStack() as clients, serving(tmp_path, handle) as site:
        busy, _ = [await clients.enter_async_context(await site.connect()) for _ in range(2)]
        await busy.send_all(GET % b"x")
        await trio.testing.wait_all_tasks_blocked()
    assert trio.current_time() == stopped_s


async def test_a_server_that_nobody_calls_still_tells_the_watchdog(autojump_clock, tmp_path):
    loop = Heartbeat(2)
    async with serving(tmp_path, loop=loop):
        await trio.sleep(7)
        assert loop.last == 6


async def test_each_newcomer_ends_another_silent_connection_and_who_finds_none_is_logged(
    autojump_clock, tmp_path
):
    uids = iter([7, 8, *[0] * 19])
    async with (
        serving(tmp_path, connections=18, peer_of=lambda _: PeerCredentials(next(uids), 1, 99)) as site,
        AsyncExitStack() as clients,
    ):
        silent = [await clients.enter_async_context(await site.connect()) for _ in range(2)]
        await trio.sleep(3)
        for _ in range(19):
            last = clients.enter_context(socket.socket(socket.AF_UNIX))
            last.connect(site.path)
        last.close()
        assert [await each.receive_some() for each in silent] == [b"", b""]
        await trio.testing.wait_all_tasks_blocked()
    assert trio.current_time() == 3
    assert site.log.lines == [
        ("audit", {"uid": 0, "pid": 99, "verb": "connect", "object": "", "result": "busy", "ms": 0})
    ]


async def test_a_connection_that_was_silent_and_is_at_work_again_makes_no_place(autojump_clock, tmp_path):
    async with (
        serving(tmp_path, connections=1, peer_of=lambda _: PeerCredentials(0, 0, 1)) as site,
        await site.connect() as client,
    ):
        await client.send_all(GET % b"endless")
        await trio.sleep(3)
        assert parse(await site.say(LAST % b"x"))[0][0] == 503


async def test_roots_connections_count_against_its_own_places_first(autojump_clock, tmp_path):
    uids = iter([0, 7])
    async with (
        serving(tmp_path, connections=17, peer_of=lambda _: PeerCredentials(next(uids), 1, 1)) as site,
        await site.connect(),
    ):
        assert parse(await site.say(LAST % b"x"))[0][0] == 200


async def test_only_a_broken_listener_ends_the_server(autojump_clock, tmp_path, monkeypatch):
    numbers = iter([errno.EAGAIN, errno.ECONNABORTED, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EBADF])

    def accept(_):
        raise OSError(next(numbers), "no")

    monkeypatch.setattr(socket.socket, "accept", accept)
    with pytest.raises(ExceptionGroup) as caught:
        async with serving(tmp_path) as site, await site.connect():
            await trio.sleep(1)
    assert caught.group_contains(OSError, match=f"Errno {errno.EBADF}]")
    assert site.log.lines == [("api cannot accept connections", {"error": "no", "seldom": True})] * 3


async def test_an_audit_line_says_who_did_what_and_how_long_it_took(autojump_clock):
    log = Log()
    await trio.sleep(1.25)
    write_audit_entry(log, PeerCredentials(1, 2, 3), "attach", "blue", 1, "conflict", "in use")
    assert log.lines == [
        (
            "audit",
            {
                "uid": 1,
                "pid": 3,
                "verb": "attach",
                "object": "blue",
                "result": "conflict",
                "error": "in use",
                "ms": 250,
            },
        )
    ]


@pytest.mark.parametrize("method", [b"GET", b"HEAD"])
async def test_a_quiet_stream_ends_with_its_head_or_once_its_reader_has_gone(
    autojump_clock, tmp_path, method
):
    ended = []

    async def handle(_):
        return Response(stream=Chunks((), lambda: ended.append(trio.current_time())))

    async with serving(tmp_path, handle) as site:
        async with await site.connect() as client:
            await client.send_all(GET.replace(b"GET", method) % b"x")
            await client.receive_some()
            await trio.sleep(1)
        await trio.sleep(9)
    assert ended == [1 if method == b"GET" else 0]


async def test_nothing_is_kept_of_a_wait_that_is_over():
    server = Server(None, None)
    with server.silent(PeerCredentials(0, 0, 1)) as scope:
        pass
    server.stop()
    assert not scope.cancel_called


async def test_a_client_of_http_1_0_gets_one_answer(autojump_clock, tmp_path):
    async with serving(tmp_path) as site:
        assert len(parse(await site.say(b"GET /x HTTP/1.0\r\n\r\n" * 2))) == 1


async def test_a_user_ends_its_own_silent_connection_behind_an_older_one_of_another(autojump_clock, tmp_path):
    uids = iter([7, 8, 8])
    async with (
        serving(tmp_path, connections=18, peer_of=lambda _: PeerCredentials(next(uids), 1, 1)) as site,
        await site.connect(),
        await site.connect() as own,
    ):
        await trio.sleep(3)
        assert parse(await site.say(LAST % b"x"))[0][0] == 200
        assert (await own.receive_some(), trio.current_time()) == (b"", 3)


async def test_every_listener_is_served(autojump_clock, tmp_path):
    server, paths = Server(None, lambda _: False, log=Log()), [str(tmp_path / name) for name in "ab"]
    with listen(paths[0], 0o600) as first, listen(paths[1], 0o600) as second, trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            await nursery.start(server.serve, [first, second])
            for path in paths:
                assert parse(await Site(path, server, None).say(LAST % b"x"))[0][0] == 403
            server.stop()
