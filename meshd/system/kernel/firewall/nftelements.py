"""Packs and parses the elements of nf_tables sets and maps.

A batch is one transaction, which increments the ruleset's generation. Layouts: linux/netfilter/nf_tables.h,
linux/netfilter/nfnetlink.h.
"""

import itertools
import struct
from collections.abc import Iterable, Iterator, Mapping

from meshd.core.plan.elements import PREFIX, SETS, DynamicElementStats, SetElementKey, SetSpec
from meshd.core.plan.rulesets import ExpiringElement, LearnedKeys
from meshd.system.kernel.netlink import frames

NFT_ELEMENTS_A_MESSAGE = 500
_LIST_BYTES = 65_000  # the most bytes of set elements per message, because an attribute's length has 16 bits
# The most bytes that a set element needs in addition to its key: attribute headers, and up to 64 bytes of map
# data.
_ELEMENT_BYTES = 96

SUBSYSTEM = 10  # NFNL_SUBSYS_NFTABLES
NFNL_MSG_BATCH_BEGIN, NFNL_MSG_BATCH_END = 0x10, 0x11
NFNL_BATCH_GENID = 1
NFT_MSG_NEWSETELEM, NFT_MSG_GETSETELEM, NFT_MSG_DELSETELEM = 12, 13, 14
NFTA_SET_ELEM_LIST_TABLE, NFTA_SET_ELEM_LIST_SET, NFTA_SET_ELEM_LIST_ELEMENTS = 1, 2, 3
NFTA_LIST_ELEM = 1
NFTA_SET_ELEM_KEY, NFTA_SET_ELEM_DATA, NFTA_SET_ELEM_EXPIRATION = 1, 2, 5
NFTA_SET_ELEM_FLAGS, NFTA_SET_ELEM_EXPR, NFTA_SET_ELEM_KEY_END = 3, 7, 10
NFT_SET_ELEM_INTERVAL_END = (1).to_bytes(4, "big")
NFTA_EXPR_DATA, NFTA_COUNTER_PACKETS = 2, 2
NFTA_DATA_VALUE = 1
FAMILIES = {"inet": 1, "ip": 2, "arp": 3, "netdev": 5, "bridge": 7, "ip6": 10}
FAMILY_NAMES = {number: name for name, number in FAMILIES.items()}

NFGENMSG = struct.Struct(">BxH")  # starts every nfnetlink message: family, version, resource id
BODY_BYTES = frames.HEADER_BYTES + NFGENMSG.size
END = frames.pack_request(NFNL_MSG_BATCH_END, 0, NFGENMSG.pack(0, SUBSYSTEM))  # closes and commits a batch
_EXPIRATION_HEADER = frames.ATTRIBUTE.pack(12, NFTA_SET_ELEM_EXPIRATION)


def pack_request(kind: int, family: str = "", body: bytes = b"", flags: int = 0) -> bytes:
    """Pack an nf_tables request for one nftables family, or for all families if ``family`` is ""."""
    return frames.pack_request(SUBSYSTEM << 8 | kind, flags, NFGENMSG.pack(FAMILIES.get(family, 0), 0) + body)


def batch_begin_message(generation: int | None = None) -> bytes:
    """Pack the message that opens a batch.

    ``generation`` is a value of the kernel's counter of nftables transactions. If it is given and the counter
    has moved on, the batch fails with ERESTART.
    """
    meant = (
        b"" if generation is None else frames.pack_attribute(NFNL_BATCH_GENID, generation.to_bytes(4, "big"))
    )
    return frames.pack_request(NFNL_MSG_BATCH_BEGIN, 0, NFGENMSG.pack(0, SUBSYSTEM) + meant)


def pack_add(
    table: str, elements: Mapping[SetElementKey, bytes], sets: Mapping[str, SetSpec] = SETS
) -> list[bytes]:
    """Pack the messages that add elements to nftables sets, or keys and their values to nftables maps."""
    return _pack_element_messages(NFT_MSG_NEWSETELEM, frames.CREATE, table, elements, sets)


def pack_add_expiring(
    table: str, elements: Mapping[SetElementKey, ExpiringElement], sets: Mapping[str, SetSpec]
) -> list[bytes]:
    """Pack the messages that add elements with a remaining lifetime to sets or maps that have a timeout."""
    left_ms = {of: round(each.left_s * 1000) for of, each in elements.items()}
    data = {of: each.data for of, each in elements.items()}
    return _pack_element_messages(NFT_MSG_NEWSETELEM, frames.CREATE, table, data, sets, left_ms)


