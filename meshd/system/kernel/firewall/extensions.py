"""Reads the settings of iptables extensions, of which nft's JSON listing shows only the name, and writes one.

Layouts: linux/netfilter/nf_tables_compat.h, xt_addrtype.h, xt_comment.h, xt_conntrack.h (revisions 2 and 3),
xt_multiport.h (revision 1), xt_rpfilter.h.
"""

import struct
from typing import Any

from meshd.core.plan.host import accept_rules, verdicts
from meshd.system.kernel.netlink import frames

NFTA_EXPR_NAME, NFTA_EXPR_DATA = 1, 2
NFTA_MATCH_NAME, NFTA_MATCH_REV, NFTA_MATCH_INFO = 1, 2, 3
XT_CONNTRACK_STATE, XT_CONNTRACK_DIRECTION, XT_CONNTRACK_STATE_ALIAS = 1, 1 << 12, 1 << 13
XT_ADDRTYPE_LOCAL, XT_ADDRTYPE_INVERT_DEST = 4, 2
XT_RPFILTER_LOOSE, XT_RPFILTER_VALID_MARK, XT_RPFILTER_ACCEPT_LOCAL, XT_RPFILTER_INVERT = 1, 2, 4, 8
XT_MULTIPORT_DESTINATION = 1
STATES = {"invalid": 1, "established": 2, "related": 4, "new": 8, "untracked": 256}

_CONNTRACK = struct.Struct("=146xHHH")  # match_flags, invert_flags, state_mask
_MULTIPORT = struct.Struct("=BB15H15s?")  # flags, count, ports, whether each port starts a range, invert
_READ = ("addrtype", "comment", "conntrack", "multiport", "rpfilter")
_CTDIR_REPLY = _CONNTRACK.pack(XT_CONNTRACK_DIRECTION, XT_CONNTRACK_DIRECTION, 0).ljust(168, b"\0")
_NOT_LOCAL = {"op": "!=", "left": {"fib": {"result": "type", "flags": ["daddr"]}}, "right": "local"}
_FIXED_FORMS = {
    ("conntrack", _CTDIR_REPLY): accept_rules.REPLIES,
    ("addrtype", struct.pack("=HHI", 0, XT_ADDRTYPE_LOCAL, XT_ADDRTYPE_INVERT_DEST)): {"match": _NOT_LOCAL},
}
"""nft's form of ``--ctdir REPLY``, and of ``! --dst-type LOCAL``, which wg-quick's kill switch has."""


def has_readable_extensions(rule: dict[str, Any]) -> bool:
    """Return whether ``rewrite_as_nft`` has anything to read in a rule."""
    return any(verdicts.iptables_extension_name(part, "match") in _READ for part in rule["expr"])


def rewrite_as_nft(rule: dict[str, Any], expressions: bytes) -> None:
    """Rewrite a listed rule's comment, ``--ctstate``, ``--dports`` and ``-m rpfilter`` in nft's own form.

    ``expressions`` is the rule's NFTA_RULE_EXPRESSIONS. meshd's own comments become extensions too, when its
    rules go through iptables-save and iptables-restore.
    """
    settings = {
        frames.parse_string(data.get(NFTA_MATCH_NAME)): data.get(NFTA_MATCH_INFO, b"")
        for name, data in map(parse_expression, frames.attribute_values(expressions))
        if name == "match"
    }
    if "comment" in settings:
        rule["comment"] = frames.parse_string(settings["comment"])
    for index, part in enumerate(rule["expr"]):
        name = verdicts.iptables_extension_name(part, "match")
        if name == "rpfilter" and settings.get("rpfilter"):
            rule["expr"][index] = _translate_rpfilter(settings["rpfilter"][0]) or part
        elif name and rule["expr"].count(part) == 1:
            rule["expr"][index] = _FIXED_FORMS.get((name, settings.get(name, b"")), part)
    places = [
        i
        for i, part in enumerate(rule["expr"])
        if verdicts.iptables_extension_name(part, "match") == "multiport"
    ]
    if len(places) == 1 and (ports := _parse_multiport_dports(settings.get("multiport", b""))):
        rule["expr"][places[0]] = ports
    places = [
        i
        for i, part in enumerate(rule["expr"])
        if verdicts.iptables_extension_name(part, "match") == "conntrack"
    ]
    if len(places) == 1 and (states := parse_conntrack_states(settings.get("conntrack", b""))) is not None:
        rule["expr"][places[0]] = {"match": {"op": "in", "left": {"ct": {"key": "state"}}, "right": states}}


