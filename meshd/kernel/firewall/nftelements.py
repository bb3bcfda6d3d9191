"""Packs and parses the elements of nf_tables sets and maps.

A batch is one transaction, which increments the ruleset's generation. Layouts: linux/netfilter/nf_tables.h,
linux/netfilter/nfnetlink.h.
"""

import itertools
import struct
from collections.abc import Iterator, Mapping

from meshd.kernel.netlink import frames
from meshd.plan.elements import PREFIX, SETS, Element, SetSpec, Usage

NFT_ELEMENTS_A_MESSAGE = 500
_LIST_BYTES = 65_000  # limit for one message's elements: they form one attribute, whose length has 16 bits
_ELEMENT_BYTES = 96  # the most that an element needs besides its key: attribute headers, and 64 bytes of data

SUBSYSTEM = 10  # NFNL_SUBSYS_NFTABLES
NFNL_MSG_BATCH_BEGIN, NFNL_MSG_BATCH_END = 0x10, 0x11
NFNL_BATCH_GENID = 1
NFT_MSG_NEWSETELEM, NFT_MSG_GETSETELEM, NFT_MSG_DELSETELEM = 12, 13, 14
NFTA_SET_ELEM_LIST_TABLE, NFTA_SET_ELEM_LIST_SET, NFTA_SET_ELEM_LIST_ELEMENTS = 1, 2, 3
NFTA_LIST_ELEM = 1
NFTA_SET_ELEM_KEY, NFTA_SET_ELEM_DATA, NFTA_SET_ELEM_EXPIRATION = 1, 2, 5
NFTA_SET_ELEM_EXPR, NFTA_SET_ELEM_KEY_END = 7, 10
NFTA_EXPR_DATA, NFTA_COUNTER_PACKETS = 2, 2
NFTA_DATA_VALUE = 1
FAMILIES = {"inet": 1, "ip": 2, "arp": 3, "netdev": 5, "bridge": 7, "ip6": 10}

_NFGENMSG = struct.Struct("=BBH")  # family, version, resource id
_GENERATION = struct.Struct(">I")
BODY_BYTES = frames.HEADER_BYTES + _NFGENMSG.size


def head(family: int = 0, resource: int = 0) -> bytes:
    """Pack the nfgenmsg header, which follows the netlink header in every nfnetlink message."""
    return _NFGENMSG.pack(family, 0, resource)


def begin(generation: int | None = None) -> bytes:
    """Pack the message that opens a batch.

    If ``generation`` is given and the ruleset has another, the kernel refuses the batch with ERESTART.
    """
    meant = b"" if generation is None else frames.attribute(NFNL_BATCH_GENID, _GENERATION.pack(generation))
    return frames.request(
        NFNL_MSG_BATCH_BEGIN, 0, head(0, struct.unpack("=H", struct.pack(">H", SUBSYSTEM))[0]) + meant
    )


def end() -> bytes:
    """Pack the message that closes and commits a batch."""
    return frames.request(
        NFNL_MSG_BATCH_END, 0, head(0, struct.unpack("=H", struct.pack(">H", SUBSYSTEM))[0])
    )


def put(table: str, elements: Mapping[Element, bytes], sets: Mapping[str, SetSpec] = SETS) -> list[bytes]:
    """Pack the messages that add elements, with their data where the set is a map."""
    return _messages(NFT_MSG_NEWSETELEM, frames.CREATE, table, elements, sets)


def delete(table: str, elements: Mapping[Element, bytes], sets: Mapping[str, SetSpec] = SETS) -> list[bytes]:
    """Pack the messages that delete elements."""
    return _messages(NFT_MSG_DELSETELEM, 0, table, elements, sets)


def dump_request(family: str, table: str, name: str) -> bytes:
    """Pack the dump request for the set that the kernel knows as ``name``."""
    return frames.request(
        SUBSYSTEM << 8 | NFT_MSG_GETSETELEM, 0, head(FAMILIES[family]) + _where(table, name)
    )


