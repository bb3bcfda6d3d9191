"""Says what one expression of a rule reads from classes of packets, for the proof. No I/O.

Layouts: linux/netfilter/nf_tables.h, xt_addrtype.h, xt_tcpudp.h.
"""

import struct
from collections.abc import Iterator

from meshd.features.acceleration.proof_packets import STATES, Bounds, PacketClasses, exactly, host_order
from meshd.system.kernel.firewall import extensions, rulewalk
from meshd.system.kernel.firewall.rawrules import Expression

LOADS = ("byteorder", "ct", "exthdr", "fib", "immediate", "meta", "payload")
"""The expressions that have no effect but on their destination register, if they have one."""

MATCHES = frozenset(
    f"xt_{name}"
    for name in (
        *("addrtype", "comment", "connmark", "conntrack", "dscp", "hl", "icmp", "icmp6", "iprange", "length"),
        *("mac", "mark", "multiport", "owner", "physdev", "pkttype", "policy", "rpfilter", "rt", "set"),
        *("state", "tcp", "ttl", "udp"),
    )
)
"""The iptables matches that keep no state."""

NFT_META_PROTOCOL, NFT_CT_STATE, NFTA_FIB_F_SADDR = 1, 0, 1
RTN_BROADCAST, RTN_MULTICAST, XT_UDP_INV_DSTPT = 3, 5, 2
_META_FIELDS = {
    rulewalk.NFT_META_MARK: "mark",
    4: "into.ifindex",
    5: "out.ifindex",
    6: "into.name",
    7: "out.name",
}
_NFPROTO = {4: b"\x02", 6: b"\x0a"}
_ETHERTYPE = {4: b"\x08\x00", 6: b"\x86\xdd"}
_FIB_FIELDS = {NFTA_FIB_F_SADDR: "from_host", rulewalk.NFTA_FIB_F_DADDR: "to_host"}
_REMOTE_TYPES = (0, rulewalk.RTN_UNICAST, 6, 7, 8)  # also unspecified, blackhole, unreachable and prohibited
_ADDRTYPE = struct.Struct("=HHI")  # the source's types, the destination's types, flags
_KNOWN_TYPES = (1 << rulewalk.RTN_LOCAL, 1 << RTN_BROADCAST, 1 << RTN_MULTICAST)
_UDP = struct.Struct("=4HB")  # the ranges of source and destination ports, flags for inversion


def loaded_values(part: Expression, classes: PacketClasses) -> Iterator[tuple[Bounds | None, int]]:
    """Yield each value that one of LOADS can write, with the classes for which it can.

    None means that the value is unknown, and that the expression may also end the rule for lack of one.
    """
    number = part.number
    match part.name, number("key"):
        case "immediate", _:
            yield exactly(part.value("data")), classes.all
        case "meta", key if key in _META_FIELDS:
            yield from classes.by(_META_FIELDS[key]).items()
        case "meta", rulewalk.NFT_META_L4PROTO:
            for protocol, subset in classes.by("protocol").items():
                yield protocol and exactly(bytes([protocol])), subset
        case "meta", rulewalk.NFT_META_NFPROTO if classes.version:
            yield exactly(_NFPROTO[classes.version]), classes.all
        case "meta", key if key == NFT_META_PROTOCOL and classes.version:
            yield exactly(_ETHERTYPE[classes.version]), classes.all
        case "ct", key if key == NFT_CT_STATE:
            for state, subset in classes.by("state").items():
                yield state and host_order(STATES[state]), subset
        case "payload", _:
            yield from _payload_values(number("base"), number("offset"), number("len"), classes)
        case "fib", _ if number("result") == rulewalk.NFT_FIB_RESULT_ADDRTYPE and classes.version:
            yield from _address_types(number("flags"), classes)
        case _:
            yield None, classes.all


def _payload_values(
    base: int, offset: int, size: int, classes: PacketClasses
) -> Iterator[tuple[Bounds | None, int]]:
    if base == rulewalk.NFT_PAYLOAD_NETWORK_HEADER:
        for header, subset in classes.by("header").items():
            yield header.cut(offset, size) if header and offset + size <= len(header.low) else None, subset
    elif base == rulewalk.NFT_PAYLOAD_TRANSPORT_HEADER and offset + size <= 4:
        for port, subset in classes.by("port").items():
            yield port and Bounds().cut(0, 2).join(exactly(port.to_bytes(2))).cut(offset, size), subset
    else:
        yield None, classes.all


def _address_types(flags: int, classes: PacketClasses) -> Iterator[tuple[Bounds | None, int]]:
    if flags not in _FIB_FIELDS:
        yield None, classes.all
        return
    for is_local, subset in classes.by(_FIB_FIELDS[flags]).items():
        for kind in (rulewalk.RTN_LOCAL,) if is_local else _REMOTE_TYPES:
            yield host_order(kind), subset


def match_results(part: Expression, classes: PacketClasses) -> Iterator[tuple[bool | None, int]]:
    """Yield whether one of MATCHES holds, with the classes for which that is so. None means that it may."""
    info = part.fields["info"]
    match part.name, part.number("revision"):
        case "xt_comment", _:
            yield True, classes.all
        case "xt_rt", _ if classes.version == 6:  # even an inverted test needs a routing header
            yield False, classes.all
        case "xt_conntrack", 2 | 3 if (states := extensions.parse_conntrack_states(info)) is not None:
            for state, subset in classes.by("state").items():
                yield state and state in states, subset
        case "xt_addrtype", 1:
            yield from _match_address_type(info, classes)
        case "xt_udp", 0:
            *sources, first, last, inverted = _UDP.unpack_from(info)
            any_source = sources == [0, 0xFFFF] and not inverted & ~XT_UDP_INV_DSTPT
            for holds, subset in _match_port([(first, last)], bool(inverted & XT_UDP_INV_DSTPT), classes):
                yield None if holds and not any_source else holds, subset
        case "xt_multiport", 1 if parsed := extensions.parse_multiport_ranges(info):
            yield from _match_port(*parsed, classes)
        case _:
            yield None, classes.all


def _match_port(
    ranges: list[tuple[int, int]], inverted: bool, classes: PacketClasses
) -> Iterator[tuple[bool | None, int]]:
    for port, subset in classes.by("port").items():
        yield port and any(first <= port <= last for first, last in ranges) != inverted, subset


def _match_address_type(info: bytes, classes: PacketClasses) -> Iterator[tuple[bool | None, int]]:
    """Evaluate a test of one address for one type. The flag 1 inverts the source's, and 2 the other."""
    source, destination, flags = _ADDRTYPE.unpack_from(info)
    field, types, inverting = ("from_host", source, 1) if source else ("to_host", destination, 2)
    if (source and destination) or types not in _KNOWN_TYPES or flags & ~inverting:
        yield None, classes.all
        return
    for is_local, subset in classes.by(field).items():
        holds = is_local and types == 1 << rulewalk.RTN_LOCAL
        yield None if is_local is None else holds != bool(flags), subset
