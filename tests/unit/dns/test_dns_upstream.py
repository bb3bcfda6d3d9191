"""Whom of the site's resolvers is asked, and what is remembered. Sockets are in memory, and the clock jumps."""

import io
import socket
from contextlib import contextmanager
from types import SimpleNamespace

import dns.edns
import dns.message
import dns.rcode
import dns.rrset
import pytest
import trio
import trio.testing

from meshd.dns import message, upstream
from meshd.dns.upstream import Upstream, of_host, receive_one
from tests.unit.steps import raising


def reply(packet, ttl=60, code="NOERROR"):
    made = dns.message.make_response(dns.message.from_wire(packet), recursion_available=True)
    made.set_rcode(dns.rcode.from_text(code))
    if ttl is not None:
        made.answer.append(dns.rrset.from_text(made.question[0].name, ttl, "IN", "A", "192.0.2.1"))
    return made.to_wire()


def query(name="web", kind="A", **more):
    return dns.message.make_query(name, kind, id=7, **more).to_wire()


def framed(packet):
    return len(packet).to_bytes(2) + packet


class Site:
    """All resolvers. ``say`` returns the packets that answer one; ``asked``: who was, and how."""

    def __init__(self):
        self.asked, self.ids, self.say = [], set(), lambda packet: [reply(packet)]
        self.upstream = Upstream()
        self.upstream.use(["127.0.0.1"])

    @contextmanager
    def socket(self, family, kind):
        there, here = trio.open_memory_channel(10)

        async def connect(address):
            self.asked.append((*address, family))

        async def send(packet):
            self.ids.add(packet[:2])
            for answer in self.say(packet):
                there.send_nowait(answer)

        async def recv(size):
            return (await here.receive())[:size]

        yield SimpleNamespace(connect=connect, send=send, recv=recv)

    async def stream(self, *address):
        async def answer():
            for packet in self.say(bytes(sent.get_data_nowait()[2:])):
                received.put_data(framed(packet))
            received.put_eof()

        self.asked.append((*address, "tcp"))
        sent, received = trio.testing.MemorySendStream(answer), trio.testing.MemoryReceiveStream()
        return trio.StapledStream(sent, received)

    async def ask(self, *what, stream=False, **more):
        packet = query(*what, **more)
        return await self.upstream.ask(packet, message.read(packet), stream=stream)


@pytest.fixture
def site(monkeypatch):
    site = Site()
    monkeypatch.setattr(trio.socket, "socket", site.socket)
    monkeypatch.setattr(trio, "open_tcp_stream", site.stream)
    return site


def test_the_host_asks_its_own_resolvers_and_containers_may_have_been_told_those_behind_them(
    tmp_path, monkeypatch
):
    (tmp_path / "own").write_bytes(
        b"# \xff\n\nnameserver\nnameserver web\nsortlist 192.0.2.9\nnameserver\tfe80::1%eth0 # router\nnameserver 127.0.0.53"
    )
    (tmp_path / "behind").write_text("nameserver ::1\nnameserver 192.0.2.1")
    monkeypatch.setattr(upstream, "RESOLV_CONF", tmp_path / "own")
    monkeypatch.setattr(upstream, "BEHIND", (tmp_path / "none", tmp_path / "behind"))
    assert of_host() == (["fe80::1%eth0", "127.0.0.53"], {"fe80::1%eth0", "192.0.2.1"})


@pytest.mark.parametrize(("ttl", "seconds"), [(60, 60), (9999, 300), (None, 5)])
async def test_an_answer_is_kept_while_it_lives_and_five_minutes_at_most(site, ttl, seconds, autojump_clock):
    site.say = lambda packet: [reply(packet, ttl)]
    for wait, asked in ((1000, 1), (seconds - 1, 1), (1, 2)):
        await trio.sleep(wait)
        assert (await site.ask(), len(site.asked)) == (reply(query(), ttl), asked)


async def test_the_oldest_answer_makes_room_for_one_that_is_worth_keeping(site, monkeypatch, autojump_clock):
    monkeypatch.setattr(upstream, "KEPT_MAX", 2)
    asked = ""
    for name, ttl in zip("abacdacb", (1, 60, 60, 60, 0, 60, 60, 60), strict=True):
        site.asked, site.say = [], lambda packet, ttl=ttl: [reply(packet, ttl)]
        await site.ask(name)
        await trio.sleep(1)
        asked += name if site.asked else "-"
    assert asked == "abacd--b"
    assert len(site.ids) > 1, "each question has an id of its own"


async def test_an_answer_is_kept_only_for_who_asks_in_the_same_way(site, autojump_clock):
    """Another may take fewer bytes, need signatures, or drop an answer without its own cookie."""
    cookies = ({"options": [dns.edns.GenericOption(10, each * 8)]} for each in (b"a", b"b"))
    ways = [
        {}, {"kind": "AAAA"}, {"stream": True}, {"flags": 0}, {"flags": 0x0110}, {"flags": 0x0120}, {"payload": 4096},
        {"payload": 1232}, {"payload": 1232, "want_dnssec": True}, *cookies,
    ]  # fmt: skip
    for way in ways * 2:
        await site.ask(**way)
    assert len(site.asked) == len(ways)


@pytest.mark.parametrize(("servers", "asked"), [("1", "111"), ("12", "121"), ("1234", "1234")])
async def test_silent_resolvers_are_asked_in_turn_three_times_or_once_each(
    site, servers, asked, autojump_clock
):
    site.say = lambda _: []
    site.upstream.use([f"127.0.0.{last}" for last in servers])
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(site.ask)  # shares the failure
            assert await site.ask() is None
    assert trio.current_time() == 1.5 * len(asked)
    assert site.asked == [(f"127.0.0.{last}", 53, socket.AF_INET) for last in asked]