def pack_add_learned(table: str, learned: LearnedKeys, spec: SetSpec) -> Iterator[bytes]:
    """Pack the messages that add keys of several fields to a set with a timeout. Made for large sets."""
    for start in range(0, len(learned.keys), NFT_ELEMENTS_A_MESSAGE):
        keys = learned.keys[start : start + NFT_ELEMENTS_A_MESSAGE]
        headers = _pack_element(keys[0][0], b"", interval=False, left_ms=1)[:12]
        packed = b"".join(
            headers + key + _EXPIRATION_HEADER + int(1000 * min(left_s, spec.timeout_s)).to_bytes(8)
            for key, left_s in keys
        )
        body = _pack_table_and_set(table, PREFIX + learned.set)
        body += frames.pack_nested(NFTA_SET_ELEM_LIST_ELEMENTS, packed)
        yield pack_request(NFT_MSG_NEWSETELEM, spec.family, body, frames.CREATE)


def pack_delete(
    table: str, elements: Mapping[SetElementKey, bytes], sets: Mapping[str, SetSpec] = SETS
) -> list[bytes]:
    """Pack the messages that delete elements from nftables sets and maps."""
    return _pack_element_messages(NFT_MSG_DELSETELEM, 0, table, elements, sets)


def pack_flush(table: str, name: str, sets: Mapping[str, SetSpec] = SETS) -> bytes:
    """Pack the message that deletes all elements of an nftables set or map."""
    return pack_request(NFT_MSG_DELSETELEM, sets[name].family, _pack_table_and_set(table, PREFIX + name))


def dump_request(family: str, table: str, name: str) -> bytes:
    """Pack the dump request for the set that the kernel knows as ``name``."""
    return pack_request(NFT_MSG_GETSETELEM, family, _pack_table_and_set(table, name))


def parse(name: str, chunk: bytes) -> Iterator[tuple[SetElementKey, bytes]]:
    """Yield (element, data) pairs from one buffer of a set's dump."""
    for element, fields in _parse_element_attributes(name, chunk):
        yield element, _nested_attribute_value(fields.get(NFTA_SET_ELEM_DATA, b""))


def parse_boundaries(name: str, chunks: Iterable[bytes]) -> Iterator[tuple[SetElementKey, bytes]]:
    """Yield (element, data) pairs from the whole dump of a set that ``stores_range_boundaries``."""
    boundaries = sorted(
        (
            of.key,
            fields.get(NFTA_SET_ELEM_FLAGS) != NFT_SET_ELEM_INTERVAL_END,
            fields.get(NFTA_SET_ELEM_DATA, b""),
        )
        for chunk in chunks
        for of, fields in _parse_element_attributes(name, chunk)
    )
    for (first, starts, data), after in itertools.zip_longest(boundaries, boundaries[1:]):
        if starts:
            end = int.from_bytes(after[0]) if after else 1 << 8 * len(first)
            yield SetElementKey(name, first + (end - 1).to_bytes(len(first))), _nested_attribute_value(data)


def parse_counters_and_expiry(name: str, chunk: bytes) -> Iterator[tuple[SetElementKey, DynamicElementStats]]:
    """Yield each element in one buffer of a set's dump, with its counter and remaining lifetime."""
    for element, fields in _parse_element_attributes(name, chunk):
        counter = _nested_attribute_value(fields.get(NFTA_SET_ELEM_EXPR, b""), NFTA_EXPR_DATA)
        packets = int.from_bytes(_nested_attribute_value(counter, NFTA_COUNTER_PACKETS), "big")
        yield element, DynamicElementStats(packets, _remaining_lifetime_s(fields))


def parse_expiring(name: str, chunk: bytes) -> Iterator[tuple[SetElementKey, ExpiringElement]]:
    """Yield each element in one buffer of a map's dump, with its data and remaining lifetime."""
    for element, fields in _parse_element_attributes(name, chunk):
        yield (
            element,
            ExpiringElement(
                _nested_attribute_value(fields.get(NFTA_SET_ELEM_DATA, b"")), _remaining_lifetime_s(fields)
            ),
        )


