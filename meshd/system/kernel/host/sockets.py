"""Lists the ports that this host's processes listen on, using sock_diag.

A TCP or SCTP socket counts while it listens, and a UDP socket while it is bound but not connected. Layouts:
linux/inet_diag.h, linux/sock_diag.h.
"""

import errno
import itertools
import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from meshd.errors import KernelError
from meshd.model import text_ip
from meshd.system.kernel import failures
from meshd.system.kernel.netlink import frames, netlink

NETLINK_SOCK_DIAG = 4
SOCK_DIAG_BY_FAMILY = 20
INET_DIAG_SKV6ONLY = 11
TCP_CLOSE, TCP_LISTEN = 7, 10
_STATES = {6: TCP_LISTEN, 17: TCP_CLOSE, 132: TCP_LISTEN}
_PROC_FILES = {6: "tcp", 17: "udp"}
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

    @property
    def address_text(self) -> str:
        """The local address as text. "*" stands for all addresses of both families."""
        every: dict[tuple[int, ...], str] = {(4,): "0.0.0.0", (6,): "::"}
        return text_ip(self.address) if self.address else every.get(self.families, "*")


def listeners() -> list[Listener]:
    """Return the listening sockets in the current namespace. Raises KernelError."""
    found: list[Listener] = []
    for protocol, family in itertools.product(_STATES, (socket.AF_INET, socket.AF_INET6)):
        try:
            found += _listeners_from_sock_diag(protocol, family)
        except (OSError, KernelError) as error:
            if error.errno not in _UNKNOWN:
                raise failures.with_context("reading sockets", error) from None
            found += listeners_from_proc(protocol, family)
    return found


def listening_addresses(protocol: int) -> tuple[tuple[str, int], ...]:
    """Return the address and port of each listening socket of an IP protocol. Raises KernelError."""
    return tuple(
        sorted({(each.address_text, each.port) for each in listeners() if each.protocol == protocol})
    )


def _listeners_from_sock_diag(protocol: int, family: int) -> list[Listener]:
    request = _REQUEST.pack(family, protocol, 0, 1 << _STATES[protocol])
    with closing(netlink.Netlink(NETLINK_SOCK_DIAG)) as link:
        chunks = link.dump(frames.pack_request(SOCK_DIAG_BY_FAMILY, 0, request))
    return [
        _parse_listener(protocol, message) for message in frames.payloads_of_type(chunks, SOCK_DIAG_BY_FAMILY)
    ]


def listeners_from_proc(protocol: int, family: int) -> Iterator[Listener]:
    """Yield TCP or UDP listeners without sock_diag, which Raspberry Pi's kernels lack for UDP.

    /proc does not show IPV6_V6ONLY, so a socket on all IPv6 addresses counts for IPv4 too.
    """
    if protocol not in _PROC_FILES:
        return
    file = Path("/proc/thread-self/net", _PROC_FILES[protocol] + ("6" if family == socket.AF_INET6 else ""))
    with failures.as_kernel_error("reading sockets"):
        lines = file.read_text().splitlines()[1:] if file.exists() else []
    for _, local, _, state, queues, _, _, uid, _, inode, *_ in map(str.split, lines):
        if int(state, 16) == _STATES[protocol]:
            words, port = local.split(":")
            address = b"".join(
                struct.pack("=I", int(words[at : at + 8], 16)) for at in range(0, len(words), 8)
            )
            waiting = int(queues.split(":")[1], 16)
            yield Listener(
                protocol, *_families_and_address(address), int(port, 16), int(uid), int(inode), waiting
            )


def _parse_listener(protocol: int, message: bytes) -> Listener:
    port, _, address, _ = _ANSWER.unpack_from(message)
    waiting, uid, inode = struct.unpack_from("=I4xII", message, _QUEUE_AT)
    v6_only = any(frames.parse_attributes(message, _ANSWER_BYTES).get(INET_DIAG_SKV6ONLY, b""))
    bound = _families_and_address(address[:4] if message[0] == socket.AF_INET else address, v6_only=v6_only)
    return Listener(protocol, *bound, port, uid, inode, waiting)


def _families_and_address(address: bytes, *, v6_only: bool = False) -> tuple[tuple[int, ...], bytes | None]:
    """Return the ``families`` and the ``address`` of a Listener with this local address."""
    address = address.removeprefix(_MAPPED)
    if len(address) == 4:
        return (4,), address if any(address) else None
    return ((6,), address) if any(address) else ((6,) if v6_only else (4, 6), None)
