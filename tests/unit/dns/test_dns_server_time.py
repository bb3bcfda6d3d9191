"""What the server does when, and where things fail. Its sockets lead nowhere, and the clock jumps."""

import errno
import socket
from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace

import dns.message
import pytest
import trio
import trio.testing
from msgspec.structs import replace

from meshd.config import parse
from meshd.dns import server
from meshd.dns.server import Resolver
from meshd.dns.upstream import receive_one
from meshd.errors import KernelError
from meshd.model import UNKNOWN_NETNS, Address, Attachment, Endpoint, Network, Rank, Subnet
from tests.unit.dns.test_dns_upstream import framed, query, reply
from tests.unit.fake_cluster import BOOT, World
from tests.unit.steps import Steps, raising

NET, CLIENT = b"n" * 16, "10.1.0.2"
CHAOS = query(rdclass="CH")


class Datagrams(socket.socket):
    """One end of a pair, whose packets come from ``source``. ``sent``: the answers."""

    def recvfrom(self, size):
        return self.recv(size), (self.source, 9)

    def sendto(self, packet, to):
        assert to == (self.source, 9)
        self.sent.append(packet)

    def getsockname(self):
        return "::1", 7953, 0, 0


class Rig:
    """A host with one container, its resolver, and what that tells the firewall and asks of the site."""

    def __init__(self, monkeypatch):
        self.host, self.other = World(2).hosts
        self.host.networks[NET] = Network("blue", "overlay", (Subnet("10.1.0.0/24", "10.1.0.1"),))
        self.host.attachments[self.put(2, "client", self.host)] = Attachment(
            BOOT, 7, "", "eth0", "mh1", "mp1"
        )
        self.resolver, self.steps, self.led, self.beats = Resolver(self.host), Steps(monkeypatch), [], []
        self.host.kernel.names = SimpleNamespace(
            lead=lambda resolvers, opens: self.led.append((resolvers, opens))
        )
        self.steps.watch("ask", self.resolver.upstream, "ask", lambda packet, *_, **__: reply(packet))
        self.steps.skip("relay", self.resolver.upstream, "relay")
        self.resolver.upstream.use = lambda servers: vars(self).update(used=servers)
        self.beater = SimpleNamespace(sendto=lambda *sent: self.beats.append((trio.current_time(), *sent)))
        sockets = vars(socket) | {"socket": lambda *_: nullcontext(self.beater)}
        monkeypatch.setattr(server, "socket", SimpleNamespace(**sockets))
        monkeypatch.setattr(server, "of_host", lambda: (["fd53::53", "127.0.0.53"], {"192.0.2.1"}))
        monkeypatch.setattr(trio, "serve_listeners", self._listen)

    async def _listen(self, handler, listeners):
        self._handler = handler
        await listeners[0].aclose()

    def put(self, last, name, host):
        id_ = bytes([last]) * 16
        self.host.endpoints[id_] = Endpoint(
            NET, host.me, name, last, (bytes((10, 1, 0, last)),), bytes(6), "eth0"
        )
        return id_

    @asynccontextmanager
    async def running(self):
        near, self._far = socket.socketpair(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.udp = Datagrams(fileno=near.detach())
        with self._far, socket.create_server(("127.0.0.1", 0)) as tcp:
            async with trio.open_nursery() as self._nursery:
                self._nursery.start_soon(self.resolver.run, [tcp, self.udp])
                await trio.testing.wait_all_tasks_blocked()
                yield
                self._nursery.cancel_scope.cancel()
        assert (self.udp.fileno(), self.resolver.waits) == (-1, True)

    async def send(self, *packets, source=CLIENT):
        await trio.testing.wait_all_tasks_blocked()
        self.udp.source, self.udp.sent = source, []
        for packet in packets:
            self._far.send(packet)
        await trio.testing.wait_all_tasks_blocked()
        return self.udp.sent

    async def find(self, name, source=CLIENT):
        """Return the last bytes of a name's addresses; None without an answer."""
        for packet in await self.send(query(f"{name}.mesh.internal"), source=source):
            return sorted(
                each.to_wire()[-1] for found in dns.message.from_wire(packet).answer for each in found
            )
        return None

    async def connect(self, *packets, source=CLIENT):
        async def serve():
            async with near:
                await self._handler(near)

        near, far = trio.testing.memory_stream_pair()
        near.socket = SimpleNamespace(getpeername=lambda: (source, 9))
        await far.send_all(b"".join(map(framed, packets)))
        self._nursery.start_soon(serve)
        return far


@pytest.fixture
def rig(monkeypatch):
    monkeypatch.setattr(server, "bind", raising(AssertionError("sockets were passed")))
    return Rig(monkeypatch)


@pytest.mark.parametrize("free", [4, 3])
async def test_without_systemd_four_sockets_are_taken_or_none(rig, monkeypatch, free):
    taken, closed = [], []

    def bind(address, kind):
        if len(taken) == free:
            raise OSError(errno.EADDRINUSE, "in use")
        taken.append(SimpleNamespace(at=address, type=kind, close=lambda: closed.append(address)))
        return taken[-1]

    monkeypatch.setattr(server, "bind", bind)
    rig.steps.skip("serve", rig.resolver, "serve")
    await rig.resolver.run([])
    if free == 4:
        assert [[(sock.at, sock.type) for sock in some] for some in rig.steps.args["serve"]] == [
            [(Address(host, 7953), kind) for host in ("169.254.53.53", "fd53::53")]
            for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM)
        ]
    else:
        assert rig.host.alarms == {
            "names": "containers do not find each other by name: port 7953 cannot be used: in use"
        }
        assert (len(closed), rig.steps) == (3, [])
    assert not rig.resolver.waits


