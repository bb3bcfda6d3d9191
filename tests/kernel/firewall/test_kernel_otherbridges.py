"""Queries that a container sends through another program's bridge count as its own, and nobody else's do."""

import socket
from contextlib import ExitStack, closing
from ipaddress import ip_address

import pytest

from meshd.core.plan.names import NAME_PORT, NAME_SERVERS
from meshd.features.dns.redirect import DnsRedirectRuleset
from meshd.system.kernel.firewall.redirected import Flows, RedirectedDnsFlow, send_unreachable
from meshd.system.kernel.namespace import Namespace

VETH = "mh00000001"
SITES, OWN, OTHER = ("192.0.2.53", "2001:db8::53"), ("10.1.0.2", "fd01::2"), ("172.18.0.2", "fd02::2")


def ip(netns, *lines):
    netns.run("ip", "-batch", "-", input="\n".join(lines) + "\n")


def plug(netns, container, port):
    ip(netns, f"link add {port} up master br-1 type veth peer name eth0 netns {container.name}")
    ip(
        container,
        "link set eth0 address 02:42:ac:12:00:02 up",
        f"address add {OTHER[0]}/24 dev eth0",
        f"address add {OTHER[1]}/64 dev eth0 nodad",
        "route add default via 172.18.0.1",
        "route add default via fd02::1",
    )


@pytest.fixture
def host(netns, make_netns):
    """Yield a host, its kernel, and a container with a meshd veth whose default route is another bridge."""
    container = make_netns()
    ip(
        netns,
        "link set lo up",
        *(f"address add {site} dev lo" for site in SITES),
        "link add br-1 up address 02:00:00:00:00:01 type bridge",
        "address add 172.18.0.1/24 dev br-1",
        "address add fd02::1/64 dev br-1 nodad",
        f"link add {VETH} up type veth peer name eth1 netns {container.name}",
        f"address add 10.1.0.1/24 dev {VETH}",
        f"address add fd01::1/64 dev {VETH} nodad",
    )
    ip(container, "link set eth1 up")
    plug(netns, container, "veth1")
    with netns.call(Namespace) as kernel:
        netns.call(kernel.names.open)
        yield netns, kernel, container


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
@pytest.mark.parametrize("v6", [False, True])
def test_a_query_arrives_from_the_meshd_address_but_not_that_of_the_next_holder_of_the_address(
    host, make_netns, v6, kind
):
    netns, kernel, container = host
    redirect, udp = DnsRedirectRuleset(), kind == socket.SOCK_DGRAM
    (port,) = netns.call(kernel.names.other_ports, {VETH})
    redirect.set_bridge_ports({port: [ip_address(each).packed for each in OWN]})
    redirect.start(SITES)
    for ruleset in (redirect, redirect.labels):
        netns.call(kernel.tables_of(ruleset).change, ruleset.take_changes())
    netns.run("sh", "-ec", 'saved=$(nft list ruleset); nft flush ruleset; echo "$saved" | nft -f -')
    netns.run("nft", "add element inet meshd_names m_alive { 53 timeout 60s }")

    def bound(where, *address):
        sock = stack.enter_context(where.call(socket.socket, socket.AF_INET6 if v6 else socket.AF_INET, kind))
        sock.settimeout(10)
        sock.bind(address)
        if not udp and where is netns:
            sock.listen()
        return sock

    def exchange(client, server):
        client.connect((SITES[v6], 53))
        client.send(b"query")
        if udp:
            peer = server.recvfrom(99)[1]
            server.sendto(b"reply", peer)
        else:
            connection, peer = server.accept()
            stack.enter_context(connection).send(b"reply")
        assert client.recv(99) == b"reply"
        return peer

    with ExitStack() as stack, closing(netns.call(Flows)) as flows:
        meshd, resolver = bound(netns, NAME_SERVERS[v6], NAME_PORT), bound(netns, SITES[v6], 53)
        client = bound(container, OTHER[v6], 4000)
        peer = exchange(client, meshd)
        assert peer[0] == OWN[v6]
        flow = flows.find(socket.IPPROTO_UDP if udp else socket.IPPROTO_TCP, meshd.getsockname(), peer)
        assert flow == RedirectedDnsFlow(OTHER[v6], 4000, SITES[v6])
        if udp:
            assert netns.call(send_unreachable, flow)
            with pytest.raises(ConnectionRefusedError):
                client.recv(99)
        ip(netns, "link del veth1")
        plug(netns, heir := make_netns(), "veth2")
        assert exchange(bound(heir, OTHER[v6], 4000 if udp else 4001), resolver)[0] == OTHER[v6]
    assert netns.call(kernel.names.other_ports, {VETH}) == {}


@pytest.mark.parametrize(
    ("rules", "found"),
    [
        ("policy accept;", True),
        ("policy drop;", False),
        ("policy accept; ip saddr 172.16.0.0/12 drop;", False),
        ('policy drop; iifname "br-*" accept;', True),
    ],
)
def test_a_bridge_is_left_alone_if_a_firewall_would_drop_its_redirected_queries(host, rules, found):
    netns, kernel, _ = host
    netns.run("nft", f"table inet t {{ chain c {{ type filter hook input priority 0; {rules} }}; }}")
    netns.call(kernel.names.open)
    assert [port.name for port in netns.call(kernel.names.other_ports, {VETH})] == ["veth1"] * found
