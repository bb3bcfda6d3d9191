"""The gossip socket on a LAN whose other hosts are silent."""

import socket

from meshd.config import DATAGRAM_MAX_BYTES
from meshd.core.swim.sweep import MEMBERS_MAX, ROUNDS
from meshd.model import Address
from meshd.system.agent.gossip import bind


def test_datagrams_that_wait_for_arp_leave_room_for_those_to_live_hosts(netns):
    netns.run("ip", "link", "add", "eth0", "up", "type", "veth", "peer", "name", "switch")
    netns.run("ip", "link", "set", "switch", "up")
    netns.run("ip", "link", "set", "lo", "up")
    netns.run("ip", "address", "add", "192.0.2.1/24", "dev", "eth0")
    with netns.call(bind, Address("192.0.2.1", 7947), socket.SOCK_DGRAM) as sock:
        for _ in range(ROUNDS):
            for silent in range(MEMBERS_MAX):
                sock.sendto(bytes(DATAGRAM_MAX_BYTES), (f"192.0.2.{100 + silent}", 7947))
        sock.sendto(b"ping", sock.getsockname())
        sock.settimeout(10)
        assert sock.recv(100) == b"ping"
