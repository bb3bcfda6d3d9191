"""The server on loopback, with resolvers of the site that the test plays."""

import socket
import struct
from types import SimpleNamespace

import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import dns.update
import msgspec
import pytest
import trio

from meshd.dns import server, upstream
from meshd.dns.server import Resolver
from meshd.model import Address, Attachment, Endpoint, Network, Subnet
from meshd.runtime.sockets import bind
from tests.unit.fake_cluster import BOOT, World

NET = b"n" * 16
WEB, CLIENT = b"w" * 16, b"c" * 16


class Site:
    """A resolver of the site at an address of loopback. ``say`` answers a question, or does not (None)."""

    def __init__(self, host, say):
        self.host, self.say, self.asked = host, say, []

    async def run(self, task_status=trio.TASK_STATUS_IGNORED):
        with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock:
            await sock.bind((self.host, upstream.PORT))
            listener = (await trio.open_tcp_listeners(upstream.PORT, host=self.host))[0]
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trio.serve_listeners, self._stream, [listener])
                task_status.started()
                while True:
                    packet, source = await sock.recvfrom(4096)
                    answer = self._answer(packet, "udp")
                    if answer is not None:
                        await sock.sendto(answer, source)

    async def _stream(self, stream):
        packet = await upstream.receive_one(stream)
        answer = self._answer(packet, "tcp")
        if answer is not None:
            await stream.send_all(len(answer).to_bytes(2, "big") + answer)

    def _answer(self, packet, by):
        asked = dns.message.from_wire(packet)
        self.asked.append((asked.question[0].name.to_text(), by))
        reply = dns.message.make_response(asked)
        return self.say(reply, by)


def says(ip, ttl=60):
    def say(reply, _):
        reply.answer.append(dns.rrset.from_text(reply.question[0].name, ttl, "IN", "A", ip))
        return reply.to_wire()

    return say


@pytest.fixture
async def asked(monkeypatch, nursery):
    """A running server whose asker, 127.0.0.1, is a container on a network with ``web``."""
    monkeypatch.setattr(server, "HOSTS_OWN", ("127.0.0.9",))
    monkeypatch.setattr(server, "of_host", lambda: ([], set()))
    monkeypatch.setattr(upstream, "PORT", 17953)
    monkeypatch.setattr(upstream, "ANSWER_S", 0.3)
    (host,) = World().hosts
    host.records = {}
    host.networks[NET] = Network("blue", "overlay", (Subnet("127.0.0.0/8", "127.0.0.2"),))
    for id_, name, ip in ((WEB, "web", b"\x7f\0\0\5"), (CLIENT, "client", b"\x7f\0\0\1")):
        host.endpoints[id_] = Endpoint(NET, host.me, name, 1, (ip,), b"\2" + bytes(5), "eth0")
        host.attachments[id_] = Attachment(BOOT, ip[3], "", "eth0", f"mh{ip[3]}", f"mp{ip[3]}")
    host.kernel.names = SimpleNamespace(lead=lambda resolvers, opens: None)
    host.dns = resolver = Resolver(host)
    udp, tcp = (bind(Address("127.0.0.1", 0), kind) for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM))
    nursery.start_soon(resolver.serve, [udp], [tcp])
    await trio.testing.wait_all_tasks_blocked(0.01)

    async def ask(name, kind="A", *, source="127.0.0.1", by_tcp=False, wait=3.0, **more):
        query = dns.message.make_query(name, kind, **more) if isinstance(name, str) else name
        with trio.move_on_after(wait):
            if by_tcp:
                async with await trio.open_tcp_stream(*tcp.getsockname(), local_address=source) as stream:
                    await stream.send_all(len(query.to_wire()).to_bytes(2, "big") + query.to_wire())
                    packet = await upstream.receive_one(stream)
            else:
                with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock:
                    await sock.bind((source, 0))
                    await sock.sendto(query.to_wire(), udp.getsockname())
                    packet = await sock.recv(65535)
            reply = dns.message.from_wire(packet)
            assert query.is_response(reply)
            return (
                dns.rcode.to_text(reply.rcode())
                if reply.rcode()
                else sorted(each.to_text() for found in reply.answer for each in found)
            )
        return None

    ask.host, ask.resolver, ask.nursery, ask.tcp = host, resolver, nursery, tcp.getsockname()
    yield ask
    nursery.cancel_scope.cancel()


