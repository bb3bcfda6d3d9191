"""Direct paths between homes, with real NAT and WireGuard. tests/sim/test_sim_direct.py has the rules."""

import itertools
import subprocess
import threading
import time
from contextlib import contextmanager

import pytest

from meshctl.lab import homes, wires
from meshctl.lab.homes import Home
from meshctl.lab.host import wait_for
from meshctl.lab.ping import Ping
from meshd.config import GOSSIP_PORT, WIREGUARD_PORT
from meshd.core.node.direct import SILENT_S
from meshd.core.wire.header import VERSION, PayloadType
from tests.lab.labtools import released_package
from tests.lab.lines import LongLine, add_outer_router, pppoe, received_bytes
from tests.lab.sites import ORDINARY_HOMES, RESUMES_S, carries, complaints, member, reaches, sites, talk
from tests.support import releases
from tests.support.advice import ends, run
from tests.support.faults import frozen
from tests.support.sockets import connect, exchange, socket_in

pytestmark = pytest.mark.timeout(1800)

TWO_HOMES = (Home(1, (2,)), Home(2, (3,)))
SIZE = 1_000_000


def passes_server(site, pair):
    """Return whether a transfer between two containers passes host1."""
    before = received_bytes(site.hosts[0])
    assert carries(*pair, size=SIZE)
    return received_bytes(site.hosts[0]) - before > SIZE / 10


def goes_direct(site, pair):
    reaches(pair[0].host, pair[1].host, "nat")
    wait_for("traffic bypasses the server", RESUMES_S, lambda: not passes_server(site, pair))


def is_relayed_because(one, other, reason):
    def says_so():
        return (member(one, other)["path"], member(one, other)["path_reason"]) == ("relay", reason)

    wait_for(f"{one.name} says: {reason}", RESUMES_S, says_so)


def set_direct(host, allowed):
    host.configure(wireguard={"direct": allowed})
    host.json("reload")


def large_ping_passes(source, target):
    ping = [*wires.netns_prefix(source.ns), "ping", "-nq", "-c1", "-W2", "-s3000", target.v4]
    return not subprocess.call(ping)


@pytest.mark.guest
def test_homes_go_direct_without_loss_and_return_to_the_relay_when_the_path_is_cut(tmp_path):
    with sites(tmp_path, 4, ORDINARY_HOMES, bare=True) as site:
        server, one, neighbour, far = site.hosts
        site.set_hops()
        add_outer_router(site, far)  # an early packet would spoil its port
        for host in site.hosts:
            site.join(host, wireguard={"direct": host is not far})
            closed = f"udp dport != {{ {GOSSIP_PORT}, {WIREGUARD_PORT} }} ct state new drop"
            chain = f'chain in {{ type filter hook input priority 0; iifname "eth0" {closed}; }};'
            wires.nft(host.ns, f"table inet own {{ {chain} }}")
        *in_home, remote = site.containers("blue", one, neighbour, far)
        pair = in_home[0], remote
        talk(*in_home, remote, seconds=300)
        is_relayed_because(one, far, "direct paths are turned off on host4")
        assert "relayed via host1 because direct paths are turned off" in run(one, "meshctl members")
        assert "relayed because direct paths are turned off" in run(one, "meshctl ping host4")
        assert passes_server(site, pair)

        ping = Ping(pair[0].ns, remote.v4, every_ms=50)
        set_direct(far, allowed=True)
        for each in in_home:
            goes_direct(site, (each, remote))
        assert ping.result().lost == 0
        assert "direct because hole punching" in run(one, "meshctl members")
        assert f"directly at {site.public(far)}:" in run(one, "meshctl ping host4")
        assert "fine: c2 reaches c4 port 8000 on a direct path" in run(one, "meshctl trace c2 c4 --port 8000")
        for host in site.hosts:
            ends(host)
            run(host, "meshctl diff")

        with connect(pair[0].ns, remote.v4, 8000, seconds=60) as connection, site.cut(one, far):
            assert exchange(connection, SIZE)
            is_relayed_because(one, far, "the direct path broke")
            assert member(one, far)["via"] == server.name


