"""What still reaches a drained backend, and what `drain --wait` says about it."""

import socket
import struct
from contextlib import ExitStack

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.support.lab_services import PROTOCOLS, PUBLISHED, SPREAD_S, site_in
from tests.support.sockets import ask, both_ends, connect, exchange, listen, socket_in

NOTICED_S = 90.0


@pytest.fixture
def site(lab2, new_network, attach):
    with site_in(lab2, attach) as made:
        yield made


@pytest.fixture
def stack(site):
    with ExitStack() as made:
        yield made


def drain(host, backend, timeout="30s"):
    return host.meshctl("endpoint", "drain", backend.name, "--wait", "--timeout", timeout)


def count(host, backend):
    return host.get("endpoints", "connections", backend.endpoint["id"])["open"]


@pytest.mark.parametrize("pooled", [False, pytest.param(True, marks=pytest.mark.long)])
def test_udp_flows_count_until_they_can_move_to_a_ready_backend(
    lab2, site, stack, new_network, attach, pooled
):
    one, two = lab2.hosts
    network = new_network("--ipv6")
    old, caller = site.backend(two, network), attach(one, network)
    ranges = {"ports": ["79-81:7999-8001/udp"], "published": ["8079-8081:79-81/udp"], "affinity": True}
    service = site.create(network, **ranges if pooled else {"published": PUBLISHED})
    ways = [(caller.ns, ip, 80) for ip in service["ips"]] + [
        (lab2.lan, host.address, 8080) for host in lab2.hosts
    ]
    flows = [stack.enter_context(connect(*way, "udp")) for way in ways]
    assert {exchange(each)[0] for each in flows} == {old.name}
    assert f"open connections: {len(flows)}" in drain(two, old, "0.1s").stderr
    assert {exchange(each)[0] for each in flows} == {old.name}
    new = site.backend(two, network)
    assert drain(two, old).returncode == 0
    assert {exchange(each)[0] for each in flows} == {new.name}


@pytest.mark.long
def test_a_udp_flow_without_replies_moves_and_an_idle_one_stops_counting(lab2, site, stack, overlay, attach):
    one, two = lab2.hosts
    old, caller = attach(two, overlay, "--label", "app=web"), attach(one, overlay)
    stack.enter_context(socket_in(old.ns, "::", "udp")).bind(("::", 8000))
    flow = stack.enter_context(connect(caller.ns, site.create(overlay)["ips"][0], 80, "udp"))
    flow.send(b"log line")
    new = site.backend(two, overlay)
    assert drain(one, old).returncode == 0
    assert exchange(flow)[0] == new.name
    assert count(one, new) == 1
    assert drain(one, new, "25s").returncode == 0  # conntrack keeps the entry for longer


@pytest.mark.long
def test_a_connection_counts_until_the_backend_has_closed_it(lab2, site, stack, overlay, attach):
    one, two = lab2.hosts
    backend = attach(two, overlay, "--label", "app=web")
    service, listener = (
        site.create(overlay, published=PUBLISHED),
        stack.enter_context(listen(backend.ns, 8000)),
    )
    (client, server), (_, idle_server) = (
        both_ends(stack, listener, lab2.lan, one.address, 8080) for _ in "12"
    )
    client.shutdown(socket.SHUT_WR)
    site.update(service, selector=["app=next"])
    assert count(two, backend) == 2
    idle_server.close()  # its client never notices
    wait_for("one connection to end", SPREAD_S, lambda: count(two, backend) == 1)
    server.close()
    assert drain(two, backend).returncode == 0


@pytest.mark.long
@pytest.mark.parametrize("reset", ["before", "after"])
def test_the_port_of_a_reset_connection_does_not_lead_back(lab2, site, stack, overlay, attach, reset):
    one, two = lab2.hosts
    old, caller = attach(two, overlay, "--label", "app=web"), attach(one, overlay)
    way, source = (caller.ns, site.create(overlay)["ips"][0], 80), ("", 700)
    client, server = both_ends(stack, stack.enter_context(listen(old.ns, 8000)), *way, source=source)
    new = site.backend(two, overlay)
    if reset == "after":
        assert drain(one, old, "2s").returncode == 1
    server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    server.close()
    with client, pytest.raises(ConnectionResetError):
        client.recv(1)
    one.json("endpoint", "drain", old.name, *["--wait"] * (reset == "after"))
    assert ask(*way, source=source) == (new.name, caller.v4)


@pytest.mark.long
def test_wait_fails_for_a_host_without_a_daemon_and_warns_of_one_that_is_off(
    lab2, site, stack, overlay, attach
):
    one, two = lab2.hosts
    backend, caller = site.backend(one, overlay), attach(two, overlay)
    address = site.create(overlay)["ips"][0]
    two.kill()
    stack.callback(two.start)
    wait_for(
        "the host to fail", NOTICED_S, lambda: "failed" in {each["state"] for each in one.get("members")}
    )
    done = drain(one, backend, "0.1s")
    assert (done.returncode, f"no answer from {two.name}" in done.stderr) == (1, True)
    assert ask(caller.ns, address, 80)[0] == backend.name
    wires.batch(lab2.lan, [f"link set p{two.number} nomaster"])
    stack.callback(wires.batch, lab2.lan, [f"link set p{two.number} master {wires.LAN_BRIDGE}"])
    done = drain(one, backend)
    assert (done.returncode, f"through {two.name} were not counted" in done.stderr) == (0, True)


@pytest.mark.long
def test_affinity_does_not_lead_to_a_drained_backend_even_if_it_is_the_last(
    lab2, site, stack, overlay, attach
):
    one, two = lab2.hosts
    old, caller = site.backend(two, overlay), attach(one, overlay)
    address = site.create(overlay, published=PUBLISHED, affinity=True)["ips"][0]
    ways = [(caller.ns, address, 80), *((lab2.lan, host.address, 8080) for host in lab2.hosts)]

    def answers():
        results = (ask(*way, protocol) for way in ways for protocol in PROTOCOLS)
        return {each if isinstance(each, str) else each[0] for each in results}

    held = [stack.enter_context(connect(*way)) for way in ways]
    new = site.backend(one, overlay)
    assert answers() == {old.name}
    for backend, expected in ((old, new.name), (new, "ConnectionRefusedError")):
        one.json("endpoint", "drain", backend.name)
        assert answers() == {expected}
        assert {exchange(each)[0] for each in held} == {old.name}
    assert "still go to" not in one.meshctl("service", "inspect", "web").stdout


@pytest.mark.long
def test_inspect_names_a_failed_backend_once_it_is_the_last_resort(lab2, site, stack, overlay, attach):
    one, two = lab2.hosts
    near, far = (site.backend(host, overlay) for host in lab2.hosts)
    address = site.create(overlay)["ips"][0]

    def inspected():
        return one.meshctl("service", "inspect", "web").stdout

    two.kill()
    stack.callback(two.start)
    wait_for("the backend to fail", NOTICED_S, lambda: "failed" in inspected())
    assert "still go to" not in inspected()
    one.json("endpoint", "drain", near.name)
    assert f"new connections still go to {far.name}." in inspected()
    assert ask(near.ns, address, 80)[0] == far.name
