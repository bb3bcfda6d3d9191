"""Reads other programs' rules as the kernel's expressions, for rulewalk.py. All calls block.

kube-proxy's tables can hold 100,000 rules, too many for nft's JSON, so nftables chains are read on demand.
Layouts: linux/netfilter/nf_tables.h.
"""

import errno
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

from meshd.core.plan import names
from meshd.system.kernel.firewall import extensions, legacy, nftelements
from meshd.system.kernel.firewall.foreign import NFT_MSG_GETRULE, NFTA_RULE_EXPRESSIONS, NFTA_RULE_TABLE
from meshd.system.kernel.netlink import frames, netlink

NFT_MSG_GETCHAIN = 4
NFTA_CHAIN_TABLE, NFTA_CHAIN_NAME, NFTA_CHAIN_HOOK, NFTA_CHAIN_TYPE, NFTA_HOOK_HOOKNUM = 1, 3, 4, 7, 1
NFTA_RULE_CHAIN, NFTA_RULE_USERDATA = 2, 7
NFTA_SET_ELEM_FLAGS, NFTA_SET_ELEM_USERDATA = 3, 6
NFTA_DATA_VERDICT, NFTA_VERDICT_CODE, NFTA_VERDICT_CHAIN = 2, 1, 2
NF_INET_PRE_ROUTING, NFT_SET_ELEM_INTERVAL_END = 0, 1
DROP, ACCEPT, CONTINUE, JUMP, GOTO, RETURN = 0, 1, -1, -3, -4, -5

# The attributes of each expression that rulewalk.py evaluates, in the order of their numbers.
FIELDS = {
    "bitwise": "sreg dreg len mask xor op",
    "cmp": "sreg op data",
    "fib": "dreg result flags",
    "immediate": "dreg data",
    "lookup": "set sreg dreg id flags",
    "match": "name revision info",
    "meta": "dreg key sreg",
    "nat": "type family address last_address port last_port",
    "payload": "dreg base offset len",
    "target": "name revision info",
}


class Verdict(NamedTuple):
    """A rule's verdict, with the chain of a JUMP or GOTO."""

    code: int
    chain: str = ""


class Expression(NamedTuple):
    """An nftables expression. An iptables extension has the name "xt_NAME", and the one field "info"."""

    name: str
    fields: dict[str, bytes]

    def number(self, field: str) -> int:
        """Return a numeric field, or 0 if it is absent."""
        return int.from_bytes(self.fields.get(field, b""))

    def value(self, field: str) -> bytes:
        """Return the bytes of a constant."""
        return frames.parse_attributes(self.fields.get(field, b"")).get(nftelements.NFTA_DATA_VALUE, b"")


class SetElement(NamedTuple):
    """An element of a set or map."""

    key: bytes
    data: bytes | Verdict
    ends_interval: bool
    uncertain: bool  # it expires, or is a range of concatenated values
    comment: str


Rule = Sequence[Expression | Verdict]


class Table(Protocol):
    """A table of rules. Methods raise KernelError."""

    def rules(self, chain: str) -> Sequence[Rule]:
        """Return a chain's rules, or none if it does not exist."""

    def members(self, name: str) -> Sequence[SetElement]:
        """Return a set's elements."""


class NftTable:
    """An nftables table, which may have been written by iptables-nft."""

    def __init__(self, link: netlink.Netlink, family: str, name: str) -> None:
        self._link = link
        self._family = family
        self._name = name

    def rules(self, chain: str) -> Sequence[Rule]:
        """Return a chain's rules, or none if it does not exist."""
        where = frames.pack_string(NFTA_RULE_TABLE, self._name) + frames.pack_string(NFTA_RULE_CHAIN, chain)
        return [
            [
                Expression("xt_comment", {"info": _parse_comment(attrs.get(NFTA_RULE_USERDATA, b""))}),
                *map(_parse_expression, frames.attribute_values(attrs.get(NFTA_RULE_EXPRESSIONS, b""))),
            ]
            for attrs in _dump(self._link, NFT_MSG_GETRULE, self._family, where)
        ]

    def members(self, name: str) -> Sequence[SetElement]:
        """Return a set's elements."""
        where = frames.pack_string(nftelements.NFTA_SET_ELEM_LIST_TABLE, self._name)
        where += frames.pack_string(nftelements.NFTA_SET_ELEM_LIST_SET, name)
        return [
            _parse_set_element(frames.parse_attributes(each))
            for attrs in _dump(self._link, nftelements.NFT_MSG_GETSETELEM, self._family, where)
            for each in frames.attribute_values(attrs.get(nftelements.NFTA_SET_ELEM_LIST_ELEMENTS, b""))
        ]