async def test_a_container_finds_another_and_a_change_is_seen_at_once(asked):
    for _ in range(3):
        assert await asked("web") == await asked("web", by_tcp=True) == ["127.0.0.5"]
    before = asked.host.endpoints[WEB]
    asked.host.endpoints[WEB] = Endpoint(NET, asked.host.me, "db", 1, before.ips, before.mac, "eth0")
    asked.resolver.changed(WEB, before)
    await trio.testing.wait_all_tasks_blocked(0.01)
    assert await asked("db") == ["127.0.0.5"]
    assert await asked("web.mesh.internal") == "NXDOMAIN"


async def test_a_stranger_gets_no_answer(asked):
    assert await asked("web", source="127.0.0.77", wait=0.3) is None
    assert await asked("example.org", source="127.0.0.77", wait=0.3) is None


async def test_from_internal_networks_alone_no_question_leaves(asked):
    """It could carry what nobody outside is to know."""
    site = Site("127.0.0.53", says("192.0.2.80"))
    await asked.nursery.start(site.run)
    asked.resolver.upstream.use([site.host])
    blue = asked.host.networks[NET]
    asked.host.networks[NET] = msgspec.structs.replace(blue, internal=True)
    assert await asked("web") == ["127.0.0.5"]
    assert await asked("example.org") == await asked("example.org", by_tcp=True) == "NXDOMAIN"
    assert await asked("example.org", source="127.0.0.9") == ["192.0.2.80"], "the host itself"
    other = b"o" * 16
    asked.host.networks[other] = blue
    asked.host.endpoints[other] = Endpoint(
        other, asked.host.me, "c2", 1, (b"\x7f\0\0\x22",), b"\2" + bytes(5), "eth1"
    )
    asked.host.attachments[other] = msgspec.structs.replace(asked.host.attachments[CLIENT], ifname="eth1")
    asked.resolver.forget()
    assert await asked("example.org") == ["192.0.2.80"], "the container is on another network too"


async def test_what_is_not_ours_is_asked_of_the_site_once_for_as_long_as_it_lives(asked):
    site = Site("127.0.0.53", says("192.0.2.80"))
    await asked.nursery.start(site.run)
    asked.resolver.upstream.use([site.host])
    for name in ("example.org", "EXAMPLE.org", "example.org"):
        assert await asked(name) == ["192.0.2.80"]
    assert [by for _, by in site.asked] == ["udp", "udp"], (
        "a question in other letters is repeated as it came"
    )
    assert await asked("example.org", by_tcp=True) == ["192.0.2.80"]
    assert site.asked[-1][1] == "tcp", "whoever asks by TCP was told that UDP is too narrow"


async def test_the_next_resolver_is_asked_where_one_is_silent_or_fails_and_stays_the_first(asked):
    def fails(reply, _):
        reply.set_rcode(dns.rcode.SERVFAIL)
        return reply.to_wire()

    sites = [
        Site("127.0.0.61", lambda *_: None),
        Site("127.0.0.62", fails),
        Site("127.0.0.63", says("192.0.2.81")),
    ]
    for site in sites:
        await asked.nursery.start(site.run)
    for name in ("one.example", "two.example", "two.example"):
        asked.resolver.upstream.use([site.host for site in sites])  # as each look at resolv.conf does
        assert await asked(name) == ["192.0.2.81"]
    assert [len(site.asked) for site in sites] == [1, 1, 2]


async def test_once_the_host_has_other_resolvers_these_are_asked_also_what_is_remembered(asked):
    sites = [Site("127.0.0.61", says("192.0.2.81")), Site("127.0.0.62", says("192.0.2.82"))]
    for site in sites:
        await asked.nursery.start(site.run)
    for site, answer in zip(sites, ("192.0.2.81", "192.0.2.82"), strict=True):
        asked.resolver.upstream.use([site.host])
        assert await asked("one.example") == [answer]
        assert await asked("one.example") == [answer]
    assert [len(site.asked) for site in sites] == [1, 1]


async def test_without_a_resolver_that_answers_the_asker_is_told_so(asked):
    assert await asked("example.org") == "SERVFAIL"
    asked.resolver.upstream.use(["127.0.0.64"])
    assert await asked("example.org") == "SERVFAIL"


async def test_updates_and_other_classes_are_the_sites_own_business(asked):
    """A container that updates a zone of the site's asks the server that also resolves."""
    site = Site("127.0.0.69", lambda reply, _: reply.to_wire())
    await asked.nursery.start(site.run)
    asked.resolver.upstream.use([site.host])
    update = dns.update.UpdateMessage("example.org")
    update.add("www", 60, "A", "192.0.2.84")
    for request in (update, dns.message.make_query("version.bind", "TXT", "CH")):
        for by_tcp in (False, True):
            assert await asked(request, by_tcp=by_tcp) == []
    assert len(site.asked) == 4
    assert await asked(update, source="127.0.0.9", wait=0.5) is None, "it may go in a circle"
    assert await asked(update, source="127.0.0.77", wait=0.5) is None, "a stranger"


