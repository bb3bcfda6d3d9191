"""Finds and deletes conntrack entries through ctnetlink. plan/changes/stale_flows.py decides which are stale.

Normally the whole table is dumped, and only buffers that contain a relevant address or port are parsed. If
there are many connections, we ask the kernel to filter the dump (Linux 5.8; older kernels return everything).
We never filter by IPv6 address, because a kernel bug inverts that match (ctnetlink_filter_match_tuple()
compares with !ipv6_addr_cmp()).

Entries are deleted by reply tuple and id, which spares a connection from the same port that NAT has sent
elsewhere since the dump. The id alone would not: it is a hash of the original tuple and a memory address that
the next entry reuses.

Layouts: linux/netfilter/nfnetlink_conntrack.h.
"""

import errno
import functools
import struct
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Set
from socket import AF_INET, AF_INET6, IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP
from typing import NamedTuple

from meshd.core.plan.changes.stale_flows import (
    ConntrackEntry,
    FlowInvalidatingChanges,
    PublishedPort,
    TcpConnection,
    is_stale,
)
from meshd.errors import KernelError
from meshd.system.kernel import failures
from meshd.system.kernel.firewall.nftelements import BODY_BYTES, NFGENMSG
from meshd.system.kernel.host import sysctls
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.netlink.frames import pack_attribute, pack_nested, parse_attributes

# The most filtered conntrack dumps to request. If more would be needed, one unfiltered dump is faster,
# because each filtered dump walks the whole conntrack table (9 ms at 262,144 buckets).
CONNTRACK_FILTERS_MAX = 8
# Up to this many connections, one unfiltered dump (2 us per connection) is cheaper than filtered dumps.
CONNTRACK_ALL_MAX = 10_000

SUBSYSTEM = 1  # NFNL_SUBSYS_CTNETLINK
IPCTNL_MSG_CT_NEW, IPCTNL_MSG_CT_GET, IPCTNL_MSG_CT_DELETE, IPCTNL_MSG_CT_GET_STATS = 0, 1, 2, 5
CTA_STATS_GLOBAL_ENTRIES = 1
CTA_TUPLE_ORIG, CTA_TUPLE_REPLY, CTA_ID, CTA_ZONE, CTA_FILTER = 1, 2, 12, 18, 25
CTA_STATUS, CTA_TIMEOUT = 3, 7
IPS_SEEN_REPLY, IPS_ASSURED = 1 << 1, 1 << 2
CTA_TUPLE_IP, CTA_TUPLE_PROTO = 1, 2
CTA_IP_SRC, CTA_IP_DST = {4: 1, 16: 3}, {4: 2, 16: 4}
CTA_PROTO_NUM, CTA_PROTO_SRC_PORT, CTA_PROTO_DST_PORT = 1, 2, 3
CTA_FILTER_ORIG_FLAGS, CTA_FILTER_REPLY_FLAGS = 1, 2
FILTER_SRC, FILTER_DST, FILTER_PROTOCOL, FILTER_DST_PORT = 1 << 0, 1 << 1, 1 << 3, 1 << 5
NEAR_BYTES = {4: 3, 16: 8}
"""Maps an address's length to the length of its /24 or /64 prefix, both in bytes.

A conntrack dump is searched for these prefixes instead of for every single address.
"""
# The most addresses and ports to search for in the raw bytes of a conntrack dump. With more, parsing the
# whole dump is faster.
MARKS_MAX = 64
CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_PROTOINFO_SCTP = 4, 1, 3
CTA_PROTOINFO_STATE, CTA_PROTOINFO_TCP_FLAGS_ORIGINAL = 1, 4
SYN_SENT, SYN_RECV, ESTABLISHED, FIN_WAIT, CLOSE_WAIT, LAST_ACK, TIME_WAIT, CLOSE = range(1, 9)
TCP_FLAG_CLOSE_INIT = 0x04  # this end has sent the first FIN
SCTP_ESTABLISHED = 4
# A UDP flow or a connection attempt has no end that conntrack could see. It counts as open for this long
# after its last packet.
ACTIVE_S = 10
REREAD_AT_ONCE = 16  # few, so that a connection attempt has little time to succeed before it is deleted

