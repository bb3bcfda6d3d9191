"""Reads other programs' rules as the kernel's expressions. All calls block.

`trace` evaluates them (rulewalk.py), and so does acceleration's proof (features/acceleration/proof.py).
kube-proxy's tables can hold 100,000 rules, too many for nft's JSON, so nftables chains are read on demand.
Layouts: linux/netfilter/nf_tables.h.
"""

import errno
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

from meshd.core.plan import inventory
from meshd.errors import KernelError
from meshd.system.kernel.firewall import extensions, legacy, nftelements, nftsocket
from meshd.system.kernel.firewall.foreign import (
    NFT_MSG_GETRULE,
    NFTA_RULE_EXPRESSIONS,
    NFTA_RULE_HANDLE,
    NFTA_RULE_TABLE,
)
from meshd.system.kernel.netlink import frames, netlink

NFT_MSG_GETCHAIN, NFT_MSG_GETSET = 4, 10
NFTA_CHAIN_TABLE, NFTA_CHAIN_NAME, NFTA_CHAIN_HOOK, NFTA_CHAIN_POLICY, NFTA_CHAIN_TYPE = 1, 3, 4, 5, 7
NFTA_HOOK_HOOKNUM, NFTA_HOOK_PRIORITY, NFTA_HOOK_DEV, NFTA_HOOK_DEVS = 1, 2, 3, 4
NFTA_SET_TABLE, NFTA_SET_NAME, NFTA_SET_FLAGS = 1, 2, 3
NFTA_RULE_CHAIN, NFTA_RULE_USERDATA = 2, 7
NFTA_SET_ELEM_FLAGS, NFTA_SET_ELEM_USERDATA, NFTA_SET_ELEM_EXPR, NFTA_SET_ELEM_EXPRESSIONS = 3, 6, 7, 11
NFTA_DATA_VERDICT, NFTA_VERDICT_CODE, NFTA_VERDICT_CHAIN = 2, 1, 2
NF_INET_PRE_ROUTING, NFT_SET_ELEM_INTERVAL_END = 0, 1
DROP, ACCEPT, CONTINUE, JUMP, GOTO, RETURN = 0, 1, -1, -3, -4, -5

