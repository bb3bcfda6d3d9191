"""The name server on loopback, without the redirect. tests/lab has the queries that are redirected."""

import contextlib
import socket
from types import SimpleNamespace

import dns.edns
import dns.message
import dns.rcode
import dns.rrset
import dns.update
import pytest
import trio
import trio.testing

from meshd.config import parse
from meshd.errors import KernelError
from meshd.features.dns import directory, framing, outage, relay, resolvconf, server, shares, udp
from meshd.features.dns.server import Resolver
from meshd.features.flows import unresolved
from meshd.model import Address, Attachment, Endpoint, Network, Rank, Subnet
from meshd.system.agent.reports import ForeignDevicesChanged
from meshd.system.agent.sockets import bind
from tests.support.cluster import BOOT
from tests.support.world import World

NET, CLIENT, OTHER, STRANGER = b"n" * 16, "127.0.0.1", "127.0.0.3", "127.1.0.1"
FIRST, SECOND = "127.2.0.1", "127.2.0.2"


async def settle():
    await trio.testing.wait_all_tasks_blocked(0.01)


class Rig:
    """A host with two containers on 127.0.0.0/24."""

    def __init__(self, nursery, folder):
        self.nursery, self.folder = nursery, folder
        self.host, self.peer = World(2).hosts
        self.host.networks[NET] = Network("blue", "overlay", (Subnet("127.0.0.0/24", "127.0.0.2"),))
        self.host.kernel.names = SimpleNamespace(open=lambda **_: None, other_ports=lambda _: {})
        for last in (1, 3):
            self.plug(last, f"client{last}")
        self.resolver = Resolver(self.host, self.host.features.dns.static_names)
        self.udp, self.tcp = (
            bind(Address(CLIENT, 0), kind) for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM)
        )

    def put(self, last, name, host):
        id_ = bytes([last]) * 16
        self.host.endpoints[id_] = Endpoint(
            NET, host.me, name, last, (bytes((127, 0, 0, last)),), bytes(6), "eth0"
        )
        return id_

    def plug(self, last, name, **more):
        attachment = Attachment(BOOT, last, "", "eth0", f"mh{last}", f"mp{last}", **more)
        self.host.attachments[self.put(last, name, self.host)] = attachment

    async def start(self, upstream=(), resolv_conf=""):
        (self.folder / "resolv.conf").write_text(resolv_conf)
        self.host.settings = parse(
            f'[host]\nrun_dir = "{self.folder}"\n[dns]\nupstream = {[*upstream]}', "file"
        )
        self.address = {False: self.udp.getsockname(), True: self.tcp.getsockname()}
        self.nursery.start_soon(self.resolver.run, [self.udp, self.tcp])
        await settle()

    async def site(self, address, *, code=0, delay=0):
        """Run a UDP resolver that answers with its own address; with ``code`` None it is silent."""

        async def serve(task_status):
            with trio.socket.socket(type=socket.SOCK_DGRAM) as sock:
                await sock.bind((address, relay.PORT))
                task_status.started()
                while True:
                    packet, source = await sock.recvfrom(512)
                    reply = dns.message.make_response(dns.message.from_wire(packet))
                    if code is not None and "silent" not in str(reply.question[0]):
                        await trio.sleep(delay)
                        reply.set_rcode(code)
                        reply.answer.append(
                            dns.rrset.from_text(reply.question[0].name, 9, "IN", "A", address)
                        )
                        await sock.sendto(bytes([packet[0] ^ 1]) + reply.to_wire()[1:], source)  # a wrong id
                        await sock.sendto(reply.to_wire(), source)

        await self.nursery.start(serve)

    async def ask(self, name, *, source=CLIENT, by_tcp=False, wait=60, **more):
        query = dns.message.make_query(name, "A", **more) if isinstance(name, str) else name
        packet = query.to_wire(max_size=65535)
        received = b""
        with trio.socket.socket(type=socket.SOCK_STREAM if by_tcp else socket.SOCK_DGRAM) as sock:
            await sock.bind((source, 0))
            with contextlib.suppress(ConnectionResetError):
                await sock.connect(self.address[by_tcp])
                await sock.send(len(packet).to_bytes(2) * by_tcp + packet)
                with trio.move_on_after(wait):
                    received = (await sock.recv(65535))[2 * by_tcp :]
            if not received:
                await settle()  # on a busy machine, the server may not have read the query yet
                return None
        reply = dns.message.from_wire(received)
        assert query.is_response(reply)
        found = sorted(each.to_text() for rrset in reply.answer for each in rrset)
        return dns.rcode.to_text(reply.rcode()) if reply.rcode() else found


