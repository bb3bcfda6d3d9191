"""Finds the rules that test or set the packet mark, in nftables and iptables-legacy. All calls block.

nftables is read through netlink, because nft's listing lacks the settings of iptables extensions, and some
versions cannot list a locked table. Layouts: linux/netfilter/nf_tables.h, xt_mark.h.
"""

import errno
import struct
from collections.abc import Iterator
from typing import NamedTuple

from meshd.core.plan import names
from meshd.core.plan.host import accept_rules
from meshd.system.kernel.firewall import extensions, foreign, legacy, nftelements
from meshd.system.kernel.netlink import frames, netlink

WHOLE = 0xFFFF_FFFF

NFTA_RULE_CHAIN, NFTA_RULE_USERDATA = 2, 7
NFTA_META_DREG, NFTA_META_KEY, NFT_META_MARK = 1, 2, 3
NFTA_BITWISE_MASK = 4
NFTA_CMP_OP, NFTA_CMP_DATA, NFT_CMP_NEQ = 2, 3, 1
NFTA_RANGE_FROM_DATA, NFTA_RANGE_TO_DATA = 3, 4
NFTA_LOOKUP_SET, NFT_REG32_00 = 1, 8

_XT_MARK = struct.Struct("=II")  # value, mask
_CONSTANTS = {"immediate": 2, "bitwise": 5}  # NFTA_IMMEDIATE_DATA, NFTA_BITWISE_XOR
_NOTHING_TO_READ = {errno.EINVAL, errno.EOPNOTSUPP, errno.ENOENT}

Attributes = dict[int, bytes]


class MarkComparison(NamedTuple):
    """A test of whether the masked mark is between two values."""

    mask: int
    low: int
    high: int


class MarkAssignment(NamedTuple):
    """A change of the mark."""

    bits: int  # the bits that it sets


Use = MarkComparison | MarkAssignment


class MarkRule(NamedTuple):
    """One use of the mark in another program's rule."""

    family: str  # an nftables family, iptables-legacy or ip6tables-legacy
    table: str
    chain: str
    number: int  # the rule's handle, or its position in iptables-legacy
    use: Use
    only_bridges: bool  # the rule names meshd's bridges


def read_foreign_mark_rules() -> list[MarkRule]:
    """Return the uses of the mark in all rules that are not meshd's. Raises KernelError."""
    with netlink.connect("reading other firewalls' rules", netlink.NETLINK_NETFILTER) as link:
        return [*_nftables_mark_rules(link), *_legacy_mark_rules()]


def _legacy_mark_rules() -> Iterator[MarkRule]:
    for place, rule, name, settings in legacy.iter_matches_and_targets():
        for use in _extension_mark_uses(name, settings):
            yield MarkRule(*place, use, names.BRIDGE.encode() in (rule.into, rule.out))


def _extension_mark_uses(name: str, settings: bytes) -> Iterator[Use]:
    if name in ("mark", "MARK"):
        value, mask = _XT_MARK.unpack_from(settings)
        yield MarkComparison(mask, value, value) if name == "mark" else MarkAssignment(value)


def _nftables_mark_rules(link: netlink.Netlink) -> Iterator[MarkRule]:
    chunks = netlink.dump_or_empty(link, nftelements.pack_request(foreign.NFT_MSG_GETRULE), _NOTHING_TO_READ)
    kind = nftelements.SUBSYSTEM << 8 | foreign.NFT_MSG_NEWRULE
    for (number, _), rule in frames.parse(chunks, kind, nftelements.NFGENMSG):
        family = nftelements.FAMILY_NAMES[number]
        table = frames.parse_string(rule[foreign.NFTA_RULE_TABLE])
        packed = rule.get(foreign.NFTA_RULE_EXPRESSIONS, b"")
        comments = (rule.get(NFTA_RULE_USERDATA, b"") + packed).decode("latin-1")  # nft's, or an extension
        if names.is_our_table(table) or accept_rules.COMMENT.search(comments):
            continue
        parts = [*map(extensions.parse_expression, frames.attribute_values(packed))]
        for use in _expression_mark_uses(parts, _TableSetReader(link, family, table)):
            chain = frames.parse_string(rule[NFTA_RULE_CHAIN])
            handle = int.from_bytes(rule[foreign.NFTA_RULE_HANDLE])
            compared = [_nested_data_value(data, NFTA_CMP_DATA) for name, data in parts if name == "cmp"]
            yield MarkRule(family, table, chain, handle, use, names.BRIDGE.encode() in compared)


