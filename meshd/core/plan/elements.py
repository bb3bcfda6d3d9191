"""The sets and maps of meshd's nftables tables, and the encoding of their elements.

Networks, endpoints and published ports are set elements, and have no rules of their own. So adding one costs
the same whether there are 10 or 10,000.

Keys and data are stored exactly as the kernel stores them, so a dump can be compared without conversion.
Fields are in network byte order, and each field of a concatenation is padded to 4 bytes. This module does not
decide which elements should exist.
"""

import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from meshd.model import text_ip, text_mac

PREFIX = "m_"
"""The prefix of every chain and set name in the kernel. ``SETS`` and ``SetElementKey`` omit it.

New versions of nft turn plain words into keywords (``vxlan`` in 1.0.7, ``tunnel`` in 1.1), and a name cannot
be quoted.
"""

IFNAME_BYTES = 16
FIELD_BYTES = 4
"""The fields of a concatenation are aligned to this size, because nf_tables has 32-bit registers."""

MSS = "tcp option maxseg size"  # nft's name for the maximum segment size in a TCP SYN
PORT_BLOCK = "@th,16,8"  # a port's high byte; nft cannot mask a field in the key of a map
QUESTION_PART = "@th,160,56"  # seven bytes of the question in a DNS query over UDP

PROTOCOLS = {"tcp": 6, "udp": 17, "sctp": 132}
PROTOCOL_NAMES = {number: name for name, number in PROTOCOLS.items()}


class SetElementKey(NamedTuple):
    """Identifies an nftables set element by the set's name and the element's packed key.

    The data of a map's element is stored separately. For a plain set, that data is b"".
    """

    set: str
    key: bytes


Elements = dict[SetElementKey, bytes]

Value = bytes | int | str
"""A field of an nftables set element: packed bytes, a number, or a device's name."""


class DynamicElementStats(NamedTuple):
    """The counter and timeout of a set element that was added by an nftables rule, not by the daemon."""

    packets: int  # how many packets have updated the element; 0 unless the set has counters
    expires_s: float  # the time until the element expires, or 0 if it has no timeout


class FieldType(NamedTuple):
    """The type of one field in the key or data of an nftables set element."""

    size: int  # in bytes
    text: Callable[[bytes], str]  # formats a value as nft does


def decode_device_name(value: bytes) -> str:
    """Decode a field that holds a padded device name."""
    return value.rstrip(b"\0").decode(errors="replace")


def _format_classid(value: bytes) -> str:
    major, minor = divmod(int.from_bytes(value, sys.byteorder), 1 << 16)
    return f"{major:x}:{minor:x}"


FIELDS: dict[str, FieldType] = {
    "ifname": FieldType(IFNAME_BYTES, lambda value: f'"{decode_device_name(value)}"'),
    "fib saddr oifname": FieldType(IFNAME_BYTES, lambda value: f'"{decode_device_name(value)}"'),
    "ether_addr": FieldType(6, text_mac),
    "ipv4_addr": FieldType(4, text_ip),
    "ipv6_addr": FieldType(16, text_ip),
    "mark": FieldType(4, lambda value: f"{int.from_bytes(value, sys.byteorder):#010x}"),
    "classid": FieldType(4, _format_classid),
    "ct zone": FieldType(2, lambda value: str(int.from_bytes(value, sys.byteorder))),
    "nf_proto": FieldType(1, lambda value: {2: "ipv4", 10: "ipv6"}.get(value[0], str(value[0]))),
    "inet_proto": FieldType(1, lambda value: PROTOCOL_NAMES.get(value[0], str(value[0]))),
    "inet_service": FieldType(2, lambda value: str(int.from_bytes(value, "big"))),
    MSS: FieldType(2, lambda value: str(int.from_bytes(value, "big"))),
    PORT_BLOCK: FieldType(1, lambda value: f"0x{value.hex()}"),
    QUESTION_PART: FieldType(7, lambda value: f"0x{value.hex()}"),
    "@th,96,24": FieldType(3, lambda value: f"0x{value.hex()}"),  # the VNI of a VXLAN packet
    "@th,64,128": FieldType(16, lambda value: f"0x{value.hex()}"),  # the target of neighbour discovery
    "@ll,48,48": FieldType(6, lambda value: f"0x{value.hex()}"),  # a MAC
    "@ll,48,64": FieldType(8, lambda value: f"0x{value.hex()}"),  # a frame's source MAC and EtherType
    "@nh,96,32": FieldType(4, lambda value: f"0x{value.hex()}"),  # the IPv4 source address
    "@nh,64,128": FieldType(16, lambda value: f"0x{value.hex()}"),  # the IPv6 source address
}