@pytest.fixture
async def rig(monkeypatch, nursery, tmp_path):
    monkeypatch.setattr(directory, "HOST_SOURCES", ())
    monkeypatch.setattr(resolvconf, "RESOLV_CONF", tmp_path / "resolv.conf")
    monkeypatch.setattr(resolvconf, "BEHIND", ())
    with socket.create_server((FIRST, 0)) as reserved:
        monkeypatch.setattr(relay, "PORT", reserved.getsockname()[1])
    for name, seconds in (("FAILOVER_S", 0.1), ("SWEEP_S", 0.02)):
        monkeypatch.setattr(relay, name, seconds)
    return Rig(nursery, tmp_path)


async def test_an_endpoint_is_named_once_it_is_reachable_and_until_it_is_removed(rig):
    old, written = rig.put(5, "web", rig.peer), trio.Event()
    rig.host.reconciler.settled = written.wait
    await rig.start()
    assert await rig.ask("web") == await rig.ask("web", by_tcp=True) == ["127.0.0.5"]
    rig.resolver.changed(old, rig.host.endpoints.pop(old))
    rig.resolver.changed(rig.put(6, "web", rig.peer), None)
    await settle()
    assert await rig.ask("web.mesh.internal") == "NXDOMAIN"
    written.set()
    await settle()
    assert await rig.ask("web") == ["127.0.0.6"]


@pytest.mark.parametrize(
    ("name", "address", "by_tcp"),
    [("client3", OTHER, False), ("client3", OTHER, True), ("example.com", FIRST, False)],
)
async def test_a_watched_reply_is_held_until_it_is_admitted(rig, name, address, by_tcp):
    seen, admitted = [], trio.Event()

    async def admit(reply):
        seen.append(reply)
        await admitted.wait()

    rig.resolver.directory.watch_of = {CLIENT: SimpleNamespace(wants=bool, admit=admit)}.get
    await rig.site(FIRST)
    await rig.start([FIRST])
    for _ in range(2):  # the second query would find a cached reply
        assert await rig.ask(name, by_tcp=by_tcp, wait=0.05) is None
    admitted.set()
    assert await rig.ask(name, by_tcp=by_tcp) == [address]
    assert seen


async def test_endpoints_of_a_failed_host_give_way_to_others(rig):
    rig.put(5, "client1", rig.peer)
    await rig.start()
    assert await rig.ask("client1") == [CLIENT, "127.0.0.5"]
    was = rig.host.members[rig.peer.me]
    rig.host.members[was.id] = type(was)(was.id, was.version._replace(counter=Rank.FAILED), was.facts)
    rig.resolver.forget()
    assert await rig.ask("client1") == [CLIENT]


async def test_a_virtual_address_is_a_client_and_a_stranger_is_not(rig):
    await rig.start()
    assert await rig.ask("client1", source="127.0.0.200") == [CLIENT]
    for by_tcp in (False, True):
        assert await rig.ask("client1", source=STRANGER, by_tcp=by_tcp, wait=0.1) is None
    assert rig.resolver.refused()["unknown-client"] == 2


async def test_an_unknown_edns_version_is_an_error(rig):
    await rig.start()
    assert await rig.ask("client1", use_edns=1) == "BADVERS"


@pytest.mark.parametrize(
    ("name", "more", "options", "stripped"),
    [
        ("plain", {}, "", True),
        ("run", {"cluster_search": True}, "", False),
        ("db.shop.pod", {}, "", False),
        ("docker", {"owner": "docker/1/2"}, "", False),
        ("docker", {"owner": "docker/1/2"}, "ndots:2", True),
    ],
)
async def test_the_search_domain_is_stripped_only_for_containers_that_need_it(
    rig, name, more, options, stripped
):
    rig.plug(7, name, **more)
    await rig.start(resolv_conf=f"search corp.example\noptions {options}\n")
    assert await rig.ask("client1.corp.example", source="127.0.0.7") == ([CLIENT] if stripped else "SERVFAIL")


