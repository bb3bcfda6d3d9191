"""The listening sockets in /proc, for kernels without sock_diag."""

import itertools
import socket
from contextlib import ExitStack

from meshd.system.kernel.host import sockets


def test_proc_shows_the_same_listeners_as_sock_diag(netns):
    netns.run("ip", "link", "set", "lo", "up")
    addresses = ("0.0.0.0", "127.0.0.2", "::", "::1", "::ffff:127.0.0.3")

    def both():
        with ExitStack() as stack:
            for ip, kind in itertools.product(addresses, (socket.SOCK_STREAM, socket.SOCK_DGRAM)):
                family = socket.AF_INET6 if ":" in ip else socket.AF_INET
                server, client = (stack.enter_context(socket.socket(family, kind)) for _ in range(2))
                server.bind((ip, 0))
                if kind == socket.SOCK_STREAM:
                    server.listen()
                client.connect(server.getsockname())
            tables = itertools.product((6, 17), (socket.AF_INET, socket.AF_INET6))
            return {*sockets.listeners()}, {
                each for table in tables for each in sockets.listeners_from_proc(*table)
            }

    from_diag, from_proc = netns.call(both)
    assert len(from_diag) == 2 * len(addresses)
    assert from_proc == from_diag
