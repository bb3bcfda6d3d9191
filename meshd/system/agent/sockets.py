"""Binds the sockets on which other hosts and containers reach the daemon."""

import socket

from meshd.model import Address

_IP_FREEBIND, _IPV6_FREEBIND = 15, 78  # linux/in.h, in6.h; not in Python's socket module


def bind(address: Address, kind: socket.SocketKind) -> socket.socket:
    """Bind a non-blocking socket, even to an address that is not assigned yet. Raises OSError."""
    family, level, freebind = (
        (socket.AF_INET6, socket.IPPROTO_IPV6, _IPV6_FREEBIND)
        if ":" in address.host
        else (socket.AF_INET, socket.IPPROTO_IP, _IP_FREEBIND)
    )
    sock = socket.socket(family, kind | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    try:
        sock.setsockopt(level, freebind, 1)
        if kind == socket.SOCK_STREAM:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(tuple(address))
        if kind == socket.SOCK_STREAM:
            sock.listen(128)
    except OSError:
        sock.close()
        raise
    return sock