async def test_equal_questions_share_one_failure_but_no_answer_that_lives_for_one_question(asked):
    silent, hasty = Site("127.0.0.67", lambda *_: None), Site("127.0.0.68", says("192.0.2.83", ttl=0))
    for site, answer, times in ((silent, "SERVFAIL", upstream.TRIES), (hasty, ["192.0.2.83"], 5)):
        await asked.nursery.start(site.run)
        asked.resolver.upstream.use([site.host])
        answers = []

        async def ask():
            answers.append(await asked("example.org", wait=20))  # noqa: B023

        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(ask)
        assert answers == [answer] * 5
        assert len(site.asked) == times


async def test_a_question_that_comes_back_from_this_host_is_not_passed_on_again(asked):
    """The host's resolver asks meshd, and meshd asks the host's resolver."""
    came_back = []

    def circle(reply, _):
        asked.nursery.start_soon(again, reply.question[0].name.to_text())

    async def again(name):
        came_back.append(await asked(name, source="127.0.0.9"))

    site = Site("127.0.0.65", circle)
    await asked.nursery.start(site.run)
    asked.resolver.upstream.use([site.host])
    assert await asked("example.org", wait=5) == "SERVFAIL"
    assert came_back[0] == "SERVFAIL"
    assert len(site.asked) <= upstream.TRIES


async def test_many_questions_of_one_container_do_not_hold_up_another(asked, monkeypatch):
    monkeypatch.setattr(server, "ASKED_AT_ONCE", 2)
    site = Site("127.0.0.66", lambda *_: None)
    await asked.nursery.start(site.run)
    asked.resolver.upstream.use([site.host])
    async with trio.open_nursery() as nursery:
        for number in range(10):
            nursery.start_soon(lambda name: asked(name, wait=0.2), f"{number}.example")
    assert len(site.asked) == 2
    assert await asked("web") == ["127.0.0.5"]


async def test_only_so_many_answers_stand_ready_however_many_names_are_asked_for(asked, monkeypatch):
    monkeypatch.setattr(server, "READY_MAX", 4)
    for number in range(20):
        assert await asked(f"web{number}.mesh.internal") == "NXDOMAIN"
        assert 1 <= len(asked.resolver._ready) <= 4


async def test_only_so_many_askers_are_remembered_however_many_addresses_ask(asked, monkeypatch):
    monkeypatch.setattr(server, "READY_MAX", 4)
    for number in range(20):
        assert asked.resolver._asker(f"198.51.100.{number}") is None
        assert 1 <= len(asked.resolver._askers) <= 4


@pytest.fixture
def beats(monkeypatch):
    """The sockets for which the firewall is told that somebody answers."""
    told = []

    async def beat(_, sock):
        told.append(sock.type)

    monkeypatch.setattr(Resolver, "_beat", beat)
    return told


async def test_the_firewall_is_told_that_somebody_answers(beats, asked):
    assert beats == [socket.SOCK_DGRAM]


async def test_who_connects_and_is_gone_at_once_leaves_the_server_to_others(asked):
    """A port scanner ends its connections so."""
    for _ in range(20):
        with socket.create_connection(asked.tcp) as scanner:
            scanner.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert await asked("web", by_tcp=True) == ["127.0.0.5"]


async def test_where_a_resolver_cuts_the_connection_the_next_one_is_asked(asked):
    class Cuts(Site):
        async def _stream(self, stream):
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            await stream.aclose()

    sites = [Cuts("127.0.0.61", None), Site("127.0.0.62", says("192.0.2.82"))]
    for site in sites:
        await asked.nursery.start(site.run)
    asked.resolver.upstream.use([site.host for site in sites])
    assert await asked("one.example", by_tcp=True) == ["192.0.2.82"]


async def test_a_resolver_that_the_host_has_no_more_may_still_answer(asked):
    def answers(reply, _):
        asked.resolver.upstream.use([])
        return says("192.0.2.81")(reply, _)

    site = Site("127.0.0.61", answers)
    await asked.nursery.start(site.run)
    asked.resolver.upstream.use([site.host])
    assert await asked("one.example") == ["192.0.2.81"]
