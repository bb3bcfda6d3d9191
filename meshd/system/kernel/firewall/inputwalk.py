"""Predicts whether other programs' input chains accept a new connection to a port. All calls block.

This extends rulewalk.py, and serves only as advice: the kernel gives the real verdict. Each chain is walked
for a *stranger*, a client that no rule names. If the stranger is refused, it is walked again for any client.
Layouts: linux/netfilter/nf_tables.h, xt_tcpudp.h.
"""

import functools
import socket
import struct
import sys
from collections.abc import Iterator, Sequence
from itertools import filterfalse
from typing import NamedTuple

from meshd.core.plan.host import accept_rules
from meshd.core.plan.host.openport import Refusal
from meshd.core.plan.objects import ForeignChain
from meshd.system.kernel.firewall import extensions, legacy, rawrules, rulewalk
from meshd.system.kernel.firewall.rawrules import Expression, Rule, Table
from meshd.system.kernel.firewall.rulewalk import Byte, EvaluationBranch, Packet
from meshd.system.kernel.netlink import frames, netlink

NFT_META_PROTOCOL, NFT_META_IIF, NFT_META_IIFNAME, NFT_META_PKTTYPE = 1, 4, 6, 19
NFT_CT_STATE, NFT_CT_STATUS, NFT_CT_PROTO_DST, NFT_OBJECT_COUNTER = 0, 2, 12, 1
IPT_INV_VIA_IN, TCP_SYN, CLIENT_PORT = 1, 2, 49152
# Public addresses that no list of bans or bogons has (AS112). Nothing is sent to them.
STRANGERS = {4: socket.inet_aton("192.175.48.1"), 16: socket.inet_pton(socket.AF_INET6, "2620:4f:8000::1")}
_RATE_MATCHES = ("xt_limit", "xt_hashlimit", "xt_connlimit", "xt_recent")


class InputChain(NamedTuple):
    """A base chain on the hook input."""

    name: ForeignChain  # for iptables-legacy, ``family`` is the command
    table: Table
    accepts_by_default: bool


def read_chains(link: netlink.Netlink, version: int) -> list[InputChain]:
    """Return the input chains of one IP version. Their rules are read once, on demand. Raises KernelError."""
    family = "ip" if version == 4 else "ip6"
    found = [
        InputChain(
            ForeignChain(*base[:3]), rawrules.NftTable(link, *base[:2]), base.policy == rawrules.ACCEPT
        )
        for each in (family, "inet")
        for base in rawrules.foreign_base_chains(link, each)
        if base.hook == legacy.NF_INET_LOCAL_IN and base.type == "filter"
    ]
    name = ForeignChain(f"{family}tables-legacy", legacy.TABLE, "INPUT")
    found.append(InputChain(name, rawrules.LegacyTable(family, legacy.TABLE), True))  # the policy is a rule
    return [each._replace(table=_CachedTable(each.table)) for each in found]


class _CachedTable:
    """Omits meshd's own accept rules. They come and go, and a printed command's position must stay valid."""

    def __init__(self, table: Table) -> None:
        self.rules = functools.cache(lambda chain: [*filterfalse(_is_meshd_rule, table.rules(chain))])
        self.members = functools.cache(table.members)


def _is_meshd_rule(rule: Rule) -> bool:
    comments = (part for part in rule if isinstance(part, Expression) and part.name == "xt_comment")
    return any(accept_rules.COMMENT.fullmatch(frames.parse_string(each.fields["info"])) for each in comments)


def find_refusal(chain: InputChain, device: str, ip: bytes, protocol: int, port: int) -> Refusal | None:
    """Return how a chain refuses a stranger's connection, or None if it may accept it. Raises KernelError."""
    packet = Packet(STRANGERS[len(ip)], ip, True, protocol, port)
    stranger = _InputWalker(chain, packet, device, any_client=False)
    if stranger.may_accept():
        return None
    return Refusal(
        chain.name,
        position=None if stranger.reaches_policy else stranger.reached[chain.name.chain],
        visited=tuple(stranger.reached),
        trail=() if stranger.reaches_policy else stranger.found[-1].trail,
        admits_some=_InputWalker(chain, packet, device, any_client=True).may_accept(),
    )


