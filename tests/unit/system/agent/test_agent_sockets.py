"""Sockets for other hosts, on loopback."""

import socket

import pytest

from meshd.model import Address
from meshd.system.agent.sockets import bind

IP_FREEBIND = 15  # also reads what IPV6_FREEBIND has set


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
def test_a_port_is_taken_before_its_address_is_there_and_right_after_a_restart_but_never_shared(host, kind):
    with bind(Address(host, 0), kind) as sock:
        assert (sock.getblocking(), sock.getsockopt(socket.IPPROTO_IP, IP_FREEBIND)) == (False, 1)
        for option in (socket.SO_REUSEADDR, socket.SO_ACCEPTCONN):
            assert sock.getsockopt(socket.SOL_SOCKET, option) == (kind == socket.SOCK_STREAM)
        with pytest.raises(OSError, match="in use"):
            bind(Address(*sock.getsockname()[:2]), kind)
