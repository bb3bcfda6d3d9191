"""Pods' connections that meshd's own policy has forgotten work or are reset."""

import socket
import struct
from contextlib import ExitStack

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshd.system.kernel.host import brnetfilter
from tests.lab.podtools import ARRIVAL_S, NODE_PORT, PORT, pod_network, settle
from tests.support.forgetting import TABLE, assert_senders_are_reset, entries, forget
from tests.support.policy_bridge import waiting
from tests.support.sockets import both_ends, entered, listen

pytestmark = [pytest.mark.long, pytest.mark.skipif(not brnetfilter.is_loaded(), reason="needs br_netfilter")]


@pytest.fixture(scope="module")
def pods(lab2):
    one, two = lab2.hosts
    made = pod_network(lab2, {"client": one, "near": two, "far": two})
    for caller, callee in (("*", "far.shop.pod"), ("client.shop.pod", "outside")):
        one.json("policy", "allow", "pods", "--from", caller, "--to", callee, "--port", str(PORT))
    for name in made:
        one.json("policy", "isolate", "pods", "--select", f"{name}.shop.pod", "--ingress", "--egress")
    settle(lab2)
    return made


def test_no_sender_hangs(lab2, pods):
    far = pods["far"]
    ways = [(each.ns, ip, PORT) for each in pods.values() for ip in far.ips + far.service_ips]
    ways += [(lab2.lan, wires.address(host, v), NODE_PORT) for host in (1, 2) for v in (4, 6)]
    with ExitStack() as stack:
        inside, outside = (stack.enter_context(listen(ns, PORT)) for ns in (far.ns, lab2.hosts[1].ns))
        calls = [(inside, *way) for way in ways] + [(outside, pods["client"].ns, wires.address(2), PORT)]
        for host in lab2.hosts:
            pairs = [both_ends(stack, *call)[::order] for call in calls for order in (1, -1)]
            forget(host)
            for sender, _ in pairs:
                sender.send(b"?")
            for sender, _ in pairs:
                wait_for(f"{sender} to end or be answered", 3 * ARRIVAL_S, lambda s=sender: is_settled(s))


def test_server_is_reset_on_a_bridge_port_that_is_older_than_the_table(lab2, pods):
    host = lab2.hosts[1]
    host.run("nft", f"delete table {TABLE}")
    wait_for(
        "the repair", ARRIVAL_S, lambda: "expires" in host.run("nft", f"list set {TABLE} m_unsure").stdout
    )
    with ExitStack() as stack:
        listener = stack.enter_context(listen(pods["far"].ns, PORT))
        local = (
            f"tcp dport {NODE_PORT + 1} dnat ip to {pods['far'].ips[0]}:{PORT}"  # keeps the client's address
        )
        host.run("nft", f"add rule inet proxy services {local}")
        client, server = both_ends(stack, listener, lab2.lan, wires.address(2), NODE_PORT + 1)
        host.run("nft", f"flush set {TABLE} m_open_in4")
        assert_senders_are_reset([(server, client)])


def is_settled(sender):
    """Return whether a socket has been reset, or all its data is acknowledged."""
    info = sender.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 28)
    return waiting(sender) or not any(info[24:])


def test_invalid_segment_does_not_reset_a_call_to_a_cluster_ip(lab2, pods):
    ns, ip = pods["near"].ns, pods["far"].service_ips[0]
    with ExitStack() as stack:
        listener = stack.enter_context(listen(pods["far"].ns, PORT))
        for _ in range(5):
            both_ends(stack, listener, ns, pods["far"].ips[0], PORT)
        client, server = both_ends(stack, listener, ns, ip, PORT)
        wait_for("the grace to end", ARRIVAL_S, lambda: not entries(lab2.hosts[1], "grace"))
        with entered(ns), socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
            raw.sendto(struct.pack("!HH8xBB6x", client.getsockname()[1], PORT, 0x50, 0x10), (ip, 0))
        client.send(b"?")
        assert server.recv(1) == b"?"
