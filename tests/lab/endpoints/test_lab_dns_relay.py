"""For names that are not the cluster's, a container sees the same DNS with meshd as without it."""

import contextlib
import itertools
import socket
import subprocess
import sys
from types import SimpleNamespace

import dns.edns
import dns.message
import dns.update
import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshd.core.plan.names import NAME_PORT, NAME_SERVERS
from tests.lab import dnssite
from tests.lab.dnssite import ANSWERS, CLOSED, CLOSED6, FIRST, FIRST6, SECOND, ask, connect, look_up
from tests.support.safety import promise

RESOLV_CONF = f"""\
search corp.example
nameserver {FIRST}
nameserver ::ffff:{SECOND}  # IPv4 in IPv6 notation
nameserver fe80::1%eth0
nameserver 2001:DB8:0:0::0101
nameserver {CLOSED}
nameserver {CLOSED6}
"""
MESHD = NAME_SERVERS[0]


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    """One host, the site's resolvers, and the container ``web`` on the dual-stack network blue."""
    lab = Lab.up(1, tmp_path_factory.mktemp("dns") / "lab")
    try:
        (host,) = lab.hosts

        def attach(name, network="blue", *flags, ns=None):
            ns = ns or lab.container(name)
            made = host.json("attach", network, "--netns", ns, "--name", name, *flags)
            return SimpleNamespace(ns=ns, ips=[ip.partition("/")[0] for ip in made["ips"]])

        with dnssite.site_on(lab) as site:
            dnssite.use_resolv_conf(host, RESOLV_CONF, until=SECOND)
            host.json("network", "create", "blue", "--ipv6", "-d", "bridge")
            web = attach("web", "blue", "--alias", "example.org", "--alias", "app")
            ready = SimpleNamespace(lab=lab, host=host, site=site, attach=attach, web=web)
            wait_redirected(ready)
            yield ready
    finally:
        lab.down()


def wait_redirected(world):
    wait_for("meshd answers", 30, lambda: ask(world.web.ns, "web", timeout=1) == world.web.ips[:1])


def metric(world, name):
    page = world.host.run(
        "curl", "-s", "--unix-socket", str(world.host.socket), "http://meshd/metrics"
    ).stdout
    return next(float(line.split()[-1]) for line in page.splitlines() if line.startswith(name))


def requests():
    """Yield requests of many types, flags and sizes, and some that are no queries at all."""

    def query(name, kind="A", **more):
        return dns.message.make_query(name, kind, **more)

    for kind in ("A", "TXT", "ANY", "TYPE999", *dnssite.RECORDS):
        yield query("wWw.Example.COM", kind)
        if kind not in ("A", "AAAA"):  # these are a container's names too
            yield from (query(name, kind) for name in ("example.org", "app", "web.corp.example"))
    yield from (query("flags.example", flags=flags) for flags in (0, 0x0110, 0x0120, 0x0140))
    yield from (query(f"code-{code}.example") for code in (1, 2, 3, 4, 5, 9))
    for size, payload in itertools.product((400, 600, 1300, 4000, 9000), (None, 512, 1232, 4096, 16384)):
        yield query(f"size-{size}.example", "TXT", **({"payload": payload} if payload else {}))
    yield query("size-60000.example", "TXT")
    yield query("dnssec.example", want_dnssec=True)
    yield query("version.example", use_edns=1)
    yield query(
        "options.example", options=[dns.edns.GenericOption(10, b"8 bytes!"), dns.edns.ECSOption("10.0.0.0")]
    )
    yield query("padded.example", options=[dns.edns.GenericOption(12, bytes(3000))])
    yield from (
        query(".", "NS"),
        query("version.bind", "TXT", rdclass="CH"),
        query("8.8.8.8.in-addr.arpa", "PTR"),
    )
    yield dns.update.UpdateMessage("example.org")


def observe(world):
    """Return what the container receives and what the resolvers receive, byte for byte."""
    packets = [
        b"%2d" % (number % 100) + each.to_wire(max_size=65535)[2:] for number, each in enumerate(requests())
    ]
    packets += [packets[0] + b"trailing", packets[0][:15]]
    seen = {}
    world.site.heard.clear()
    for server, tcp in itertools.product(ANSWERS, (False, True)):
        with connect(world.web.ns, server, tcp=tcp) as sock:
            for packet in packets:
                dnssite.send(sock, packet)
                seen[server, tcp, packet] = dnssite.receive(sock)
            if tcp:  # a zone transfer has several replies, which also come after the client's half-close
                dnssite.send(sock, b"id" + dns.message.make_query("example.org", "AXFR").to_wire()[2:])
                sock.shutdown(socket.SHUT_WR)
                seen[server, "AXFR"] = [dnssite.receive(sock) for _ in range(4)]
    for server in (CLOSED, CLOSED6):
        seen[server] = ask(world.web.ns, "example.com", server=server)
    seen["silent"] = ask(world.web.ns, "silent.example", timeout=0.3)
    return seen, [
        (server, packet[2:] if b"silent" in packet else packet) for server, packet in world.site.heard
    ]


