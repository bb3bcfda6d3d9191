"""SCTP ports in rules, with the kernel's own SCTP."""

import socket

import pytest

from tests.support.policy_bridge import ADDRESSES, LIMIT_S, text, waiting
from tests.support.safety import promise

pytestmark = pytest.mark.long


@pytest.mark.parametrize("family", [0, 1], ids=["IPv4", "IPv6"])
def test_an_association_works_on_an_allowed_port_until_its_rule_is_removed(site, family):
    try:
        socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_SCTP).close()
    except OSError:
        pytest.skip("needs SCTP sockets")
    for egress in (False, True):
        site.isolate("*", egress)
    rule = site.allow("c2", "c3", "3868/sctp")
    site.allow("c2", "c3", "3869/tcp", "3869/udp")
    site.write()
    near, far = (ADDRESSES[number][family] for number in (2, 3))

    def dial(port):
        listener, client = (
            site.stack.enter_context(site.socket(ip, socket.SOCK_STREAM, number, socket.IPPROTO_SCTP))
            for ip, number in ((far, port), (near, 0))
        )
        listener.listen()
        client.connect_ex((text(far), port))
        return listener, client

    (forbidden, _), (listener, client) = dial(3869), dial(3868)
    assert waiting(listener, LIMIT_S)
    server = site.stack.enter_context(listener.accept()[0])
    for sender, receiver in ((server, client), (client, server)):
        sender.send(b"hello")
        assert waiting(receiver, LIMIT_S)
        assert receiver.recv(100) == b"hello"
    with promise("the policy drops what it does not allow"):
        assert not waiting(forbidden, 0.3)
    site.remove(rule)
    site.write()
    client.send(b"still there?")
    with promise("the policy drops what it does not allow"):
        assert not waiting(server, 0.3)