class SetSpec(NamedTuple):
    """The declaration of an nftables set or map."""

    family: str
    key: tuple[str, ...]  # names from FIELDS
    data: tuple[str, ...] = ()  # names from FIELDS; empty for a set
    # A learned (dynamic) set is filled by nftables rules as packets pass, so the daemon does not compare or
    # repair its elements.
    learned: bool = False
    # In an interval set, each element is a range: its key holds the lower bounds of all fields, then the
    # upper bounds. Ranges must not overlap. If the key has several fields, each change gets slower as the set
    # grows, which is not so for other sets.
    interval: bool = False
    size: int = 0  # the maximum number of elements; 0 means LEARNED_SIZE in a learned set, else no limit
    timeout_s: int = 0  # in a learned set, how long an element stays after its last update
    counted: bool = False  # in a learned set, each element counts the packets that update it
    initial: tuple[str, ...] = ()  # the elements that a learned set is created with, in nft's syntax
    optional: bool = False  # the kernel has the set and its rules only while they are in use (pruning.py)
    numerous: bool = False  # the daemon may put so many elements that nft must be kept from reading them

    @property
    def stores_range_boundaries(self) -> bool:
        """Whether the kernel stores each range as two elements: its first key, and the key after its last."""
        return self.interval and len(self.key) == 1


_OPTIONAL = {
    "internal": SetSpec("inet", ("ifname",)),
    "public": SetSpec("inet", ("ifname",)),
    "apart": SetSpec("inet", ("ifname", "ifname")),
    "nodes": SetSpec("inet", ("ifname",)),
    "unmasqueraded": SetSpec("inet", ("ifname",)),
    "selves4": SetSpec("inet", ("ipv4_addr", "ipv4_addr")),
    "selves6": SetSpec("inet", ("ipv6_addr", "ipv6_addr")),
    "members6": SetSpec("inet", ("ipv6_addr",)),
    "hosts6": SetSpec("inet", ("ipv6_addr",)),
    "encrypted": SetSpec("inet", ("@th,96,24",)),
    "publish4": SetSpec("inet", ("ipv4_addr", "inet_proto", "inet_service"), ("ipv4_addr", "inet_service")),
    "publish6": SetSpec("inet", ("ipv6_addr", "inet_proto", "inet_service"), ("ipv6_addr", "inet_service")),
    "everywhere4": SetSpec("inet", ("inet_proto", "inet_service"), ("ipv4_addr", "inet_service")),
    "everywhere6": SetSpec("inet", ("inet_proto", "inet_service"), ("ipv6_addr", "inet_service")),
    "routed4": SetSpec("inet", ("ipv4_addr",)),
    "routed6": SetSpec("inet", ("ipv6_addr",)),
    "open4": SetSpec("inet", ("ipv4_addr", "inet_proto", "inet_service")),
    "open6": SetSpec("inet", ("ipv6_addr", "inet_proto", "inet_service")),
    "own": SetSpec("bridge", ("ifname",)),
    "loops": SetSpec("bridge", ("ifname", "ifname")),
    "ips6": SetSpec("bridge", ("ifname", "@ll,48,64", "@nh,64,128")),
    "targets6": SetSpec("bridge", ("ifname", "@th,64,128")),
    "forwarding": SetSpec("bridge", ("ifname", "ether_addr")),
    "advertising": SetSpec("bridge", ("ifname",)),
    "dhcp": SetSpec("bridge", ("ifname",)),
    "no_advertising": SetSpec("bridge", ("ether_addr",)),
    "no_dhcp": SetSpec("bridge", ("ether_addr",)),
    "guests": SetSpec("bridge", ("ifname",)),
    "scopes": SetSpec("bridge", ("ifname",), ("mark",)),
    "claimed": SetSpec("bridge", ("mark", "@nh,64,128"), learned=True),
    "claimants": SetSpec("bridge", ("mark", "ether_addr", "@nh,64,128"), learned=True),
    "claim_rates": SetSpec("bridge", ("ether_addr",), learned=True, timeout_s=3 * 3600),
    "vips4": SetSpec("bridge", ("ipv4_addr",)),
    "vips6": SetSpec("bridge", ("ipv6_addr",)),
}

