"""Rules for domains, the internet and SCTP, with real queries and packets."""

import contextlib
import itertools
import re
import select
import socket
import struct
from types import SimpleNamespace

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.lab import dnssite
from tests.lab.dnssite import FIRST, FIRST6
from tests.lab.outsidesite import (
    LINK_LOCAL,
    OTHER_PORT,
    PORT,
    PRIVATE,
    PRIVATE6,
    PUBLIC,
    PUBLIC6,
    UDP_PORT,
    is_dropped,
    outside_of,
    reaches,
)
from tests.support.safety import promise
from tests.support.sockets import ANSWER_S, SILENCE_S, Server, ask, connect, exchange, socket_in

pytestmark = pytest.mark.long

_numbers = itertools.count()


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    lab = Lab.up(2, tmp_path_factory.mktemp("outside") / "lab")
    try:
        with outside_of(lab) as zone:
            dnssite.use_resolv_conf(lab.hosts[0], f"nameserver {FIRST}\nnameserver {FIRST6}\n", until=FIRST6)
            yield SimpleNamespace(lab=lab, zone=zone)
    finally:
        lab.down()


class Network:
    """A dual-stack overlay. Containers run on host1 by default, and the policy is edited on host2."""

    def __init__(self, lab, stack):
        self.lab, self.stack, self.name = lab, stack, f"net{next(_numbers)}"
        self.one, self.two = lab.hosts
        self.two.json("network", "create", self.name, "--ipv6")
        self.one.wait_network(self.name)

    def run(self, name, host=None, *flags):
        ns = self.lab.container(f"{name[:3]}{next(_numbers)}")
        made = (host or self.one).json("attach", self.name, "--netns", ns, "--name", name, *flags)
        return SimpleNamespace(ns=ns, id=made["id"], ips=[ip.partition("/")[0] for ip in made["ips"]])

    def serve(self, ns, port=PORT):
        self.stack.enter_context(contextlib.closing(Server(ns, "server", port)))

    def policy(self, verb, *words):
        return self.two.json("policy", verb, self.name, *map(str, words))["entries"][0]["id"]

    def allow(self, source, destination, *more):
        return self.policy("allow", "--from", source, "--to", destination, *more)

    def allows(self, source, destination, port=PORT):
        query = {"from": source, "to": destination, "port": str(port), "network": self.name}
        return self.two.get("policy", "test", **query)["allowed"]


@pytest.fixture
def net(world):
    world.zone.ttl = 300
    with contextlib.ExitStack() as stack:
        yield Network(world.lab, stack)


def first_packet_passes(zone, ns, name, kind, **options):
    """Look a name up, and send a datagram to its address at once."""
    with socket_in(ns, "::" if kind == "AAAA" else "", "udp") as sock:
        ip = next(each for each in dnssite.ask(ns, name, kind, **options) if not each.endswith("."))
        return zone.gets_datagram(sock, ip)


def test_a_lookup_opens_its_addresses_for_that_container_and_port(world, net):
    worker, idle = net.run("worker"), net.run("idle")
    rule = net.allow("*", "domain:*.example.com", "--port", PORT, "--port", f"{UDP_PORT}/udp")
    net.policy("isolate", "--egress")
    ways = itertools.product((FIRST, FIRST6), (False, True))
    for number, (server, tcp) in enumerate(ways):
        world.zone[f"api{number}.example.com"] = f"edge{number}.cdn.test"
        world.zone[f"edge{number}.cdn.test"] = [PUBLIC[number], PUBLIC6[number]]
        for kind in ("A", "AAAA"):
            assert first_packet_passes(
                world.zone, worker.ns, f"api{number}.example.com", kind, server=server, tcp=tcp
            )
    world.zone["example.com"] = [PUBLIC[5]]
    assert dnssite.ask(worker.ns, "example.com") == [PUBLIC[5]]
    flows = [
        ("worker", worker, PUBLIC[5], PORT),
        ("worker", worker, PUBLIC[0], OTHER_PORT),
        ("idle", idle, PUBLIC[0], PORT),
    ]
    for name, container, ip, port in flows:
        with promise("the policy drops what it does not allow"):
            assert is_dropped(container.ns, ip, port)
        assert not net.allows(name, ip, port)
    assert net.allows("worker", PUBLIC[0])
    with connect(worker.ns, PUBLIC[0], PORT) as connection:
        exchange(connection)
        net.two.json("policy", "rm", rule)
        connection.settimeout(SILENCE_S)
        with (
            promise("the policy drops what it does not allow"),
            pytest.raises((TimeoutError, ConnectionResetError)),
        ):
            exchange(connection)