def pack_accept_replies(device_prefix: str) -> bytes:
    """Pack the expressions of ``-i PREFIX+ -m conntrack --ctdir REPLY -j ACCEPT``, which nft cannot write."""

    def number(kind: int, value: int) -> bytes:
        return frames.pack_attribute(kind, value.to_bytes(4))

    expressions = {
        "meta": number(1, 1) + number(2, 6),  # load NFT_META_IIFNAME into register 1
        "cmp": number(1, 1)  # register 1 equals the prefix
        + number(2, 0)
        + frames.pack_nested(3, frames.pack_attribute(1, device_prefix.encode())),
        "match": frames.pack_string(NFTA_MATCH_NAME, "conntrack")
        + number(NFTA_MATCH_REV, 3)
        + frames.pack_attribute(NFTA_MATCH_INFO, _CTDIR_REPLY),
        "counter": b"",
        "immediate": number(1, 0) + frames.pack_nested(2, frames.pack_nested(2, number(1, 1))),  # NF_ACCEPT
    }
    return b"".join(
        frames.pack_nested(
            1, frames.pack_string(NFTA_EXPR_NAME, name) + frames.pack_nested(NFTA_EXPR_DATA, data)
        )
        for name, data in expressions.items()
    )


def parse_conntrack_states(info: bytes) -> list[str] | None:
    """Return the states that ``-m conntrack`` matches, or None if it also tests something else."""
    if len(info) < _CONNTRACK.size:
        return None
    tested, inverted, mask = _CONNTRACK.unpack_from(info)
    if tested & ~XT_CONNTRACK_STATE_ALIAS != XT_CONNTRACK_STATE or mask & ~sum(STATES.values()):
        return None
    return [name for name, bit in STATES.items() if bool(mask & bit) != bool(inverted & XT_CONNTRACK_STATE)]


def parse_multiport_ranges(info: bytes) -> tuple[list[tuple[int, int]], bool] | None:
    """Return the port ranges of ``--dports`` and whether it is inverted, or None for another option."""
    if len(info) < _MULTIPORT.size or info[0] != XT_MULTIPORT_DESTINATION:
        return None
    _, count, *ports, starts_range, inverted = _MULTIPORT.unpack_from(info)
    ends = [ports[index + bool(starts_range[index])] for index in range(count)]
    return [*zip(ports, ends, strict=False)], inverted


def _parse_multiport_dports(info: bytes) -> verdicts.Part | None:
    if (parsed := parse_multiport_ranges(info)) is None:
        return None
    ranges, inverted = parsed
    wanted = [first if first == last else {"range": [first, last]} for first, last in ranges]
    port = {"payload": {"protocol": "th", "field": "dport"}}
    return {"match": {"op": "!=" if inverted else "==", "left": port, "right": {"set": wanted}}}


def _translate_rpfilter(flags: int) -> verdicts.Part | None:
    if flags & XT_RPFILTER_LOOSE and flags & XT_RPFILTER_ACCEPT_LOCAL:
        return None  # nft has no such check
    keys = {"saddr": True, "mark": flags & XT_RPFILTER_VALID_MARK, "iif": not flags & XT_RPFILTER_LOOSE}
    lookup = {"fib": {"result": "oif", "flags": [key for key, used in keys.items() if used]}}
    return {"match": {"op": "==", "left": lookup, "right": not flags & XT_RPFILTER_INVERT}}


def parse_expression(packed: bytes) -> tuple[str, dict[int, bytes]]:
    """Return the name and the attributes of one expression of an nftables rule."""
    outer = frames.parse_attributes(packed)
    return frames.parse_string(outer.get(NFTA_EXPR_NAME)), frames.nested_attributes(outer, NFTA_EXPR_DATA)
