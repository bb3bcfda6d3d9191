"""Finds and deletes conntrack entries through ctnetlink. plan/changes/stale_flows.py decides which are stale.

Normally the whole table is dumped, and only buffers that contain a relevant address or port are parsed. If
there are many connections, we ask the kernel to filter the dump (Linux 5.8; older kernels return everything).
We never filter by IPv6 address, because a kernel bug inverts that match (ctnetlink_filter_match_tuple()
compares with !ipv6_addr_cmp()).

Entries are deleted by original tuple and id, so a newer connection with the same tuple is not affected.
Layouts: linux/netfilter/nfnetlink_conntrack.h.
"""

import errno
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Set
from socket import AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP
from typing import NamedTuple

from meshd.errors import KernelError
from meshd.kernel import failures
from meshd.kernel.firewall.nftelements import BODY_BYTES, NFGENMSG
from meshd.kernel.netlink import frames, netlink
from meshd.kernel.netlink.frames import attribute, attributes, nested
from meshd.plan.changes.stale_flows import ConntrackEntry, FlowChanges, Published, TcpConnection, is_stale

# The most filtered conntrack dumps to request. If more would be needed, one unfiltered dump is faster,
# because each filtered dump walks the whole conntrack table (9 ms at 262,144 buckets).
CONNTRACK_FILTERS_MAX = 8
# Up to this many connections, one unfiltered dump (2 us per connection) is cheaper than filtered dumps.
CONNTRACK_ALL_MAX = 10_000

SUBSYSTEM = 1  # NFNL_SUBSYS_CTNETLINK
IPCTNL_MSG_CT_NEW, IPCTNL_MSG_CT_GET, IPCTNL_MSG_CT_DELETE, IPCTNL_MSG_CT_GET_STATS = 0, 1, 2, 5
CTA_STATS_GLOBAL_ENTRIES = 1
CTA_TUPLE_ORIG, CTA_TUPLE_REPLY, CTA_ID, CTA_ZONE, CTA_FILTER = 1, 2, 12, 18, 25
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
CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_PROTOINFO_TCP_STATE = 4, 1, 1
TCP_OPEN = (b"\x02", b"\x03")  # TCP_CONNTRACK_SYN_RECV and TCP_CONNTRACK_ESTABLISHED
TCP_SYN_SENT = b"\x01"
TCP_CLOSED = (b"\x07", b"\x08")  # TIME_WAIT and CLOSE, in which a new SYN replaces the entry

_ABSENT = (errno.EINVAL, errno.EOPNOTSUPP, errno.EPROTONOSUPPORT)
_Requests = list[tuple[bytes, Collection[bytes]]]


class _Entry(NamedTuple):
    tracked: ConntrackEntry
    family: int
    name: bytes  # the netlink attributes that identify the conntrack entry in a delete request
    protocol_info: bytes  # the attributes in CTA_PROTOINFO, unparsed
    sport: int  # the client's port