def test_a_static_name_and_a_lookup_from_before_the_isolation_count(world, net):
    worker = net.run("worker")
    net.one.json("dns", "add", "printer", PUBLIC[1])
    assert dnssite.ask(worker.ns, "printer.mesh.internal") == [PUBLIC[1]]  # meshd now caches this reply
    world.zone["early.test"] = [PUBLIC[0]]
    for name in ("early.test", "printer"):
        net.allow("worker", f"domain:{name}")
    assert dnssite.ask(worker.ns, "early.test") == [PUBLIC[0]]
    with connect(worker.ns, PUBLIC[0], PORT) as connection:
        net.policy("isolate", "--egress")
        exchange(connection)
    assert reaches(worker.ns, PUBLIC[0])
    with promise("the policy drops what it does not allow"):
        assert is_dropped(worker.ns, PUBLIC[1])
    assert first_packet_passes(world.zone, worker.ns, "printer.mesh.internal", "A")


def test_trace_and_denied_know_the_lookups(world, net):
    worker = net.run("worker")
    world.zone.update({"yes.test": [PUBLIC[0]], "no.test": [PUBLIC[1]]})
    net.allow("worker", "domain:yes.test", "--port", PORT)
    net.policy("isolate", "--egress")
    with promise("the policy drops what it does not allow"):
        assert is_dropped(worker.ns, PUBLIC[0])
        assert is_dropped(worker.ns, PUBLIC[1])
    name = f"{net.name}-tracer"
    net.run(name)
    net.allow(name, "domain:yes.test", "--port", PORT)
    traces = [net.one.meshctl("trace", name, each, "--port", str(PORT)) for each in ("yes.test", "no.test")]
    assert [each.returncode for each in traces] == [0, 1], traces
    assert "allows it" in traces[0].stdout
    assert "the policy denies" in traces[1].stdout
    dnssite.ask(worker.ns, "yes.test")
    flows = net.two.get("policy", "denied", network=net.name)["flows"]
    assert [each["to"] for each in flows if each["from"] == "worker"] == [PUBLIC[1]]


@pytest.mark.timeout(400)
def test_open_connections_outlive_the_ttl_and_a_restart(world, net):
    worker, host = net.run("worker"), net.one
    net.allow("worker", "domain:*.test")
    net.policy("isolate", "--egress")
    world.zone.update(
        {"long.test": [PUBLIC[0]], "short.test": [PUBLIC[1], PUBLIC[2]], "new.test": [PUBLIC[3]]}
    )
    dnssite.ask(worker.ns, "long.test")
    world.zone.ttl = 1
    dnssite.ask(worker.ns, "short.test")

    def in_kernel(ip):
        """Earlier tests' containers have looked up the same addresses, so the bridge port must match too."""
        listed = host.run("nft", "list", "map", "bridge", "meshd_policy", "m_lapsed4").stdout
        return re.search(rf'{worker.id[:8]}\w*" \. {ip} ', listed) is not None

    with connect(worker.ns, PUBLIC[1], PORT) as idle:
        exchange(idle)
        wait_for("the answer lapses", 120, lambda: in_kernel(PUBLIC[1]))
        with promise("the policy drops what it does not allow"):
            assert is_dropped(worker.ns, PUBLIC[1])
        wait_for("the unused address is forgotten", 180, lambda: not in_kernel(PUBLIC[2]))
        exchange(idle)
        host.kill()
        try:
            wait_for(
                "the resolver answers",
                30,
                lambda: dnssite.ask(worker.ns, "new.test", timeout=1) == [PUBLIC[3]],
            )
            with promise("the policy drops what it does not allow"):
                assert is_dropped(worker.ns, PUBLIC[3])
            assert reaches(worker.ns, PUBLIC[0])
            exchange(idle)
        finally:
            host.start()
        host.wait_in_sync()
        wait_for("the kernel has only what is wanted", 60, lambda: host.meshctl("diff").returncode == 0)
        assert reaches(worker.ns, PUBLIC[0])
        with promise("the policy drops what it does not allow"):
            assert is_dropped(worker.ns, PUBLIC[1])
        exchange(idle)
        wait_for("meshd answers", 30, lambda: dnssite.ask(worker.ns, "worker", timeout=1) == worker.ips[:1])
        assert first_packet_passes(world.zone, worker.ns, "new.test", "A")


def test_a_flood_of_lookups_is_bounded_and_spares_open_connections(world, net):
    worker = net.run("worker")
    net.allow("worker", "domain:*.test")
    net.policy("isolate", "--egress")
    world.zone["kept.test"] = [PUBLIC[0], PUBLIC[1]]
    dnssite.ask(worker.ns, "kept.test")
    with connect(worker.ns, PUBLIC[0], PORT) as connection:
        exchange(connection)
        for block in range(30):
            world.zone[f"n{block}.test"] = [f"198.18.{block}.{last}" for last in range(100)]
            assert len(dnssite.ask(worker.ns, f"n{block}.test", tcp=True)) == 100
        exchange(connection)
    with promise("the policy drops what it does not allow"):
        assert is_dropped(worker.ns, PUBLIC[1])
    listed = net.one.run("nft", "list", "map", "bridge", "meshd_policy", "m_resolved4").stdout
    assert listed.count("198.18.") == 2047