async def test_the_firewall_hears_a_beat_every_two_seconds_and_of_resolvers_every_ten(rig, autojump_clock):
    async with rig.running():
        await trio.sleep(5)
        assert (rig.beats, rig.used) == ([(at, b"", ("::1", 7953)) for at in (0, 2, 4)], ["127.0.0.53"])
        rig.beater.sendto = raising(OSError())
        rig.host.settings = parse('[dns]\nupstream = ["192.0.2.2"]\n[firewall]\nopen_forward = false', "f")
        await trio.sleep(6)
        assert rig.led == [({"192.0.2.1"}, True), ({"192.0.2.1", "192.0.2.2"}, False)]
        assert rig.used == ["192.0.2.2"]


@pytest.mark.parametrize(("hint", "why"), [("", "no"), ("mend it", "no: mend it")])
async def test_a_firewall_that_refuses_is_an_alarm_until_it_does_not(rig, hint, why, autojump_clock):
    works, rig.host.kernel.names.lead = rig.host.kernel.names.lead, raising(KernelError("no", hint))
    async with rig.running():
        assert rig.host.alarms == {"names": f"containers do not find each other by name: {why}"}
        rig.host.kernel.names.lead = works
        await trio.sleep(11)
        assert rig.host.alarms == {}


async def test_an_endpoint_is_named_once_it_can_be_reached_and_no_more_as_soon_as_it_goes(rig, mock_clock):
    old, written = rig.put(5, "web", rig.other), trio.Semaphore(0)
    rig.host.reconciler.settled = written.acquire
    async with rig.running():
        assert await rig.find("web") == [5]
        rig.resolver.changed(old, rig.host.endpoints.pop(old))
        rig.resolver.changed(rig.put(6, "web", rig.other), None)
        assert await rig.find("web") == []
        rig.resolver.changed(late := rig.put(7, "web", rig.other), None)
        for found in ([6], [6, 7]):
            written.release()
            assert await rig.find("web") == found
        for name in ("www", "db"):
            rig.resolver.changed(late, rig.host.endpoints[late])
            rig.put(7, name, rig.other)
        written.release()
        assert [await rig.find(name) for name in ("web", "www", "db")] == [[6], [], [7]]


async def test_a_failed_hosts_endpoints_give_way_to_others(rig, mock_clock):
    rig.put(5, "client", rig.other)
    async with rig.running():
        assert await rig.find("client") == [2, 5]
        was = rig.host.members[rig.other.me]
        rig.host.members[was.id] = type(was)(was.id, was.version._replace(counter=Rank.FAILED), was.facts)
        rig.resolver.forget()
        assert await rig.find("client") == [2]


async def test_only_this_host_and_its_containers_are_answered_and_only_their_requests(rig, mock_clock):
    rig.put(5, "web", rig.other)
    rig.host.attachments[b"x" * 16] = Attachment(BOOT, 7, "", "eth1", "mh2", "mp2")  # without an endpoint
    async with rig.running():
        for source in (CLIENT, "127.0.0.1", "::1", "169.254.53.53", "fd53::53"):
            assert await rig.find("web", source) == [5]
        assert await rig.find("web", "10.1.0.5") is None
        assert await rig.send(b"", b"short", reply(query())) == []
        for packet, source in ((query(), "10.1.0.5"), (reply(query()), CLIENT)):
            assert await receive_one(await rig.connect(packet, source=source)) is None
        del rig.host.networks[NET]
        rig.resolver.forget()
        assert (await rig.find("web"), rig.steps) == (None, [])


async def test_another_opcode_is_not_implemented_and_nothing_is_relayed_from_internal_networks(
    rig, mock_clock
):
    async with rig.running():
        (answer,) = await rig.send(query(flags=0x1000), CHAOS)
        assert await receive_one(await rig.connect(CHAOS)) is None
        assert (answer[:4].hex(), rig.steps.take()) == ("00079484", ["relay"] * 2)
        rig.host.networks[NET] = replace(rig.host.networks[NET], internal=True)
        rig.resolver.forget()
        assert (await rig.send(CHAOS), rig.steps) == ([], [])


async def test_many_addresses_are_worked_out_once_in_eight_orders_and_all_come_by_tcp(
    rig, monkeypatch, mock_clock
):
    monkeypatch.setattr(server, "TAKEN_AT_ONCE", 7)
    for last in range(10, 50):
        rig.put(last, "web", rig.other)
    async with rig.running():
        answers = await rig.send(*(id_.to_bytes(2) + query()[2:] for id_ in range(16)))
        assert [answer[:4] for answer in answers] == [id_.to_bytes(2) + b"\x87\x80" for id_ in range(16)]
        assert (len({answer[2:] for answer in answers}), rig.resolver.answered) == (8, 16)
        stream = await rig.connect(query(), query("client"))
        assert [len(dns.message.from_wire(await receive_one(stream)).answer[0]) for _ in range(2)] == [40, 1]


