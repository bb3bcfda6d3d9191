"""Receives the packets that rules log to an NFLOG group. Layouts: linux/netfilter/nfnetlink_log.h."""

import errno
import select
import struct
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from meshd.system.kernel import failures
from meshd.system.kernel.firewall.nftelements import NFGENMSG
from meshd.system.kernel.netlink import frames, netlink

SUBSYSTEM = 4  # NFNL_SUBSYS_ULOG
NFULNL_MSG_PACKET, NFULNL_MSG_CONFIG = 0, 1
NFULA_CFG_CMD, NFULA_CFG_MODE, NFULA_CFG_NLBUFSIZ, NFULA_CFG_TIMEOUT = 1, 2, 3, 4
NFULNL_CFG_CMD_BIND, NFULNL_COPY_PACKET = 1, 2
NFULA_IFINDEX_INDEV, NFULA_IFINDEX_OUTDEV, NFULA_IFINDEX_PHYSINDEV, NFULA_IFINDEX_PHYSOUTDEV = 4, 5, 6, 7
NFULA_PAYLOAD, NFULA_PREFIX, NFULA_L2HDR = 9, 10, 21

_RECEIVE_BYTES = 8 << 20
_BATCH_BYTES = 8192
_BATCH_CENTISECONDS = 1  # the kernel holds a batch back this long, which is less than running nft takes
_COPY_BYTES = 128


class LoggedPacket(NamedTuple):
    """A packet that a rule has logged."""

    prefix: str
    in_ifindex: int  # the index of the bridge port or other device, or 0
    out_ifindex: int
    packet: bytes  # the start of the packet, from its IP header
    link_header: bytes = b""  # the Ethernet header, if the rule is in the bridge family


class PacketLog:
    """The packets of one NFLOG group. They wait in the socket, and are lost once its buffer is full."""

    def __init__(self, group: int, copy_bytes: int = _COPY_BYTES) -> None:
        """Start listening for the first ``copy_bytes`` of each packet. Raises KernelError.

        If another process has the group, nothing ever arrives.
        """
        settings = (
            frames.pack_attribute(NFULA_CFG_CMD, bytes([NFULNL_CFG_CMD_BIND])),
            frames.pack_attribute(NFULA_CFG_MODE, struct.pack("!IBx", copy_bytes, NFULNL_COPY_PACKET)),
            frames.pack_attribute(NFULA_CFG_NLBUFSIZ, _BATCH_BYTES.to_bytes(4, "big")),
            frames.pack_attribute(NFULA_CFG_TIMEOUT, _BATCH_CENTISECONDS.to_bytes(4, "big")),
        )
        body = NFGENMSG.pack(0, group) + b"".join(settings)
        with failures.as_kernel_error("the packet log"):
            self._socket = netlink.open_socket(netlink.NETLINK_NETFILTER, _RECEIVE_BYTES)
            self._socket.setblocking(False)
            self._socket.send(frames.pack_request(SUBSYSTEM << 8 | NFULNL_MSG_CONFIG, 0, body))

    def close(self) -> None:
        """Stop listening."""
        self._socket.close()

    def fileno(self) -> int:
        """Return the socket's descriptor, which is readable when packets have arrived."""
        return self._socket.fileno()

    def is_empty(self) -> bool:
        """Return whether ``take`` would find nothing."""
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        return not poll.poll(0)

    def take(self) -> Iterator[bytes]:
        """Yield the buffers that have arrived since the last call, for ``parse``. Does not block."""
        for _ in range(2 * _RECEIVE_BYTES // _BATCH_BYTES):
            try:
                yield self._socket.recv(2 * _BATCH_BYTES)
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    break


def parse(chunks: Iterable[bytes], containing: bytes = b"") -> Iterator[LoggedPacket]:
    """Yield the packets in buffers from ``PacketLog.take``. Skip messages that lack ``containing``."""
    likely = (chunk for chunk in chunks if containing in chunk)
    for body in frames.payloads_of_type(likely, SUBSYSTEM << 8 | NFULNL_MSG_PACKET):
        if containing not in body:
            continue
        attrs = frames.parse_attributes(body, NFGENMSG.size)
        came_from = attrs.get(NFULA_IFINDEX_PHYSINDEV) or attrs.get(NFULA_IFINDEX_INDEV, b"")
        goes_to = attrs.get(NFULA_IFINDEX_PHYSOUTDEV) or attrs.get(NFULA_IFINDEX_OUTDEV, b"")
        first, last = (int.from_bytes(each, "big") for each in (came_from, goes_to))
        packet = attrs.get(NFULA_PAYLOAD, b"")
        link_header = attrs.get(NFULA_L2HDR, b"")
        yield LoggedPacket(frames.parse_string(attrs.get(NFULA_PREFIX)), first, last, packet, link_header)