# An entry begins with its original source and destination. Picking them out is much cheaper than parsing it.
_ADDRESSES = {AF_INET: struct.Struct("16x4s4x4s"), AF_INET6: struct.Struct("16x16s4x16s")}
_ABSENT = (errno.EINVAL, errno.EOPNOTSUPP, errno.EPROTONOSUPPORT)
_Requests = list[tuple[bytes, Collection[bytes]]]


class _DumpedConntrackEntry(NamedTuple):
    tracked: ConntrackEntry
    family: int
    name: bytes  # the netlink attributes that identify the conntrack entry in a delete request
    protocol_info: bytes  # the attributes in CTA_PROTOINFO, unparsed
    sport: int  # the client's port
    assured: bool  # whether a UDP flow has the longer timeout of a stream
    left_s: int  # until the entry expires


class Conntrack:
    """The conntrack table of one namespace. Methods block; use one thread at a time."""

    def __init__(self) -> None:
        self._netlink: netlink.Netlink | None = None

    def close(self) -> None:
        """Close the socket."""
        if self._netlink is not None:
            self._netlink.close()

    def forget(self, changed: FlowInvalidatingChanges, local: Callable[[], Set[bytes]]) -> int:
        """Delete the connections that ``changed`` has made stale, and return how many there were.

        ``local`` returns this host's addresses, and is called only if they are needed. Does nothing on a
        kernel without ctnetlink. Raises KernelError.
        """
        if changed == FlowInvalidatingChanges() or (count := self._count_connections()) == 0:
            return 0
        matters = changed.unmasqueraded_ips or any(one.address is None for one in changed.published)
        here = local() if matters else frozenset()
        at: dict[tuple[int, int], tuple[PublishedPort, ...]] = {}
        for one in changed.published:
            at[one.protocol, one.dport] = (*at.get((one.protocol, one.dport), ()), one)
        return self._delete_entries(
            entry
            for dump, marks in _stale_flow_dump_requests(changed, count)
            for entry in self._dump(dump, marks)
            if is_stale(
                entry.tracked, changed._replace(published=at.get(_protocol_and_port(entry.tracked), ())), here
            )
        )

    def delete_stale_udp_flows(self, ports: Set[int], stale: Callable[[ConntrackEntry], bool]) -> int:
        """Delete the conntrack entries of UDP flows to ``ports`` for which ``stale`` returns True.

        Return the number of deleted entries. Raises KernelError.
        """
        if self._count_connections() == 0:
            return 0
        udp = pack_nested(CTA_TUPLE_PROTO, pack_attribute(CTA_PROTO_NUM, bytes((IPPROTO_UDP,))))
        marks = [*map(_pack_dport_attribute, ports)]
        return self._delete_entries(
            entry
            for family in (AF_INET, AF_INET6)
            for entry in self._dump(
                _filtered_dump_request(family, CTA_TUPLE_ORIG, udp, FILTER_PROTOCOL), _search_patterns(marks)
            )
            if entry.tracked.protocol == IPPROTO_UDP and stale(entry.tracked)
        )

    def _delete_entries(self, stale: Iterable[_DumpedConntrackEntry]) -> int:
        """Delete conntrack entries, and return how many there were.

        An entry that is listed twice counts once.
        """
        return self._delete_entries_by_key({entry.name: entry.family for entry in stale})

    def _delete_entries_by_key(self, families: Mapping[bytes, int]) -> int:
        deletes = [
            pack_ctnetlink_request(IPCTNL_MSG_CT_DELETE, family, name) for name, family in families.items()
        ]
        failures.raise_first_error(
            "deleting conntrack entries", self._socket().transact(deletes), {errno.ENOENT}
        )
        return len(deletes)

    def open_connections(self, ips: Set[bytes]) -> int:
        """Count the open connections and active UDP flows that DNAT has directed to these addresses.

        Raises KernelError.
        """
        timeout_s = functools.cache(lambda name: sysctls.read(sysctls.CONNTRACK + name) or 0)
        return sum(_is_in_use(entry, timeout_s) for entry in self._entries_redirected_to(ips))

    def redirected_tcp(self, ips: Set[bytes]) -> list[TcpConnection]:
        """Return the TCP connections that DNAT has directed to these addresses. Raises KernelError.

        Those in TIME_WAIT are left out, because a new SYN replaces their entries. After the server's reset it
        does not: a client that reuses its port would reach the same server again.
        """
        tcp = (entry for entry in self._entries_redirected_to(ips) if entry.tracked.protocol == IPPROTO_TCP)
        return [_to_tcp_connection(entry) for entry in tcp if _protocol_state(entry) != TIME_WAIT]

    def _entries_redirected_to(self, ips: Set[bytes]) -> Iterator[_DumpedConntrackEntry]:
        if self._count_connections() != 0:
            for entry in self._dump(pack_ctnetlink_request(IPCTNL_MSG_CT_GET, 0), _search_patterns(ips)):
                if entry.tracked.reply_src in ips and entry.tracked.is_dnat_applied:
                    yield entry

    def forget_tcp(self, connections: Iterable[TcpConnection]) -> None:
        """Delete the entries of connections that ``redirected_tcp`` returned. Raises KernelError.

        An attempt that has been answered since then keeps its entry.
        """
        families = {each: frames.address_family(each.tracked.src) for each in connections}
        self._delete_entries_by_key({each.name: family for each, family in families.items() if each.answered})
        attempts = [(each.name, family) for each, family in families.items() if not each.answered]
        for at in range(0, len(attempts), REREAD_AT_ONCE):
            entries = self._reread_entries(dict(attempts[at : at + REREAD_AT_ONCE]))
            self._delete_entries(entry for entry in entries if not _to_tcp_connection(entry).answered)

    def _reread_entries(self, families: Mapping[bytes, int]) -> Iterator[_DumpedConntrackEntry]:
        """Yield the present state of those named entries that still exist."""
        gets = [pack_ctnetlink_request(IPCTNL_MSG_CT_GET, family, name) for name, family in families.items()]
        for (name, family), answer in zip(families.items(), self._socket().get(gets), strict=True):
            if isinstance(answer, KernelError):
                failures.raise_first_error("reading a conntrack entry", [answer], {errno.ENOENT})
            elif (entry := _parse_entry(family, parse_attributes(answer, BODY_BYTES))) and entry.name == name:
                yield entry

    def connections_from_sources(self, sources: Set[bytes]) -> set[tuple[bytes, bytes]]:
        """Return the source and destination of each connection from these addresses. Raises KernelError."""
        pairs = (
            entry.tracked[1:3]
            for entry in self._dump(pack_ctnetlink_request(IPCTNL_MSG_CT_GET, 0), _search_patterns(sources))
        )
        return {(src, dst) for src, dst in pairs if src in sources}

    def between(self, pairs: Set[tuple[bytes, bytes]]) -> Iterator[tuple[ConntrackEntry, int, bool]]:
        """Yield the entries with one of these sources and destinations. Raises KernelError.

        Each comes with the client's port, and whether it is an established TCP connection.
        """
        for family in {frames.address_family(source) for source, _ in pairs}:
            chunks = netlink.dump_or_empty(
                self._socket(), pack_ctnetlink_request(IPCTNL_MSG_CT_GET, family), _ABSENT
            )
            for body in frames.payloads_of_type(chunks, SUBSYSTEM << 8 | IPCTNL_MSG_CT_NEW):
                is_wanted = _ADDRESSES[family].unpack_from(body) in pairs
                if is_wanted and (entry := _parse_entry(family, parse_attributes(body, NFGENMSG.size))):
                    is_tcp = entry.tracked.protocol == IPPROTO_TCP
                    yield entry.tracked, entry.sport, is_tcp and _protocol_state(entry) == ESTABLISHED

    def _socket(self) -> netlink.Netlink:
        if self._netlink is None:
            with failures.as_kernel_error("conntrack"):
                self._netlink = netlink.Netlink(netlink.NETLINK_NETFILTER)
        return self._netlink

    def _count_connections(self) -> int | None:
        """Return the number of connections in this namespace, or None if the kernel does not report it."""
        (answer,) = self._socket().get([pack_ctnetlink_request(IPCTNL_MSG_CT_GET_STATS, 0)])
        if isinstance(answer, KernelError):
            return None
        attrs = parse_attributes(answer, BODY_BYTES).get(CTA_STATS_GLOBAL_ENTRIES)
        return None if attrs is None else int.from_bytes(attrs, "big")

    def _dump(self, dump: bytes, marks: Collection[bytes]) -> Iterator[_DumpedConntrackEntry]:
        """Yield conntrack entries, parsing only the buffers that contain a byte string from ``marks``."""
        chunks = netlink.dump_or_empty(self._socket(), dump, _ABSENT)
        relevant = (chunk for chunk in chunks if any(mark in chunk for mark in marks))
        for (family, _), attrs in frames.parse(relevant, SUBSYSTEM << 8 | IPCTNL_MSG_CT_NEW, NFGENMSG):
            if entry := _parse_entry(family, attrs):
                yield entry