async def test_an_asker_that_is_gone_costs_nothing_and_an_answer_makes_room_for_the_next_question(
    rig, monkeypatch, mock_clock
):
    monkeypatch.setattr(server, "ASKED_AT_ONCE", 2)
    async with rig.running():
        rig.udp.sendto = raising(OSError())
        await rig.send(query("client"), query("client"), query("example.org"))
        del rig.udp.sendto
        for _ in range(2):
            assert await rig.send(*[query("example.org")] * 3) == [reply(query("example.org"))] * 2


async def test_a_stream_beyond_the_limit_waits_until_an_idle_one_is_closed(rig, monkeypatch, autojump_clock):
    monkeypatch.setattr(server, "STREAMS_MAX", 1)
    async with rig.running():
        idle = await rig.connect()
        await trio.sleep(1)
        with trio.fail_after(20):
            assert await receive_one(await rig.connect(query("client")))
        assert (trio.current_time(), await receive_one(idle)) == (10, None)


async def test_a_question_under_way_is_a_circle_only_where_this_host_asks_it(rig, mock_clock):
    rig.resolver.upstream.is_asking = lambda _: True
    async with rig.running():
        assert await rig.send(query("example.org")) == [reply(query("example.org"))]
        (answer,) = await rig.send(query("example.org"), source="127.0.0.1")
        assert (dns.message.from_wire(answer).rcode(), rig.steps) == (2, ["ask"])


async def test_answers_stand_ready_side_by_side_also_for_a_container_whose_namespace_is_not_known(
    rig, mock_clock
):
    ((id_, attachment),) = rig.host.attachments.items()
    rig.host.attachments[id_] = replace(attachment, netns_cookie=UNKNOWN_NETNS)
    rig.steps.watch("work out", server.Zone, "answer")
    async with rig.running():
        assert [await rig.find(name) for name in ("client", "web") * 2] == [[2], []] * 2
        assert rig.steps == ["work out"] * 2


async def test_the_loop_has_its_turn_between_batches_of_names_at_the_start(rig, monkeypatch, mock_clock):
    monkeypatch.setattr(server, "TAKEN_AT_ONCE", 1)
    rig.put(5, "client", rig.other)
    with trio.move_on_after(0):
        await rig.resolver.serve([], [])
    assert len(rig.resolver.zone().addresses("client", [NET])) == 1


async def test_one_answer_makes_room_for_one_question(rig, monkeypatch, mock_clock):
    monkeypatch.setattr(server, "ASKED_AT_ONCE", 2)
    answers = trio.Semaphore(1)
    rig.steps.watch("ask", rig.resolver.upstream, "ask", lambda *_, **__: answers.acquire())
    async with rig.running():
        for asked in (2, 1):
            await rig.send(*[query("example.org")] * 3)
            assert rig.steps.take() == ["ask"] * asked


async def test_every_socket_is_served_and_closed(rig, mock_clock):
    pairs = [socket.socketpair(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) for _ in range(2)]
    udp = [Datagrams(fileno=near.detach()) for near, _ in pairs]
    tcp = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
    for sock, (_, far) in zip(udp, pairs, strict=True):
        sock.source, sock.sent = CLIENT, []
        with far:
            far.send(query("client"))
            far.send(query("client", "AAAA"))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(rig.resolver.run, udp + tcp)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert ([len(sock.sent) for sock in udp], rig.resolver.answered, len(rig.beats)) == ([2, 2], 4, 1)
    assert {sock.fileno() for sock in udp + tcp} == {-1}


async def test_the_beat_goes_by_ipv4_in_whichever_order_the_sockets_were_passed(rig, mock_clock):
    rig.steps.skip("beat", rig.resolver, "_beat")
    rig.steps.skip("read", rig.resolver, "_datagrams")
    v6, v4 = (socket.socket(family, socket.SOCK_DGRAM) for family in (socket.AF_INET6, socket.AF_INET))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(rig.resolver.run, [v6, v4])
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert (rig.steps.count("beat"), rig.steps.args["beat"]) == (1, (v4,))


async def test_a_container_is_answered_although_another_hosts_endpoint_has_its_address(rig, mock_clock):
    ((id_, endpoint),) = rig.host.endpoints.items()
    rig.host.endpoints.pop(id_)
    rig.host.endpoints[bytes(16)] = replace(endpoint, host=rig.other.me)
    rig.host.endpoints[id_] = endpoint
    async with rig.running():
        assert await rig.find("client") == [2]


async def test_a_host_that_is_only_suspected_keeps_its_names(rig, mock_clock):
    rig.put(5, "client", rig.other)
    rig.host.members[rig.other.me].suspicion = SimpleNamespace()
    async with rig.running():
        assert await rig.find("client") == [2, 5]