class LegacyTable:
    """A table of iptables-legacy. The fixed part of each rule becomes the expression "xt_entry"."""

    def __init__(self, family: str, name: str) -> None:
        self._family = legacy.FAMILIES[family == "ip6"]
        self._chains: dict[str, list[tuple[legacy.Rule, bytes]]] = {}
        self._chain_at: dict[int, str] = {}
        for its_family, (_, _, chain, _), rule, packed in legacy.read_rules(name):
            if its_family is self._family:
                if chain not in self._chains:
                    self._chain_at[rule.next - len(packed)] = chain
                self._chains.setdefault(chain, []).append((rule, packed))

    def rules(self, chain: str) -> Sequence[Rule]:
        """Return a chain's rules, or none if it does not exist."""
        return [[*self._rule_expressions(*each)] for each in self._chains.get(chain, ())]

    def members(self, name: str) -> Sequence[SetElement]:
        """Return nothing, because these tables have no sets."""
        return ()

    def _rule_expressions(self, rule: legacy.Rule, packed: bytes) -> Iterator[Expression | Verdict]:
        family = self._family
        protocol_at = family.addresses + 4 * legacy.INTERFACE_BYTES
        fields = {"addresses": packed[: family.addresses], "interfaces": rule.into + rule.out}
        fields |= {"protocol": packed[protocol_at:][:2], "inverted": packed[family.flags + 1 :][:1]}
        yield Expression("xt_entry", fields)
        for name, info in legacy.parse_extensions(packed, family.size, len(packed)):
            if name:
                yield Expression(f"xt_{name}", {"info": info})
            elif rule.verdict < 0:
                yield Verdict({legacy.DROP: DROP, legacy.RETURN: RETURN}.get(rule.verdict, ACCEPT))
            elif rule.verdict in self._chain_at:
                yield Verdict(JUMP, self._chain_at[rule.verdict])


def dnat_chains(link: netlink.Netlink, family: str) -> Iterator[tuple[Table, str]]:
    """Yield the other programs' chains that translate the arriving packets of the family "ip" or "ip6"."""
    for each in (family, "inet"):
        for attrs in _dump(link, NFT_MSG_GETCHAIN, each):
            if frames.parse_string(attrs.get(NFTA_CHAIN_TYPE)) != "nat":
                continue
            table = frames.parse_string(attrs[NFTA_CHAIN_TABLE])
            hook = frames.nested_attributes(attrs, NFTA_CHAIN_HOOK)
            if int.from_bytes(hook[NFTA_HOOK_HOOKNUM]) == NF_INET_PRE_ROUTING and not names.is_our_table(
                table
            ):
                yield NftTable(link, each, table), frames.parse_string(attrs[NFTA_CHAIN_NAME])
    yield LegacyTable(family, "nat"), "PREROUTING"


def _dump(link: netlink.Netlink, get: int, family: str, body: bytes = b"") -> Iterator[dict[int, bytes]]:
    chunks = netlink.dump_or_empty(link, nftelements.pack_request(get, family, body), (errno.ENOENT,))
    new = nftelements.SUBSYSTEM << 8 | get - 1  # each NEW message has the number before its GET
    return (attrs for _, attrs in frames.parse(chunks, new, nftelements.NFGENMSG))


def _parse_expression(packed: bytes) -> Expression | Verdict:
    name, attrs = extensions.parse_expression(packed)
    fields = {key: attrs[at] for at, key in enumerate(FIELDS.get(name, "").split(), 1) if at in attrs}
    if name == "immediate" and isinstance(data := _parse_value_or_verdict(fields["data"]), Verdict):
        return data
    return Expression(f"xt_{frames.parse_string(fields['name'])}" if "info" in fields else name, fields)


def _parse_set_element(attrs: dict[int, bytes]) -> SetElement:
    return SetElement(
        frames.nested_attributes(attrs, nftelements.NFTA_SET_ELEM_KEY).get(nftelements.NFTA_DATA_VALUE, b""),
        _parse_value_or_verdict(attrs.get(nftelements.NFTA_SET_ELEM_DATA, b"")),
        bool(int.from_bytes(attrs.get(NFTA_SET_ELEM_FLAGS, b"")) & NFT_SET_ELEM_INTERVAL_END),
        nftelements.NFTA_SET_ELEM_EXPIRATION in attrs or nftelements.NFTA_SET_ELEM_KEY_END in attrs,
        frames.parse_string(_parse_comment(attrs.get(NFTA_SET_ELEM_USERDATA, b""))),
    )


def _parse_value_or_verdict(packed: bytes) -> bytes | Verdict:
    attrs = frames.parse_attributes(packed)
    if verdict := frames.nested_attributes(attrs, NFTA_DATA_VERDICT):
        code = int.from_bytes(verdict[NFTA_VERDICT_CODE], signed=True)
        return Verdict(code, frames.parse_string(verdict.get(NFTA_VERDICT_CHAIN)))
    return attrs.get(nftelements.NFTA_DATA_VALUE, b"")


def _parse_comment(userdata: bytes) -> bytes:
    """Return the comment in nft's user data, where it follows the type 0 and a length."""
    return userdata[2:] if userdata[:1] == b"\0" else b""