def _protocol_info(entry: _DumpedConntrackEntry) -> Mapping[int, bytes]:
    kind = CTA_PROTOINFO_SCTP if entry.tracked.protocol == IPPROTO_SCTP else CTA_PROTOINFO_TCP
    return frames.nested_attributes(parse_attributes(entry.protocol_info), kind)


def _protocol_state(entry: _DumpedConntrackEntry) -> int:
    return int.from_bytes(_protocol_info(entry).get(CTA_PROTOINFO_STATE, b""))


def _to_tcp_connection(entry: _DumpedConntrackEntry) -> TcpConnection:
    state = _protocol_state(entry)
    is_open = state in (SYN_RECV, ESTABLISHED, FIN_WAIT)
    if state == CLOSE_WAIT:  # a client that has closed its half may still wait for the response
        flags = _protocol_info(entry).get(CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, b"\0")
        is_open = bool(flags[0] & TCP_FLAG_CLOSE_INIT)
    return TcpConnection(entry.tracked, entry.sport, state not in (SYN_SENT, CLOSE), is_open, entry.name)


def _is_in_use(entry: _DumpedConntrackEntry, timeout_s: Callable[[str], int]) -> bool:
    """Return whether a flow still needs its server. ``timeout_s`` reads one of conntrack's timeouts."""
    protocol = entry.tracked.protocol
    if protocol == IPPROTO_UDP:
        return timeout_s("udp_timeout_stream" if entry.assured else "udp_timeout") - entry.left_s <= ACTIVE_S
    if protocol != IPPROTO_TCP:
        return protocol == IPPROTO_SCTP and _protocol_state(entry) == SCTP_ESTABLISHED
    if _protocol_state(entry) == SYN_SENT:
        return timeout_s("tcp_timeout_syn_sent") - entry.left_s <= ACTIVE_S
    return _to_tcp_connection(entry).is_open