# The attributes of each expression that is evaluated, in the order of their numbers.
FIELDS = {
    "bitwise": "sreg dreg len mask xor op",
    "byteorder": "sreg dreg op len size",
    "cmp": "sreg op data",
    "ct": "dreg key direction",
    "exthdr": "dreg type offset len flags op",
    "fib": "dreg result flags",
    "immediate": "dreg data",
    "lookup": "set sreg dreg id flags",
    "match": "name revision info",
    "meta": "dreg key sreg",
    "nat": "type family address last_address port last_port",
    "objref": "type object",
    "payload": "dreg base offset len",
    "range": "sreg op first last",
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
    is_target: bool = False  # it is an iptables target. Those of ebtables have names like matches
    incomplete: bool = False  # it has attributes that FIELDS does not name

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
    stateful: bool = False  # it has expressions of its own, such as a limit


class BaseChain(NamedTuple):
    """A chain that is attached to a hook."""

    family: str
    table: str
    name: str
    type: str  # filter, nat or route
    hook: int
    priority: int
    devices: tuple[str, ...]  # for the hooks ingress and egress: the devices' names, or prefixes of them
    policy: int


Rule = Sequence[Expression | Verdict]


class Table(Protocol):
    """A table of rules. Methods raise KernelError."""

    def rules(self, chain: str) -> Sequence[Rule]:
        """Return a chain's rules, or none if it does not exist."""

    def members(self, name: str) -> Sequence[SetElement]:
        """Return a set's elements."""


class NftTable:
    """An nftables table, which may have been written by iptables-nft. ``_dump`` describes ``limit``."""

    def __init__(self, link: netlink.Netlink, family: str, name: str, limit: int = 0) -> None:
        self._link = link
        self._family = family
        self._name = name
        self._limit = limit

    def rules(self, chain: str) -> Sequence[Rule]:
        """Return a chain's rules, or none if it does not exist."""
        return [*self.rules_by_handle(chain).values()]

    def rules_by_handle(self, chain: str) -> dict[int, Rule]:
        """Return a chain's rules in their order, or none if it does not exist."""
        where = frames.pack_string(NFTA_RULE_TABLE, self._name) + frames.pack_string(NFTA_RULE_CHAIN, chain)
        return {
            int.from_bytes(attrs[NFTA_RULE_HANDLE]): [
                Expression("xt_comment", {"info": _parse_comment(attrs.get(NFTA_RULE_USERDATA, b""))}),
                *map(_parse_expression, frames.attribute_values(attrs.get(NFTA_RULE_EXPRESSIONS, b""))),
            ]
            for attrs in _dump(self._link, NFT_MSG_GETRULE, self._family, where, self._limit)
        }

    def set_flags(self, name: str) -> int:
        """Return a set's flags (NFT_SET_*), or 0 if they cannot be read."""
        where = frames.pack_string(NFTA_SET_TABLE, self._name) + frames.pack_string(NFTA_SET_NAME, name)
        (answer,) = self._link.get([nftelements.pack_request(NFT_MSG_GETSET, self._family, where)])
        if isinstance(answer, KernelError):
            return 0
        return int.from_bytes(
            frames.parse_attributes(answer, nftelements.BODY_BYTES).get(NFTA_SET_FLAGS, b"")
        )

    def members(self, name: str) -> Sequence[SetElement]:
        """Return a set's elements."""
        where = frames.pack_string(nftelements.NFTA_SET_ELEM_LIST_TABLE, self._name)
        where += frames.pack_string(nftelements.NFTA_SET_ELEM_LIST_SET, name)
        return [
            _parse_set_element(frames.parse_attributes(each))
            for attrs in _dump(self._link, nftelements.NFT_MSG_GETSETELEM, self._family, where, self._limit)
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


def generation(link: netlink.Netlink) -> int:
    """Return the kernel's counter of nftables transactions. Raises KernelError."""
    (answer,) = link.get([nftelements.pack_request(nftsocket.NFT_MSG_GETGEN)])
    if isinstance(answer, KernelError):
        raise answer
    return int.from_bytes(frames.parse_attributes(answer, nftelements.BODY_BYTES)[nftsocket.NFTA_GEN_ID])


def foreign_base_chains(link: netlink.Netlink, family: str, limit: int = 0) -> Iterator[BaseChain]:
    """Yield the other programs' base chains of one family. ``_dump`` describes ``limit``."""
    for attrs in _dump(link, NFT_MSG_GETCHAIN, family, limit=limit):
        table = frames.parse_string(attrs[NFTA_CHAIN_TABLE])
        if NFTA_CHAIN_HOOK not in attrs or inventory.is_meshd_table(table):
            continue
        hook = frames.nested_attributes(attrs, NFTA_CHAIN_HOOK)
        devices = [*frames.attribute_values(hook.get(NFTA_HOOK_DEVS, b"")), hook.get(NFTA_HOOK_DEV, b"")]
        yield BaseChain(
            family,
            table,
            frames.parse_string(attrs[NFTA_CHAIN_NAME]),
            frames.parse_string(attrs.get(NFTA_CHAIN_TYPE)),
            int.from_bytes(hook[NFTA_HOOK_HOOKNUM]),
            int.from_bytes(hook[NFTA_HOOK_PRIORITY], signed=True),
            tuple(frames.parse_string(each) for each in devices if each),
            int.from_bytes(attrs.get(NFTA_CHAIN_POLICY, b"")),
        )


def dnat_chains(link: netlink.Netlink, family: str) -> Iterator[tuple[Table, str]]:
    """Yield the other programs' chains that translate the arriving packets of the family "ip" or "ip6"."""
    for each in (family, "inet"):
        for chain in foreign_base_chains(link, each):
            if chain.type == "nat" and chain.hook == NF_INET_PRE_ROUTING:
                yield NftTable(link, each, chain.table), chain.name
    yield LegacyTable(family, "nat"), "PREROUTING"


def _dump(
    link: netlink.Netlink, get: int, family: str, body: bytes = b"", limit: int = 0
) -> Iterator[dict[int, bytes]]:
    """Dump nftables objects. Beyond ``limit`` bytes this fails with E2BIG, and leaves ``link`` unusable."""
    request = nftelements.pack_request(get, family, body)
    if limit:
        chunks = _limited_dump(link, request, limit)
    else:
        chunks = netlink.dump_or_empty(link, request, (errno.ENOENT,))
    new = nftelements.SUBSYSTEM << 8 | get - 1  # each NEW message has the number before its GET
    return (attrs for _, attrs in frames.parse(chunks, new, nftelements.NFGENMSG))


def _limited_dump(link: netlink.Netlink, request: bytes, limit: int) -> list[bytes]:
    chunks: list[bytes] = []

    def take(chunk: bytes) -> None:
        chunks.append(chunk)
        if sum(map(len, chunks)) > limit:
            raise KernelError("reading nftables", errno=errno.E2BIG, words="the ruleset is too large")

    if not link.dump_once(request, take):
        raise KernelError("reading nftables", errno=errno.EINTR, words="the ruleset has changed")
    return chunks


def _parse_expression(packed: bytes) -> Expression | Verdict:
    name, attrs = extensions.parse_expression(packed)
    fields = {key: attrs[at] for at, key in enumerate(FIELDS.get(name, "").split(), 1) if at in attrs}
    if name == "immediate" and isinstance(data := _parse_value_or_verdict(fields["data"]), Verdict):
        return data
    return Expression(
        f"xt_{frames.parse_string(fields['name'])}" if "info" in fields else name,
        fields,
        is_target=name == "target",
        incomplete=len(fields) < len(attrs),
    )


def _parse_set_element(attrs: dict[int, bytes]) -> SetElement:
    return SetElement(
        frames.nested_attributes(attrs, nftelements.NFTA_SET_ELEM_KEY).get(nftelements.NFTA_DATA_VALUE, b""),
        _parse_value_or_verdict(attrs.get(nftelements.NFTA_SET_ELEM_DATA, b"")),
        bool(int.from_bytes(attrs.get(NFTA_SET_ELEM_FLAGS, b"")) & NFT_SET_ELEM_INTERVAL_END),
        nftelements.NFTA_SET_ELEM_EXPIRATION in attrs or nftelements.NFTA_SET_ELEM_KEY_END in attrs,
        frames.parse_string(_parse_comment(attrs.get(NFTA_SET_ELEM_USERDATA, b""))),
        NFTA_SET_ELEM_EXPR in attrs or NFTA_SET_ELEM_EXPRESSIONS in attrs,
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