async def test_nothing_is_relayed_for_an_internal_network(rig):
    rig.host.networks[NET] = Network("blue", "overlay", rig.host.networks[NET].subnets, internal=True)
    await rig.start([FIRST])
    assert await rig.ask("example.org") == "NXDOMAIN"
    assert await rig.ask(dns.update.UpdateMessage("example.org")) == "REFUSED"
    assert rig.resolver.queries["relayed"] == 0


@pytest.mark.parametrize("first", ["closed", None, dns.rcode.SERVFAIL, dns.rcode.REFUSED])
async def test_the_next_upstream_server_is_asked_if_one_fails(rig, first):
    if first != "closed":
        await rig.site(FIRST, code=first)
    await rig.site(SECOND)
    await rig.start([FIRST, SECOND])
    assert await rig.ask("example.org") == [SECOND]


async def test_the_first_server_is_first_again_at_once_and_its_late_reply_counts(rig):
    await rig.site(SECOND, code=dns.rcode.REFUSED)
    await rig.start(resolv_conf=f"nameserver {FIRST}\nnameserver {SECOND}\n")
    assert await rig.ask("example.org") == "REFUSED"
    await rig.site(FIRST, delay=0.3)
    assert await rig.ask("example.org") == [FIRST]


@pytest.mark.parametrize("by_tcp", [False, True])
async def test_without_a_server_the_client_gets_servfail(rig, by_tcp):
    await rig.start([FIRST, SECOND])
    assert await rig.ask("example.org", by_tcp=by_tcp) == "SERVFAIL"


async def test_open_queries_are_shared_and_expire(rig, monkeypatch):
    monkeypatch.setattr(server, "OPEN_QUERIES_MAX", 2)
    monkeypatch.setattr(shares, "PATIENCE_S", 60)
    await rig.site(FIRST)
    await rig.start([FIRST])
    assert [await rig.ask("silent", wait=0.1) for _ in range(2)] == [None, None]
    assert await rig.ask("example.org") == "SERVFAIL"
    assert await rig.ask("example.org", source=OTHER) == [FIRST]
    assert rig.resolver.refused()["open-queries"] == 2
    monkeypatch.setattr(relay, "EXPIRY_S", 0.01)
    assert await rig.ask("silent", wait=0.1) is None
    monkeypatch.setattr(relay, "EXPIRY_S", 30)
    with trio.fail_after(20):
        while len(rig.resolver._udp.relay._waiting) > 1:  # noqa: ASYNC110
            await trio.sleep(0.01)
    assert await rig.ask("example.org") == [FIRST]


async def test_a_client_that_lost_its_socket_to_another_still_gets_its_reply(rig, monkeypatch):
    monkeypatch.setattr(udp, "QUEUES_MAX", 1)
    await rig.site(FIRST, delay=0.1)
    await rig.start([FIRST])
    async with trio.open_nursery() as nursery:

        @nursery.start_soon
        async def slow():
            assert await rig.ask("example.org") == [FIRST]

        await settle()
        assert await rig.ask("client1", source=OTHER) == [CLIENT]
    with socket.socket(type=socket.SOCK_DGRAM) as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with pytest.raises(OSError, match="in use"):
            other.bind(rig.address[False])


async def test_the_cache_is_bounded_in_bytes_and_oversized_queries_are_refused(rig, monkeypatch):
    monkeypatch.setattr(directory, "CACHE_MAX_BYTES", 20_000)
    await rig.start()
    for size in range(4000, 4020):
        assert await rig.ask("client1", options=[dns.edns.GenericOption(12, bytes(size))]) == [CLIENT]
        assert len(rig.resolver.directory.replies) <= 3
    assert await rig.ask("client1", options=[dns.edns.GenericOption(12, bytes(5000))]) == "REFUSED"