def _stale_flow_dump_requests(changed: FlowInvalidatingChanges, count: int | None) -> _Requests:
    """Return the dump requests that find all conntrack entries that ``changed`` may have made stale.

    Each request is paired with packed addresses and ports to search for. A buffer of the dump needs parsing
    only if it contains one of those.
    """
    v4 = sorted(ip for ip in changed.released_ips if len(ip) == 4)
    v6 = sorted(changed.released_ips - set(v4))
    filters = len(changed.published) + 2 * len(v4) + bool(v6)
    few = count is not None and count <= CONNTRACK_ALL_MAX
    if changed.unmasqueraded_ips or few or filters > CONNTRACK_FILTERS_MAX:
        # Search for prefixes instead of addresses: thousands of addresses share only a few prefixes.
        near = {ip[: NEAR_BYTES[len(ip)]] for ip in changed.unmasqueraded_ips}
        marks = {
            *changed.released_ips,
            *near,
            *(_pack_dport_attribute(one.dport) for one in changed.published),
        }
        return [(pack_ctnetlink_request(IPCTNL_MSG_CT_GET, 0), _search_patterns(marks))]
    asked: _Requests = [
        (_dump_to_port(one), (_pack_dport_attribute(one.dport),)) for one in changed.published
    ]
    for ip in v4:
        from_it = pack_nested(CTA_TUPLE_IP, pack_attribute(CTA_IP_SRC[4], ip))
        asked += [
            (_filtered_dump_request(AF_INET, which, from_it, FILTER_SRC), (ip,))
            for which in (CTA_TUPLE_ORIG, CTA_TUPLE_REPLY)
        ]
    if v6:
        asked.append((pack_ctnetlink_request(IPCTNL_MSG_CT_GET, AF_INET6), v6))
    return asked


