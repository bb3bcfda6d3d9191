"""Packs and splits netlink messages and their attributes. Layouts: linux/netlink.h."""

import socket
import struct
import sys
from collections.abc import Iterable, Iterator, Mapping

NLMSG_ERROR, NLMSG_DONE = 2, 3
REQUEST, ACK, DUMP_INTR = 0x1, 0x4, 0x10
REPLACE, EXCL, CREATE, APPEND = 0x100, 0x200, 0x400, 0x800
DUMP = 0x300
CAPPED, ACK_TLVS = 0x100, 0x200
NLMSGERR_ATTR_MSG = 1
# The top two bits of an attribute's type are flags for nesting and byte order. TYPE_MASK clears them.
NESTED, TYPE_MASK = 0x8000, 0x3FFF

HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence, port id
HEADER_BYTES = HEADER.size
ATTRIBUTE = struct.Struct("=HH")  # length including this 4-byte header, type
_U32_ATTRIBUTE = struct.Struct("=HHI")

Parsed = tuple[tuple[int, ...], dict[int, bytes]]
"""The fields of a message's fixed header, and its attributes by type."""


def address_family(ip: bytes) -> socket.AddressFamily:
    """Return the address family of a packed IP address."""
    return socket.AF_INET if len(ip) == 4 else socket.AF_INET6


def pack_attribute(kind: int, value: bytes) -> bytes:
    """Pack one attribute, padded to 4 bytes."""
    return ATTRIBUTE.pack(4 + len(value), kind) + value + bytes(-len(value) % 4)


def pack_u32(kind: int, value: int) -> bytes:
    """Pack an attribute that holds a 32-bit number in host byte order."""
    return _U32_ATTRIBUTE.pack(_U32_ATTRIBUTE.size, kind, value)


def pack_s32(kind: int, value: int) -> bytes:
    """Pack an attribute that holds a signed 32-bit number in host byte order."""
    return pack_u32(kind, value & 0xFFFFFFFF)


def pack_string(kind: int, value: str) -> bytes:
    """Pack an attribute that holds a NUL-terminated string."""
    return pack_attribute(kind, value.encode() + b"\0")


def pack_nested(kind: int, packed: bytes) -> bytes:
    """Pack an attribute that contains other attributes."""
    return pack_attribute(kind | NESTED, packed)


def parse_attributes(data: bytes | memoryview, start: int = 0, end: int = 0) -> dict[int, bytes]:
    """Return the attributes in ``data[start:end]`` by type, with the nesting and byte-order bits cleared."""
    found: dict[int, bytes] = {}
    end = end or len(data)
    while start + 4 <= end:
        size, kind = ATTRIBUTE.unpack_from(data, start)
        if size < 4 or start + size > end:
            break
        found[kind & TYPE_MASK] = bytes(data[start + 4 : start + size])
        start += (size + 3) & ~3
    return found


def nested_attributes(found: Mapping[int, bytes], kind: int) -> dict[int, bytes]:
    """Return the attributes that are nested in the attribute ``kind``, or {} if that attribute is missing."""
    return parse_attributes(found[kind]) if kind in found else {}


def attribute_values(data: bytes) -> Iterator[bytes]:
    """Yield the value of every attribute in ``data``, even if several attributes have the same type."""
    start = 0
    while start + 4 <= len(data) and (size := ATTRIBUTE.unpack_from(data, start)[0]) >= 4:
        yield data[start + 4 : start + size]
        start += (size + 3) & ~3


def parse_uint(value: bytes | None) -> int:
    """Parse an unsigned attribute in host byte order; a missing one is 0."""
    return int.from_bytes(value, sys.byteorder) if value else 0


def parse_string(value: bytes | None) -> str:
    """Parse a NUL-terminated string; a missing one is ""."""
    return value.partition(b"\0")[0].decode(errors="replace") if value else ""


def pack_request(kind: int, flags: int, body: bytes) -> bytes:
    """Pack one request. ``Netlink`` fills in the sequence number."""
    return HEADER.pack(HEADER_BYTES + len(body), kind, REQUEST | flags, 0, 0) + body


def split_messages(chunk: bytes) -> Iterator[tuple[int, int, int, int]]:
    """Yield (type, flags, start, end) for each message in a buffer. The range includes the header."""
    offset = 0
    size = len(chunk)
    while offset + HEADER_BYTES <= size:
        length, kind, flags, _, _ = HEADER.unpack_from(chunk, offset)
        if length < HEADER_BYTES:
            break
        yield kind, flags, offset, offset + length
        offset += (length + 3) & ~3


def payloads_of_type(chunks: Iterable[bytes], kind: int) -> Iterator[bytes]:
    """Yield each message of type ``kind`` in the buffers, without its netlink header."""
    for chunk in chunks:
        for found, _, start, end in split_messages(chunk):
            if found == kind:
                yield chunk[start + HEADER_BYTES : end]


def parse(chunks: Iterable[bytes], kind: int, head: struct.Struct) -> Iterator[Parsed]:
    """Parse each message of type ``kind`` in the buffers. ``head`` is the layout of its fixed header."""
    return (
        (head.unpack_from(body), parse_attributes(body, head.size)) for body in payloads_of_type(chunks, kind)
    )


def uniform_message_length(chunk: bytes) -> int:
    """Return the message length if all messages in a buffer have equal length, type and flags, else 0."""
    length: int = HEADER.unpack_from(chunk)[0] if len(chunk) >= HEADER_BYTES else 0
    if length < HEADER_BYTES or length % 4 or len(chunk) % length:
        return 0
    count = len(chunk) // length
    return length if all(chunk[at::length].count(chunk[at]) == count for at in range(8)) else 0