class _TableSetReader(NamedTuple):
    """The sets and maps of one table."""

    link: netlink.Netlink
    family: str
    table: str

    def keys_of(self, name: bytes) -> Iterator[bytes]:
        which = frames.pack_string(nftelements.NFTA_SET_ELEM_LIST_TABLE, self.table)
        which += frames.pack_attribute(nftelements.NFTA_SET_ELEM_LIST_SET, name)
        request = nftelements.pack_request(nftelements.NFT_MSG_GETSETELEM, self.family, which)
        chunks = netlink.dump_or_empty(self.link, request, _NOTHING_TO_READ)
        kind = nftelements.SUBSYSTEM << 8 | nftelements.NFT_MSG_NEWSETELEM
        for _, found in frames.parse(chunks, kind, nftelements.NFGENMSG):
            for element in frames.attribute_values(found.get(nftelements.NFTA_SET_ELEM_LIST_ELEMENTS, b"")):
                yield _nested_data_value(frames.parse_attributes(element), nftelements.NFTA_SET_ELEM_KEY)


def _expression_mark_uses(parts: list[tuple[str, Attributes]], sets: _TableSetReader) -> Iterator[Use]:
    for index, (name, data) in enumerate(parts):
        if name in ("match", "target"):  # their attributes have the same numbers
            extension = frames.parse_string(data[extensions.NFTA_MATCH_NAME])
            yield from _extension_mark_uses(extension, data.get(extensions.NFTA_MATCH_INFO, b""))
        elif name == "meta" and int.from_bytes(data[NFTA_META_KEY]) == NFT_META_MARK:
            source, settings = parts[index - 1]
            if NFTA_META_DREG in data:
                yield from _find_mark_comparisons(data[NFTA_META_DREG], parts[index + 1 :], sets)
            elif source in _CONSTANTS:
                yield MarkAssignment(frames.parse_uint(_nested_data_value(settings, _CONSTANTS[source])))


def _find_mark_comparisons(
    register: bytes, parts: list[tuple[str, Attributes]], sets: _TableSetReader
) -> Iterator[MarkComparison]:
    """Follow the mark from its load into ``register`` to its comparison. A rule that copies it has none."""
    mask = WHOLE
    is_swapped = False

    def number(value: bytes, fill: bytes = b"\0") -> int:
        value = value.ljust(4, fill)
        return int.from_bytes(value) if is_swapped else frames.parse_uint(value)

    for index, (name, data) in enumerate(parts):
        if name == "lookup":
            at = _register_offset(register)
            keys = {number(key[at : at + 4]) for key in sets.keys_of(data[NFTA_LOOKUP_SET]) if key[at:]}
            if is_swapped:  # the keys are the bounds of intervals, and 0 begins the gap before the first
                yield MarkComparison(mask, min(keys - {0}, default=1), max(keys, default=1))
            else:
                yield from (MarkComparison(mask, key, key) for key in keys)
            return
        if name in ("meta", "ct", "payload") and data.get(NFTA_META_DREG, register) != register:
            continue  # loads the next field of a concatenation
        if name == "byteorder":
            is_swapped = True
        elif name == "bitwise":
            mask &= number(_nested_data_value(data, NFTA_BITWISE_MASK), b"\xff")
        else:
            if name == "range":
                low = _nested_data_value(data, NFTA_RANGE_FROM_DATA)
                high = _nested_data_value(data, NFTA_RANGE_TO_DATA)
                yield MarkComparison(mask, number(low), number(high))
            elif name == "cmp":
                low = high = _nested_data_value(
                    data, NFTA_CMP_DATA
                )  # shorter than the mark if it is a prefix
                if int.from_bytes(data[NFTA_CMP_OP]) > NFT_CMP_NEQ:  # one bound, or a range's first
                    kind, second = parts[index + 1] if parts[index + 1 :] else ("", {})
                    high = _nested_data_value(second, NFTA_CMP_DATA) if kind == "cmp" else WHOLE.to_bytes(4)
                yield MarkComparison(mask & number(b"\xff" * len(low)), number(low), number(high))
            return


def _register_offset(register: bytes) -> int:
    """Return where a register's bytes begin in a concatenation. Registers have 16 bytes or 4."""
    number = int.from_bytes(register)
    return (number - NFT_REG32_00) * 4 if number >= NFT_REG32_00 else (number - 1) * 16


def _nested_data_value(data: Attributes, kind: int) -> bytes:
    return frames.nested_attributes(data, kind).get(nftelements.NFTA_DATA_VALUE, b"")
