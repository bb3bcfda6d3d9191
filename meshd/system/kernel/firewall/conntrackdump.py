"""Reads the addresses and ports of all TCP connections in conntrack, one buffer at a time.

The table may have a million entries, so this picks the fields by their offsets (nfnetlink_conntrack.h).
"""

import contextlib
import errno
import struct
from collections.abc import Callable
from socket import AF_INET, AF_INET6, IPPROTO_TCP

from meshd.errors import KernelError
from meshd.system.kernel import failures
from meshd.system.kernel.firewall import conntrack
from meshd.system.kernel.firewall.nftelements import NFGENMSG
from meshd.system.kernel.netlink import frames, netlink

TcpTuple = tuple[bytes, bytes, bytes, bytes]  # source, destination, source port and destination port, packed

_TUPLES: dict[int, struct.Struct] = {
    family: struct.Struct(f"12x{size}s4x{size}s16x2s6x2s") for family, size in ((AF_INET, 4), (AF_INET6, 16))
}
_PROTOCOL_AT: dict[int, int] = {AF_INET: 36, AF_INET6: 60}


def read_tcp_tuples(take: Callable[[TcpTuple, TcpTuple], None]) -> None:
    """Pass each connection's original and reply tuple to ``take``. Raises KernelError if any is missed."""

    def parse(chunk: bytes) -> None:
        for body in frames.payloads_of_type([chunk], conntrack.SUBSYSTEM << 8 | conntrack.IPCTNL_MSG_CT_NEW):
            if (layout := _TUPLES.get(body[0])) and body[_PROTOCOL_AT[body[0]]] == IPPROTO_TCP:
                reply_at = NFGENMSG.size + frames.ATTRIBUTE.unpack_from(body, NFGENMSG.size)[0]
                take(layout.unpack_from(body, NFGENMSG.size), layout.unpack_from(body, reply_at))

    with failures.as_kernel_error("conntrack"):
        link = netlink.Netlink(netlink.NETLINK_NETFILTER)
    with contextlib.closing(link):
        if not link.dump_once(conntrack.pack_ctnetlink_request(conntrack.IPCTNL_MSG_CT_GET, 0), parse):
            raise KernelError("the dump of conntrack was interrupted", errno=errno.EINTR)
