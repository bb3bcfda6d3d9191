"""Which ports this host's own sockets have: iproute2's ss is not asked, the sockets are real."""

import contextlib
import errno
import os
import socket
import struct

import pytest

from meshd.system.kernel.host.sockets import Listener, listeners
from tests.kernel.inplace import refusal
from tests.kernel.iproute2 import ip_batch
from tests.kernel.scripted import several_buffers

TCP, UDP = 6, 17
V6 = bytes(15) + b"\x01"


@pytest.fixture
def opened_here(netns):
    """Open sockets in the namespace: ``opened_here(family, kind, address)`` gives the port."""
    with contextlib.ExitStack() as stack:

        def open_one(family, kind, address, *, v6only=None, to=None):
            def work():
                sock = stack.enter_context(socket.socket(family, kind))
                if v6only is not None:
                    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, v6only)
                sock.bind((address, 0))
                if to is not None:
                    sock.connect(to)
                elif kind == socket.SOCK_STREAM:
                    sock.listen()
                return sock.getsockname()[1]

            return netns.call(work)

        yield open_one


def test_listening_and_bound_sockets_are_found_with_address_and_families(netns, opened_here, monkeypatch):
    several_buffers(monkeypatch)
    tcp = opened_here(socket.AF_INET, socket.SOCK_STREAM, "0.0.0.0")
    local = opened_here(socket.AF_INET, socket.SOCK_STREAM, "127.0.0.1")
    udp = opened_here(socket.AF_INET, socket.SOCK_DGRAM, "127.0.0.1")
    both = opened_here(socket.AF_INET6, socket.SOCK_STREAM, "::", v6only=0)
    only = opened_here(socket.AF_INET6, socket.SOCK_DGRAM, "::", v6only=1)
    one = opened_here(socket.AF_INET6, socket.SOCK_STREAM, "::1")
    found = netns.call(listeners)
    assert len({one.inode for one in found} - {0}) == 6
    assert {one._replace(inode=0) for one in found} == {
        Listener(TCP, (4,), None, tcp, 0),
        Listener(TCP, (4,), bytes((127, 0, 0, 1)), local, 0),
        Listener(UDP, (4,), bytes((127, 0, 0, 1)), udp, 0),
        Listener(TCP, (4, 6), None, both, 0),
        Listener(UDP, (6,), None, only, 0),
        Listener(TCP, (6,), V6, one, 0),
    }


def test_a_connected_socket_has_no_port_for_others(netns, opened_here):
    opened_here(socket.AF_INET, socket.SOCK_DGRAM, "127.0.0.1", to=("127.0.0.1", 9))
    assert netns.call(listeners) == []


def test_the_kernels_own_vxlan_socket_shows_too(netns):
    ip_batch(netns, "link add vx9 type vxlan id 9 dstport 4789 local 127.0.0.1", "link set vx9 up")
    assert [(found.protocol, found.port) for found in netns.call(listeners)] == [(UDP, 4789)]


def test_a_mapped_address_is_one_of_ipv4_and_a_socket_has_its_owner(here):
    here.ip("link set lo up")
    with socket.socket(socket.AF_INET6) as sock:
        os.fchown(sock.fileno(), 1234, -1)
        sock.bind(("::ffff:127.0.0.1", 8080))
        sock.listen()
        assert listeners() == [
            Listener(TCP, (4,), bytes((127, 0, 0, 1)), 8080, 1234, os.fstat(sock.fileno()).st_ino)
        ]


@pytest.mark.parametrize("number", [errno.ENOENT, errno.EOPNOTSUPP, errno.EINVAL, errno.EPROTONOSUPPORT])
def test_what_the_kernel_lacks_has_no_ports_and_all_else_is_asked_for(sockets, number):
    sockets.script.append(OSError(number, "no"))
    assert (listeners(), sockets.left_open()) == ([], [])
    assert [struct.unpack_from("=BB2xI", each, 16) for link in sockets.opened for each in link.sends] == [
        (family, protocol, 1 << state)
        for protocol, state in ((TCP, 10), (UDP, 7), (132, 10))
        for family in (2, 10)
    ]
    sockets.refused[4] = number
    assert listeners() == []


def test_any_other_refusal_is_an_error(sockets):
    sockets.script.append(OSError(errno.ENOMEM, "no"))
    assert (refusal(listeners)[0], sockets.left_open()) == (errno.ENOMEM, [])
    sockets.refused[4] = errno.EMFILE
    assert refusal(listeners)[0] == errno.EMFILE