class _InputWalker(rulewalk.RuleWalker):
    """Follows a client's first packet. For the stranger, no unknown match holds, except a rate limit."""

    def __init__(self, chain: InputChain, packet: Packet, device: str, *, any_client: bool) -> None:
        super().__init__(chain.table, packet)
        self._chain = chain
        self._device = device.encode().ljust(legacy.INTERFACE_BYTES, b"\0")
        self._any_client = any_client
        self._source_at = sum(rulewalk.HEADER_GAPS[len(packet.source)]) + 1
        self._keys = {
            ("meta", NFT_META_PROTOCOL): b"\x08\x00" if len(packet.source) == 4 else b"\x86\xdd",
            ("meta", NFT_META_IIF): socket.if_nametoindex(device).to_bytes(4, sys.byteorder),
            ("meta", NFT_META_IIFNAME): self._device,
            ("meta", NFT_META_PKTTYPE): bytes(1),
            ("ct", NFT_CT_STATE): extensions.STATES["new"].to_bytes(4, sys.byteorder),
            ("ct", NFT_CT_STATUS): bytes(4),
            ("ct", NFT_CT_PROTO_DST): packet.port.to_bytes(2),
        }
        self.reaches_policy = False

    def may_accept(self) -> bool:
        """Walk the base chain, and return whether any way accepts the packet."""
        self.reaches_policy = bool(self.chain(self._chain.name.chain, self.first_state(), ()))
        return self.is_accepted or (self.reaches_policy and self._chain.accepts_by_default)

    def _given(self, step: EvaluationBranch, holds: bool | None) -> list[EvaluationBranch]:
        return step.given(holds if self._any_client else bool(holds))

    def _evaluate_rule(self, rule: Rule, step: EvaluationBranch) -> Iterator[EvaluationBranch]:
        match rule[:2]:
            # A ban list can be huge, and the stranger is in none, so sets of sources are not read.
            case [Expression("payload") as load, Expression("lookup") as lookup] if (
                not step.verdict
                and load.number("base") == rulewalk.NFT_PAYLOAD_NETWORK_HEADER
                and load.number("offset") == self._source_at
                and load.number("dreg") == lookup.number("sreg")
                and "dreg" not in lookup.fields
            ):
                for each in step.given(None if self._any_client else bool(lookup.number("flags"))):
                    yield from self._evaluate_rule(rule[2:], each)
            case _:
                yield from super()._evaluate_rule(rule, step)

    def _evaluate_expression(self, part: Expression, step: EvaluationBranch) -> list[EvaluationBranch]:
        match part.name:
            case "cmp":
                own = step.state.read(step.load(part.number("sreg"), len(value := part.value("data"))))
                compare = rulewalk.COMPARISONS[part.number("op")]
                return self._given(step, None if own is None else compare(own, value))
            case "range":
                own = step.state.read(step.load(part.number("sreg"), len(first := part.value("first"))))
                holds = None if own is None else (first <= own <= part.value("last")) != part.number("op")
                return self._given(step, holds)
            case "dynset":  # it may have a rate limit
                return step.given(None)
            case "objref" if part.number("type") == NFT_OBJECT_COUNTER:
                return [step]
        return super()._evaluate_expression(part, step)

    def _loaded_register_bytes(self, part: Expression, step: EvaluationBranch) -> Sequence[Byte]:
        return self._keys.get((part.name, part.number("key"))) or super()._loaded_register_bytes(part, step)

    def _packet_header_bytes(self, base: int) -> Sequence[Byte]:
        if base == rulewalk.NFT_PAYLOAD_TRANSPORT_HEADER:
            return [*struct.pack(">HH", CLIENT_PORT, self._packet.port), *[None] * 9, TCP_SYN]
        header = [*super()._packet_header_bytes(base)]
        if self._any_client:
            size = len(self._packet.source)
            header[self._source_at : self._source_at + size] = [None] * size
        return header

    def _evaluate_extension(self, part: Expression, step: EvaluationBranch) -> list[EvaluationBranch]:
        info = part.fields.get("info", b"")
        port = self._packet.port
        match part.name:
            case "xt_conntrack" if (states := extensions.parse_conntrack_states(info)) is not None:
                return step.given("new" in states)
            case "xt_multiport" if parsed := extensions.parse_multiport_ranges(info):
                return step.given(any(first <= port <= last for first, last in parsed[0]) != parsed[1])
            case "xt_tcp" | "xt_udp":
                *ends, inverted = struct.unpack_from("=4H3xB" if part.name == "xt_tcp" else "=4HB", info)
                tests = [ends[0] <= CLIENT_PORT <= ends[1], ends[2] <= port <= ends[3]]
                if part.name == "xt_tcp":
                    tests.append(info[9] & TCP_SYN == info[10])
                return step.given(all(holds != inverted >> bit & 1 for bit, holds in enumerate(tests)))
        ways = super()._evaluate_extension(part, step)
        return ways if len(ways) == 1 or part.name in _RATE_MATCHES else self._given(step, None)

    def _evaluate_legacy_entry(self, part: Expression, step: EvaluationBranch) -> list[EvaluationBranch]:
        inverted = part.number("inverted")
        if self._device.startswith(part.fields["interfaces"]) == bool(inverted & IPT_INV_VIA_IN):
            return [step.ended()]
        fields = {**part.fields, "interfaces": b""}
        size = len(self._packet.source)
        destination, source_mask, mask = (fields["addresses"][at * size :][:size] for at in (1, 2, 3))
        if self._any_client and any(source_mask):
            fields["addresses"] = bytes(size) + destination + bytes(size) + mask
            fields["inverted"] = bytes([inverted & ~rulewalk.IPT_INV_SRCIP])
            return [*super()._evaluate_legacy_entry(part._replace(fields=fields), step), step.ended()]
        return super()._evaluate_legacy_entry(part._replace(fields=fields), step)