def _protocol_and_port(tracked: ConntrackEntry) -> tuple[int, int]:
    return tracked.protocol, tracked.dport


def _search_patterns(marks: Collection[bytes]) -> Collection[bytes]:
    """Return the byte strings to search a dump for, or only b"" (which always matches) if too many."""
    return marks if len(marks) <= MARKS_MAX else (b"",)


def _pack_dport_attribute(port: int) -> bytes:
    return pack_attribute(CTA_PROTO_DST_PORT, port.to_bytes(2, "big"))


def _dump_to_port(one: PublishedPort) -> bytes:
    flags = FILTER_PROTOCOL | FILTER_DST_PORT
    to_it = pack_nested(
        CTA_TUPLE_PROTO,
        pack_attribute(CTA_PROTO_NUM, bytes((one.protocol,))) + _pack_dport_attribute(one.dport),
    )
    if one.address is not None and len(one.address) == 4:
        flags |= FILTER_DST
        to_it += pack_nested(CTA_TUPLE_IP, pack_attribute(CTA_IP_DST[4], one.address))
    return _filtered_dump_request(frames.address_family(one.ip), CTA_TUPLE_ORIG, to_it, flags)


def _filtered_dump_request(family: int, which: int, tuple_: bytes, flags: int) -> bytes:
    """Pack a dump request for entries that match ``tuple_`` in the fields that ``flags`` selects."""
    of = CTA_FILTER_ORIG_FLAGS if which == CTA_TUPLE_ORIG else CTA_FILTER_REPLY_FLAGS
    body = pack_nested(which, tuple_) + pack_nested(CTA_FILTER, frames.pack_u32(of, flags))
    return pack_ctnetlink_request(IPCTNL_MSG_CT_GET, family, body)


def pack_ctnetlink_request(kind: int, family: int, body: bytes = b"") -> bytes:
    """Pack a ctnetlink request."""
    return frames.pack_request(SUBSYSTEM << 8 | kind, 0, NFGENMSG.pack(family, 0) + body)


def _parse_entry(family: int, attrs: Mapping[int, bytes]) -> _DumpedConntrackEntry | None:
    """Parse a conntrack entry, or return None if it is not IP. ICMP entries get port 0."""
    one = _parse_tuple(frames.nested_attributes(attrs, CTA_TUPLE_ORIG))
    other = _parse_tuple(frames.nested_attributes(attrs, CTA_TUPLE_REPLY))
    if one is None or other is None:
        return None
    name = pack_nested(CTA_TUPLE_REPLY, attrs[CTA_TUPLE_REPLY])
    name += b"".join(pack_attribute(kind, attrs[kind]) for kind in (CTA_ID, CTA_ZONE) if kind in attrs)
    protocol, src, dst, sport, dport = one
    _, from_, back, from_port, _ = other
    status, left_s = (int.from_bytes(attrs.get(kind, b"")) for kind in (CTA_STATUS, CTA_TIMEOUT))
    tracked = ConntrackEntry(protocol, src, dst, dport, from_, from_port, back, bool(status & IPS_SEEN_REPLY))
    info = attrs.get(CTA_PROTOINFO, b"")
    return _DumpedConntrackEntry(tracked, family, name, info, sport, bool(status & IPS_ASSURED), left_s)


def _parse_tuple(parts: Mapping[int, bytes]) -> tuple[int, bytes, bytes, int, int] | None:
    """Read (protocol, source, destination, source port, destination port)."""
    addresses = frames.nested_attributes(parts, CTA_TUPLE_IP)
    ports = frames.nested_attributes(parts, CTA_TUPLE_PROTO)
    src = addresses.get(CTA_IP_SRC[4]) or addresses.get(CTA_IP_SRC[16])
    dst = addresses.get(CTA_IP_DST[4]) or addresses.get(CTA_IP_DST[16])
    if src is None or dst is None or CTA_PROTO_NUM not in ports:
        return None
    sport, dport = (int.from_bytes(ports.get(kind, b"")) for kind in (CTA_PROTO_SRC_PORT, CTA_PROTO_DST_PORT))
    return ports[CTA_PROTO_NUM][0], src, dst, sport, dport