@contextmanager
def never_idle(source, target):
    """Keep packets in flight in both directions, each sent in answer to another."""
    echo = socket_in(target.ns, target.v4, "udp")
    client = socket_in(source.ns, target.v4, "udp")
    stop = threading.Event()

    def bounce(sock):
        sock.settimeout(0.3)
        while not stop.is_set():
            try:
                sock.sendto(*sock.recvfrom(100))
            except TimeoutError:
                for _ in range(60 if sock is client else 0):
                    sock.sendto(b"ball", (target.v4, 9000))
                    stop.wait(0.001)

    with echo, client:
        echo.bind((target.v4, 9000))
        threads = [threading.Thread(target=bounce, args=(each,)) for each in (echo, client)]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.join()


def server_is_quiet(server):
    before = received_bytes(server)
    time.sleep(2)
    return received_bytes(server) - before < 20_000


@pytest.mark.long
def test_steady_traffic_follows_each_change_of_path(tmp_path):
    """WireGuard answers where the last packet came from, which would keep such traffic on its former path."""
    with sites(tmp_path, 3, TWO_HOMES, bare=True) as site:
        server, one, far = site.hosts
        LongLine(site, far, 40)
        for host in site.hosts:
            site.join(host, wireguard={"direct": host is not far})
        pair = site.containers("blue", one, far)
        talk(*pair)
        with never_idle(*pair):
            for allowed in (False, True, False):
                set_direct(far, allowed)
                for _ in range(2):
                    wait_for("traffic moves", RESUMES_S, lambda to=allowed: server_is_quiet(server) == to)


@pytest.mark.long
@pytest.mark.guest
def test_restarts_lose_nothing_and_stopped_daemons_leave_the_hosts_on_the_relay(tmp_path):
    with sites(tmp_path, 3, TWO_HOMES) as site:
        _, one, far = site.hosts
        pair = site.containers("blue", one, far)
        goes_direct(site, pair)
        ping = Ping(pair[0].ns, pair[1].v4, every_ms=50)
        for end in (one.stop, one.kill):
            end()
            wait_for("the peer notices", RESUMES_S, lambda: member(far, one)["path"] != "nat")
            one.start()
            goes_direct(site, pair)
        wires.nft(one.ns, "flush ruleset")
        wait_for("the rules return", RESUMES_S, lambda: "meshd_direct" in run(one, "nft list tables"))
        assert not passes_server(site, pair)
        for host in site.hosts:
            host.stop()
        assert ping.result().lost == 0
        site.redial(one)
        talk(*pair)


@pytest.mark.long
def test_path_is_kept_through_stalls_and_outages_but_not_after_a_new_address(tmp_path):
    with sites(tmp_path, 3, TWO_HOMES) as site:
        _, one, far = site.hosts
        pair = site.containers("blue", one, far)
        goes_direct(site, pair)
        for hiccup, host in itertools.product((frozen, site.unplugged), (one, far, one, far)):
            with hiccup(host):
                time.sleep(4)
            time.sleep(4)
            assert member(one, far)["path"] == member(far, one)["path"] == "nat"
            assert not passes_server(site, pair)
        for hiccup in (frozen, site.unplugged):
            with hiccup(far):
                time.sleep(SILENT_S + 5)
            goes_direct(site, pair)  # a growing pause would outlast the second wait
        site.redial(far)
        is_relayed_because(one, far, "the direct path broke")
        talk(*pair)


