"""Looks up the original destination of redirected DNS queries, and sends ICMP errors for such queries.

Neither operation blocks, so both run on the event loop. Layouts: linux/netfilter/nfnetlink_conntrack.h.
"""

import contextlib
import functools
import socket
import struct
from typing import Any

import msgspec

from meshd.core.plan.reserved_numbers import UNREACHABLE_PRIORITY
from meshd.system.kernel.firewall import conntrack as ct
from meshd.system.kernel.netlink import frames
from meshd.system.kernel.netlink.frames import pack_attribute, pack_nested
from meshd.system.kernel.netlink.netlink import NETLINK_NETFILTER

_TRANSPARENT = {socket.AF_INET: (socket.IPPROTO_IP, 19), socket.AF_INET6: (socket.IPPROTO_IPV6, 75)}
"""The socket options IP_TRANSPARENT and IPV6_TRANSPARENT, which allow sending from a non-local address."""

_TUPLE_AT = frames.HEADER_BYTES + 4  # the offset of the first attribute in a conntrack message
_TUPLES = {size: struct.Struct(f">{_TUPLE_AT + 12}x{size}s4x{size}s16xH") for size in (4, 16)}
"""Unpacks a connection's original source, destination and source port from conntrack's answer."""

_address_text = functools.lru_cache(256)(socket.inet_ntop)  # the same few addresses recur in every lookup


class RedirectedDnsFlow(msgspec.Struct, frozen=True):
    """A redirected DNS connection, with the addresses that it had before NAT."""

    client: str
    client_port: int
    server: str


class Flows:
    """Looks connections up in conntrack."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        self._prefixes: dict[tuple[int, Any], tuple[bytes, bytes, bytes]] = {}
        with contextlib.suppress(OSError):
            kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
            self._socket = socket.socket(socket.AF_NETLINK, kind, NETLINK_NETFILTER)

    def close(self) -> None:
        """Close the netlink socket."""
        if self._socket is not None:
            self._socket.close()

    def find(self, protocol: int, local: Any, peer: Any) -> RedirectedDnsFlow | None:
        """Return the connection between two socket addresses, or None if conntrack does not know it."""
        if self._socket is None:
            return None
        family = socket.AF_INET6 if ":" in peer[0] else socket.AF_INET
        if (protocol, local) not in self._prefixes:
            self._prefixes[protocol, local] = _pack_conntrack_lookup(family, protocol, local)
        head, middle, tail = self._prefixes[protocol, local]
        try:
            ip = socket.inet_pton(family, peer[0])
            self._socket.send(head + ip + middle + peer[1].to_bytes(2, "big") + tail)
            answer = self._socket.recv(4096)
        except OSError:
            return None
        if frames.HEADER.unpack_from(answer)[1] == frames.NLMSG_ERROR:
            return None
        client, server, port = _TUPLES[len(ip)].unpack_from(answer)
        return RedirectedDnsFlow(_address_text(family, client), port, _address_text(family, server))


def _pack_conntrack_lookup(family: int, protocol: int, local: Any) -> tuple[bytes, bytes, bytes]:
    """Pack a conntrack lookup as three byte strings.

    The caller inserts the DNS client's address after the first, and the client's port after the second.
    """
    ip = socket.inet_pton(family, local[0])
    size = len(ip)
    ips = pack_attribute(ct.CTA_IP_SRC[size], ip) + pack_attribute(ct.CTA_IP_DST[size], bytes(size))
    ports = pack_attribute(ct.CTA_PROTO_NUM, bytes([protocol]))
    ports += pack_attribute(ct.CTA_PROTO_SRC_PORT, local[1].to_bytes(2, "big"))
    ports += pack_attribute(ct.CTA_PROTO_DST_PORT, bytes(2))
    body = pack_nested(
        ct.CTA_TUPLE_REPLY, pack_nested(ct.CTA_TUPLE_IP, ips) + pack_nested(ct.CTA_TUPLE_PROTO, ports)
    )
    packed = ct.pack_ctnetlink_request(ct.IPCTNL_MSG_CT_GET, family, body)
    ip_at = _TUPLE_AT + 16 + size
    return packed[:ip_at], packed[ip_at + size : -4], packed[-2:]


def send_unreachable(flow: RedirectedDnsFlow) -> bool:
    """Send a container an ICMP error saying that the DNS server it queried is unreachable.

    The daemon is not permitted to open raw sockets, so it sends an empty datagram with the query's addresses
    and ports. A rule in our nftables table rejects that datagram, and the kernel sends the ICMP error to the
    datagram's apparent source, the container. Return whether that worked.
    """
    family = socket.AF_INET6 if ":" in flow.client else socket.AF_INET
    kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
    with contextlib.suppress(OSError), socket.socket(family, kind) as sock:
        sock.setsockopt(*_TRANSPARENT[family], 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, UNREACHABLE_PRIORITY)
        sock.bind((flow.client, flow.client_port))
        try:
            sock.sendto(b"", (flow.server, 53))
        except PermissionError:
            return True
    return False