def test_the_internet_leaves_out_private_addresses_the_hosts_and_the_exceptions(net):
    web, db, second = net.run("web"), net.run("db", net.two), "192.0.2.77"
    wires.batch(net.two.ns, [f"addr add {second}/24 dev eth0"])
    for ns in (db.ns, net.one.ns, net.two.ns):
        net.serve(ns)
    hosts = ["192.0.2.1", "192.0.2.2", "2001:db8::1", "2001:db8::2", second]
    others = [PUBLIC[2], PUBLIC6[2], PRIVATE, PRIVATE6, LINK_LOCAL, *hosts, *db.ips]
    assert [ip for ip in others if not reaches(web.ns, ip)] == []
    net.allow("web", "internet", "--except", "198.51.100.112/31", "--except", PUBLIC6[2])
    net.policy("isolate", "--egress")
    wait_for("host1 knows host2's new address", 60, lambda: is_dropped(web.ns, second))
    with promise("the policy drops what it does not allow"):
        assert [ip for ip in others if not is_dropped(web.ns, ip)] == []
    assert [ip for ip in others if net.allows("web", ip)] == []
    for ip in (PUBLIC[1], PUBLIC[4], PUBLIC6[1], PUBLIC6[3]):
        assert reaches(web.ns, ip)
        assert net.allows("web", ip)


def test_a_published_port_can_be_open_to_the_internet_only(net):
    net.serve(net.run("web", net.one, "--publish", f"18080:{PORT}").ns)
    lan = wires.lan_namespace(net.lab.id)
    callers = [(lan, PUBLIC[0]), (lan, PUBLIC[1]), (lan, PRIVATE), (net.two.ns, "192.0.2.2")]

    def served(callers, seconds):
        answers = (ask(ns, "192.0.2.1", 18080, source=(ip, 0), seconds=seconds) for ns, ip in callers)
        return [isinstance(each, tuple) for each in answers]

    assert all(served(callers, ANSWER_S))
    net.allow("internet", "web", "--port", PORT, "--except", PUBLIC[1])
    net.policy("isolate")
    with promise("the policy drops what it does not allow"):
        assert served(callers[1:], 2) == [False, False, False]
    assert served(callers[:1], ANSWER_S) == [True]


def sctp(source_port, port, chunk, tag):
    """Build an SCTP packet with an INIT (1) or INIT ACK (2) chunk. Not every kernel has SCTP sockets."""
    head, body = (
        struct.pack("!HHI", source_port, port, tag),
        struct.pack("!BBHIIHHI", chunk, 0, 20, 7, 65535, 1, 1, 1),
    )
    crc = 0xFFFFFFFF
    for byte in head + bytes(4) + body:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return head + struct.pack("<I", crc ^ 0xFFFFFFFF) + body


@pytest.mark.parametrize("family", [0, 1])
def test_an_sctp_port_is_allowed_with_its_replies(net, family):
    client, server = net.run("client"), net.run("server", net.two)
    net.serve(server.ns, 3868)
    net.allow("client", "server", "--port", "3868/sctp", "--port", "4000-5000/sctp")
    net.allow("client", "server", "--port", "3869", "--port", "3869/udp", "--port", "icmp")
    net.policy("isolate", "--ingress", "--egress")
    kind = (socket.AF_INET, socket.AF_INET6)[family], socket.SOCK_RAW, socket.IPPROTO_SCTP
    near, far = (
        net.stack.enter_context(dnssite.within(each.ns, lambda: socket.socket(*kind)))
        for each in (client, server)
    )

    def arrives(sender, receiver, ip, packet, seconds):
        sender.sendto(packet, (ip, 0))
        for _ in range(8):  # a kernel with SCTP adds its own ABORT chunks
            if not select.select([receiver], [], [], seconds)[0]:
                break
            if receiver.recv(2048).endswith(packet):
                return True
        return False

    for port in (3868, 4500):
        assert arrives(near, far, server.ips[family], sctp(40000, port, 1, 0), ANSWER_S)
        assert arrives(far, near, client.ips[family], sctp(port, 40000, 2, 7), ANSWER_S)
        assert net.allows("client", "server", f"{port}/sctp")
    with promise("the policy drops what it does not allow"):
        assert not arrives(near, far, server.ips[family], sctp(40000, 3869, 1, 0), SILENCE_S)
        assert not arrives(far, near, client.ips[family], sctp(3868, 40001, 1, 0), SILENCE_S)
    assert not net.allows("client", "server", "3869/sctp")
    with promise("the policy drops what it does not allow"):
        assert is_dropped(client.ns, server.ips[family], 3868)