@pytest.mark.parametrize(("code", "times"), [("SERVFAIL", 3), ("REFUSED", 3), ("NXDOMAIN", 1)])
async def test_a_refusal_is_passed_on_only_where_no_try_brings_more(site, code, times, autojump_clock):
    site.say = lambda packet: [reply(packet, None, code)]
    site.upstream.use(["::1"])
    assert (await site.ask(), site.asked) == (
        reply(query(), None, code),
        [("::1", 53, socket.AF_INET6)] * times,
    )


async def test_a_resolver_that_became_the_first_is_not_asked_twice_for_that(site, autojump_clock):
    site.say = lambda packet: [reply(packet)] * (len(site.asked) == 2)
    for name in "ab":
        site.upstream.use([f"127.0.0.{last}" for last in "123"])
        await site.ask(name)
    assert "".join(host[-1] for host, *_ in site.asked) == "12213"


@pytest.mark.parametrize(
    "wrong",
    [
        lambda packet: packet,
        lambda packet: packet[:2],
        lambda packet: reply(packet[:1] + bytes([packet[1] ^ 1]) + packet[2:]),
        lambda packet: reply(packet[:2] + query("www")[2:]),
        lambda packet: reply(packet[:2] + query("web", "MX")[2:]),
    ],
    ids=["no answer", "short", "id", "name", "type"],
)
async def test_only_the_answer_to_the_question_is_taken_in_whatever_letters(site, wrong, autojump_clock):
    site.say = lambda packet: [wrong(packet), reply(packet[:2] + query("WEB")[2:])]
    assert (await site.ask(), await site.ask(stream=True)) == (reply(query("WEB")), None)


async def test_only_so_many_questions_are_under_way(site, monkeypatch, autojump_clock):
    monkeypatch.setattr(upstream, "UNDER_WAY_MAX", 2)
    site.say = lambda _: []
    async with trio.open_nursery() as nursery:
        for name in "abc":
            nursery.start_soon(site.ask, name)
            await trio.sleep(1)
        assert [site.upstream.is_asking(message.read(query(name))) for name in "abc"] == [True, True, False]


@pytest.mark.parametrize(("stream", "by", "waited"), [(False, socket.AF_INET, 1.5), (True, "tcp", 0)])
async def test_what_is_relayed_goes_once_to_the_first_resolver_as_it_came(
    site, stream, by, waited, autojump_clock
):
    site.upstream.use(["127.0.0.1", "127.0.0.2"])
    assert await site.upstream.relay(query(), stream=stream) == reply(query())
    for site.say in (lambda _: [], raising(ConnectionRefusedError())):
        assert await site.upstream.relay(query(), stream=stream) is None
    assert (site.asked, trio.current_time()) == ([("127.0.0.1", 53, by)] * 3, waited)


@pytest.mark.parametrize("piece", [1, 3, 999])
async def test_messages_of_a_stream_are_told_apart_however_they_are_cut(piece):
    data = io.BytesIO(framed(b"") + framed(b"a" * 256) + framed(b"b") + framed(b"cut")[:-1])

    async def receive_some(most):
        return data.read(min(most, piece))

    stream = SimpleNamespace(receive_some=receive_some)
    assert [await receive_one(stream) for _ in range(4)] == [b"", b"a" * 256, b"b", None]


async def test_questions_that_cannot_share_an_answer_do_not_wait_for_each_other(site, nursery, mock_clock):
    site.say = lambda packet: []
    for size in (512, 1232, 1232):
        nursery.start_soon(lambda size: site.ask(use_edns=0, payload=size), size)
    await trio.testing.wait_all_tasks_blocked()
    assert len(site.asked) == 2


async def test_a_question_is_known_again_by_what_a_resolver_leaves_as_it_is(
    site, nursery, mock_clock, monkeypatch
):
    site.say = lambda _: []
    for name in ("db", "web"):
        nursery.start_soon(site.ask, name)
    monkeypatch.setattr(trio, "open_tcp_stream", lambda *_: trio.Event().wait())
    nursery.start_soon(lambda: site.ask("by-tcp", stream=True))
    await trio.testing.wait_all_tasks_blocked()
    same, others = (
        [{}, {"flags": 0x0120}],
        [{"flags": 0}, {"flags": 0x0110}, {"use_edns": 0}, {"kind": "AAAA"}, {"name": "by-tcp"}],
    )
    assert [way for way in same + others if site.upstream.is_asking(message.read(query(**way)))] == same


async def test_a_refusal_is_passed_on_although_later_tries_meet_silence(site, autojump_clock):
    site.say = lambda packet: [reply(packet, None, "REFUSED")] * (len(site.asked) == 1)
    assert await site.ask() == reply(query(), None, "REFUSED")


@pytest.mark.parametrize(("then", "asked"), [("21", ""), ("2", "2"), ("312", "3")])
async def test_one_resolver_more_or_less_ends_what_is_kept(site, autojump_clock, then, asked):
    for servers in ("12", then):
        site.upstream.use([f"127.0.0.{last}" for last in servers])
        await site.ask()
    assert "".join(host[-1] for host, *_ in site.asked[1:]) == asked


async def test_who_cannot_share_an_answer_asks_after_the_one_before(site, autojump_clock):
    site.say = lambda packet: [reply(packet, 0)] * (len(site.asked) % 2 == 0)
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(site.ask)
    assert (len(site.asked), trio.current_time()) == (6, 4.5)