@pytest.mark.long
def test_container_and_resolvers_receive_the_same_bytes_with_meshd_on_and_off(world):
    for server in (*ANSWERS, CLOSED, CLOSED6):
        assert ask(world.web.ns, "web", server=server) == world.web.ips[:1]
    relayed = metric(world, 'meshd_dns_queries_total{result="relayed"}')
    seen_on, heard_on = observe(world)
    assert metric(world, 'meshd_dns_queries_total{result="relayed"}') - relayed >= len(heard_on) > 500
    world.host.stop()
    try:
        world.host.run("nft", "delete", "table", "inet", "meshd_names")  # it refuses the cluster's names
        assert ask(world.web.ns, "web") == [ANSWERS[FIRST]]
        seen_off, heard_off = observe(world)
    finally:
        world.host.start()
        wait_redirected(world)
    assert seen_on[CLOSED] == ["ConnectionRefusedError"]
    assert seen_on == seen_off
    assert heard_on == heard_off


@pytest.mark.long
def test_every_query_of_a_burst_from_one_socket_is_answered_beside_silent_ones(world):
    with connect(world.web.ns, FIRST) as sock:
        for id_ in range(150):
            name = "silent.example" if id_ % 3 == 0 else "example.com"
            sock.send(dns.message.make_query(name, "A", id=id_ // 2).to_wire())
        ids = sorted(dns.message.from_wire(sock.recv(512)).id for _ in range(100))
    assert ids == [id_ // 2 for id_ in range(150) if id_ % 3]


def test_one_socket_can_ask_several_resolvers_at_once_as_musl_does(world):
    with dnssite.within(world.web.ns, lambda: socket.socket(type=socket.SOCK_DGRAM)) as sock:
        sock.settimeout(5)
        for server in (FIRST, SECOND):
            sock.sendto(dns.message.make_query("example.com", "A").to_wire(), (server, 53))
        replies = [sock.recvfrom(512) for _ in range(2)]
    found = {peer[0]: dns.message.from_wire(packet).answer[0][0].to_text() for packet, peer in replies}
    assert found == {server: ANSWERS[server] for server in (FIRST, SECOND)}


@pytest.mark.parametrize("tcp", [False, True])
def test_cluster_names_win_over_the_search_domain_and_do_not_wait_for_the_site(world, tcp):
    with connect(world.web.ns, FIRST, tcp=tcp) as sock:
        dnssite.send(sock, dns.message.make_query("silent.example", "A").to_wire())
        assert look_up(sock, "web.corp.example") == look_up(sock, "web") == world.web.ips[:1]
        assert look_up(sock, "other.corp.example") == [ANSWERS[FIRST]]


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize("server", NAME_SERVERS)
def test_a_query_for_meshds_own_address_goes_to_the_hosts_resolvers(world, server, tcp):
    for ns in (world.web.ns, world.host.ns):
        assert ask(ns, "example.com", server=server, tcp=tcp) == [ANSWERS[FIRST]]


@pytest.mark.long
def test_a_kept_socket_follows_the_daemon_and_an_old_resolver_stays_redirected(world):
    host, web = world.host, world.web
    try:
        dnssite.use_resolv_conf(host, "nameserver 192.0.2.104\n", until="192.0.2.104")
        with connect(web.ns, FIRST) as old, connect(web.ns, FIRST6) as new:
            assert look_up(old, "web.corp.example") == web.ips[:1]
            host.kill()
            host.run("nft", "flush", "set", "inet", "meshd_names", "m_alive")  # instead of waiting
            assert (look_up(old, "wiki"), look_up(new, "wiki")) == ([ANSWERS[FIRST]], [ANSWERS[FIRST6]])
            assert look_up(old, "web") == look_up(new, "web") == ["ConnectionRefusedError"]
            host.start()
            wait_redirected(world)
            assert look_up(old, "web.corp.example") == look_up(new, "web") == web.ips[:1]
    finally:
        dnssite.use_resolv_conf(host, RESOLV_CONF, until=SECOND)
        wait_for("the first resolver is back", 10, lambda: ask(web.ns, "a", server=MESHD) == [ANSWERS[FIRST]])


def link(near, far, device, near_address, far_address):
    """Connect two namespaces, with the default route of ``far`` through ``near``."""
    wires.batch(near, [f"link add {device} type veth peer name eth0 netns {far}", f"link set {device} up"])
    wires.batch(far, ["link set eth0 up"])
    for ns, name, addresses in ((near, device, near_address), (far, "eth0", far_address)):
        wires.batch(ns, [f"addr add {each} dev {name}" + " nodad" * (":" in each) for each in addresses])
    wires.batch(far, [f"route add default via {each.partition('/')[0]}" for each in near_address])


@pytest.mark.long
def test_clients_behind_a_forwarding_container_get_the_sites_answers(world):
    gateway, client = world.attach("gateway", "blue", "--allow", "forwarding"), world.lab.container("vpn")
    link(gateway.ns, client, "tun0", ["10.9.0.1/24"], ["10.9.0.2/24"])
    wires.set_sysctls(gateway.ns, {"ipv4/ip_forward": "1"})
    wires.batch(world.host.ns, [f"route add 10.9.0.0/24 via {gateway.ips[0]}"])
    for br_netfilter, tcp in itertools.product("01", (False, True)):
        world.host.run("sysctl", "-qe", f"net.bridge.bridge-nf-call-iptables={br_netfilter}")
        assert ask(client, "web", tcp=tcp) == [ANSWERS[FIRST]]
        assert ask(gateway.ns, "web", tcp=tcp) == world.web.ips[:1]


@pytest.mark.long
def test_a_container_whose_default_route_is_another_networks_finds_names(world):
    ns = world.lab.container("other")
    link(world.host.ns, ns, "other0", ["172.17.0.1/16", "fd17::1/64"], ["172.17.0.2/16", "fd17::2/64"])
    lan = wires.lan_namespace(world.lab.id)
    wires.batch(lan, ["route add 172.17.0.0/16 via 192.0.2.1", "route add fd17::/64 via 2001:db8::1"])
    with connect(ns, FIRST) as earlier, connect(ns, FIRST6) as earlier6:
        world.attach("other", "blue", "--ifname", "eth1", ns=ns)
        assert [look_up(sock, "example.com") for sock in (earlier, earlier6)] == [
            [ANSWERS[FIRST]],
            [ANSWERS[FIRST6]],
        ]
    for server, tcp in itertools.product((FIRST, FIRST6, *NAME_SERVERS), (False, True)):
        assert ask(ns, "web", server=server, tcp=tcp) == world.web.ips[:1], (server, tcp)
    assert "dev eth0" in wires.ip("-n", ns, "route", "get", FIRST)


def test_an_internal_network_gets_nothing_relayed_also_under_a_borrowed_address(world):
    world.host.json("network", "create", "vault", "--internal")
    inner = world.attach("inner", "vault", "--allow", "forwarding")
    wires.batch(
        inner.ns, [f"route add {FIRST} via {MESHD} dev eth0 onlink", f"addr add {world.web.ips[0]} dev lo"]
    )
    world.site.heard.clear()
    for server, port in ((FIRST, 53), (MESHD, 53), (MESHD, NAME_PORT)):
        own = ask(inner.ns, "secret.example", server=server, port=port)
        borrowed = ask(
            inner.ns, "secret.example", server=server, port=port, source=world.web.ips[0], timeout=0.2
        )
        with promise("an internal network has no way out"):
            assert borrowed == ["TimeoutError"]
            assert world.site.heard == []
        assert own == ["NXDOMAIN"]


def test_a_resolver_in_a_container_is_not_opened_to_other_networks(world, monkeypatch):
    world.host.json("network", "create", "red", "-d", "bridge")
    server, neighbour = world.attach("server", "red"), world.attach("neighbour", "red")
    (address,) = server.ips
    monkeypatch.setitem(ANSWERS, address, "203.0.113.9")
    with world.site.serving(server.ns, address):
        dnssite.use_resolv_conf(world.host, f"{RESOLV_CONF}nameserver {address}\n", until=address)
        world.site.heard.clear()
        assert ask(world.web.ns, "web", server=address) == world.web.ips[:1]
        answers = [ask(world.web.ns, "example.com", server=address, tcp=tcp) for tcp in (False, True)]
        with promise("networks are isolated from each other"):
            assert not world.site.heard
        assert answers == [["ConnectionRefusedError"], ["ShortHeader"]]
        assert ask(neighbour.ns, "example.com", server=address) == ["203.0.113.9"]


FLOOD = f"""
import socket
sock = socket.socket(type=socket.SOCK_DGRAM)
for number in range(300_000):
    question = b"\\6%06d\\4mesh\\10internal\\0\\0\\1\\0\\1" % number
    sock.sendto(b"id\\1\\0\\0\\1" + bytes(6) + question, ("{FIRST}", 53))
"""


@pytest.mark.long
def test_a_flood_and_idle_connections_cost_a_neighbour_no_query(world):
    hog, web = world.attach("hog"), world.web
    with contextlib.ExitStack() as stack:
        for _ in range(600):
            stack.enter_context(connect(hog.ns, FIRST, tcp=True))
        flood = stack.enter_context(
            subprocess.Popen(["ip", "netns", "exec", hog.ns, sys.executable, "-c", FLOOD])
        )
        stack.callback(flood.kill)
        wait_for(
            "the flood overflows",
            30,
            lambda: metric(world, 'meshd_dns_refused_total{reason="queue-full"}') > 0,
        )
        for tcp in [False] * 40 + [True] * 3:
            assert ask(web.ns, "web", tcp=tcp) == web.ips[:1]
            assert ask(web.ns, "example.com", tcp=tcp) == [ANSWERS[FIRST]]
    assert metric(world, 'meshd_dns_refused_total{reason="connections"}') > 0