async def test_idle_reset_and_garbled_connections_end_and_harm_nobody(rig, mock_clock):
    await rig.start()
    with socket.create_connection(rig.address[True]) as reset:
        reset.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, bytes([1, 0, 0, 0, 0, 0, 0, 0]))
    for sent in (b"", b"\0", b"\0\0", b"\0\2id"):
        async with await trio.open_tcp_stream(*rig.address[True]) as stream:
            await stream.send_all(sent)
            await settle()
            mock_clock.jump(framing.IDLE_S)
            assert await stream.receive_some() == b""
    assert await rig.ask("client1", by_tcp=True) == [CLIENT]


async def test_a_firewall_that_refuses_the_redirect_is_an_alarm_until_it_accepts(rig, mock_clock):
    def refuse(*_, **__):
        raise KernelError("no", "mend it")

    works, rig.host.kernel.names.open = rig.host.kernel.names.open, refuse
    await rig.start()
    assert rig.host.alarms == {"names": "containers do not find each other by name: no; mend it"}
    rig.host.kernel.names.open = works
    mock_clock.jump(server.CHECK_S)
    await settle()
    assert rig.host.alarms == {}


async def test_a_change_of_lo_is_repaired_at_once_but_not_in_a_tight_loop(rig, mock_clock):
    def reported():
        return sum(each["kind"] == "kernel-repaired" for each in rig.host.events.recent())

    await rig.start()
    rig.host.kernel.names.open = lambda **_: [("addr", "169.254.53.53/32 dev lo")]
    for device, repairs in (("eth0", 0), ("lo", 1), ("lo", 1)):
        rig.resolver.device_changed(ForeignDevicesChanged(device))
        await settle()
        assert reported() == repairs
    mock_clock.jump(server.REPAIR_PAUSE_S)
    await settle()
    assert reported() == 2


async def test_a_port_that_is_taken_is_an_alarm(rig, monkeypatch):
    monkeypatch.setattr(server, "NAME_SERVERS", [CLIENT])
    monkeypatch.setattr(server, "NAME_PORT", rig.udp.getsockname()[1])
    with rig.udp, rig.tcp:
        await rig.resolver.run([])
    assert "cannot be used: Address already in use; stop the program" in rig.host.alarms["names"]


async def test_the_relay_notes_queries_and_only_real_answers(rig):
    await rig.site(FIRST, code=dns.rcode.SERVFAIL)
    await rig.start([FIRST, SECOND])
    noted = rig.resolver._udp.relay
    await rig.ask("client1")
    assert (noted.asked, noted.answered) == (False, False)
    await rig.ask("example.org")
    assert (noted.asked, noted.answered) == (True, False)
    await rig.site(SECOND, code=dns.rcode.NXDOMAIN)
    await rig.ask("example.org")
    assert noted.answered


@pytest.mark.parametrize(("code", "works"), [(0, True), (dns.rcode.REFUSED, False), (None, False)])
async def test_resolvers_work_if_one_answers_for_the_root_zone(rig, monkeypatch, code, works):
    monkeypatch.setattr(outage, "ANSWER_S", 30 if code is not None else 0.05)
    await rig.site(SECOND, code=code)
    await rig.start()
    assert await outage.any_server_answers([FIRST, SECOND]) == works


@pytest.mark.parametrize("serves", [True, False])
async def test_only_a_daemon_that_serves_names_deletes_the_addresses_at_its_stop(rig, serves):
    addresses = {"169.254.53.53"}
    rig.host.kernel.names.clear = addresses.clear
    if serves:
        await rig.start()
    else:
        rig.udp.close()
        rig.tcp.close()
    rig.host.left.set()
    await rig.resolver.stop()
    assert bool(addresses) != serves


@pytest.mark.parametrize("code", [dns.rcode.NXDOMAIN, dns.rcode.SERVFAIL])
async def test_own_cached_and_relayed_failures_are_logged(rig, monkeypatch, code):
    monkeypatch.setattr(unresolved, "NEXT_ATTEMPT_S", 0)
    names = rig.resolver.directory
    await rig.site(FIRST, code=code)
    await rig.start([FIRST])
    for _ in range(2):  # the second round finds cached replies
        for name in ("cahce.mesh.internal", "client3", "example.com"):
            await rig.ask(name)
        assert [name for _, name in await unresolved.find_unresolved(names)] == ["cahce", "example.com"]
        names.logs.clear()
        names.log_of.cache_clear()