def parse(name: str, chunk: bytes) -> Iterator[tuple[Element, bytes]]:
    """Yield (element, data) pairs from one buffer of a set's dump."""
    for element, fields in _parse(name, chunk):
        yield element, _value(fields.get(NFTA_SET_ELEM_DATA, b""))


def parse_usage(name: str, chunk: bytes) -> Iterator[tuple[Element, Usage]]:
    """Yield each element in one buffer of a set's dump, with its counter and remaining lifetime."""
    for element, fields in _parse(name, chunk):
        counter = _value(fields.get(NFTA_SET_ELEM_EXPR, b""), NFTA_EXPR_DATA)
        packets = int.from_bytes(_value(counter, NFTA_COUNTER_PACKETS), "big")
        yield element, Usage(packets, int.from_bytes(fields.get(NFTA_SET_ELEM_EXPIRATION, b""), "big") / 1000)


def _parse(name: str, chunk: bytes) -> Iterator[tuple[Element, dict[int, bytes]]]:
    for kind, _, start, stop in frames.split(chunk):
        if kind != SUBSYSTEM << 8 | NFT_MSG_NEWSETELEM:
            continue
        listed = frames.attributes(chunk, start + BODY_BYTES, stop).get(NFTA_SET_ELEM_LIST_ELEMENTS, b"")
        for one in _list(listed):
            fields = frames.attributes(one, 0, len(one))
            key = _value(fields.get(NFTA_SET_ELEM_KEY, b""))
            if NFTA_SET_ELEM_KEY_END in fields:
                key += _value(fields[NFTA_SET_ELEM_KEY_END])
            yield Element(name, key), fields


def _messages(
    kind: int, flags: int, table: str, elements: Mapping[Element, bytes], sets: Mapping[str, SetSpec]
) -> list[bytes]:
    messages = []
    for name, group in itertools.groupby(sorted(elements), lambda element: element.set):
        spec = sets[name]
        for some in _chunks(list(group)):
            packed = b"".join(_element(element.key, elements[element], spec.interval) for element in some)
            body = _where(table, PREFIX + name) + frames.nested(NFTA_SET_ELEM_LIST_ELEMENTS, packed)
            messages.append(frames.request(SUBSYSTEM << 8 | kind, flags, head(FAMILIES[spec.family]) + body))
    return messages


def _chunks(elements: list[Element]) -> Iterator[list[Element]]:
    count = min(NFT_ELEMENTS_A_MESSAGE, _LIST_BYTES // (len(elements[0].key) + _ELEMENT_BYTES))
    for start in range(0, len(elements), count):
        yield elements[start : start + count]


def _where(table: str, name: str) -> bytes:
    return frames.attribute(NFTA_SET_ELEM_LIST_TABLE, table.encode() + b"\0") + frames.attribute(
        NFTA_SET_ELEM_LIST_SET, name.encode() + b"\0"
    )


def _element(key: bytes, data: bytes, interval: bool) -> bytes:
    first = len(key) // 2 if interval else len(key)
    packed = frames.nested(NFTA_SET_ELEM_KEY, frames.attribute(NFTA_DATA_VALUE, key[:first]))
    if interval:
        packed += frames.nested(NFTA_SET_ELEM_KEY_END, frames.attribute(NFTA_DATA_VALUE, key[first:]))
    if data:
        packed += frames.nested(NFTA_SET_ELEM_DATA, frames.attribute(NFTA_DATA_VALUE, data))
    return frames.nested(NFTA_LIST_ELEM, packed)


def _list(data: bytes) -> Iterator[bytes]:
    """Yield the values of attributes that share a type. ``frames.attributes`` would keep only the last."""
    offset = 0
    while offset + 4 <= len(data):
        size, _ = frames.ATTRIBUTE.unpack_from(data, offset)
        if size < 4:
            return
        yield data[offset + 4 : offset + size]
        offset += (size + 3) & ~3


def _value(nested: bytes, kind: int = NFTA_DATA_VALUE) -> bytes:
    return frames.attributes(nested, 0, len(nested)).get(kind, b"")