def parse_lifetimes(chunk: bytes) -> Iterator[tuple[bytes, float]]:
    """Yield each key in one buffer of a set's dump, with its remaining lifetime. Made for large sets."""
    for _, attrs in frames.parse([chunk], SUBSYSTEM << 8 | NFT_MSG_NEWSETELEM, NFGENMSG):
        for element in frames.attribute_values(attrs.get(NFTA_SET_ELEM_LIST_ELEMENTS, b"")):
            key = element[8 : frames.ATTRIBUTE.unpack_from(element)[0]]  # the first attribute
            if element[-12:-8] == _EXPIRATION_HEADER:  # usually the last one
                yield key, int.from_bytes(element[-8:]) / 1000
            else:
                yield key, _remaining_lifetime_s(frames.parse_attributes(element))


def _remaining_lifetime_s(fields: Mapping[int, bytes]) -> float:
    return int.from_bytes(fields.get(NFTA_SET_ELEM_EXPIRATION, b""), "big") / 1000


def _parse_element_attributes(name: str, chunk: bytes) -> Iterator[tuple[SetElementKey, dict[int, bytes]]]:
    for _, attrs in frames.parse([chunk], SUBSYSTEM << 8 | NFT_MSG_NEWSETELEM, NFGENMSG):
        for fields in map(
            frames.parse_attributes, frames.attribute_values(attrs.get(NFTA_SET_ELEM_LIST_ELEMENTS, b""))
        ):
            key = _nested_attribute_value(fields.get(NFTA_SET_ELEM_KEY, b""))
            if NFTA_SET_ELEM_KEY_END in fields:
                key += _nested_attribute_value(fields[NFTA_SET_ELEM_KEY_END])
            yield SetElementKey(name, key), fields


def _pack_element_messages(
    kind: int,
    flags: int,
    table: str,
    elements: Mapping[SetElementKey, bytes],
    sets: Mapping[str, SetSpec],
    left_ms: Mapping[SetElementKey, int] | None = None,
) -> list[bytes]:
    messages = []
    for name, group in itertools.groupby(sorted(elements), lambda element: element.set):
        spec = sets[name]
        keys = list(group)
        count = min(NFT_ELEMENTS_A_MESSAGE, _LIST_BYTES // (len(keys[0].key) + _ELEMENT_BYTES))
        for start in range(0, len(keys), count):
            packed = b"".join(
                _pack_interval_boundaries(of.key, elements[of])
                if spec.stores_range_boundaries
                else _pack_element(of.key, elements[of], spec.interval, left_ms[of] if left_ms else 0)
                for of in keys[start : start + count]
            )
            body = _pack_table_and_set(table, PREFIX + name) + frames.pack_nested(
                NFTA_SET_ELEM_LIST_ELEMENTS, packed
            )
            messages.append(pack_request(kind, spec.family, body, flags))
    return messages


def _pack_table_and_set(table: str, name: str) -> bytes:
    return frames.pack_string(NFTA_SET_ELEM_LIST_TABLE, table) + frames.pack_string(
        NFTA_SET_ELEM_LIST_SET, name
    )


def _pack_element(key: bytes, data: bytes, interval: bool, left_ms: int = 0) -> bytes:
    first = len(key) // 2 if interval else len(key)
    packed = frames.pack_nested(NFTA_SET_ELEM_KEY, frames.pack_attribute(NFTA_DATA_VALUE, key[:first]))
    if interval:
        packed += frames.pack_nested(
            NFTA_SET_ELEM_KEY_END, frames.pack_attribute(NFTA_DATA_VALUE, key[first:])
        )
    if data:
        packed += frames.pack_nested(NFTA_SET_ELEM_DATA, frames.pack_attribute(NFTA_DATA_VALUE, data))
    if left_ms:
        packed += frames.pack_attribute(NFTA_SET_ELEM_EXPIRATION, left_ms.to_bytes(8, "big"))
    return frames.pack_nested(NFTA_LIST_ELEM, packed)


def _pack_interval_boundaries(key: bytes, data: bytes) -> bytes:
    size = len(key) // 2
    start = _pack_element(key[:size], data, interval=False)
    end = int.from_bytes(key[size:]) + 1
    if end >> 8 * size:  # the range includes the highest key
        return start
    packed = frames.pack_nested(NFTA_SET_ELEM_KEY, frames.pack_attribute(NFTA_DATA_VALUE, end.to_bytes(size)))
    flags = frames.pack_attribute(NFTA_SET_ELEM_FLAGS, NFT_SET_ELEM_INTERVAL_END)
    return start + frames.pack_nested(NFTA_LIST_ELEM, packed + flags)


def _nested_attribute_value(nested: bytes, kind: int = NFTA_DATA_VALUE) -> bytes:
    return frames.parse_attributes(nested).get(kind, b"")
