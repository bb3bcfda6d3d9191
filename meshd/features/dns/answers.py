"""Reads the addresses and aliases out of a DNS reply. No I/O."""

import struct
from typing import NamedTuple

from meshd.features.dns import message

CNAME = 5
ALIASES_MAX = 16  # the longest chain of CNAME records that is followed

_HEADER = struct.Struct(">2xHHH4x")  # flags, number of questions, number of answers
_RECORD = struct.Struct(">HHIH")  # type, class, TTL, length of the data
_ADDRESS_BYTES = {message.A: 4, message.AAAA: 16}
_POINTER = 0xC0
_TTL_MAX = 2**31 - 1  # a higher value counts as 0 (RFC 2181, section 8)


class ResolvedName(NamedTuple):
    """What a reply says about the name that was asked for."""

    name: str  # in lower case, without the final dot
    aliases: dict[str, int]  # the targets of its chain of CNAME records, with their TTLs
    addresses: dict[bytes, int]  # the addresses at the end of that chain, with their TTLs


def read(reply: bytes) -> ResolvedName | None:
    """Parse a successful reply to a standard query. Return None for any other message.

    Records that the name does not lead to are ignored, and so are the authority and additional sections.
    """
    targets: dict[str, tuple[str, int]] = {}
    addresses: dict[str, dict[bytes, int]] = {}
    try:
        flags, questions, count = _HEADER.unpack_from(reply)
        if flags & (message.RESPONSE | message.OPCODE | message.RCODE) != message.RESPONSE or questions != 1:
            return None
        name, at = _parse_name(reply, _HEADER.size)
        at += 4
        for _ in range(count):
            owner, at = _parse_name(reply, at)
            kind, class_, ttl, length = _RECORD.unpack_from(reply, at)
            start = at + _RECORD.size
            at = at + _RECORD.size + length
            ttl = ttl if ttl <= _TTL_MAX else 0
            if at > len(reply):
                return None
            if class_ == message.IN and kind == CNAME:
                targets[owner] = _parse_name(reply, start)[0], ttl
            elif class_ == message.IN and _ADDRESS_BYTES.get(kind) == length:
                addresses.setdefault(owner, {})[reply[start:at]] = ttl
    except (IndexError, ValueError, struct.error):
        return None
    last = name
    aliases = dict[str, int]()
    while last in targets and len(aliases) < ALIASES_MAX:
        last, ttl = targets.pop(last)
        aliases[last] = ttl
    return ResolvedName(name, aliases, addresses.get(last, {}))


def read_outcome(reply: bytes) -> tuple[str, int, bool] | None:
    """Return the name and type of an A or AAAA reply, and whether it resolved. A missing AAAA gives None."""
    try:
        flags, _, count = _HEADER.unpack_from(reply)
        name, at = _parse_name(reply, _HEADER.size)
    except (IndexError, ValueError, struct.error):
        return None
    kind = int.from_bytes(reply[at : at + 2])
    code = flags & message.RCODE
    resolved = code == message.NOERROR and bool(count or flags & message.TRUNCATED)
    telling = kind == message.A or (kind == message.AAAA and (resolved or code == message.NXDOMAIN))
    return (name, kind, resolved) if name and telling else None


def _parse_name(packet: bytes, at: int) -> tuple[str, int]:
    """Return the name at an offset, and the offset behind it. Raises IndexError, ValueError."""
    labels = []
    end = 0
    size = 0
    while length := packet[at]:
        if length >= _POINTER:
            end = end or at + 2
            at = (length - _POINTER) << 8 | packet[at + 1]
            size += 1  # so that a loop of pointers ends too
        elif length <= message.LABEL_MAX:
            # A dot within a label must not pass for the boundary between two labels.
            labels.append(packet[at + 1 : at + 1 + length].replace(b".", b"\\046"))
            at = at + 1 + length
            size = size + 1 + length
        else:
            raise ValueError("unknown type of label")
        if size > message.NAME_MAX + ALIASES_MAX:
            raise ValueError("the name is too long")
    return b".".join(labels).lower().decode("latin-1"), end or at + 1