class Conntrack:
    """The conntrack table of one namespace. Methods block; use one thread at a time."""

    def __init__(self) -> None:
        self._netlink: netlink.Netlink | None = None

    def close(self) -> None:
        """Close the socket."""
        if self._netlink is not None:
            self._netlink.close()

    def forget(self, changed: FlowChanges, local: Callable[[], Set[bytes]]) -> int:
        """Delete the connections that ``changed`` has made stale, and return how many there were.

        ``local`` returns this host's addresses, and is called only if they are needed. Does nothing on a
        kernel without ctnetlink. Raises KernelError.
        """
        if changed == FlowChanges() or (count := self._count()) == 0:
            return 0
        matters = changed.unmasqueraded_ips or any(one.address is None for one in changed.published)
        here = local() if matters else frozenset()
        at: dict[tuple[int, int], tuple[Published, ...]] = {}
        for one in changed.published:
            at[one.protocol, one.dport] = (*at.get((one.protocol, one.dport), ()), one)
        return self._delete(
            entry
            for dump, marks in _requests(changed, count)
            for entry in self._dump(dump, marks)
            if is_stale(
                entry.tracked, changed._replace(published=at.get(_protocol_and_port(entry.tracked), ())), here
            )
        )

    def forget_udp(self, ports: Set[int], stale: Callable[[ConntrackEntry], bool]) -> int:
        """Delete the conntrack entries of UDP flows to ``ports`` for which ``stale`` returns True.

        Return the number of deleted entries. Raises KernelError.
        """
        if self._count() == 0:
            return 0
        udp = nested(CTA_TUPLE_PROTO, attribute(CTA_PROTO_NUM, bytes((IPPROTO_UDP,))))
        marks = [*map(_dport, ports)]
        return self._delete(
            entry
            for family in (AF_INET, AF_INET6)
            for entry in self._dump(
                _filtered(family, CTA_TUPLE_ORIG, udp, FILTER_PROTOCOL), _search_patterns(marks)
            )
            if entry.tracked.protocol == IPPROTO_UDP and stale(entry.tracked)
        )

    def _delete(self, stale: Iterable[_Entry]) -> int:
        """Delete conntrack entries, and return how many there were.

        An entry that is listed twice counts once.
        """
        return self._delete_named({entry.name: entry.family for entry in stale})

    def _delete_named(self, families: Mapping[bytes, int]) -> int:
        deletes = [request(IPCTNL_MSG_CT_DELETE, family, name) for name, family in families.items()]
        failures.check("deleting conntrack entries", self._socket().transact(deletes), {errno.ENOENT})
        return len(deletes)

    def open_connections(self, ips: Set[bytes]) -> int:
        """Count the open TCP connections that this host has redirected by DNAT to one of these addresses.

        Raises KernelError.
        """
        return sum(each.is_open for each in self.redirected_tcp(ips))

    def redirected_tcp(self, ips: Set[bytes]) -> list[TcpConnection]:
        """Return the TCP connections that DNAT has directed to these addresses, except closed ones.

        Raises KernelError.
        """
        found = []
        for entry in (
            self._dump(request(IPCTNL_MSG_CT_GET, 0), _search_patterns(ips)) if self._count() != 0 else ()
        ):
            protocol, _, dst, _, reply_src, *_ = entry.tracked
            if protocol == IPPROTO_TCP and reply_src in ips and dst != reply_src:
                tcp = frames.within(attributes(entry.protocol_info), CTA_PROTOINFO_TCP)
                if (state := tcp.get(CTA_PROTOINFO_TCP_STATE)) not in TCP_CLOSED:
                    answered, is_open = state != TCP_SYN_SENT, state in TCP_OPEN
                    found.append(TcpConnection(entry.tracked, entry.sport, answered, is_open, entry.name))
        return found

    def forget_tcp(self, connections: Iterable[TcpConnection]) -> None:
        """Delete the entries of connections that ``redirected_tcp`` returned. Raises KernelError."""
        self._delete_named({each.name: frames.family(each.tracked.src) for each in connections})

    def opened_by(self, sources: Set[bytes]) -> set[tuple[bytes, bytes]]:
        """Return the source and destination of each connection from these addresses. Raises KernelError."""
        pairs = (
            entry.tracked[1:3]
            for entry in self._dump(request(IPCTNL_MSG_CT_GET, 0), _search_patterns(sources))
        )
        return {(src, dst) for src, dst in pairs if src in sources}

    def _socket(self) -> netlink.Netlink:
        if self._netlink is None:
            with failures.as_kernel_error("conntrack"):
                self._netlink = netlink.Netlink(netlink.NETLINK_NETFILTER)
        return self._netlink

    def _count(self) -> int | None:
        """Return the number of connections in this namespace, or None if the kernel does not report it."""
        (answer,) = self._socket().get([request(IPCTNL_MSG_CT_GET_STATS, 0)])
        if isinstance(answer, KernelError):
            return None
        attrs = attributes(answer, BODY_BYTES).get(CTA_STATS_GLOBAL_ENTRIES)
        return None if attrs is None else int.from_bytes(attrs, "big")

    def _dump(self, dump: bytes, marks: Collection[bytes]) -> Iterator[_Entry]:
        """Yield conntrack entries, parsing only the buffers that contain a byte string from ``marks``."""
        chunks = netlink.dump_unless(self._socket(), dump, _ABSENT)
        relevant = (chunk for chunk in chunks if any(mark in chunk for mark in marks))
        for (family, _), attrs in frames.parse(relevant, SUBSYSTEM << 8 | IPCTNL_MSG_CT_NEW, NFGENMSG):
            if entry := _entry(family, attrs):
                yield entry


