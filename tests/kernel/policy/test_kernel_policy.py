"""What the policy's table does to real packets, on one bridge with three local endpoints."""

import contextlib
import ipaddress
import itertools
import os
import random
import select
import socket
import struct
from typing import NamedTuple

import pytest

from meshd.kernel.namespace import Namespace
from meshd.plan import names
from meshd.policy.records import Policies
from meshd.policy.tables import DENIED_SETS, parse_denied
from tests.support.policy import LOCAL, NET, REMOTE, SERVICE, Model, id_of, ips, port

HOST, OUTSIDE = 1, 7
ADDRESSES = {number: ips(number) for number in (HOST, *LOCAL, REMOTE, SERVICE)}
ADDRESSES[OUTSIDE] = tuple(ipaddress.ip_address(each).packed for each in ("192.0.2.2", "2001:db8::2"))
OWNER = {ip: number for number, some in ADDRESSES.items() for ip in some}
KINDS = (("tcp", 80), ("tcp", 5432), ("tcp", 40000), ("udp", 80), ("udp", 5432), ("icmp", 0))
LIMIT_S = 20


def text(ip):
    return str(ipaddress.ip_address(ip))


def family(ip):
    return socket.AF_INET if len(ip) == 4 else socket.AF_INET6


def waiting(sock, timeout=0.0):
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    return bool(poll.poll(timeout * 1000))


class Flow(NamedTuple):
    source: bytes
    destination: bytes
    protocol: str
    port: int

    def __repr__(self):
        return f"{text(self.source)} > {text(self.destination)} {self.port}/{self.protocol}"


def flow(source, destination, protocol="tcp", number=80, version=4):
    return Flow(ADDRESSES[source][version == 6], ADDRESSES[destination][version == 6], protocol, number)


class Call:
    """One flow between two sockets."""

    def __init__(self, site, flow, source_port=0):
        self.site, self.flow, self.accepted = site, flow, None
        kind = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM, "icmp": socket.SOCK_DGRAM}[flow.protocol]
        number = {4: 1, 16: 58}[len(flow.source)] if flow.protocol == "icmp" else 0
        self.client = site.socket(flow.source, kind, source_port, number)
        self.client.connect_ex((text(flow.destination), flow.port))

    def completes(self, expected, size=8):
        """Send a request. Return whether it arrives; if it does, its reply must arrive too.

        The kernel delivers between namespaces while it sends, so a request that is expected to be dropped gets
        no time. ``check`` confirms the drops with the kernel's own record.
        """
        limit, data = LIMIT_S if expected else 0, os.urandom(size)
        if self.flow.protocol == "icmp":
            self.client.send(bytes([8 if len(self.flow.source) == 4 else 128]) + bytes(7) + data)
            return waiting(self.client, limit) and self.client.recv(1 << 16).endswith(data)
        server = self.site.server(*self.flow[1:])
        if self.flow.protocol == "tcp":
            if self.accepted is None:
                if not waiting(server, limit):
                    return False
                self.accepted = server.accept()[0]
            server = self.accepted
        self.client.send(data)
        if not waiting(server, limit):
            return False
        received, caller = server.recvfrom(1 << 16)
        server.sendto(received, caller) if caller else server.send(received)
        assert waiting(self.client, LIMIT_S), f"no reply: {self.flow}"
        assert self.client.recv(1 << 16) == data
        return True

    def close(self):
        for sock in filter(None, (self.client, self.accepted)):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            sock.close()