SETS: dict[str, SetSpec] = {
    "bridges": SetSpec("inet", ("ifname",)),
    "ways": SetSpec("inet", ("fib saddr oifname",)),
    "same": SetSpec("inet", ("ifname", "ifname")),
    "members4": SetSpec("inet", ("ipv4_addr",)),
    "hosts4": SetSpec("inet", ("ipv4_addr",)),
    "vnis": SetSpec("inet", ("@th,96,24",)),
    "ports": SetSpec("bridge", ("ifname",)),
    "macs": SetSpec("bridge", ("ifname", "ether_addr")),
    "ips4": SetSpec("bridge", ("ifname", "@ll,48,64", "@nh,96,32")),
    "targets4": SetSpec("bridge", ("ifname", "ipv4_addr")),
    **{name: spec._replace(optional=True) for name, spec in _OPTIONAL.items()},
}
"""The nftables sets and maps that the rules in firewall.py and linklocal.py use.

No rule uses ``vips4``, ``vips6`` or ``guests``: they only record the virtual addresses (``--opt vip=``), and
the bridge ports of virtual machines.
"""


def _padded_size(size: int) -> int:
    return -(-size // FIELD_BYTES) * FIELD_BYTES


def _pack_fields(kinds: tuple[str, ...], values: tuple[bytes, ...]) -> bytes:
    sizes = [FIELDS[kind].size for kind in kinds]
    if len(kinds) == 1:
        return values[0].ljust(sizes[0], b"\0")
    return b"".join(value.ljust(_padded_size(size), b"\0") for value, size in zip(values, sizes, strict=True))


def encode(kinds: tuple[str, ...], values: Sequence[Value]) -> bytes:
    """Pack the key or data of an nftables set element. ``kinds`` names each field's type in FIELDS."""
    return _pack_fields(
        kinds, tuple(_encode_field(kind, value) for kind, value in zip(kinds, values, strict=True))
    )


_HOST_ORDER = ("mark", "classid", "ct zone")


def _encode_field(kind: str, value: Value) -> bytes:
    if isinstance(value, int):
        return value.to_bytes(FIELDS[kind].size, sys.byteorder if kind in _HOST_ORDER else "big")
    packed = value.encode() if isinstance(value, str) else value
    if len(packed) != FIELDS[kind].size and not ("ifname" in kind and len(packed) < IFNAME_BYTES):
        raise ValueError(f"{value!r} is not a value of the type {kind}")
    return packed


def has_declared_sizes(spec: SetSpec, key: bytes, value: bytes) -> bool:
    """Return whether an nftables set element read from the kernel has the sizes that ``spec`` declares."""
    sizes = [len(_pack_fields(kinds, (b"",) * len(kinds))) for kinds in (spec.key, spec.data)]
    return [len(key), len(value)] == [sizes[0] * (2 if spec.interval else 1), sizes[1]]


def build_element(name: str, *key: bytes) -> SetElementKey:
    """Build an element of the set ``name``. Pass fields in network byte order, and device names unpadded."""
    return SetElementKey(name, _pack_fields(SETS[name].key, key))


def set_name_for_ip(name: str, ip: bytes) -> str:
    """Return ``name`` with "4" or "6" appended, according to the family of the packed address ``ip``."""
    return name + ("4" if len(ip) == 4 else "6")


def virtual_ip_element(ip: bytes) -> SetElementKey:
    """Build the set element that records a packed address as a virtual address (``--opt vip=``)."""
    return build_element(set_name_for_ip("vips", ip), ip)


def pack_map_data(name: str, *values: bytes) -> bytes:
    """Pack the data fields of an element of the map ``name``."""
    return _pack_fields(SETS[name].data, values)


def unpack_key_fields(of: SetElementKey, sets: Mapping[str, SetSpec] = SETS) -> list[bytes]:
    """Split the packed key of an nftables set element into fields. Device names keep their padding."""
    return _unpack_fields(sets[of.set].key, of.key)


def unpack_value_fields(of: SetElementKey, value: bytes) -> list[bytes]:
    """Split the packed data of an nftables map element into fields."""
    return _unpack_fields(SETS[of.set].data, value)


def _unpack_fields(kinds: tuple[str, ...], packed: bytes) -> list[bytes]:
    found = []
    offset = 0
    for kind in kinds:
        size = FIELDS[kind].size
        found.append(packed[offset : offset + size])
        offset += _padded_size(size)
    return found


def device_name_in_key(of: SetElementKey) -> str:
    """Return the device name at the start of an nftables set element's key, or "" if there is none."""
    return decode_device_name(of.key[:IFNAME_BYTES]) if "ifname" in SETS[of.set].key[0] else ""


def format_element(of: SetElementKey, value: bytes = b"", sets: Mapping[str, SetSpec] = SETS) -> str:
    """Format an nftables set element as nft prints it between braces."""
    spec = sets[of.set]
    said = _format_ranges(spec.key, of.key) if spec.interval else _format_fields(spec.key, of.key)
    return f"{said} : {_format_fields(spec.data, value)}" if spec.data and value else said


def _format_fields(kinds: tuple[str, ...], packed: bytes) -> str:
    fields = zip(kinds, _unpack_fields(kinds, packed), strict=True)
    return " . ".join(FIELDS[kind].text(value) for kind, value in fields)


def _format_ranges(kinds: tuple[str, ...], packed: bytes) -> str:
    fields = zip(
        kinds, _unpack_fields(kinds, packed), _unpack_fields(kinds, packed[len(packed) // 2 :]), strict=True
    )
    return " . ".join("-".join(map(FIELDS[kind].text, dict.fromkeys(ends))) for kind, *ends in fields)


_UNNAMED = ("fib saddr oifname", "ct zone", MSS)
"""nft has no name for these types, nor for raw packet fields, so their sets are declared with ``typeof``."""

_LIKE = {
    "ifname": "iifname",
    "mark": "meta mark",
    "ether_addr": "ether saddr",
    "classid": "meta priority",
    "inet_proto": "meta l4proto",
    "inet_service": "th dport",
    "ipv4_addr": "ip saddr",
    "ipv6_addr": "ip6 saddr",
    "nf_proto": "meta nfproto",
}
"""``typeof`` takes expressions, not the names of types: an expression for each type."""
_TYPE = re.compile(r"\ttype (\w+(?: [.:] \w+)*)$", re.MULTILINE)
LEARNED_SIZE = 65536
"""The default size of a learned set. The kernel preallocates a hash table for the size modulo 65,536, and
scans all of it for expired elements. So a multiple of 65,536 costs nothing until the set fills.
"""


def timeout_options(timeout_s: int, *, is_map: bool) -> list[str]:
    """Return the nft options of a set whose elements expire. Long timeouts need no scan every second."""
    interval_s = 0 if is_map else min(timeout_s // 30, 60)  # nft 1.0.6 has no gc-interval for maps
    return [f"timeout {timeout_s}s", *([f"gc-interval {interval_s}s"] if interval_s > 1 else ())]


def set_declarations(family: str, sets: Mapping[str, SetSpec] = SETS) -> Iterable[str]:
    """Yield the nft declarations of the sets and maps in one family's table, without elements."""
    for name, spec in sets.items():
        if spec.family != family:
            continue
        sort = "map" if spec.data else "set"
        unnamed = any(kind in _UNNAMED or kind[0] == "@" for kind in (*spec.key, *spec.data))
        keyword, like = ("typeof", _LIKE) if unnamed else ("type", {})
        sides = [" . ".join(like.get(kind, kind) for kind in side) for side in (spec.key, spec.data) if side]
        lines = "".join(
            f"\t\t{line}\n" for line in (f"{keyword} {' : '.join(sides)}", *_declaration_options(spec))
        )
        yield f"\t{sort} {PREFIX}{name} {{\n{lines}\t}}\n"


def rewrite_for_older_nft(script: str) -> str:
    """Rewrite a script's ``type`` declarations with ``typeof`` where they would crash an older nft.

    If such a key or value has a single field, nft 1.1.2 and later store a description of it on which earlier
    versions crash. The kernel sees the same set either way. So scripts are rewritten only as they are loaded,
    and releases without this step still recognise the tables (kernel/firewall/nft.py).

    An anonymous map has the same fault, so no rule may have one.
    """

    def rewritten(found: re.Match[str]) -> str:
        if all(" . " in side for side in found[1].split(" : ")):
            return found[0]
        return "\ttypeof " + " ".join(_LIKE.get(word, word) for word in found[1].split())

    return _TYPE.sub(rewritten, script)


def _declaration_options(spec: SetSpec) -> Iterable[str]:
    if spec.size or spec.learned:
        yield f"size {spec.size or LEARNED_SIZE}"
    flags = {"interval": spec.interval, "dynamic": spec.learned, "timeout": spec.timeout_s}
    if any(flags.values()):
        yield "flags " + ",".join(flag for flag, is_set in flags.items() if is_set)
    if spec.counted:
        yield "counter"
    if spec.timeout_s:
        yield from timeout_options(spec.timeout_s, is_map=bool(spec.data))
    if spec.initial:
        yield f"elements = {{ {', '.join(spec.initial)} }}"


def add_element_commands(
    elements: Mapping[SetElementKey, bytes], table: str, sets: Mapping[str, SetSpec] = SETS
) -> str:
    """Return the nft commands that add ``elements`` to ``table``: one line per set, sorted."""
    by_set: dict[str, list[str]] = {}
    for of in sorted(elements):
        by_set.setdefault(of.set, []).append(format_element(of, elements[of], sets))
    return "".join(
        f"add element {sets[name].family} {table} {PREFIX}{name} {{ {', '.join(listed)} }}\n"
        for name, listed in by_set.items()
    )