def _requests(changed: FlowChanges, count: int | None) -> _Requests:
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
        marks = {*changed.released_ips, *near, *(_dport(one.dport) for one in changed.published)}
        return [(request(IPCTNL_MSG_CT_GET, 0), _search_patterns(marks))]
    asked: _Requests = [(_dump_to_port(one), (_dport(one.dport),)) for one in changed.published]
    for ip in v4:
        from_it = nested(CTA_TUPLE_IP, attribute(CTA_IP_SRC[4], ip))
        asked += [
            (_filtered(AF_INET, which, from_it, FILTER_SRC), (ip,))
            for which in (CTA_TUPLE_ORIG, CTA_TUPLE_REPLY)
        ]
    if v6:
        asked.append((request(IPCTNL_MSG_CT_GET, AF_INET6), v6))
    return asked


def _protocol_and_port(tracked: ConntrackEntry) -> tuple[int, int]:
    return tracked.protocol, tracked.dport


def _search_patterns(marks: Collection[bytes]) -> Collection[bytes]:
    """Return the byte strings to search a dump for, or only b"" (which always matches) if too many."""
    return marks if len(marks) <= MARKS_MAX else (b"",)


def _dport(port: int) -> bytes:
    return attribute(CTA_PROTO_DST_PORT, port.to_bytes(2, "big"))


def _dump_to_port(one: Published) -> bytes:
    flags = FILTER_PROTOCOL | FILTER_DST_PORT
    to_it = nested(CTA_TUPLE_PROTO, attribute(CTA_PROTO_NUM, bytes((one.protocol,))) + _dport(one.dport))
    if one.address is not None and len(one.address) == 4:
        flags |= FILTER_DST
        to_it += nested(CTA_TUPLE_IP, attribute(CTA_IP_DST[4], one.address))
    return _filtered(frames.family(one.ip), CTA_TUPLE_ORIG, to_it, flags)


def _filtered(family: int, which: int, tuple_: bytes, flags: int) -> bytes:
    """Pack a dump request for entries that match ``tuple_`` in the fields that ``flags`` selects."""
    of = CTA_FILTER_ORIG_FLAGS if which == CTA_TUPLE_ORIG else CTA_FILTER_REPLY_FLAGS
    body = nested(which, tuple_) + nested(CTA_FILTER, frames.u32(of, flags))
    return request(IPCTNL_MSG_CT_GET, family, body)


def request(kind: int, family: int, body: bytes = b"") -> bytes:
    """Pack a ctnetlink request."""
    return frames.request(SUBSYSTEM << 8 | kind, 0, NFGENMSG.pack(family, 0) + body)


def _entry(family: int, attrs: Mapping[int, bytes]) -> _Entry | None:
    """Parse a conntrack entry, or return None if it is not IP. ICMP entries get port 0."""
    one, other = _tuple(frames.within(attrs, CTA_TUPLE_ORIG)), _tuple(frames.within(attrs, CTA_TUPLE_REPLY))
    if one is None or other is None:
        return None
    name = nested(CTA_TUPLE_ORIG, attrs[CTA_TUPLE_ORIG])
    name += b"".join(attribute(kind, attrs[kind]) for kind in (CTA_ID, CTA_ZONE) if kind in attrs)
    protocol, src, dst, sport, dport = one
    _, from_, back, from_port, _ = other
    tracked = ConntrackEntry(protocol, src, dst, dport, from_, from_port, back)
    return _Entry(tracked, family, name, attrs.get(CTA_PROTOINFO, b""), sport)


def _tuple(parts: Mapping[int, bytes]) -> tuple[int, bytes, bytes, int, int] | None:
    """Read (protocol, source, destination, source port, destination port)."""
    addresses, ports = frames.within(parts, CTA_TUPLE_IP), frames.within(parts, CTA_TUPLE_PROTO)
    src = addresses.get(CTA_IP_SRC[4]) or addresses.get(CTA_IP_SRC[16])
    dst = addresses.get(CTA_IP_DST[4]) or addresses.get(CTA_IP_DST[16])
    if src is None or dst is None or CTA_PROTO_NUM not in ports:
        return None
    sport, dport = (int.from_bytes(ports.get(kind, b"")) for kind in (CTA_PROTO_SRC_PORT, CTA_PROTO_DST_PORT))
    return ports[CTA_PROTO_NUM][0], src, dst, sport, dport
