"""Connections that the kernel remembers: which are forgotten, seen in /proc/net/nf_conntrack, and whether a datagram
from the same port then goes where the rules say now."""

import contextlib
import errno
import functools
import ipaddress
import re
import socket
from pathlib import Path

import pytest

from meshd.core.plan import elements
from meshd.core.plan.changes.stale_flows import (
    FlowInvalidatingChanges,
    PublishedPort,
    flow_changes_for_elements,
)
from meshd.system.kernel.firewall.conntrack import Conntrack
from tests.kernel.iproute2 import ip_batch
from tests.kernel.scripted import no_sockets
from tests.lab.labtools import long_except
from tests.support.sockets import both_ends, listen

WAIT_S = 60.0
UDP = 17
PORT = 4000
"""Where the asker asks from, each time."""

TRACKING = """
table inet t {
    chain c { type nat hook prerouting priority dstnat;
    }
    chain f { type filter hook forward priority 0;
        ct state established counter
    }
}
"""


def ip(text):
    return ipaddress.ip_address(text).packed


class Site:
    """A router that tracks connections, an asker before it and servers behind it."""

    def __init__(self, make_netns):
        self.router, self.asker, self.servers = make_netns(), make_netns(), [make_netns(), make_netns()]
        # The router asks for a neighbour only three times, and not while its link-local address is tentative.
        self.router.run("sysctl", "-qw", "net.ipv6.conf.default.accept_dad=0")
        for n, ns in enumerate((self.asker, *self.servers), 1):
            ip_batch(
                self.router,
                f"link add r{n} type veth peer name e netns {ns.name}",
                f"link set r{n} up",
                f"addr add 10.0.{n}.1/24 dev r{n}",
                f"addr add fd00:{n}::1/64 dev r{n} nodad",
            )
            ip_batch(
                ns,
                f"addr add 10.0.{n}.2/24 dev e",
                f"addr add fd00:{n}::2/64 dev e nodad",
                "link set e up",
                f"route add default via 10.0.{n}.1",
                f"route add default via fd00:{n}::1",
            )
        self.router.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        self.router.run("nft", "-f", "-", input=TRACKING)
        if not Path("/proc/net/nf_conntrack").exists():  # only now has the kernel loaded the module
            pytest.skip("needs /proc/net/nf_conntrack (CONFIG_NF_CONNTRACK_PROCFS)")
        self.conntrack = self.router.call(Conntrack)

    def publish(self, to):
        """Lead port 8080 of the router to a server, or nowhere."""
        family, to = ("ipv6", f"[{to}]") if ":" in to else ("ipv4", to)
        match = f"meta nfproto {family} meta l4proto {{ tcp, udp }} th dport 8080"
        rule = f"add rule inet t c {match} dnat to {to}:80\n" if to else ""
        self.router.run("nft", "-f", "-", input=f"flush chain inet t c\n{rule}")

    def forget(self, changed, *local):
        return self.router.call(self.conntrack.forget, changed, lambda: {ip(text) for text in local})

    def entries(self):
        text = self.router.run("cat", "/proc/net/nf_conntrack").stdout
        return [line for line in text.splitlines() if f"sport={PORT}" in line]


@pytest.fixture(params=["one dump", "filtered"])
def site(make_netns, request, monkeypatch):
    if request.param == "filtered":
        monkeypatch.setattr("meshd.system.kernel.firewall.conntrack.CONNTRACK_ALL_MAX", 0)
    made = Site(make_netns)
    yield made
    made.conntrack.close()


def bound(netns, family, port):
    def work():
        sock = socket.socket(socket.AF_INET if family == 4 else socket.AF_INET6, socket.SOCK_DGRAM)
        sock.bind(("0.0.0.0" if family == 4 else "::", port))
        sock.settimeout(WAIT_S)
        return sock

    return netns.call(work)


WHERE = {
    4: ("10.0.1.1", ("10.0.2.2", "10.0.3.2")),
    6: ("fd00:1::1", ("fd00:2::2", "fd00:3::2")),
}


@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("how", long_except(["everywhere", "named", "among thousands"], "everywhere"))
def test_a_published_port_that_leads_elsewhere_now_is_believed_at_once(site, family, how):
    front, (first, second) = WHERE[family]
    key = [bytes((UDP,)), (8080).to_bytes(2, "big")]
    of = (
        elements.build_element(f"publish{family}", ip(front), *key)
        if how == "named"
        else elements.build_element(f"everywhere{family}", *key)
    )
    ports = range(8080, 10080 if how == "among thousands" else 8081)

    @functools.cache
    def now(to):
        return flow_changes_for_elements(
            {
                of._replace(key=of.key.replace(key[1], port.to_bytes(2, "big"))): elements.pack_map_data(
                    of.set, ip(to), (port - 8000).to_bytes(2, "big")
                )
                for port in ports
            },
            (),
        )

    with contextlib.ExitStack() as stack:
        asker = stack.enter_context(bound(site.asker, family, PORT))
        servers = [stack.enter_context(bound(each, family, 80)) for each in site.servers]

        def ask(server, text):
            """The router may lose a first one while it looks for its neighbour."""
            for last in (False, False, True):
                asker.sendto(text, (front, 8080))
                with contextlib.nullcontext() if last else contextlib.suppress(TimeoutError):
                    while server.recv(100) != text:
                        pass
                    return

        site.publish("")
        asker.sendto(b"too early", (front, 8080))  # remembered as one for the router itself
        site.publish(first)
        asker.sendto(b"past the publication", (front, 8080))
        assert site.forget(now(first), front) == 1
        ask(servers[0], b"one")
        assert site.forget(now(first), front) == 0  # right, so it stays
        site.publish(second)
        ask(servers[0], b"still the first")  # what this is all about
        assert site.forget(now(second), front) == 1
        ask(servers[1], b"two")
        assert len(site.entries()) == 1


