"""Intercepts the queries to Docker's resolver inside one container. Runs as root, in the helper unit.

This module only opens sockets and loads an nftables table. The daemon reads the sockets (dns/proxy.py), or
the helper does while the daemon is away (dns/standby.py).

Docker's resolver gets the queries again if both fail. The kernel deletes the table when both have exited. If
they hang, the heartbeats stop and the table's one element expires. UDP queries have a conntrack zone of their
own, for the reason given in dns/redirect.py.
"""

import contextlib
import ctypes
import errno
import fcntl
import os
import re
import socket
from collections.abc import Iterator

from meshd.core.plan.names import DOCKER_RESOLVER
from meshd.core.plan.reserved_numbers import DOCKER_QUERY, DOCKER_QUERY_PRIORITY
from meshd.system.kernel.firewall import ownedtable
from meshd.system.kernel.host import sockets
from meshd.system.kernel.netlink.netlink import Netlink

ALIVE_S = 4
"""How long the interception lasts after a heartbeat: shorter than the 5 s after which glibc asks again."""


KEY = re.compile(r"/.*/netns/[0-9a-f]{12}")  # Docker's form of a sandbox's key; no other path is entered
# Lower descriptors are kept free for libnftables, which calls select() and so cannot use those above 1023.
FIRST_DESCRIPTOR = 256

_CLONE_NEWNET, _IP_FREEBIND = 0x4000_0000, 15
_OWN_NAMESPACE = "/proc/self/ns/net"
_LIBC = ctypes.CDLL(None, use_errno=True)

# The name and the zone come from the port, so that they differ from those of the previous helper.
_TABLE = """\
table ip meshd_names_{udp} {{
	flags owner
	set m_alive {{
		typeof th dport; flags dynamic, timeout; timeout {alive}s; size 4; elements = {{ 53 }}
	}}
	chain m_raw {{
		type filter hook output priority -295; policy accept;
		ip daddr {ip} udp dport 53 udp length 8 update @m_alive {{ udp dport }} drop
		ip daddr {ip} udp dport @m_alive meta priority != {bypass} ct original zone set {udp}
	}}
	chain m_redirect {{
		type nat hook output priority -105; policy accept;
		ip daddr {ip} udp dport 53 ct original zone {udp} dnat to {ip}:{udp}
		ip daddr {ip} tcp dport @m_alive meta priority != {bypass} dnat to {ip}:{tcp}
	}}
}}
"""


def namespace_inode(key: str) -> int | None:
    """Return the inode of the namespace that is mounted at ``key``, or None if there is none."""
    try:
        found = os.lstat(key)
    except OSError:
        return None
    return found.st_ino if found.st_dev == os.stat(_OWN_NAMESPACE).st_dev else None


class DnsInterception:
    """The table and the listening sockets in the namespace at ``key``. Raises OSError."""

    def __init__(self, key: str) -> None:
        self._key = key
        self._inode = namespace_inode(key)
        with contextlib.ExitStack() as stack, _in_namespace(key):
            self.listeners = [
                stack.enter_context(_with_high_fd(socket.socket(socket.AF_INET, kind)))
                for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM)
            ]
            for each in self.listeners:
                each.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)  # lo may still be down
                each.bind((DOCKER_RESOLVER, 0))  # not port 53, which the container may want for itself
            self.listeners[1].listen()
            udp, tcp = (each.getsockname()[1] for each in self.listeners)
            script = _TABLE.format(ip=DOCKER_RESOLVER, udp=udp, tcp=tcp, alive=ALIVE_S, bypass=DOCKER_QUERY)
            self.table = stack.enter_context(_with_high_fd(ownedtable.load(script)))
            self._open = stack.pop_all()

    def is_stale(self) -> bool:
        """Return whether Docker has dropped the namespace. Our sockets would keep it alive."""
        return namespace_inode(self._key) != self._inode

    def client(self, kind: str) -> socket.socket:
        """Open a "udp" or "tcp" socket whose queries reach Docker, or a "probe" socket. Raises OSError."""
        with _in_namespace(self._key):
            sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM if kind == "tcp" else socket.SOCK_DGRAM)
        if kind != "probe":
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, DOCKER_QUERY_PRIORITY)
        return sock

    def close(self) -> None:
        """Delete the table, and then close the sockets."""
        self._open.close()


def open_netlink_in_namespace(key: str) -> Netlink:
    """Open a routing socket in the namespace at ``key``. Raises OSError, KernelError."""
    with _in_namespace(key):
        return Netlink()


def listening_addresses_in_namespace(key: str, protocol: int) -> tuple[tuple[str, int], ...]:
    """List the sockets in the namespace at ``key``, except the resolver's. Raises OSError, KernelError."""
    with _in_namespace(key):
        return tuple(each for each in sockets.listening_addresses(protocol) if each[0] != DOCKER_RESOLVER)


@contextlib.contextmanager
def _in_namespace(key: str) -> Iterator[None]:
    if not KEY.fullmatch(key):
        raise OSError(errno.EINVAL, "not one of Docker's network namespaces")
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, home := os.open(_OWN_NAMESPACE, os.O_RDONLY))
        stack.callback(os.close, target := os.open(key, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK))
        _enter_namespace(target)
        stack.callback(_enter_namespace, home)
        yield


def _enter_namespace(namespace: int) -> None:
    if _LIBC.setns(namespace, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _with_high_fd(sock: socket.socket) -> socket.socket:
    with sock:
        return socket.socket(fileno=fcntl.fcntl(sock, fcntl.F_DUPFD_CLOEXEC, FIRST_DESCRIPTOR))