class Site(Model):
    """The model, with a namespace for each party. The remote endpoint and the service are on VXLAN-like ports."""

    def __init__(self, make_netns, stack):
        super().__init__()
        self.stack, self.servers = stack, {}
        self.spaces = {number: make_netns() for number in ADDRESSES}
        self.host = self.spaces[HOST]
        for netns in self.spaces.values():
            netns.run("sysctl", "-qw", "net.ipv4.ping_group_range=0 0", "net.ipv6.conf.default.accept_dad=0")
        self.host.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        script = ["link add mo0 up address 02:00:00:00:00:01 type bridge mcast_snooping 0"]
        script += ["address add 10.7.0.1/16 dev mo0", "address add fd07::1/64 dev mo0"]
        for number in (*LOCAL, REMOTE, SERVICE):
            name = port(number) if number in LOCAL else names.vxlan(id_of(number))
            peer = f"eth0 address 02:00:00:00:00:{number:02x} netns {self.spaces[number].name}"
            script.append(f"link add {name} up master mo0 type veth peer name {peer}")
        script.append(f"link add lan up type veth peer name eth0 netns {self.spaces[OUTSIDE].name}")
        script += ["address add 192.0.2.1/24 dev lan", "address add 2001:db8::1/64 dev lan"]
        self.host.run("ip", "-batch", "-", input="\n".join(script))
        for number in ADDRESSES.keys() - {HOST}:
            (v4, v6), inside = map(text, ADDRESSES[number]), number != OUTSIDE
            script = ["link set eth0 up", f"address add {v4}/{16 if inside else 24} dev eth0"]
            script += [f"address add {v6}/64 dev eth0"]
            gateways = ("10.7.0.1", "fd07::1") if inside else ("192.0.2.1", "2001:db8::1")
            script += [f"route add default via {each}" for each in gateways]
            self.spaces[number].run("ip", "-batch", "-", input="\n".join(script))
        self.kernel = stack.enter_context(self.host.call(Namespace))
        self.in_kernel = self.kernel.tables_of(self.tables)
        for number in (*LOCAL, REMOTE):
            self.endpoint(number, local=number != REMOTE)

    def socket(self, ip, kind, number=0, protocol=0):
        sock = self.spaces[OWNER[ip]].call(socket.socket, family(ip), kind, protocol)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setblocking(False)
        sock.bind((text(ip), number))
        return sock

    def server(self, ip, protocol, number):
        if (ip, protocol, number) not in self.servers:
            sock = self.socket(ip, socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM, number)
            self.servers[ip, protocol, number] = self.stack.enter_context(sock)
            if protocol == "tcp":
                sock.listen()
        return self.servers[ip, protocol, number]

    def call(self, flow, source_port=0):
        self.write()
        if flow.protocol != "icmp":
            self.server(*flow[1:])
        return self.stack.enter_context(contextlib.closing(Call(self, flow, source_port)))

    def passes(self, flow, expected, size=8):
        self.write()
        if flow.protocol != "icmp":
            self.server(*flow[1:])
        with contextlib.closing(Call(self, flow)) as call:
            return call.completes(expected, size)

    def write(self):
        if changes := self.tables.take_changes():
            self.host.call(self.in_kernel.change, changes)

    def denied(self):
        found = {}
        for name in DENIED_SETS:
            found |= self.host.call(self.in_kernel.counters, name)
        return {
            (*each[:5], each.audit): each.packets
            for each in parse_denied(found, {port(n): id_of(n) for n in LOCAL})
        }


@pytest.fixture
def site(make_netns):
    with contextlib.ExitStack() as stack:
        yield Site(make_netns, stack)


FLOWS = [
    flow(source, destination, *kind, version)
    for source, destination in itertools.permutations(ADDRESSES, 2)
    if {source, destination} & {*LOCAL} and source != SERVICE
    for version in (4, 6)
    for kind in KINDS
]


def check(site, flows):
    """Compare what new flows do, and what the kernel records about them, with the deciding function."""
    site.write()
    before, expected = site.denied(), set()
    for each in flows:
        dropped, audited = site.verdict(*each)
        assert site.passes(each, not dropped) == (not dropped), each
        for way, own, peer in (("egress", *each[:2]), ("ingress", each.destination, each.source)):
            if way in dropped | audited:
                expected.add((id_of(OWNER[own]), way, peer, each.protocol, each.port, way in audited))
            if way in dropped:
                break
    probed = {
        (id_of(OWNER[f[end]]), way, f[1 - end], *f[2:])
        for f in flows
        for end, way in enumerate(("egress", "ingress"))
    }
    counted = {key for key, packets in site.denied().items() if packets > before.get(key, 0)}
    assert {key for key in counted if key[:5] in probed} == expected


def test_real_packets_do_what_the_deciding_function_says(site, seed):
    dice = random.Random(seed)
    for each in FLOWS[:: len(KINDS)]:  # resolves the neighbours
        assert site.passes(each, True), each
    site.isolate(egress=seed % 2 == 1)
    for _ in range(12):
        allowed = [each for each in FLOWS if not site.verdict(*each)[0] and each.port in (80, 5432)]
        calls = [site.call(each) for each in dice.sample(allowed, min(12, len(allowed)))]
        assert all(call.completes(True) for call in calls)
        for _ in range(4):
            site.mutate(dice)
        site.write()
        for call in calls:
            stays = not site.verdict(*call.flow)[0]
            assert call.completes(stays) == stays, f"open connection: {call.flow}"
        check(site, dice.sample(FLOWS, 100))


def isolate_fully(site):
    site.isolate()
    site.isolate(egress=True)


VERSIONS = pytest.mark.parametrize("version", [4, 6])


@VERSIONS
def test_fragments_errors_and_replies_to_unusual_ports_pass_where_the_flow_is_allowed(site, version):
    isolate_fully(site)
    rule = site.allow("c2", "c3", "80/udp", "81/udp", "40000/tcp", "icmp")
    for protocol, number in (("udp", 80), ("icmp", 0)):
        assert site.passes(flow(2, 3, protocol, number, version), True, size=5000)
        assert not site.passes(flow(4, 3, protocol, number, version), False, size=5000)
    with contextlib.closing(Call(site, flow(2, 3, "udp", 81, version))) as unheard:
        unheard.client.send(b"anybody?")
        assert waiting(unheard.client, LIMIT_S)
        with pytest.raises(ConnectionRefusedError):
            unheard.client.recv(1)
    call = site.call(flow(2, 3, "tcp", 40000, version), source_port=700)
    assert call.completes(True)
    site.remove(rule)
    site.write()
    assert not call.completes(False)


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_a_server_that_may_send_anywhere_cannot_keep_a_flow_open_after_its_rule_is_removed(site, protocol):
    site.isolate("c3")
    rule = site.allow("c2", "c3", f"40000/{protocol}")
    call = site.call(flow(2, 3, protocol, 40000))
    assert call.completes(True)
    site.remove(rule)
    site.write()
    if protocol == "udp":
        site.server(*call.flow[1:]).sendto(b"news", call.client.getsockname())
    assert not call.completes(False)