@pytest.mark.parametrize("family", [4, 6])
def test_what_an_address_that_is_given_up_had_is_forgotten_and_nothing_else(site, family):
    front, (first, second) = WHERE[family]
    asker = WHERE[family][0][:-1] + "2"
    with (
        bound(site.asker, family, PORT) as out,
        bound(site.servers[0], family, PORT) as one,
        bound(site.servers[1], family, PORT) as two,
    ):
        site.publish(first)
        out.sendto(b"published", (front, 8080))  # asker -> front, answered from first
        one.sendto(b"out", (asker, 9))  # first -> asker
        two.sendto(b"other", (asker, 9))  # second -> asker
        two.sendto(b"within", (first, 9))  # second -> first, answered from first
        other = "10.9.9.77" if family == 4 else "fd09::77"
        assert len(site.entries()) == 4
        assert site.forget(FlowInvalidatingChanges(released_ips=frozenset({ip(other)}))) == 0
        assert site.forget(FlowInvalidatingChanges(released_ips=frozenset({ip(first)}))) == 3
        (left,) = site.entries()
        assert "dport=9 " in left
        assert re.search(rf"src={ipaddress.ip_address(second).exploded} ", left)


def test_connections_to_elsewhere_with_the_same_port_stay(site):
    """Those that are only passed on have nothing to do with a port that is published on every address of the host."""
    with bound(site.asker, 4, PORT) as out, bound(site.servers[0], 4, 8080) as server:
        out.sendto(b"through", ("10.0.2.2", 8080))
        assert server.recv(100) == b"through"
        published = PublishedPort(None, UDP, 8080, ip("10.0.3.2"), 80)
        assert site.forget(FlowInvalidatingChanges((published,)), "10.0.1.1") == 0
        assert site.forget(FlowInvalidatingChanges((published._replace(address=ip("10.0.1.1")),))) == 0
        assert site.forget(FlowInvalidatingChanges((published._replace(protocol=6),)), "10.0.2.2") == 0
        assert len(site.entries()) == 1


def test_nothing_in_doubt_asks_nothing(monkeypatch):
    no_sockets(monkeypatch, errno.EMFILE)
    assert Conntrack().forget(FlowInvalidatingChanges(), set) == 0
    assert (
        flow_changes_for_elements(
            {elements.build_element("bridges", b"mo01234567"): b""}, [elements.build_element("ports", b"mh1")]
        )
        == FlowInvalidatingChanges()
    )


@pytest.mark.guest
@pytest.mark.parametrize("family", [4, 6])
def test_a_connection_that_replaces_a_stale_one_during_the_cleanup_is_kept(site, family, monkeypatch):
    """The kernel usually gives the new entry the id of the one that it replaces."""
    front, (old, new) = WHERE[family]
    ports = range(PORT, PORT + 8)
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(listen(each.name, 80)) for each in site.servers]

        def connect_all(listener):
            way = site.asker.name, front, 8080
            return [both_ends(stack, listener, *way, source=("", port)) for port in ports]

        site.publish(old)
        for client, server in connect_all(listeners[0]):
            server.close()
            assert client.recv(1) == b""
            client.close()
        site.publish(new)
        reopened = []
        delete = site.conntrack._delete_entries_by_key

        def delete_late(keys):
            reopened.extend(connect_all(listeners[1]))
            return delete(keys)

        monkeypatch.setattr(site.conntrack, "_delete_entries_by_key", delete_late)
        assert site.forget(FlowInvalidatingChanges(released_ips=frozenset([ip(old)]))) == len(ports)
        for client, server in reopened:
            server.send(b"?")
            assert client.recv(1) == b"?"


@pytest.mark.guest
@pytest.mark.parametrize("zone", ["zone", "original zone"])
def test_pings_and_datagrams_in_a_zone_are_forgotten(site, zone):
    chain = f"chain z {{ type filter hook prerouting priority raw; ct {zone} set 7; }}"
    site.router.run("nft", f"table inet t {{ {chain}; }}")
    servers = {family: server for family, (_, (server, _)) in WHERE.items()}
    for family, server in servers.items():
        site.asker.run("ping", "-c1", server)
        with bound(site.asker, family, PORT) as asker, bound(site.servers[0], family, 80) as listener:
            asker.sendto(b"?", (server, 80))
            listener.recv(1)
    released = FlowInvalidatingChanges(released_ips=frozenset(map(ip, servers.values())))
    assert site.forget(released) >= 4
    assert site.forget(released) == 0
