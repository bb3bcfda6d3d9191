"""Lists the ports that this host's processes listen on, using sock_diag.

A TCP or SCTP socket counts while it listens, and a UDP socket while it is bound but not connected. Layouts:
linux/inet_diag.h, linux/sock_diag.h.
"""

import errno
import itertools
import socket
import struct
from contextlib import closing
from typing import NamedTuple

from meshd.kernel import failures
from meshd.kernel.netlink import frames, netlink

NETLINK_SOCK_DIAG = 4
SOCK_DIAG_BY_FAMILY = 20
INET_DIAG_SKV6ONLY = 11
TCP_CLOSE, TCP_LISTEN = 7, 10
_STATES = {6: TCP_LISTEN, 17: TCP_CLOSE, 132: TCP_LISTEN}
_REQUEST = struct.Struct("=BBBxI48x")  # family, protocol, extensions, states, socket id
_ANSWER = struct.Struct(">4x HH 16s 16s 4x 8x")  # struct inet_diag_msg: both ports, then both addresses
_QUEUE_AT = 4 + 48 + 4  # offset of idiag_rqueue in struct inet_diag_msg; wqueue, uid and inode follow it
_ANSWER_BYTES = 72
_MAPPED = bytes(10) + b"\xff\xff"
_UNKNOWN = (errno.ENOENT, errno.EOPNOTSUPP, errno.EINVAL, errno.EPROTONOSUPPORT)
"""The errors that mean that the kernel lacks a protocol."""


class Listener(NamedTuple):
    """A socket that occupies a TCP, UDP or SCTP port."""

    protocol: int  # the IP protocol number
    families: tuple[int, ...]
    address: bytes | None  # the packed local address, or None if the socket listens on all addresses
    port: int
    uid: int  # the socket's owner
    inode: int = 0  # the inode by which /proc/PID/fd refers to the socket
    waiting: int = 0  # for TCP, the connections in the accept queue


def listeners() -> list[Listener]:
    """Return the listening sockets in the current namespace. Raises KernelError."""
    try:
        link = netlink.Netlink(NETLINK_SOCK_DIAG)
    except OSError as error:
        if error.errno in _UNKNOWN:
            return []  # the kernel lacks sock_diag
        raise failures.with_context("reading sockets", error) from None
    found: list[Listener] = []
    with closing(link):
        for protocol, family in itertools.product(_STATES, (socket.AF_INET, socket.AF_INET6)):
            request = _REQUEST.pack(family, protocol, 0, 1 << _STATES[protocol])
            chunks = netlink.dump_unless(link, frames.request(SOCK_DIAG_BY_FAMILY, 0, request), _UNKNOWN)
            found += [_read(protocol, message) for message in frames.messages(chunks, SOCK_DIAG_BY_FAMILY)]
    return found


def _read(protocol: int, message: bytes) -> Listener:
    port, _, address, _ = _ANSWER.unpack_from(message)
    waiting, uid, inode = struct.unpack_from("=I4xII", message, _QUEUE_AT)
    families: tuple[int, ...]
    if message[0] == socket.AF_INET:
        families, address = (4,), address[:4]
    elif address.startswith(_MAPPED):
        families, address = (4,), address[12:]
    else:
        only = frames.attributes(message, _ANSWER_BYTES).get(INET_DIAG_SKV6ONLY, b"\0")
        families = (4, 6) if not any(address) and not any(only) else (6,)
    return Listener(protocol, families, address if any(address) else None, port, uid, inode, waiting)