@VERSIONS
@pytest.mark.parametrize("egress", [False, True])
def test_a_connection_to_a_high_port_that_is_older_than_the_table_follows_its_rule(site, version, egress):
    asking, pushing = (site.call(flow(2, 3, "tcp", number, version)) for number in (61001, 61002))
    assert asking.completes(True)
    assert pushing.completes(True)
    rule = site.allow("c2", "c3", "61001/tcp", "61002/tcp")
    site.isolate("c3")
    if egress:
        site.isolate("c3", egress=True)
    site.write()
    assert asking.completes(True)
    pushing.accepted.send(b"news")
    assert waiting(pushing.client, LIMIT_S)
    site.remove(rule)
    site.write()
    assert not asking.completes(False)
    assert not pushing.completes(False)


@VERSIONS
def test_dns_queries_and_health_checks_need_no_rule(site, version):
    isolate_fully(site)
    site.tables.set_resolvers(map(text, ADDRESSES[OUTSIDE]))
    for protocol in ("udp", "tcp"):
        assert site.passes(flow(2, OUTSIDE, protocol, 53, version), True)
        assert not site.passes(flow(2, OUTSIDE, protocol, 80, version), False)
        assert not site.passes(flow(2, REMOTE, protocol, 53, version), False)
    unmarked = flow(HOST, 2, version=version)
    assert not site.passes(unmarked, False)
    with site.socket(unmarked.source, socket.SOCK_STREAM) as checker:
        checker.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, names.HEALTH_CHECK_PRIORITY)
        checker.settimeout(LIMIT_S)
        checker.connect((text(unmarked.destination), 80))


def test_a_neighbours_link_local_address_does_not_count_as_outside(site):
    site.isolate("c3")
    site.allow("outside", "c3")
    site.write()
    ping = ("ping", "-c1", "-W0.5", "fe80::ff:fe00:3%eth0")
    assert site.spaces[2].run(*ping, check=False).returncode
    site.allow("*", "c3")
    site.write()
    site.spaces[2].run("ping", "-c1", f"-w{LIMIT_S}", ping[-1])


@pytest.mark.parametrize("what", ["renamed", "without a record"])
def test_a_port_stays_closed_when_it_is(site, what):
    flows = [flow(*ends, "udp", 80, version) for ends in ((2, 3), (3, 2), (HOST, 3)) for version in (4, 6)]
    if what == "renamed":
        site.host.run("ip", "-batch", "-", input=f"link set {port(3)} down\nlink set {port(3)} name eth7 up")
    assert all(site.passes(each, True) for each in flows)
    site.isolate("c3")
    site.isolate("c3", egress=True)
    site.write()
    if what == "without a record":
        site.remove_endpoint(3)
    assert not any(site.passes(each, False) for each in flows)


def test_the_saved_table_loads_without_the_ports_and_still_enforces(site, make_netns):
    isolate_fully(site)
    site.allow("c2", "c3", "1-2000/tcp", "80/udp")
    site.allow("outside", "c3", "icmp")
    flows = [flow(source, 3, *kind, v) for source in (2, OUTSIDE) for kind in KINDS for v in (4, 6)]
    check(site, flows)
    saved = site.host.run("nft", "list", "ruleset").stdout
    make_netns().run("nft", "-f", "-", input=saved)
    site.host.run("nft", "-f", "-", input=f"flush ruleset\n{saved}")
    check(site, flows)
    assert site.host.call(site.in_kernel.findings, None) == ([], [])


def test_a_port_keeps_its_rules_if_their_records_are_lost_until_the_network_is_isolated_again(site):
    site.isolate("c3")
    site.allow("c2", "c3", "80/tcp")
    site.write()
    site.policies = Policies()
    site.tables = site.restarted()
    site.in_kernel = site.kernel.tables_of(site.tables)
    site.host.call(lambda: site.in_kernel.repair(deletions=False))
    site.tables.keep_inherited(site.in_kernel.inherited)
    site.write()
    site.host.call(lambda: site.in_kernel.repair(deletions=True))
    assert (site.passes(flow(2, 3), True), site.passes(flow(4, 3), False)) == (True, False)
    site.isolate("c4")
    site.tables.recorded.add(NET)
    site.tables.release_lost()
    assert site.passes(flow(4, 3), True)
