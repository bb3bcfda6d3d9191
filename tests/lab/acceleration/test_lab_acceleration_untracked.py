"""Acceleration with firewall.tracking = "isolated", where whole TCP connections skip the bridge."""

import itertools
import socket
from contextlib import suppress

import pytest

from meshctl.lab.host import START_S, wait_for
from tests.support import advice
from tests.support.acceleration import FAST_PATHS, is_fast, ok, packets, state, talk, tracking
from tests.support.lab_services import BR_NETFILTER, PUBLISHED, set_br_netfilter, site_in
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, ask, both_ends, connect, listen

pytestmark = pytest.mark.lab

CALLS = 5


@pytest.fixture(autouse=True)
def _untracked_behind_stateful_firewalls(hosts):
    chain = "type filter hook forward priority 0; ct state invalid drop"
    for host in hosts:
        ok(host, "nft", f"table inet own {{ chain c {{ {chain}; }}; }}")
    with tracking("isolated", *hosts):
        yield
    for host in hosts:
        ok(host, "nft", "delete table inet own")


@pytest.fixture(params=[pytest.param(False, marks=pytest.mark.long), True], ids=["plain", "br_netfilter"])
def either_bridge(request, lab2, hosts):
    set_br_netfilter(lab2, request.param)


def skips_bridge(host, client, ips, port=8000):
    """Make short connections, and return whether they skipped the host's bridge from start to end."""
    before = packets(host)
    for ip in ips * CALLS:
        with connect(client.ns, ip, port) as connection:
            talk(connection, 1)
    counted = {path: count - before[path] for path, count in packets(host).items()}
    return not counted["sampled"] and sum(counted[path] for path in FAST_PATHS) >= 6 * CALLS * len(ips)


def receives_data(sender, receiver):
    receiver.settimeout(SILENCE_S)
    with suppress(OSError):
        sender.send(b"?")
        return receiver.recv(1) == b"?"
    return False


@pytest.mark.guest
def test_a_reload_switches_one_host_and_drops_no_connection(either_bridge, hosts, web_and_db, stack):
    (one, two), (web, db) = hosts, web_and_db
    connections = []

    def skipping_hosts():
        connections.extend(stack.enter_context(connect(web.ns, ip, 8000)) for ip in db.ips)
        assert all(is_fast(host, each) for host in hosts for each in connections)
        return [host for host in hosts if skips_bridge(host, web, db.ips)]

    assert skipping_hosts() == [one, two]
    for host, other in ((one, two), (two, one)):
        with tracking("all", host):
            assert skipping_hosts() == [other]
            assert "TCP is tracked only" not in host.meshctl("status", "-v").stdout
    assert skipping_hosts() == [one, two]
    assert "TCP is tracked only" in one.meshctl("status", "-v").stdout


@pytest.mark.guest
def test_an_isolation_stops_forbidden_connections(either_bridge, hosts, overlay, web_and_db, stack):
    (one, two), (web, db) = hosts, web_and_db
    listener = stack.enter_context(listen(db.ns, 22))
    requests, replies = ([both_ends(stack, listener, web.ns, ip, 22) for ip in db.ips] for _ in range(2))
    one.json("policy", "allow", overlay, "--from", "web", "--to", "db", "--port", "8000")
    assert skips_bridge(two, web, db.ips)
    one.json("policy", "isolate", overlay, "--select", "db")
    with promise("the policy drops what it does not allow"):
        assert not any(receives_data(near, far) for near, far in requests)
        assert not any(receives_data(far, near) or receives_data(near, far) for near, far in replies)
        assert ask(web.ns, db.v4, 22, seconds=SILENCE_S) == "TimeoutError"
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()
    assert state(two)["excluded"] == {"isolated": 1}
    assert [skips_bridge(host, web, db.ips) for host in hosts] == [True, False]


@pytest.mark.long
@pytest.mark.parametrize("cause", ["audit", "reload"])
def test_a_connection_that_opens_once_tracking_resumes_survives_an_isolation(
    hosts, overlay, web_and_db, stack, cause
):
    (one, two), (web, db) = hosts, web_and_db
    one.json("policy", "allow", overlay, "--from", "web", "--to", "db", "--port", "8000")
    if cause == "audit":
        one.json("policy", "isolate", overlay, "--audit")
    else:
        stack.enter_context(tracking("all", one, two))
    outgoing = both_ends(stack, stack.enter_context(listen(web.ns, 443)), db.ns, web.v4, 443)
    incoming = stack.enter_context(connect(web.ns, db.v4, 8000))
    one.json("policy", "isolate", overlay, "--select", "db")
    talk(incoming)
    outgoing[1].send(b"?")
    assert outgoing[0].recv(1) == b"?"


@pytest.mark.long
def test_services_and_published_ports_work_and_other_networks_stay_out(
    either_bridge, lab2, hosts, overlay, new_network, attach, stack
):
    site = stack.enter_context(site_in(lab2, attach))
    clients, backend = [attach(host, overlay) for host in hosts], site.backend(hosts[1], overlay)
    service = site.create(overlay, published=PUBLISHED, spread=True)
    assert [skips_bridge(host, clients[0], service["ips"], 80) for host in hosts] == [False, True]
    ways = [
        *((ip, 80) for ip in service["ips"]),
        *((host.address, 8080) for host in hosts),
        (backend.v4, 8000),
    ]
    for caller, way in itertools.product([*clients, backend], ways):
        assert ask(caller.ns, *way)[0] == backend.name
    stranger = attach(hosts[1], new_network())
    with promise("another network does not reach an endpoint"):
        assert ask(stranger.ns, backend.v4, 8000, seconds=SILENCE_S) == "TimeoutError"


@pytest.mark.long
@pytest.mark.parametrize("end", ["stop", "kill"])
def test_connections_continue_and_close_while_the_daemon_is_down(hosts, web_and_db, stack, end):
    two, (web, db) = hosts[1], web_and_db
    busy, idle = ([stack.enter_context(connect(web.ns, ip, 8000)) for ip in db.ips] for _ in range(2))
    wait_for(
        "a periodic job adds the new network",
        advice.NOTICED_S,
        lambda: f"mo{db.devices}" in two.run("nft", "list table inet meshd_closing").stdout,
    )
    getattr(two, end)()
    try:
        for each in busy:
            talk(each)
        for each in idle:
            each.shutdown(socket.SHUT_WR)
            assert each.recv(1) == b""
        assert ask(web.ns, db.v4, 8000) == ("db", web.v4)
    finally:
        two.start()
    wait_for("acceleration is active", START_S, lambda: state(two)["active"])
    for each in busy:
        talk(each)
    assert skips_bridge(two, web, db.ips)


@pytest.mark.long
@pytest.mark.skipif(not BR_NETFILTER.exists(), reason="needs br_netfilter")
def test_a_forward_rule_stops_no_tcp_and_a_trace_from_the_client_agrees(hosts, web_and_db):
    """This is what docs/guides/acceleration.md says about the host's firewall."""
    (one, two), (web, db) = hosts, web_and_db
    ok(two, "nft", "insert rule inet own c th dport 8000 drop")
    assert skips_bridge(two, web, db.ips)
    assert ask(web.ns, db.v4, 8000, "udp", seconds=SILENCE_S) == "TimeoutError"
    traced = one.meshctl("trace", "web", "db", "--port", "8000")
    assert "web reaches db" in traced.stdout
    assert "table inet own" in two.meshctl("trace", "web", "db", "--port", "8000").stdout
    with tracking("all", two):
        assert ask(web.ns, db.v4, 8000, seconds=SILENCE_S) == "TimeoutError"