@pytest.mark.long
def test_path_to_a_host_of_the_previous_release_outlasts_its_stall_and_falls_back_when_cut(tmp_path):
    with (
        sites(tmp_path, 3, TWO_HOMES, bare=True) as site,
        released_package(site.lab, releases.PREVIOUS) as old,
    ):
        _, one, released = site.hosts
        for host in site.hosts:
            site.join(host, package=old if host is released else None)
        pair = site.containers("blue", one, released)
        goes_direct(site, pair)
        with frozen(released):
            time.sleep(4)
        time.sleep(4)
        assert not passes_server(site, pair)
        with site.cut(one, released):
            for ends_of_path in ((one, released), (released, one)):
                is_relayed_because(*ends_of_path, "the direct path broke")
            talk(*pair)
        goes_direct(site, pair)


@pytest.mark.long
def test_homes_stay_connected_while_their_server_is_off(tmp_path):
    with sites(tmp_path, 3, TWO_HOMES) as site:
        server, one, far = site.hosts
        pair = site.containers("blue", one, far)
        goes_direct(site, pair)
        with site.unplugged(server):
            wait_for("the server fails", RESUMES_S, lambda: member(one, server)["state"] == "failed")
            talk(*pair, site.attach(far, "blue", "new"))
            assert "on a direct path" in run(one, "meshctl ping host3")
        assert not [
            each for _, each in complaints(one) if isinstance(each, dict) and each["host"] == far.name
        ]


@pytest.mark.long
@pytest.mark.guest
def test_dsl_line_gets_a_direct_path_but_a_path_that_drops_large_packets_does_not(tmp_path):
    with sites(tmp_path, 3, TWO_HOMES, bare=True) as site:
        _, one, far = site.hosts
        pppoe(site, far)
        for host in site.hosts:
            site.join(host)
        with site.dropping("meta length > 1300"):
            pair = site.containers("blue", one, far)
            is_relayed_because(one, far, "the direct path loses full-size packets")
            assert passes_server(site, pair)
        goes_direct(site, pair)
        assert member(one, far)["path_mtu"] == member(far, one)["path_mtu"] == 1492
        for a, b in (pair, pair[::-1]):
            wait_for("a large ping", RESUMES_S, lambda a=a, b=b: large_ping_passes(a, b))
            assert not passes_server(site, (a, b))
        for host in (one, far):
            ends(host)


def datagrams_for_gossip(host):
    """Return how many datagrams the rules have passed from WireGuard's port to the gossip port."""
    listing = run(host, "nft list counter inet watch passed")
    return int(listing.split("packets ")[1].split()[0])


@pytest.mark.long
def test_shared_port_is_open_only_to_probed_routers_and_passes_no_handshake(tmp_path):
    with sites(tmp_path, 3, TWO_HOMES) as site:
        _, one, far = site.hosts
        pair = site.containers("blue", one, far)
        goes_direct(site, pair)
        rule = f"udp sport 4444 udp dport {GOSSIP_PORT} counter name passed"
        chain = f"chain in {{ type filter hook input priority 2000; {rule}; }};"
        wires.nft(one.ns, f"table inet watch {{ counter passed {{ }}; {chain} }}")

        def send(namespace, kind, tag):
            with socket_in(namespace, one.address, "udp") as sock:
                sock.bind(("", 4444))
                sock.sendto(bytes([VERSION, kind, 0, 1]) + tag + bytes(60), (one.address, WIREGUARD_PORT))

        send(pair[0].ns, PayloadType.DATA, b"abcd")
        send(site.switch(one), PayloadType.DATA, b"abcd")  # as from a container on another host of the LAN
        wires.nft(one.ns, f"add element inet meshd_direct m_called {{ {homes.ROUTER} }}")
        send(site.switch(one), PayloadType.HELLO, bytes(4))
        send(site.switch(one), PayloadType.DATA, bytes(4))
        send(site.switch(one), PayloadType.DATA, b"abcd")  # the control, which the socket's filter drops
        wait_for("the control arrives", 10, lambda: datagrams_for_gossip(one) > 0)
        assert datagrams_for_gossip(one) == 1
